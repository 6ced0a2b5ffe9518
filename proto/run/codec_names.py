"""Parsing and validation of codec names, without importing a tensor library.

Four names are fixed. The rest have the form `step<S>`, where S is the quantiser's step size in standard deviations of
Gaussian values, from 0.5 to 2.5 in increments of 0.01. Canonical names have no trailing zeros.
"""

import re
from typing import Annotated, Final

from pydantic import AfterValidator, WithJsonSchema

FIXED_NAMES: Final = ("fp32", "bf16", "int8", "int4")

STEP_HUNDREDTHS_MIN: Final = 50
"""S = 0.5 takes 3 bits per value. Use int4 or int8 for higher precision."""

STEP_HUNDREDTHS_MAX: Final = 250
"""S = 2.5 takes 0.4 bits a value and keeps three tenths of the energy of Gaussian values in each contribution."""

_FAMILY_TEXT: Final = "step and a number from 0.5 to 2.5 in steps of 0.01, such as step1.5"

NAMES_TEXT: Final = f"{', '.join(FIXED_NAMES)}, or {_FAMILY_TEXT}"
"""Valid names, for error messages."""

_STEP: Final = re.compile(r"step([0-9])(?:\.([0-9]{1,8}))?")


def step_hundredths(name: str) -> int | None:
    """Parse `step<S>` and return 100 S, or None if `name` is not a valid step codec."""
    match = _STEP.fullmatch(name)
    if match is None:
        return None
    digits = (match[2] or "").rstrip("0")
    if len(digits) > 2:
        return None
    hundredths = 100 * int(match[1]) + int(digits.ljust(2, "0"))
    return hundredths if STEP_HUNDREDTHS_MIN <= hundredths <= STEP_HUNDREDTHS_MAX else None


def step_name(hundredths: int) -> str:
    """Return the canonical name of the step codec with S = `hundredths` / 100: `step1`, `step1.5`, `step1.25`."""
    return f"step{hundredths / 100:.2f}".rstrip("0").rstrip(".")


def canonical_name(name: str) -> str:
    """Normalise a codec name. Raises ValueError if it is unknown."""
    if name in FIXED_NAMES:
        return name
    hundredths = step_hundredths(name)
    if hundredths is None:
        raise ValueError(f"unknown codec {name[:64]!r}; set one of {NAMES_TEXT}")
    return step_name(hundredths)


CodecName = Annotated[
    str,
    AfterValidator(canonical_name),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "string", "enum": list(FIXED_NAMES)},
                {
                    "type": "string",
                    "title": "step<S>",
                    "description": _FAMILY_TEXT,
                    "pattern": r"^step[0-2](\.[0-9]{1,8})?$",
                },
            ]
        }
    ),
]
"""A codec name, normalised so that equal settings have equal digests."""
