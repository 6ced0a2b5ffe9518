"""Name the parts of Compose's `.env` that have no effect, and hide that file from the containers."""

import io
import os
import re
from collections.abc import Collection
from difflib import get_close_matches
from pathlib import Path
from typing import Final

from dotenv.parser import Binding, parse_stream

from isles.ops.cli.options import SettingOption
from isles.ops.compose.flags import options
from isles.proto.config.loader import VARIABLE_PREFIX
from isles.proto.errors import ConfigError

ENV_FILE: Final = ".env"
TYPO_SIMILARITY: Final = 0.8
"""Similarity from which a name counts as a misspelt variable: MODLE and EPOCH do, but MODE does too."""
ENGINE_PREFIXES: Final = ("BUILDKIT_", "BUILDX_", "COMPOSE_", "DOCKER_")
"""Variables that Compose reads itself."""

_COMMENT: Final = re.compile(r"^\s*#.*", re.MULTILINE)
_REFERENCE: Final = re.compile(r"\$\{?(\w+)")
_PASSED_ON: Final = re.compile(r"^[ \t]*(?:- +)?([A-Z_]+):?[ \t]*$", re.MULTILINE)
"""An entry of `environment` without a value, which Compose takes from `.env`."""
_FILLED: Final = re.compile(rf"^[ \t]*({VARIABLE_PREFIX}\w+): \$\{{(\w+):-\}}", re.MULTILINE)


def unused_variables(project: Path, forwarded: Collection[str] | None = None) -> dict[str, str]:
    """Return the variables in `.env` that look like settings but that no compose file reads, each with a remedy.

    For a script, `forwarded` has those that it gets, and any other variable is unused too.
    """
    text = _read(project / ENV_FILE)
    files = "\n".join(_read(path) for path in project.glob("*.y*ml"))
    offered = set(_REFERENCE.findall(files))
    used = offered.union(_REFERENCE.findall(text), _PASSED_ON.findall(files), forwarded or ())
    spellings = [(flag, option.opts[0]) for option in options() for flag in option.opts if flag.startswith("--")]
    spellings += [(option.key, option.flag) for option in options() if isinstance(option, SettingOption)]
    flags = {_variable(name): first for flag, first in spellings for name in (flag, flag.rpartition(".")[2])}
    remedies = {}
    for name in (one.key for one in _lines(project) if one.key and one.value is not None and one.key not in used):
        plain = _variable(name)
        short = plain.removeprefix(VARIABLE_PREFIX).rpartition("__")[2]
        if short in offered:
            remedies[name] = f"Name it {short}"
        elif short in flags:
            remedies[name] = f"Give {flags[short]} in FLAGS"
        elif plain.startswith(VARIABLE_PREFIX):
            remedies[name] = "Give --set SECTION.KEY=VALUE in FLAGS"
        elif forwarded is not None and not name.startswith(ENGINE_PREFIXES):
            remedies[name] = f"To pass it to the script, add --forward-env {name} before the `--` in FLAGS"
        elif close := get_close_matches(plain, [*offered, *flags], n=1, cutoff=TYPO_SIMILARITY):
            remedies[name] = f"Name it {close[0]}" if close[0] in offered else f"Give {flags[close[0]]} in FLAGS"
    return remedies


def forwarded_values(project: Path, names: Collection[str]) -> dict[str, str]:
    """Return the values in `.env` of the variables of `--forward-env`. Raises ConfigError, which shows no value."""
    lines, values = {one.key: one for one in _lines(project)}, {}
    for name in names:
        if (line := lines.get(name)) is None or not line.value:
            raise ConfigError(f"--forward-env names {name}, which .env does not set. Add it there, or leave it out.")
        if "$" in line.value and not line.original.string.partition("=")[2].lstrip().startswith("'"):
            raise ConfigError(f"{name} in .env has a $, which Compose would expand. Put its value in single quotes.")
        values[name] = line.value
    return values


def given_variables(project: Path) -> dict[str, str]:
    """Return each variable of isles that the compose file fills from `.env`, with the words that name it there."""
    return {own: f"the variable {given}" for own, given in _FILLED.findall(_read(project / "docker-compose.yml"))}


def dropped_text(project: Path) -> list[tuple[str, str]]:
    """Return variables of which Compose silently drops a part from `.env`, each with a warning that has no value."""
    lines = _lines(project)
    found, last = {}, dict[str, str]()
    for name, value in ((one.key, one.value) for one in lines if one.key and one.value is not None):
        # A later number plainly replaces the earlier one, whereas two lists may be meant to add up.
        if last.get(name, value) != value and not value.isdecimal() and name not in _REFERENCE.findall(value):
            found[f"{name} is set more than once in .env, and only the last line counts. Keep one."] = name
        last[name] = value
    flags = {one.key: one.original.string.partition("=")[2].lstrip() for one in lines}.get("FLAGS", "")
    if not flags.startswith(("'", '"')) and " #" in flags:
        found["FLAGS in .env ends at ' #'. Put the whole value in quotes, or a comment on its own line."] = "FLAGS"
    if any(one.original.string.lstrip().startswith("-") for one in lines):
        found["A line of .env starts with a flag, and has no effect. Put all of FLAGS on one line, or in quotes."] = (
            "FLAGS"
        )
    return [(name, warning) for warning, name in found.items()]


def emptied_regions(project: Path) -> set[str]:
    """Return the regions that `.env` sets to 0. After `--no-recreate`, a container's own variables are outdated."""
    values = {one.key: one.value for one in _lines(project) if one.key}
    return {name.lower() for name, value in values.items() if value == "0"}


def hide_file(target: Path, link: Path) -> None:
    """Point `link` at a file in the input folder, or remove it if there is no such file.

    The compose file mounts /dev/null on the link, and so on its target. It cannot name the target itself, because a
    container fails to start if a mount point is missing in a read-only folder.
    """
    wanted = target if os.path.isfile(target) else None
    if wanted != (link.readlink() if link.is_symlink() else None):
        link.unlink(missing_ok=True)
        if wanted:
            link.symlink_to(wanted)


def _lines(project: Path) -> list[Binding]:
    """Parse `.env`. Unlike `dotenv_values`, this keeps repeated names and invalid lines."""
    return list(parse_stream(io.StringIO(_read(project / ENV_FILE))))


def _variable(name: str) -> str:
    return re.sub(r"[.-]", "_", name.lstrip("-")).upper()


def _read(path: Path) -> str:
    """Return a file's text without comment lines, or nothing if it cannot be read."""
    try:
        return _COMMENT.sub("", path.read_text(encoding="utf-8-sig", errors="replace"))
    except OSError:
        return ""
