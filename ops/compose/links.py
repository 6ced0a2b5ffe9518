"""Make the input folder's symbolic links into DATA_DIR work, and find those that lead nowhere in a container.

A link holds a path of the host, and the input folder is read-only. So the service `keys` builds a view of that folder
in a volume: a tree of links, in which those into DATA_DIR lead to its mount point, and all others to the input folder.
"""

import itertools
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from isles.proto.errors import UsageError
from isles.workers.tracking.working_directory import ENTRIES_MAX, is_of_tools

HOPS_MAX: Final = 40
"""As in Linux, a longer chain of links counts as a loop."""
NAMED_MAX: Final = 5
"""Dangling links that get a warning each. A folder of links may have millions."""
VOLUMES: Final = ("cache", "checkpoints", "dataset", "input", "keys", "masks", "progress", "results")
"""The folders of a worker's container below which nothing else may be mounted."""


@dataclass(frozen=True)
class Mount:
    """A folder, by its path in the containers and its absolute path on the host."""

    inside: Path
    on_host: Path


@dataclass(frozen=True)
class InputLinks:
    """The links in the input folder."""

    inputs: Mount
    data: Mount | None

    @classmethod
    def of(cls, environment: Mapping[str, str], clone: str, input_dir: Path, data_dir: Path) -> Self:
        """Read the host's paths as Compose does. `clone` serves where the shell has no PWD. Raises UsageError."""
        start = Path(environment.get("HOST_PWD") or clone)

        def mount(inside: Path, given: str) -> Mount:
            whole = environment.get("HOST_HOME", "") + given[1:] if given.startswith("~") else given
            return Mount(inside.resolve(), Path(os.path.normpath(start / whole)))

        data = mount(data_dir, given) if (given := environment.get("HOST_DATA_DIR")) else None
        if data is not None and not data.inside.is_dir():
            raise UsageError(f"DATA_DIR={given} is not a folder. Name the folder that holds the data.")
        if data is not None and start.is_relative_to(data.on_host):
            raise UsageError(
                f"DATA_DIR={given} contains the folder of docker-compose.yml, and would show its secrets to the "
                "containers. Name a folder that holds only data."
            )
        return cls(mount(input_dir, environment.get("HOST_INPUT_DIR", ".")), data)

    def write_view(self, view: Path) -> list[str]:
        """Make or update the view, and return a warning for each link that does not work in it."""
        moved, dangling = {}, []
        for name in _links_below(self.inputs.inside, Path()):
            own = Path(os.path.realpath(self.inputs.inside / name))
            if own.is_relative_to(self.inputs.inside) and os.path.exists(own):
                continue
            on_host, inside = self._follow(name)
            if inside is not None and os.path.exists(inside):
                moved[name] = inside
            else:
                dangling.append(_dangling_text(name, on_host, is_mounted=inside is not None))
        self._fill(view, Path(), moved, {parent for name in moved for parent in name.parents})
        rest = len(dangling) - NAMED_MAX
        return dangling[:NAMED_MAX] + [f"{rest:,} more links in INPUT_DIR lead nowhere in the containers."] * (rest > 0)

    def place_data(self, link: Path) -> str:
        """Point `link` at the host's path of DATA_DIR, where the workers then have that folder too.

        The compose file cannot name that path as a mount point, since it may be relative or one that a container uses.
        Return a warning in the latter case.
        """
        if self.data is None:
            if link.is_symlink() or link.is_dir():  # /dev/null is then mounted on a plain file
                _remove(link)
            return ""
        path = self.data.on_host
        is_taken = path.parts[1] in VOLUMES or os.path.lexists(path)
        set_link(link, self.data.inside if is_taken else path)
        if not is_taken or path == self.data.inside:
            return ""
        return f"The containers use {path} themselves. A script finds DATA_DIR at {self.data.inside}, or by a link."

    def _follow(self, name: Path) -> tuple[Path, Path | None]:
        """Return where a link leads on the host, and that place in the containers, if they have it."""
        path = self.inputs.on_host / name
        for _ in range(HOPS_MAX):
            if self.data is not None and path.is_relative_to(self.data.on_host):
                return path, self.data.inside / path.relative_to(self.data.on_host)
            if not path.is_relative_to(self.inputs.on_host):
                break
            name = path.relative_to(self.inputs.on_host)
            steps = (*reversed(name.parents[:-1]), name)
            if (link := next((one for one in steps if os.path.islink(self.inputs.inside / one)), None)) is None:
                return path, self.inputs.inside / name
            target = self.inputs.on_host / link.parent / (self.inputs.inside / link).readlink()
            path = Path(os.path.normpath(target / name.relative_to(link)))
        return path, None

    def _fill(self, place: Path, name: Path, moved: Mapping[Path, Path], parents: set[Path]) -> None:
        """Change only what differs, since running workers read through the view."""
        source = self.inputs.inside / name
        if name not in parents:
            set_link(place, moved.get(name, source))
            return
        if place.is_symlink():
            place.unlink()
        place.mkdir(exist_ok=True)
        names = set(os.listdir(source))
        for gone in set(os.listdir(place)) - names:
            _remove(place / gone)
        for child in names:
            self._fill(place / child, name / child, moved, parents)


def set_link(link: Path, target: Path) -> None:
    """Make `link` a symbolic link to `target`, whatever is there now."""
    if not link.is_symlink() or link.readlink() != target:
        _remove(link)
        link.symlink_to(target)


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)


def _links_below(root: Path, folder: Path) -> Iterator[Path]:
    """Yield the links in a tree. A large folder is data, and is read to its end only if it begins with a link."""
    with suppress(OSError), os.scandir(root / folder) as listing:
        entries = list(itertools.islice(listing, ENTRIES_MAX + 1))
        if len(entries) > ENTRIES_MAX and not any(entry.is_symlink() for entry in entries):
            return
        for entry in sorted([*entries, *listing], key=lambda entry: entry.name):
            if entry.is_symlink():
                yield folder / entry.name
            elif entry.is_dir() and not is_of_tools(Path(entry.path)):
                yield from _links_below(root, folder / entry.name)


def _dangling_text(name: Path, on_host: Path, *, is_mounted: bool) -> str:
    start = f"The link {name} in INPUT_DIR leads to {on_host}, which"
    if is_mounted:
        return f"{start} does not exist."
    return f"{start} the containers cannot see. If the run needs it, set DATA_DIR in .env to it or a folder above it."
