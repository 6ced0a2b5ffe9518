"""Check that a container can read the model and the data, without loading them."""

import glob
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from shlex import quote
from typing import Final

from isles.proto.config.loader import variable_name
from isles.proto.config.traits import Trait, names_with
from isles.proto.errors import UnreachableError, UsageError
from isles.workers.trainer.data.settings import HUB_PREFIX, DataSettings, is_url, split_sources
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import SOURCES
lazy from isles.workers.trainer.data.hub import HubDataset
lazy from isles.workers.trainer.data.notes import Notes
lazy from isles.workers.trainer.data.sources import local_text_splits
lazy from isles.workers.trainer.models.pretrained import ModelSource

USER: Final = 10001
"""The user of the images."""
PLACE: Final = "INPUT_DIR (by default the folder of docker-compose.yml)"
SELINUX_REMEDY: Final = "Under SELinux, label the folder with `chcon -R -t container_file_t`."
PATH_SETTINGS: Final = names_with(TaskSettings, Trait.PATH)

Input = tuple[str, str]
"""The name of a task setting, and one path, glob or Hub name in it."""


def inputs_of(environment: Mapping[str, str]) -> list[Input]:
    """Return the inputs that a service's variables name, except those that cannot be local."""
    values = {name: environment.get(variable_name(f"task.{name}"), "") for name in PATH_SETTINGS}
    found = ((name, source) for name, value in values.items() for source in split_sources(value))
    return [(name, source) for name, source in found if source and not is_url(source)]


def check_local(
    inputs: list[Input], folder: Path, *, is_thorough: bool = False, is_built_in: bool = False
) -> list[Input]:
    """Raise UsageError for a path that is missing or unreadable. Return the inputs that may be Hub names instead.

    Args:
        inputs: What to check, as the process's effective user.
        folder: The mount point of INPUT_DIR.
        is_thorough: Also check the files in folders. A run that has started may well skip some.
        is_built_in: Whether a built-in task reads the data. It takes no name in an existing folder for a Hub name.
    """
    others = []
    for name, source in inputs:
        is_path = source.startswith(("/", ".", "~")) or name not in SOURCES
        is_path |= is_built_in and name in DataSettings.model_fields and os.path.isdir((folder / source).parent)
        try:
            paths = [] if source.startswith(HUB_PREFIX) else _matches(source, folder)
        except PermissionError:
            if is_path or os.access(folder, os.X_OK, effective_ids=True):
                raise _unreadable(source, folder / source, folder) from None
            paths = []  # Hub names need no input folder
        if not paths and is_path:
            raise UsageError(
                f"{source} does not exist in the container. Give a path relative to {PLACE}, which stays inside that "
                "folder or DATA_DIR, also through symbolic links."
            )
        others += [] if paths else [(name, source)]
        depth = 0 if not is_thorough else 1 if name in ("model", "base_model") else -1
        for path in (one for top in paths for one in _below(top, depth)):
            if not os.access(path, os.R_OK | (os.X_OK if os.path.isdir(path) else 0), effective_ids=True):
                raise _unreadable(source, path, folder)
    return others


def check_data_dir(folder: Path) -> None:
    """Raise UsageError if the effective user cannot read DATA_DIR, if that is set."""
    if os.path.isdir(folder) and not os.access(folder, os.R_OK | os.X_OK, effective_ids=True):
        raise UsageError(
            f"DATA_DIR cannot be read by user {USER}, as whom the containers run. {SELINUX_REMEDY} Otherwise run "
            "this in that folder: chmod -R o+rX ."
        )


def check_on_hub(inputs: list[Input], settings: TaskSettings) -> None:
    """Raise UsageError for a name that the built-in tasks would not find. Workers wait for an unreachable Hub."""
    for name, source in inputs:
        revisions = split_sources(settings.model_dump()[SOURCES[name]])
        revision = revisions[0] if len(revisions) == 1 else ""
        with suppress(UnreachableError):
            if name in DataSettings.model_fields:
                local_text_splits(source, "--" + name.replace("_", "-"), Notes(), settings.data_version)
                HubDataset(source, revision)
            else:
                _ = ModelSource(source, revision).published_folder


@contextmanager
def as_user() -> Iterator[None]:
    """Have the file permissions of the images' user, if this is root in a container."""
    if os.geteuid() != 0 or "CONTAINER_ROOT" in os.environ:
        yield
        return
    os.setgroups([])
    os.setegid(USER)
    os.seteuid(USER)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def _matches(source: str, folder: Path) -> list[Path]:
    """Return what a path, FOLDER:CONFIG or glob names. Raises PermissionError if a folder on the way is closed."""
    pattern = os.path.expanduser(source)
    for path in (folder / one for one in (pattern, pattern.rpartition(":")[0]) if one):
        with suppress(FileNotFoundError, NotADirectoryError):
            path.stat()
            return [path]
    return [folder / match for match in glob.glob(pattern, root_dir=folder, recursive=True)]


def _below(path: Path, depth: int) -> Iterator[Path]:
    """Yield a path, and then what is in it down to `depth`, without hidden files. A negative depth has no limit."""
    yield path
    for child in sorted(path.iterdir()) if depth and os.path.isdir(path) else ():
        is_skipped = child.name.startswith(".") or not os.path.exists(child) or (depth == 1 and os.path.isdir(child))
        if not is_skipped:
            yield from _below(child, 0 if child.is_symlink() else depth - 1)


def _unreadable(source: str, path: Path, folder: Path) -> UsageError:
    while glob.has_magic(str(path)) and not os.path.exists(path):
        path = path.parent
    whole = folder / source if os.path.isdir(folder / source) else path
    shown, target = (one.relative_to(folder) if one.is_relative_to(folder) else one for one in (path, whole))
    parents = " ".join(quote(str(one)) for one in reversed(target.parents))
    return UsageError(
        f"{shown} cannot be read by user {USER}, as whom the containers run. {SELINUX_REMEDY} Otherwise run this in "
        f"{PLACE}: chmod o+x {parents or '.'} && chmod -R o+rX {quote(str(target))}"
    )
