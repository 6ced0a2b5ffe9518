"""Entry point of the `isles` command: set the process up, then run the command line of `isles.ops.cli.main`."""

from __future__ import annotations

import os
import sys

from isles.ops.cli.main import CONTAINER_ENTRY, RESULT_VARIABLE, run
from isles.ops.processes import container_log
from isles.proto.runtime.exit_collection import skip_last_collection


def main() -> None:
    """Run the console script."""
    container_log.start(sys.argv[1:])
    if RESULT_VARIABLE in os.environ:  # `docker compose exec` skips the entry point, which applies FLAGS
        os.execv(sys.executable, [*CONTAINER_ENTRY, *sys.argv[1:]])  # noqa: S606 - this interpreter, without a shell
    skip_last_collection()
    sys.exit(run())


if __name__ == "__main__":
    main()
