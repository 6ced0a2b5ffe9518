"""Notes beside a default ledger that name the files which a site has passed as `ledger`.

Steps in such a file are missing from the default ledger. The notes let a later start without that argument find them.
"""

import glob
import hashlib
import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.runtime.atomic_files import atomic_write

NOTE_MARK: Final = ".given-"


def path_digest(path: Path) -> str:
    return hashlib.sha256(os.fsencode(path.resolve())).hexdigest()[:16]


def write_notes(defaults: Sequence[Path], given: Path) -> None:
    """Name `given` beside each default that allows it. Each file has its own note, so starts need no lock."""
    for default in defaults:
        with suppress(OSError):
            default.parent.mkdir(parents=True, exist_ok=True)
            note = default.with_name(f"{default.stem}{NOTE_MARK}{path_digest(given)}.json")
            atomic_write(note, json.dumps(str(given)))


def read_notes(defaults: Sequence[Path]) -> dict[Path, Path]:
    """Return the file that each note names. Raises ConfigError if a note is unusable."""
    named = {}
    for default in defaults:
        for note in map(Path, sorted(glob.glob(f"{glob.escape(str(default.with_suffix('')))}{NOTE_MARK}*.json"))):
            try:
                named[note] = Path(json.loads(note.read_bytes()))
            except (OSError, ValueError, TypeError) as error:
                raise ConfigError(
                    f"{note} cannot be read ({error}). It names a privacy ledger that this site has used. Delete it, "
                    "and pass that ledger as PrivacyBudget(ledger=...)."
                ) from error
    return named
