"""Keep an invited worker that arrives early from starting a run with its own default settings."""

from __future__ import annotations

from collections.abc import Callable
from threading import Event
from typing import Final

from isles.proto.config.loader import Config
from isles.proto.errors import UnreachableError
from isles.proto.observability.logs import Logger
from isles.proto.run_record import RunRecord
from isles.proto.runtime.clock import SystemClock
from isles.workers.settings import WorkerSettings

POLL_SECONDS: Final = 1.0


def read_or_await(
    read: Callable[[], RunRecord | None], config: Config, logger: Logger, should_stop: Event
) -> RunRecord | None:
    """Return the run record, or None if this worker is to start the run. An invited one needs a budget for that.

    Raises UnreachableError if no run starts within the join timeout, or on a stop request.
    """
    settings, clock = config.section("worker", WorkerSettings), SystemClock()
    record = read()
    if record is not None or settings.invite is None or config.stated_in("run").keys() & {"tokens", "rounds", "epochs"}:
        return record
    logger.info("run.awaited", seconds=settings.join_timeout_seconds)
    deadline = clock.now() + settings.join_timeout_seconds
    while clock.now() < deadline and not should_stop.wait(POLL_SECONDS):
        if (record := read()) is not None:
            return record
    raise UnreachableError(
        f"No run has started at {settings.address} within {settings.join_timeout_seconds:g} s. Start its first worker, "
        "or raise --join-timeout-seconds. To start the run from here, add --tokens, --rounds or --epochs."
    )
