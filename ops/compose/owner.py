"""Tell the clone that started a Compose run from other clones, which have the same project name and so its volumes."""

import os
import re
from pathlib import Path
from typing import Final, Self

from pydantic import BaseModel, ValidationError

from isles.proto.errors import UsageError
from isles.proto.runtime.atomic_files import atomic_write

MOUNT_TABLE: Final = Path("/proc/self/mountinfo")
DEFAULT_PROJECT: Final = "isles"


class Clone(BaseModel):
    """A folder of the host. Compose has no variable for its path, and the containers cannot write into it."""

    path: str
    """Within its file system, which need not be mounted at the host's root."""
    file_system: int
    inode: int

    @classmethod
    def at(cls, mount_point: Path) -> Self:
        """Identify the folder that is mounted at `mount_point`."""
        path = str(mount_point.resolve())
        for line in MOUNT_TABLE.read_text(errors="replace").splitlines() if MOUNT_TABLE.exists() else ():
            fields = line.split(" ")
            if fields[4] == str(mount_point):
                source = fields[fields.index("-") + 2]  # the name of a disk may change at a reboot, unlike an export's
                escaped = ("" if source.startswith("/dev/") else source) + fields[3]
                path = re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), escaped)
        return cls(path=path, file_system=os.statvfs(mount_point).f_fsid, inode=mount_point.stat().st_ino)

    def claim(self, owner_file: Path) -> None:
        """Make this clone the owner of the stored run."""
        atomic_write(owner_file, self.model_dump_json(), mode=0o644)

    def check_owns(self, owner_file: Path) -> None:
        """Raise UsageError if another clone owns the run. A run of 0.6.0 has no owner until it is resumed."""
        try:
            owner = Clone.model_validate_json(owner_file.read_bytes())
        except FileNotFoundError, ValidationError:
            return
        # Two disks may have the same path. On one disk, a reboot or a new clone changes only one of the two numbers.
        if owner.path == self.path and (owner.file_system == self.file_system or owner.inode == self.inode):
            return
        project = project_name()
        raise UsageError(
            f"The volumes of the project {project} hold the run of another clone, whose path ends in {owner.path}. "
            "That run is unchanged, and goes on after `docker compose up --detach` there; `down --volumes` here would "
            f"delete it. For a run of your own, add the lines COMPOSE_PROJECT_NAME={project}-2 and "
            "DASHBOARD_ADDRESS=127.0.0.1:7781 to .env. To take that run over, as after moving its folder: "
            f"{compose_command(project)} run --rm keys claim"
        )


def project_name() -> str:
    return os.environ.get("COMPOSE_PROJECT_NAME") or DEFAULT_PROJECT


def compose_command(project: str) -> str:
    """Return the start of a command for the host's shell. Compose allows no name that needs quotes."""
    return "docker compose" + ("" if project == DEFAULT_PROJECT else f" -p {project}")


def next_run_command(project: str) -> str:
    return f"NEXT_RUN=new-name {compose_command(project)} up --detach"
