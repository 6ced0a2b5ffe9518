"""Wait for the broker's answer to a request for shards or step numbers, and count such time as waiting."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from isles.workers.learner.engine import Engine

POLL_SECONDS: Final = 0.002


def await_answer(engine: Engine, is_pending: Callable[[], bool] | None = None) -> None:
    """Wait for the broker's answer, by default to the request for shards. An outage or a stop ends the wait."""
    is_pending = is_pending or (lambda: engine.is_awaiting_shards)
    while is_pending() and engine.view.is_connected and not engine.stop_requested:
        time.sleep(POLL_SECONDS)
        engine.poll()


@contextmanager
def counted_as_waiting(engine: Engine) -> Iterator[None]:
    """Keep a block's time out of the worker's steps."""
    begun = engine.options.clock.now()
    yield
    if engine.is_leader:
        engine.parts.own_progress.count_idle(begun)
