"""Decide which text of an error may leave a machine. Any may quote the data, so the sender filters them all. Pure."""

import re
from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from isles.proto import errors
from isles.proto.config.credentials import redact_all
from isles.proto.errors import printable
from isles.proto.messages import PROCESS_TEXT_MAX

ERROR_CLASS: Final = re.compile(r"[A-Za-z_]\w{0,63}", re.ASCII)
WITHHELD: Final = "Its text may quote private data, so it is only in the log on that machine."

OOM_TEXT: Final = "The kernel killed it for lack of memory. Lower the batch size or the context, or run fewer workers."
UNCLEAN_TEXT: Final = "It ended without an error message, as after a kill, a lack of memory or a power failure."
_NO_CONSENT: Final = (
    "This machine does not follow into the next run, because {}. Its owner can allow that with --follow-any-run, in "
    "the machine's own FLAGS or worker command."
)
PRIVATE_RUN_TEXT: Final = _NO_CONSENT.format("that run or the last one uses private data")
OTHER_CODE_TEXT: Final = _NO_CONSENT.format("it trusts remote code, and the model or its commit has changed")
OTHER_SCRIPT_TEXT: Final = (
    "This machine does not follow into the next run, because its script has the last run's arguments. Put the new "
    "command into its FLAGS, and run `docker compose up --detach` there."
)
FIXED_TEXTS: Final = frozenset({OOM_TEXT, UNCLEAN_TEXT, PRIVATE_RUN_TEXT, OTHER_CODE_TEXT, OTHER_SCRIPT_TEXT})
"""The only texts that a private site sends."""


class DataUse(IntEnum):
    """Whether a process's data is private. If its ranks declare different values, the highest one applies."""

    UNKNOWN = 0
    AS_RUN = 1
    """It has loaded nothing that could be private in a run with shared data."""
    UNCHECKED = 2
    """It loads a task that has yet to say whether its data is private, or files that may not be the run's."""
    SHARED = 3
    PRIVATE = 4


def disclosed(text: str, error: str = "", *, is_private: bool, environment: Mapping[str, str]) -> str:
    """Return the line that may be sent about an error with this text and this class, either of which may be empty.

    The secrets among the variables in `environment` are redacted.
    """
    if (said := text.rpartition("Error: ")[2]) in FIXED_TEXTS:  # a script's traceback puts the class first
        return said
    if text and not is_private:
        if error not in text and not hasattr(errors, error):  # the text of a KeyError means nothing by itself
            text = f"{error}: {text}"
        return printable(" ".join(redact_all(text, environment).split()))[:PROCESS_TEXT_MAX]
    return f"{f'{error}.' if ERROR_CLASS.fullmatch(error) else ''} {WITHHELD if text else ''}".strip()
