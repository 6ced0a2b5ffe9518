"""`python -m isles.torchtitan`: run a torchtitan job as a learner. It takes the arguments of `torchtitan.train`."""

import sys
from collections.abc import Callable
from importlib.metadata import version
from importlib.util import find_spec
from typing import Final

lazy import torchtitan

from isles.proto.errors import IslesError, UsageError

RELEASE: Final = "0.3.0"
"""isles extends torchtitan's `Trainer`, whose methods change with every release."""
INSTALL: Final = f"Run `pip install torchtitan=={RELEASE} 'tokenizers<1'`"


def _load_trainer() -> Callable[[], None]:
    """Return the function that trains. Raises UsageError unless the supported torchtitan is the one that loads."""
    if find_spec("torchtitan") is None:
        raise UsageError(f"torchtitan is not installed. {INSTALL}.")
    needed = f"isles needs torchtitan {RELEASE}, but the one in {', '.join(torchtitan.__path__)}"
    remedy = f"{INSTALL}, and start outside any clone of another release."
    if (found := getattr(torchtitan, "__version__", "unknown")).partition("+")[0] != RELEASE:
        raise UsageError(f"{needed} has version {found}. {remedy}")
    try:
        if not (tokenizers := version("tokenizers")).startswith("0."):
            raise UsageError(f"torchtitan {RELEASE} cannot use tokenizers {tokenizers}. {INSTALL}.")
        from isles.workers.integrations.torchtitan_trainer import train_from_arguments  # noqa: PLC0415
    except ImportError as error:  # a clone reports the version of the installed package, not its own
        raise UsageError(f"{needed} cannot be loaded: {error}. {remedy}") from error
    return train_from_arguments


def main() -> int:
    """Train, and return the exit code. `isles up` decides by that code whether a restart can help."""
    try:
        train = _load_trainer()
        train()
    except IslesError as error:
        sys.stderr.write(f"error: {error}\n")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
