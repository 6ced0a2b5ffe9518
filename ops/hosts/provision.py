"""The launcher's side of a host's set-up. `bootstrap` is the host's side."""

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from isles.ops.format import bytes_text
from isles.ops.hosts.bootstrap import DISK_REMEDY
from isles.ops.hosts.errors import HostError, SetupError
from isles.ops.hosts.messages import Environment, Facts, Job, Missing, Opened, SetupDone
from isles.ops.hosts.requirements import Line
from isles.ops.hosts.ssh import LINE_BYTES_MAX, SshConnection
from isles.ops.hosts.uploads import FileUpload, find_uploads, remote_name, shared_tree
from isles.ops.hosts.wheel import download_uv
from isles.proto.runtime.digests import digest_of

SEND_BYTES: Final = 1 << 20
REPLY_BYTES_PER_FILE: Final = 48

Progress = Callable[[str], None]
"""Receives the current activity, followed by any details after a colon."""


@dataclass(frozen=True)
class Installation:
    """The packages of one environment on a host. Paths are relative to the host's folder."""

    wheel: str
    extras: str
    python: str
    """The launcher's version, such as 3.15."""
    preferences: Sequence[str] = ()
    """Versions to use where they exist for the host."""
    requirements: Sequence[str] = ()
    lines: Sequence[Line] = ()
    """The user's requirements."""
    torch_source: str = ""
    sources: str = ""
    """The tree with the local wheels and packages. Its name changes with their content."""
    editables: str = ""
    """A digest of the metadata of the editable packages, whose code is in each worker's own tree."""
    interpreter: str = ""
    """A Python on the host that has all packages except isles. With it, nothing is downloaded."""


@dataclass(frozen=True)
class HostPlan:
    """Everything that one host gets."""

    folder: str
    """The value of `--host-dir`."""
    wheel: FileUpload
    installation: Installation
    patterns: list[str]
    """Absolute glob patterns of the files to copy."""
    directory: str
    """The launcher's working directory, whose copy is the worker's."""
    gpus: range
    wants_gpus: bool
    agent: str
    """The module that runs the agent."""
    worker_folder: str
    signature: str
    """A worker that is still running is adopted only if it has the same signature, files and installation."""
    make_job: Callable[[str, int], Job]
    """Builds the job from the path of the worker's tree and the host's number of GPUs."""
    source_patterns: Sequence[str] = ()
    """Like `patterns`, for the files of the installation."""
    has_own_code: bool = True
    """Whether the worker may write to its tree. If not, runs with the same files share one, and its prepared data."""
    is_confined: bool = False
    """Whether a sandbox stops all writes through symbolic links, so that the worker may read another run's files."""


class Provisioner:
    """Sets up one host, as often as it is connected. Work that was done before is not repeated."""

    def __init__(self, plan: HostPlan, on_progress: Progress) -> None:
        self._plan, self._on_progress = plan, on_progress
        self._signature = ""
        self.is_set_up = False
        """Whether the host has been set up and has lacked no file or package since, so that `set_up` only checks it."""

    def set_up(self, connection: SshConnection, facts: Facts) -> Job:
        """Copy, install and start the agent, after which the connection carries a tunnel. Raises HostError."""
        plan = self._plan
        connection.request("open", folder=plan.folder)
        root = connection.reply(Opened).root
        try:
            named, sources = find_uploads(plan.patterns), find_uploads(list(plan.source_patterns))
            tree = f"{plan.worker_folder}/tree" if plan.has_own_code else shared_tree(named)
            uploads = list({upload.name: upload for upload in (plan.wheel, *named, *sources)}.values())
            trees = [describe_tree(tree, named, uploads, is_writable=plan.has_own_code, is_confined=plan.is_confined)]
            trees += [describe_tree(plan.installation.sources, sources, uploads)] if sources else []
            patterns = list(map(remote_name, (*plan.patterns, *plan.source_patterns)))
            missing = find_missing(connection, uploads, patterns, self._on_progress, trees)
            self.is_set_up &= not missing
            send_files(connection, missing, self._on_progress)
        except OSError as error:
            raise SetupError(f"Cannot read {error.filename} here ({error.strerror}). Check the file.") from error
        self._install(connection, facts, tree)
        connection.request("probe", gpus=",".join(map(str, plan.gpus)), wants_gpus=plan.wants_gpus)
        num_gpus = connection.reply(Environment, self._on_progress).num_gpus
        if not self._signature:  # a file that is edited during the run does not restart the worker
            parts = [plan.signature, asdict(plan.installation), [upload.stamp for upload in uploads], list(plan.gpus)]
            self._signature = digest_of(json.dumps(parts).encode())[:16]
        self._on_progress("starting")
        connection.request("attach", arguments=[plan.agent, f"{root}/{plan.worker_folder}", self._signature])
        connection.reply(SetupDone, self._on_progress)
        self.is_set_up = True
        return plan.make_job(f"{root}/{tree}", num_gpus)

    def _install(self, connection: SshConnection, facts: Facts, tree: str) -> None:
        def on_step(text: str) -> None:
            """Called only if the host installs packages, as it does after a driver update."""
            self.is_set_up = False
            self._on_progress(text)

        def install(uv: str) -> bool:
            plan, directory = asdict(self._plan.installation), f"{tree}/{remote_name(self._plan.directory)}"
            connection.request(
                "install", plan=plan, tree=tree, directory=directory, uv=uv, wants_gpus=self._plan.wants_gpus
            )
            return connection.reply(SetupDone, on_step).is_done

        if install(""):
            return
        self._on_progress("fetching uv")
        wheel = FileUpload.of_wheel(
            f"uv-{self._plan.worker_folder.replace('/', '-')}.whl", download_uv(facts.system, facts.machine)
        )
        send_files(connection, find_missing(connection, [wheel], [], self._on_progress), self._on_progress)
        if not install(wheel.name):
            raise SetupError("uv does not run there. Choose a --host-dir on a disk that is not mounted with noexec.")


def describe_tree(
    name: str,
    members: Sequence[FileUpload],
    uploads: Sequence[FileUpload],
    *,
    is_writable: bool = False,
    is_confined: bool = False,
) -> dict[str, Any]:
    """Describe a folder on the host that is to hold exactly `members`, which are among `uploads`."""
    names = {member.name for member in members}
    indices = [index for index, upload in enumerate(uploads) if upload.name in names]
    return {
        "name": name,
        "indices": indices,
        "is_writable": is_writable,
        "is_confined": is_confined and is_writable,
        "launcher": remote_name("/"),
    }


def find_missing(
    connection: SshConnection,
    uploads: Sequence[FileUpload],
    patterns: Sequence[str],
    on_progress: Progress,
    trees: Sequence[dict[str, Any]] = (),
) -> list[tuple[FileUpload, int]]:
    """Begin a copy, which `send_files` must finish. Return each missing file and the offset to resume from.

    The host deletes earlier copies that match `patterns` but are not in `uploads`. At the end it fills `trees`.
    """
    files = [[upload.name, upload.size, upload.stamp, upload.mode] for upload in uploads]
    connection.request("copy", files=files, patterns=patterns, trees=trees)
    limit = LINE_BYTES_MAX + REPLY_BYTES_PER_FILE * len(uploads)
    reply = connection.reply(Missing, on_progress, limit)
    missing = reply.files
    if len(missing) > len(uploads) or any(n >= len(uploads) or offset > uploads[n].size for n, offset in missing):
        raise HostError("The host asked for a file that it was not offered.")
    if (needed := sum(uploads[index].size - offset for index, offset in missing)) > reply.free_bytes:
        sizes = f"{bytes_text(reply.free_bytes)} free, but the files need {bytes_text(needed)}"
        raise SetupError(f"Its disk has {sizes}. {DISK_REMEDY}")
    return [(uploads[index], offset) for index, offset in missing]


def send_files(connection: SshConnection, missing: Sequence[tuple[FileUpload, int]], on_progress: Progress) -> None:
    """Send the result of `find_missing`."""
    total, sent, began_at = sum(upload.size - offset for upload, offset in missing), 0, time.monotonic()
    for upload, offset in missing:
        with upload.open() as file:
            file.seek(offset)
            while left := upload.size - file.tell():
                if not (data := file.read(min(left, SEND_BYTES))):
                    raise HostError(f"{upload.content!s} became shorter while it was being copied.")
                speed = bytes_text(sent / max(time.monotonic() - began_at, 1.0))
                on_progress(f"copying {bytes_text(total)}: {100 * sent // total} %, {speed}/s")
                connection.write(data)
                sent += len(data)
    connection.reply(SetupDone, on_progress)
