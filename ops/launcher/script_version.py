"""Record a script in its run folder, and refuse the finished run of an edited one."""

import glob
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import click

from isles.ops.run_dir import RunFolder, atomic_write
from isles.proto.errors import ConfigError
from isles.workers.learner.comm.harmless_text import shown_words, words_of
from isles.workers.tracking.edits import (
    edits_text,
    find_edits,
    forget_edits,
    is_code,
    observed_edits,
    refusal_of_edits,
    script_digests,
)
from isles.workers.tracking.used_files import (
    CODE_SUFFIXES,
    CONFIG_SUFFIXES,
    FORGOTTEN,
    file_digest,
    journal_in,
    record_states,
)

VERSION_FILE: Final = "last-script.json"
DIRECTORY_FILE: Final = "script-directory"
"""Holds the folder of the last start. A command such as a console script also works in any other."""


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
    atomic_write(folder.logs / VERSION_FILE, json.dumps({key: before[key] for key in before if is_code(key)}))
    yield
    kept = {key: value for key, value in before.items() if is_code(key) or file_digest(key) == value}
    atomic_write(folder.logs / VERSION_FILE, json.dumps(kept))
    edits = observed_edits(journal_in(folder.logs))
    outputs = (name for name in edits if not name.endswith(CODE_SUFFIXES + CONFIG_SUFFIXES))
    record_states(journal_in(folder.logs), ((name, FORGOTTEN) for name in outputs))


def hinted_command(command: Sequence[str]) -> list[str]:
    """Return a command with `...` for each value that may be a secret. A path or glob of files here is none."""
    code = (Path(word) for word in command if word.endswith(CODE_SUFFIXES) and file_digest(word))
    known = words_of(path.read_text(encoding="utf-8", errors="replace") for path in code)
    hinted = list(command[:1])
    for before, word, (name, value) in zip(command, command[1:], shown_words(command[1:], known), strict=False):
        rest = word.removeprefix(name).removeprefix("=") if name else word
        is_program = (
            before == "-m" and not any(one.endswith(CODE_SUFFIXES) for one in hinted) and hinted.count("-m") == 1
        )
        is_harmless = value == rest or is_program or os.path.exists(rest) or any(glob.iglob(rest))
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
