"""`python -m isles.torchtitan`: run a torchtitan job as a learner. It takes the arguments of `torchtitan.train`."""

from __future__ import annotations

import sys
from importlib.util import find_spec

from isles.proto.errors import IslesError, UsageError


def main() -> int:
    """Train, and return the exit code. `isles up` decides by that code whether a restart can help."""
    try:
        if find_spec("torchtitan") is None:
            raise UsageError("torchtitan is not installed. Run `pip install torchtitan==0.3.0`.")
        from isles.workers.integrations.torchtitan_trainer import train_from_arguments

        train_from_arguments()
    except IslesError as error:
        sys.stderr.write(f"error: {error}\n")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
