"""Identifier types and their validation rules."""

import re
from typing import Annotated, Final, NamedTuple

from pydantic import Field, StringConstraints

NAME_LENGTH_MAX: Final = 64
"""Longest name of a run, learner or region: fits a log line and a metric label."""

NAME_PATTERN: Final = r"^[a-z0-9](?:[a-z0-9._-]{0,62}[a-z0-9])?$"
"""Lower-case letters and digits, with inner dots, dashes or underscores. Safe in paths, labels and commands."""

DIGITS_MAX: Final = 7
"""Digits reserved in an assigned ID: enough for over a million starts that each create a learner."""

DIGEST_PATTERN: Final = r"^[0-9a-f]{64}$"
TOKEN_PATTERN: Final = r"^[0-9a-f]{8,64}$"

FRAGMENTS_MAX: Final = 4096
"""Maximum fragments per run. The published runs use 24."""

Name = Annotated[str, StringConstraints(pattern=NAME_PATTERN)]
"""Name of a run, worker, outer or region."""

NameOrNone = Annotated[str, StringConstraints(pattern=rf"^$|{NAME_PATTERN}")]
"""A name, or empty if not yet assigned."""

Digest = Annotated[str, StringConstraints(pattern=DIGEST_PATTERN)]
"""A 256-bit BLAKE3 digest in lower-case hexadecimal."""

Token = Annotated[str, StringConstraints(pattern=TOKEN_PATTERN)]
"""Random lower-case hexadecimal: an incarnation, a session, a commit id."""

FragmentId = Annotated[int, Field(ge=0, lt=FRAGMENTS_MAX)]

Version = Annotated[int, Field(ge=0, lt=2**53)]
"""Number of committed outer steps of one fragment."""


class ContributionId(NamedTuple):
    """Permanent ID of one payload. The training thread assigns `number`, which increases within an incarnation."""

    learner: Name
    fragment: FragmentId
    incarnation: Token
    number: Annotated[int, Field(ge=0, lt=2**53)]

    def __str__(self) -> str:
        return f"{self.learner}/{self.fragment}/{self.incarnation[:8]}/{self.number}"


def assigned_id_base(key_name: str) -> str:
    """Return the part before `-<number>` in the learner IDs that the broker assigns to a key."""
    return key_name[: NAME_LENGTH_MAX - DIGITS_MAX - 1].rstrip("._-")


def is_name(text: str) -> bool:
    """Return whether `text` is a valid run, learner or region name."""
    return re.fullmatch(NAME_PATTERN, text) is not None
