"""Find the edits of a script's project, so that a finished run is not taken for the result of an edited one.

A script records what it imports and reads in a journal. Its launcher adds the command, and the files that this names.
"""

import hashlib
import json
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.errors import printable
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.digests import digest_of
from isles.workers.tracking.used_files import CODE_SUFFIXES, FORGOTTEN, OUTPUT, file_digest, read_states, record_states

COMMAND: Final = ""
"""The key of the command's digest. The other keys are paths. A command may hold a secret, so it is not stored."""
NAMES_SHOWN: Final = 3


def refusal_of_edits(edits: Sequence[str]) -> str:
    """Decide on a finished run whose project has these edits. Return why it is refused, or else an empty string."""
    if not edits:
        return ""
    return (
        f"{edits_text(edits)} since. Its model is the earlier script's. To train it on with the edit, raise its budget "
        "with --tokens, which counts the steps of learner.steps, or the examples of all learner.epochs"
    )


def find_edits(
    recorded: Mapping[str, str], digests: Mapping[str, str], journal: Path, directory: Path = Path()
) -> list[str]:
    """Return the keys of what has changed. A missing file has not: data may go, and code goes only with another edit.

    Args:
        recorded: The `script_digests` of the last start. Those of 0.13.0 also have the imported files.
        digests: Those of this start.
        journal: The run's journal.
        directory: Where to look for a file that the present folder lacks.
    """
    observed = read_states(journal)
    named = {key: value for key, value in recorded.items() if observed.get(os.path.relpath(key or ".")) != OUTPUT}
    edits = [key for key, value in named.items() if (digests.get(key) or _digest_in(key, directory) or value) != value]
    return list(dict.fromkeys([*edits, *observed_edits(journal, directory)]))


def observed_edits(journal: Path, directory: Path = Path()) -> list[str]:
    """Return the files that differ from what the scripts last imported or read."""
    inputs = {name: state for name, state in read_states(journal).items() if state not in (OUTPUT, FORGOTTEN)}
    return [name for name, state in inputs.items() if _digest_in(name, directory) not in (None, state)]


def forget_edits(journal: Path) -> list[str]:
    """Accept the edits, and return them. Call it before a script starts, which records the files that it still uses."""
    edits = observed_edits(journal)
    record_states(journal, ((name, FORGOTTEN) for name in edits))
    return edits


def last_edit(journal: Path) -> str:
    """Name the last edit that this function has found. The name stays once a script has recorded the edited files."""
    note = journal.with_suffix(".edit")
    with suppress(OSError):
        if edits := observed_edits(journal):
            atomic_write(note, digest_of(ascii([(name, file_digest(name)) for name in edits]).encode()))
        return note.read_text(encoding="ascii")
    return ""


def edits_text(edits: Sequence[str]) -> str:
    if COMMAND in edits:
        return "the command after `--` has changed"
    more = f" and {len(edits) - NAMES_SHOWN} more" if len(edits) > NAMES_SHOWN else ""
    return printable(f"{', '.join(edits[:NAMES_SHOWN])}{more} {'has' if len(edits) == 1 else 'have'} changed")


def script_digests(command: Sequence[str]) -> dict[str, str]:
    """Hash the command, and the files that it names. Its program counts only as a script, since Python is upgraded."""
    words = (*command[1:], *re.split(r"""[\s"';]+""", " ".join(command[1:])))  # as after `sh -c`
    names = (*(word for word in command[:1] if is_code(word)), *(word.rpartition("=")[2] for word in words))
    files = {str(Path(name)): digest for name in names if (digest := file_digest(name))}
    return {COMMAND: hashlib.sha256(json.dumps(list(command)).encode()).hexdigest(), **files}


def _digest_in(name: str, directory: Path) -> str | None:
    return file_digest(name) or file_digest(directory / name)


def is_code(key: str) -> bool:
    """Return whether a key of `script_digests` is the command or a program, and so cannot be a script's output."""
    return key == COMMAND or key.endswith(CODE_SUFFIXES)
