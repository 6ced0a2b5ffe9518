"""Report the failure of a service that runs once."""

import os
from collections.abc import Callable

import click

from isles.ops.cli.main import EXIT_USAGE
from isles.ops.compose import mounts
from isles.ops.compose.inputs import SELINUX_REMEDY
from isles.ops.compose.owner import compose_command, project_name
from isles.ops.compose.share import FILE_NAME
from isles.proto.config.credentials import redact
from isles.proto.errors import IslesError
from isles.proto.observability.logs import Logger, make_logger


def check_start(service: str, check: Callable[[], int], *, is_region: bool = False) -> int:
    """Run a check on which `up` depends. If it fails after an earlier start, say what has become of that."""
    what, witness = ("this region", "relay") if is_region else ("the run", "broker")
    has_started = os.path.exists(mounts.KEYS_DIR / "relay" / FILE_NAME if is_region else mounts.LAST_SETTINGS)
    code = None
    try:
        return (code := check())
    finally:
        if has_started and code != 0:
            compose = compose_command(project_name())
            text = (
                f"Compose replaces containers before this check, so {what} is now stopped, unless `{compose} ps` lists "
                f"its {witness}. Its state is kept. To resume, correct the error and run `{compose} up --detach`."
            )
            make_logger(service, service).warning("start.refused", text=text)


def logging_errors(service: str, work: Callable[[Logger], None], logger: Logger | None = None) -> int:
    """Do the work of a service that runs once, and return its exit code."""
    logger = logger or make_logger(service, service)
    try:
        work(logger)
    except (IslesError, click.ClickException) as error:
        text = f"FLAGS: {error.format_message()}" if isinstance(error, click.ClickException) else str(error)
        logger.error("process.failed", error=type(error).__name__, text=redact(text))
        return error.exit_code
    except PermissionError as error:
        text = f"The container has no access to {error.filename}. {SELINUX_REMEDY}"
        logger.error("process.failed", error=type(error).__name__, text=text)
        return EXIT_USAGE
    return 0
