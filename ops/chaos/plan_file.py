"""Load a fault plan from a TOML file."""

import tomllib
from pathlib import Path
from typing import Final

from isles.ops.chaos.plan import Plan, validate
from isles.proto.config.loader import TOML_ERRORS
from isles.proto.errors import ConfigError, UsageError
from isles.proto.runtime.text_files import decode_text

PLAN_BYTES_MAX: Final = 16 << 20
"""Larger than the largest valid plan."""


def read_file(path: Path) -> Plan:
    """Load a plan file. Raises ConfigError if it is invalid and UsageError if it is unreadable."""
    try:
        with path.open("rb") as file:
            data = file.read(PLAN_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(
            f"the plan {path} cannot be read ({error.strerror or error}): name a TOML file, or random"
        ) from error
    if len(data) > PLAN_BYTES_MAX:
        raise ConfigError(f"{path} is not a fault plan: it is longer than {PLAN_BYTES_MAX} bytes")
    text = decode_text(data, path)
    try:
        tree = tomllib.loads(text)
    except TOML_ERRORS as error:
        raise ConfigError(f"{path} is not valid TOML: {str(error).rstrip('.')}") from error
    return validate(tree, str(path))
