"""Install `--requirements` once for all containers of a machine, on top of the image's packages."""

import glob
import os
import re
import shutil
import site
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Iterator
from contextlib import chdir, contextmanager, nullcontext
from dataclasses import replace
from importlib.metadata import distributions, requires, version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from packaging.requirements import InvalidRequirement, Requirement

from isles.ops.hosts.requirements import HostRequirements, read_requirements, with_project, with_sources
from isles.ops.hosts.uploads import FileUpload, find_uploads, remote_name
from isles.proto.errors import ConfigError, OfflineError
from isles.proto.observability.logs import Logger
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.file_locks import open_folder, try_lock, wait_for_lock
from isles.workers.tracking.working_directory import WorkingDirectory

PIP_SECONDS: Final = 3600.0
NO_CONNECTION: Final = "after connection broken"
"""In pip's warning about a retry. Its error is then the same as for a misspelt name."""
CONFLICT: Final = re.compile(r"The conflict is caused by:\n(.*?)\n\n", re.DOTALL)
TORCH_SOURCE_FILE: Final = Path(sys.prefix, "torch-source")
"""Holds the value of TORCH_SOURCE with which the image was built."""
LEARNER_EXTRAS: Final = ("relay", "train", "websocket")
"""The extras of isles that `Learner` needs in a script's process."""
TORCH_REMEDY: Final = "For a newer torch than the image's, add a line torch==VERSION to the file. Otherwise correct it."


def install(path: str, parent: Path, work: WorkingDirectory, logger: Logger) -> Path:
    """Return a virtual environment in `parent` with the packages of a file. Raises ConfigError or OfflineError.

    This process and the script that it becomes keep the environment from `remove_unused`. Editable packages are
    installed from the working directory.
    """
    with chdir(work.source):
        found = read_requirements(path)
        copies = find_uploads(list(map(glob.escape, found.paths)), within=os.getcwd())  # without DATA_DIR
        found.lines = [replace(one, text=with_project(one.text, work.path)) for one in found.lines]
    lines = [(one.text.replace(remote_name("/"), ""), one.is_constraint) for one in found.lines]  # has the host name
    image = sorted(f"{one.name} {one.version}" for one in distributions(path=site.getsitepackages()))
    stamps = [found.editables_digest, *(one.stamp for one in copies)]
    folder = parent / digest_of(ascii((lines, found.extras, stamps, image, sys.version)).encode())[:16]
    with _locked(parent):
        if not (folder / "ready").exists():
            logger.info("requirements.started", text=f"installing {path}")
            venv.create(folder, clear=True, symlinks=True)
            packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
            added = (f"import site; site.addsitedir({one!r})\n" for one in site.getsitepackages())
            (packages / "zz-image.pth").write_text("".join(added))  # last, so that an editable package comes first
            with TemporaryDirectory() as scratch, work.building() if found.editables else nullcontext():
                _run_pip(folder, found, copies, Path(scratch), path)
            os.sync()
            (folder / "ready").touch()
        mark = os.open(folder, os.O_RDONLY)
        os.set_inheritable(mark, True)
        wait_for_lock(mark, is_shared=True)
    return folder


def remove_unused(parent: Path) -> None:
    """Delete the environments that no running process has had from `install`."""
    with _locked(parent):
        for folder in parent.iterdir():
            with open_folder(folder) as mark:
                if try_lock(mark):
                    (folder / "ready").unlink(missing_ok=True)
                    shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _locked(parent: Path) -> Iterator[None]:
    parent.mkdir(exist_ok=True)
    with open_folder(parent) as lock:
        wait_for_lock(lock)
        yield


def _own_constraints(found: HostRequirements) -> list[str]:
    """Keep what isles needs, and the image's torch unless the user's own line for torch excludes it."""
    needed = (Requirement(text) for text in requires("isles") or ())
    kept = [
        f"{one.name}{one.specifier}"
        for one in needed
        if one.marker is None or any(one.marker.evaluate({"extra": extra}) for extra in LEARNER_EXTRAS)
    ]
    torch = version("torch")
    is_replaced = any(line.name == "torch" and not _admits(line.text, torch) for line in found.lines)
    return [*kept, f"isles=={version('isles')}", *([] if is_replaced else [f"torch=={torch}"])]


def _admits(text: str, installed: str) -> bool:
    try:
        wanted = Requirement(text.partition(" --")[0])
    except InvalidRequirement:  # the address of a wheel
        return False
    is_for_others = wanted.marker is not None and not wanted.marker.evaluate()
    return is_for_others or (wanted.url is None and wanted.specifier.contains(installed, prereleases=True))


def _torch_source() -> list[str]:
    """Return the flags with which packages such as torchvision come from where the image's torch came."""
    source = TORCH_SOURCE_FILE.read_text().strip() if TORCH_SOURCE_FILE.exists() else ""
    if "://" in source:
        return ["--extra-index-url", source]
    return ["--find-links", os.path.abspath(source)] if os.path.isdir(source) else []


def _run_pip(folder: Path, found: HostRequirements, copies: list[FileUpload], scratch: Path, path: str) -> None:
    for copy in copies:  # pip builds a package in its folder, and the input is read-only
        assert isinstance(copy.content, Path)
        (scratch / copy.name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(copy.content, scratch / copy.name)
    command = [str(folder / "bin/python"), "-m", "pip", "install", "--no-input", "--no-cache-dir", *_torch_source()]
    if found.extras:
        command.append(f"isles[{','.join(found.extras)}]=={version('isles')}")
    for is_constraint, flag in enumerate(("--requirement", "--constraint")):
        texts = [one.text for one in found.lines if one.is_constraint == is_constraint]
        text = "\n".join([*texts, *(_own_constraints(found) if is_constraint else ())])
        (file := scratch / f"{flag[2:]}s.txt").write_text(with_sources(text, scratch))
        command += [flag, str(file)]
    try:
        done = subprocess.run(command, cwd=scratch, capture_output=True, text=True, timeout=PIP_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        raise OfflineError(f"pip has not installed {path} in {PIP_SECONDS:g} s. Check its index.") from None
    if done.returncode:
        text = f"pip cannot install {path}: {_shortened(' '.join(done.stderr.split())).rstrip('.')}."
        if NO_CONNECTION in done.stderr:
            raise OfflineError(f"{text} Check that the containers reach the package index.")
        if conflict := CONFLICT.search(done.stdout):
            causes = "; ".join(line.strip() for line in conflict[1].splitlines() if line.strip())
            causes = _shortened(
                causes.replace("The user requested (constraint)", "isles, its image or a -c file needs")
            )
            remedy = TORCH_REMEDY if "needs torch==" in causes else "Correct the file."
            raise ConfigError(f"The requirements in {path} conflict: {causes}. {remedy}")
        raise ConfigError(f"{text} Correct the file.")


def _shortened(text: str) -> str:
    """Keep the start and the end of a long text, in whole words, so that credentials can still be redacted."""
    return text if len(text) <= 600 else f"{text[:250].rpartition(' ')[0]} ... {text[-350:].partition(' ')[2]}"
