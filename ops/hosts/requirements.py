"""Read `--requirements` as pip would here, and rewrite it for a host.

Included files are inlined, local packages become copies, and what `pip freeze` says only about this machine is dropped.
An editable folder is installed from the copy in which the script runs.
"""

import os
import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote, urlsplit

from isles.ops.hosts.bootstrap import PROJECT_VARIABLE, SOURCES_VARIABLE, digest
from isles.ops.hosts.uploads import remote_name
from isles.proto.errors import ConfigError
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.text_files import decode_text

_INCLUDE: Final = re.compile(r"(?P<flag>-r|-c|--requirement|--constraint)[\s=]*(?P<place>.+)")
_LINKS: Final = re.compile(r"(?:-f|--find-links)[\s=]*(?P<place>.+)")
_INDEX: Final = re.compile(r"-[if]|--(index-url|extra-index-url|find-links)")
_EDITABLE: Final = re.compile(r"^(-e|--editable)[\s=]*")
_NAMED: Final = re.compile(r"(?P<name>\w[\w.-]*)\s*(?P<extras>\[[^\]]*\])?\s*(?:@\s*(?P<url>.+)|$|(?=[<>=!~;(-]))")
_PLACE: Final = re.compile(r"(?P<place>.+?)(?P<extras>\[[\w\s,.-]*\])?(?P<rest>\s*;\s*[a-z(].*|\s+--.*|)")
_ARCHIVES: Final = (".whl", ".tar.gz", ".zip")
_CONDA_BUILD: Final = re.compile(r"_\d{10,}/work\b|/(croot|conda-bld|build_artifacts)/")
_TORCH_BUILD: Final = re.compile(r"\+(cpu|xpu|cu\d+|rocm[\d.]+)\b")
_TORCH_LIBRARY: Final = re.compile(
    r"nvidia-(cu(blas|da|dnn|fft|file|rand|solver|sparse)|nccl|nvjitlink|nvshmem|nvtx).*|cuda-(toolkit|bindings)|triton"
)
"""Each build of torch pins its own versions of these."""
METADATA_FILES: Final = ("pyproject.toml", "setup.py", "setup.cfg", "*requirements*", "requirements/*")
"""The files of a package that say how it is installed, and those from which these commonly read its dependencies."""


@dataclass(frozen=True)
class Line:
    """One requirement or option. Errors name it by `origin`, such as `requirements.txt, line 3`."""

    origin: str
    text: str
    name: str = ""
    is_constraint: bool = False


@dataclass
class HostRequirements:
    lines: list[Line] = field(default_factory=list)
    paths: list[str] = field(default_factory=list)
    """Local wheels and folders to copy."""
    editables: list[str] = field(default_factory=list)
    """Local folders that are installed with `-e`."""
    extras: list[str] = field(default_factory=list)
    """The extras of isles that the requirements file names, as in `isles[hf]`."""

    @property
    def editables_digest(self) -> str:
        """Changes if an editable package must be installed again, which an edit of its code or data does not need."""
        files = (path for folder in self.editables for name in METADATA_FILES for path in Path(folder).glob(name))
        return digest([digest_of(path.read_bytes()) for path in sorted(files) if path.is_file()])


def read_requirements(path: str) -> HostRequirements:
    """Read a requirements file, or none if `path` is empty. Raises ConfigError."""
    found = HostRequirements()
    for file, line in _read_lines(Path(path), "--requirements", ()) if path else ():
        if links := _LINKS.fullmatch(line.text):
            if local := _local_path(links["place"], file.parent, Path()):
                found.paths.append(local)
            found.lines.append(replace(line, text=f"--find-links {_copy_url(local)}") if local else line)
        elif line.text.startswith("-") and not _EDITABLE.match(line.text):
            found.lines.append(line)
        else:
            _add_requirement(found, line, file.parent)
    if not any(_INDEX.match(line.text) for line in found.lines):
        found.lines = _for_any_torch_build(found.lines)
    return found


def with_project(text: str, folder: Path) -> str:
    """For an installation on this machine, let an editable requirement below the present folder lie below `folder`."""
    text = text.replace(f"{PROJECT_VARIABLE}/{quote(os.fsencode(remote_name('.')))}", folder.as_uri())
    return text.replace(f"{PROJECT_VARIABLE}/{remote_name('/')}", "file://")


def with_sources(text: str, folder: Path) -> str:
    """For an installation on this machine, name the folder that has the copies of `HostRequirements.paths`."""
    return text.replace(SOURCES_VARIABLE, folder.as_uri())


def _read_lines(path: Path, source: str, parents: tuple[Path, ...]) -> Iterator[tuple[Path, Line]]:
    """Yield the logical lines of a file and of those that it includes, each with its file."""
    if path.resolve() in parents:
        raise ConfigError(f"{source}: {path} includes itself. Remove that line.")
    try:
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{source}: cannot read {path} ({error.strerror}). Check the path.") from None
    rows = enumerate(decode_text(data, path).splitlines(), 1)
    for number, row in rows:
        text = _without_comment(row)
        while text.endswith("\\"):
            text = f"{text[:-1].rstrip()} {_without_comment(next(rows, (0, ''))[1])}".strip()
        origin, include = f"{path.name}, line {number}", _INCLUDE.fullmatch(text)
        if include and "://" not in include["place"]:
            inner = path.parent / os.path.expanduser(include["place"].strip("\"'"))
            is_constraint = include["flag"] in ("-c", "--constraint")
            for file, line in _read_lines(inner, origin, (*parents, path.resolve())):
                yield file, replace(line, is_constraint=line.is_constraint or is_constraint)
        elif text:
            yield path, Line(origin, text)


def _without_comment(row: str) -> str:
    return re.sub(r"(^|\s)#.*", "", row).strip()


def _add_requirement(found: HostRequirements, line: Line, folder: Path) -> None:
    text = _EDITABLE.sub("", line.text)
    is_editable = text != line.text
    named = _NAMED.match(text)
    if named and not named["url"] and (named["name"].endswith(_ARCHIVES) or is_editable or "/" in text):
        named = None
    name, extras, local = (named["name"], named["extras"] or "", "") if named else ("", "", "")
    if parts := _PLACE.fullmatch((named["url"] or "") if named else text):
        place, extras = parts["place"].strip("\"'"), extras or parts["extras"] or ""
        local = _local_path(place, Path(), folder)
        name = name or _project_name(local or place)
        is_editable &= os.path.isdir(local)
        if is_editable:
            text = f"-e {_copy_url(local, PROJECT_VARIABLE)}{extras} {parts['rest'].strip()}".strip()
        elif local:
            url = f"{name}{extras} @ {_copy_url(local)}" if name else f"{_copy_url(local)}{extras}"
            text = f"{url} {parts['rest'].strip()}".strip()
        elif name and place.startswith("file:") and _CONDA_BUILD.search(place):
            text = name  # the version here is preferred anyway
    name = re.sub(r"[-_.]+", "-", name).lower()
    if name == "isles":
        found.extras += re.findall(r"[\w.-]+", extras)
    elif (name, text[-7:]) != ("pkg-resources", "==0.0.0"):  # Debian's pip freezes it, but no index has it
        found.lines.append(replace(line, text=text, name=name))
        (found.editables if is_editable else found.paths).extend([local] if local else [])


def _local_path(place: str, *folders: Path) -> str:
    """Return the absolute path that `place` names, or an empty string if it is not on this machine."""
    if place.startswith("file:"):
        place = unquote(urlsplit(place).path)
    paths = (folder / os.path.expanduser(place) for folder in folders)
    return next((os.path.abspath(path) for path in paths if os.path.exists(path)), "")


def _project_name(place: str) -> str:
    """Return the name of the package at a path or URL, or an empty string if only a build would tell."""
    if egg := re.search(r"[#&]egg=([\w.-]+)", place):
        return egg[1]
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(tomllib.loads(Path(place, "pyproject.toml").read_text(encoding="utf-8"))["project"]["name"])
    last = re.split(r"[?#@]", place.rstrip("/").rpartition("/")[2])[0]
    if archive := last.endswith(_ARCHIVES) and re.match(r"([A-Za-z][\w.-]*?)-\d+\.", last):
        return archive[1]
    return "isles" if last.removesuffix(".git") == "isles" else ""


def _copy_url(path: str, tree: str = SOURCES_VARIABLE) -> str:
    return f"{tree}/{quote(os.fsencode(remote_name(path)))}"


def _for_any_torch_build(lines: list[Line]) -> list[Line]:
    """Keep the pinned release of torch, but not its build, which must suit the host's GPUs."""
    if not any(line.name == "torch" and "==" in line.text for line in lines):
        return lines
    return [
        replace(line, text=_TORCH_BUILD.sub("", line.text)) if re.match(r"torch\w*==", line.text) else line
        for line in lines
        if not (_TORCH_LIBRARY.fullmatch(line.name) and "==" in line.text)
    ]
