"""Describe a script's code and config files, by which `isles compare` tells its runs apart."""

import hashlib
import json
import re
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

from isles.proto.config.credentials import REDACTED, is_secret_argument
from isles.workers.learner.comm.harmless_text import shown_value, words_of
from isles.workers.tracking.used_files import CONFIG_SUFFIXES

FILE_PREFIX: Final = "file."
"""Precedes the path in the key of a file's digest."""
DIGEST_LENGTH: Final = 8
CONFIG_BYTES_MAX: Final = 1 << 16
CONFIG_FILES_MAX: Final = 64
VALUES_MAX: Final = 200
"""Limits of the files that are not code, and of the values in all of them. Anything beyond is data."""
MODULES_MAX: Final = 100
"""Further modules share one digest."""
KEY: Final = re.compile(r"[\w.-]+")
"""Any other key, such as a person's name, an address or a path, is data."""


def code_words(directory: Path, names: Iterable[str]) -> set[str]:
    """Return the words in the modules among these files."""
    return words_of(_read(directory / name) for name in names if name.endswith(".py"))


def file_settings(directory: Path, names: Sequence[str]) -> dict[str, str]:
    """Return a digest of each of these files, and the values in those that are YAML, TOML or JSON."""
    modules = {name: _read(directory / name) for name in sorted(names) if name.endswith(".py")}
    candidates = (name for name in names if name not in modules and not is_secret_argument(name))
    texts = ((name, _read(directory / name)) for name in candidates)
    others = dict(islice(((name, text) for name, text in texts if _is_listed(name, text)), CONFIG_FILES_MAX))
    listed = dict(islice(modules.items(), MODULES_MAX))
    found = _values(others, words_of(modules.values()))
    found |= {FILE_PREFIX + name: _digest(name, text) for name, text in (others | listed).items()}
    if further := [text for name, text in modules.items() if name not in listed]:
        found[f"{FILE_PREFIX}*.py"] = _digest("*.py", "".join(further))
    return found


def reported_digest(path: Path) -> str:
    """Return what `file_settings` would give as the digest of a file."""
    return _digest(path.name, _read(path))


def _is_listed(name: str, text: str) -> bool:
    """Leave out data, and a file of one line, which may be a password that its digest would give away."""
    return len(text) <= CONFIG_BYTES_MAX and (name.endswith(CONFIG_SUFFIXES) or "\n" in text.strip())


def _read(path: Path) -> str:
    with suppress(OSError):
        return path.read_text(encoding="utf-8-sig", errors="replace")
    return ""


def _digest(name: str, text: str) -> str:
    """Leave out the lines of a config that may hold a secret, since a digest would confirm a guess of it."""
    if name.endswith(".json"):  # which may be all on one line
        with suppress(ValueError, RecursionError):
            text = json.dumps(json.loads(text), indent=0)
    lines = (line for line in text.splitlines() if name.endswith(".py") or not is_secret_argument(line[:1000]))
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:DIGEST_LENGTH]


def _values(texts: Mapping[str, str], words: set[str]) -> dict[str, str]:
    """Name each value without its file, so that runs with different files compare. `config` lists the files."""
    found: dict[str, list[str]] = defaultdict(list)
    for name, text in texts.items():
        leaves = _parse(name, text)
        if leaves and len(found) + len(leaves) <= VALUES_MAX:
            found["config"].append(name)
            for key, value in leaves:
                found[key].append(REDACTED if is_secret_argument(key) else shown_value(value, words))
    return {key: (" " if key == "config" else "/").join(dict.fromkeys(values)) for key, values in found.items()}


def _parse(name: str, text: str) -> list[tuple[str, Any]]:
    """Return the values of a config by dotted key; nothing for any other file."""
    parsers = {".json": json.loads, ".toml": tomllib.loads}
    if yaml := sys.modules.get("yaml"):  # a script that reads YAML has imported it
        parsers |= dict.fromkeys((".yaml", ".yml"), yaml.safe_load)
    with suppress(Exception):  # the errors of three parsers, for a file that is no config or has tags of its own
        if isinstance(config := parsers[Path(name).suffix](text), dict):
            return list(islice(_leaves("config", config), VALUES_MAX))
    return []


def _leaves(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    is_table = isinstance(value, dict) or (isinstance(value, list) and any(isinstance(v, dict | list) for v in value))
    if not is_table or not value:
        yield key, value
        return
    for name, inner in value.items() if isinstance(value, dict) else enumerate(value):
        if KEY.fullmatch(str(name)):
            yield from _leaves(f"{key}.{name}", inner)
