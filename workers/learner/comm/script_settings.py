"""Describe a script's command line, optimizers and files, by which `isles compare` tells its runs apart."""

import os
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePath
from typing import Final

from torch.optim import Optimizer

from isles.proto.config.credentials import REDACTED, is_secret_argument, redact_argument
from isles.proto.errors import printable
from isles.proto.messages import SCRIPT_TEXT_MAX
from isles.workers.learner.comm.file_settings import FILE_PREFIX, code_words, file_settings
from isles.workers.learner.comm.harmless_text import shown_words, words_of
from isles.workers.learner.optimizers.adapter import is_wrapper, nested_optimizers
from isles.workers.learner.optimizers.declared_settings import DeclaredSettings
from isles.workers.tracking.observer import observer

OWN_SETTINGS_MAX: Final = 128
"""Of the command and the optimizers. With the limits for files, this stays within `SCRIPT_SETTINGS_MAX`."""


def script_settings(optimizers: Sequence[Optimizer], *, is_private: bool, has_trained: bool) -> dict[str, str]:
    """Return the value for `Report.settings`. Call it before the learner restores its checkpoint.

    Args:
        optimizers: The script's optimizers.
        is_private: Leave out the command and the files, which may name the data, and any other text of the script's.
        has_trained: Whether the run has merged work. An optimizer with state may then be anywhere in its schedule.
    """
    files = {} if is_private else file_settings(Path(observer().directory), observer().inputs())
    found = {} if is_private else _command(sys.argv, _known_words(files))
    inner = [optimizer for optimizer in nested_optimizers(optimizers) if not is_wrapper(optimizer)]
    if not (has_trained and any(getattr(optimizer, "state", None) for optimizer in inner)):
        found = _optimizers(inner, is_private=is_private) | found

    found = dict(list(found.items())[:OWN_SETTINGS_MAX]) | files

    def shown(text: str) -> str:
        return printable(redact_argument(text, os.environ))[:SCRIPT_TEXT_MAX]

    def is_secret(key: str, value: str) -> bool:
        return not key.startswith(FILE_PREFIX) and is_secret_argument(f"{key}={value}")

    return {shown(key): REDACTED if is_secret(key, value) else shown(value) for key, value in found.items()}


def _command(argv: Sequence[str], known: set[str]) -> dict[str, str]:
    """Give each word to the name before it, or to the program if there is none."""
    key = "command"
    words = {key: [PurePath(program).name for program in argv[:1]]}
    for name, value in shown_words(argv[1:], known):
        key = f"command.{name}" if name else key
        words.setdefault(key, []).extend(filter(None, [value]))
    return {key: " ".join(given) or "true" for key, given in words.items()}


def _known_words(files: Mapping[str, str]) -> set[str]:
    """Return the words of the script's code, and the names of the files and keys that `files` sends anyway."""
    paths = {key.removeprefix(FILE_PREFIX) for key in files if key.startswith(FILE_PREFIX)}
    return code_words(Path(observer().directory), observer().inputs()) | words_of(files) | paths


def _optimizers(optimizers: Sequence[Optimizer], *, is_private: bool) -> dict[str, str]:
    """List the distinct values of each setting in the order of the groups, with the peak of a scheduled rate."""
    values = defaultdict(list, optimizer=[type(optimizer).__name__ for optimizer in optimizers])
    for group in (group for optimizer in optimizers for group in DeclaredSettings(optimizer).groups):
        settings = group["settings"]
        settings["lr"] = settings.pop("max_lr", settings.pop("initial_lr", settings.get("lr")))
        for key, value in settings.items():
            has_text = any(isinstance(one, str) for one in (value if isinstance(value, list) else [value]))
            if value is not None and not (is_private and has_text):
                values[f"optimizer.{key}"].append(str(value))
    return {key: "/".join(dict.fromkeys(texts)) for key, texts in values.items()}
