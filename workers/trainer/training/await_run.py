"""Keep a worker that arrives early from starting a run with its own data and default settings."""

import math
from collections.abc import Callable
from threading import Event
from typing import Final

from isles.proto.config.loader import Config
from isles.proto.errors import UnreachableError
from isles.proto.observability.logs import Logger
from isles.proto.run.record import RunRecord
from isles.proto.runtime.clock import SystemClock
from isles.workers.learner.settings import WorkerSettings

POLL_SECONDS: Final = 1.0


def read_or_await(
    read: Callable[[], RunRecord | None],
    config: Config,
    logger: Logger,
    should_stop: Event,
    must_await: Callable[[], bool] = lambda: False,
) -> RunRecord | None:
    """Return the run record, or None if this worker is to start the run. An invited one needs a budget for that.

    With `--await-run` the wait has no limit, since the first worker may prepare its data for hours.
    `must_await`, which is called after the first read, has the same effect.

    Raises UnreachableError if no run starts within the join timeout, or on a stop request.
    """
    settings, clock = config.section("worker", WorkerSettings), SystemClock()
    record = read()
    may_start = settings.invite is None or config.stated_in("run").keys() & {"tokens", "rounds", "epochs"}
    awaits = settings.await_run or must_await()
    if record is not None or (may_start and not awaits):
        return record
    seconds = 0.0 if awaits else settings.join_timeout_seconds
    logger.info("run.awaited", seconds=seconds)
    deadline = clock.now() + (seconds or math.inf)
    while clock.now() < deadline and not should_stop.wait(POLL_SECONDS):
        if (record := read()) is not None:
            return record
    raise UnreachableError(
        f"No run has started at {settings.address} within {settings.join_timeout_seconds:g} s. Start its first worker, "
        "or raise --join-timeout-seconds. To start the run from here, add --tokens, --rounds or --epochs."
    )
