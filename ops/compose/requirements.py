"""Install `--requirements` once for all containers of a machine, on top of the image's packages."""

from __future__ import annotations

import glob
import os
import shutil
import site
import subprocess
import sys
import sysconfig
import venv
from importlib.metadata import distributions
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from isles import __version__
from isles.ops.hosts.bootstrap import COMMAND_SECONDS, SOURCES_VARIABLE, digest, shortened
from isles.ops.hosts.requirements import HostRequirements, read_requirements
from isles.ops.hosts.uploads import FileUpload, find_uploads, remote_name
from isles.proto.errors import ConfigError, OfflineError
from isles.proto.observability.logs import Logger
from isles.proto.runtime.file_locks import open_folder, wait_for_lock

NO_CONNECTION: Final = "after connection broken"
"""In pip's warning about a retry. Its error is then the same as for a misspelt name."""


def install(path: str, parent: Path, logger: Logger) -> Path:
    """Return a virtual environment in `parent` with the packages of a file. Raises ConfigError or OfflineError."""
    found = read_requirements(path)
    copies = find_uploads(list(map(glob.escape, found.paths)))
    lines = [(one.text.replace(remote_name("/"), ""), one.is_constraint) for one in found.lines]  # has the host name
    image = sorted(f"{one.name} {one.version}" for one in distributions(path=site.getsitepackages()))
    folder = parent / digest(lines, found.extras, [one.stamp for one in copies], image, sys.version)
    parent.mkdir(exist_ok=True)
    with open_folder(parent) as lock:
        wait_for_lock(lock)
        if not (folder / "ready").exists():
            logger.info("requirements.started", text=f"installing {path}")
            venv.create(folder, clear=True, symlinks=True)
            packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
            added = (f"import site; site.addsitedir({one!r})\n" for one in site.getsitepackages())
            (packages / "image.pth").write_text("".join(added))
            with TemporaryDirectory() as scratch:
                _run_pip(folder, found, copies, Path(scratch), path)
            os.sync()
            (folder / "ready").touch()
    return folder


def _run_pip(folder: Path, found: HostRequirements, copies: list[FileUpload], scratch: Path, path: str) -> None:
    for copy in copies:  # pip builds a package in its folder, and the input is read-only
        assert isinstance(copy.content, Path)
        (scratch / copy.name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(copy.content, scratch / copy.name)
    command = [str(folder / "bin/python"), "-m", "pip", "install", "--quiet", "--no-input", "--no-cache-dir"]
    if found.extras:
        command.append(f"isles[{','.join(found.extras)}]=={__version__}")
    for is_constraint, flag in enumerate(("--requirement", "--constraint")):
        text = "\n".join(one.text for one in found.lines if one.is_constraint == is_constraint)
        (file := scratch / f"{flag[2:]}s.txt").write_text(text.replace(SOURCES_VARIABLE, scratch.as_uri()))
        command += [flag, str(file)]
    try:
        done = subprocess.run(
            command, cwd=scratch, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        raise OfflineError(f"pip has not installed {path} in {COMMAND_SECONDS:g} s. Check its index.") from None
    if done.returncode:
        text = f"pip cannot install {path}: {shortened(' '.join(done.stderr.split())).rstrip('.')}."
        if NO_CONNECTION in done.stderr:
            raise OfflineError(f"{text} Check that the containers reach the package index.")
        raise ConfigError(f"{text} Correct the file.")
