"""Find the edits of a script's project, so that a finished run is not taken for the result of an edited one.

A script records what it imports and reads in a journal. Its launcher adds the command, and the files that this names.
"""

import hashlib
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import click

from isles.ops.run_dir import RunFolder, atomic_write
from isles.proto.errors import ConfigError, printable
from isles.proto.observability.script_journal import (
    CODE_SUFFIXES,
    CONFIG_SUFFIXES,
    FORGOTTEN,
    OUTPUT,
    append_entries,
    file_digest,
    journal_in,
    read_states,
)
from isles.workers.learner.comm.harmless_text import shown_words, words_of

VERSION_FILE: Final = "last-script.json"
DIRECTORY_FILE: Final = "script-directory"
"""Holds the folder of the last start. A command such as a console script also works in any other."""
COMMAND: Final = ""
"""The key of the command's digest. The other keys are paths. A command may hold a secret, so it is not stored."""
NAMES_SHOWN: Final = 3


@contextmanager
def recording_script(command: Sequence[str], folder: RunFolder) -> Iterator[None]:
    """Record the script for the start in the block.

    A file that changes meanwhile is an output, unless it is code or a config that the script has read.
    """
    if edits := forget_edits(journal_in(folder.logs)):
        click.echo(f"{edits_text(edits)} since the last start. The run goes on with the edit.", err=True)
    before = script_digests(command)
    folder.write_command(hinted_command(command))
    atomic_write(folder.logs / DIRECTORY_FILE, json.dumps(os.getcwd()))
    atomic_write(folder.logs / VERSION_FILE, json.dumps({key: before[key] for key in before if _is_code(key)}))
    yield
    kept = {key: value for key, value in before.items() if _is_code(key) or file_digest(key) == value}
    atomic_write(folder.logs / VERSION_FILE, json.dumps(kept))
    edits = observed_edits(journal_in(folder.logs))
    outputs = (name for name in edits if not name.endswith(CODE_SUFFIXES + CONFIG_SUFFIXES))
    append_entries(journal_in(folder.logs), ((name, FORGOTTEN) for name in outputs))


def hinted_command(command: Sequence[str]) -> list[str]:
    """Return a command with `...` for each value that may be a secret. A path that exists here is none."""
    code = (Path(word) for word in command if word.endswith(CODE_SUFFIXES) and file_digest(word))
    known = words_of(path.read_text(encoding="utf-8", errors="replace") for path in code)
    hinted = list(command[:1])
    for before, word, (name, value) in zip(command, command[1:], shown_words(command[1:], known), strict=False):
        rest = word.removeprefix(name).removeprefix("=") if name else word
        is_program = (
            before == "-m" and not any(one.endswith(CODE_SUFFIXES) for one in hinted) and hinted.count("-m") == 1
        )
        is_harmless = value == rest or is_program or os.path.exists(rest)
        hinted.append(word if is_harmless else f"{word.removesuffix(rest)}...")
    return hinted


def check_unchanged(command: Sequence[str], folder: RunFolder) -> None:
    """Raise ConfigError if the finished run in `folder` was trained by another command or other files."""
    try:
        recorded = dict(json.loads((folder.logs / VERSION_FILE).read_bytes()))
    except OSError, ValueError, TypeError:  # a run of an earlier release, or a restored backup
        return
    directory = Path()
    with suppress(OSError, ValueError, TypeError):
        directory = Path(json.loads((folder.logs / DIRECTORY_FILE).read_bytes()))
    edits = find_edits(recorded, script_digests(command), journal_in(folder.logs), directory)
    if text := refusal_of_edits(edits):
        raise ConfigError(
            f"The run in {folder.path} has finished, and {text}. To train a new model, use another --run-dir."
        )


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
    append_entries(journal, ((name, FORGOTTEN) for name in edits))
    return edits


def edits_text(edits: Sequence[str]) -> str:
    if COMMAND in edits:
        return "the command after `--` has changed"
    more = f" and {len(edits) - NAMES_SHOWN} more" if len(edits) > NAMES_SHOWN else ""
    return printable(f"{', '.join(edits[:NAMES_SHOWN])}{more} {'has' if len(edits) == 1 else 'have'} changed")


def script_digests(command: Sequence[str]) -> dict[str, str]:
    """Hash the command, and the files that it names. Its program counts only as a script, since Python is upgraded."""
    words = (*command[1:], *re.split(r"""[\s"';]+""", " ".join(command[1:])))  # as after `sh -c`
    names = (*(word for word in command[:1] if _is_code(word)), *(word.rpartition("=")[2] for word in words))
    files = {str(Path(name)): digest for name in names if (digest := file_digest(name))}
    return {COMMAND: hashlib.sha256(json.dumps(list(command)).encode()).hexdigest(), **files}


def _digest_in(name: str, directory: Path) -> str | None:
    return file_digest(name) or file_digest(directory / name)


def _is_code(key: str) -> bool:
    return key == COMMAND or key.endswith(CODE_SUFFIXES)
