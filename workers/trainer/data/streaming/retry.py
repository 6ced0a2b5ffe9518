"""Repeat requests to a data source after temporary errors, in waits that a stop request ends."""

import logging
import math
import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextvars import ContextVar, copy_context
from threading import Event, Thread, current_thread, main_thread
from time import monotonic
from typing import Any, Final, NamedTuple

lazy import tenacity

from isles.proto.errors import UnreachableError, UsageError
from isles.proto.runtime.advice import advised

FIRST_DELAY_SECONDS: Final = 0.5
DELAY_SECONDS_MAX: Final = 8.0
START_SECONDS: Final = 330.0
"""Time for which a starting process repeats a request. The Hub counts requests in windows of five minutes."""
TRAINING_SECONDS: Final = 1800.0
"""The same during training, where giving up costs a restart."""
FIRST_CONTACT_SECONDS: Final = 5.0
"""The same for a server that has never answered, whose address is probably wrong."""
LOG_SECONDS: Final = 60.0
POLL_SECONDS: Final = 0.1
REQUEST_THREADS: Final = 4
"""Calls that `concurrently` makes at once. Each may hold a block of records."""


class Patience(NamedTuple):
    """How long the current thread repeats a request, and the event that ends its waits."""

    stop: Event
    seconds: float = START_SECONDS


PATIENCE: Final[ContextVar[Patience]] = ContextVar("patience")


class SourceError(UsageError):
    """A source has changed or refuses access. Unlike a damaged record, this is never skipped."""


class TemporaryError(Exception):
    """A request may succeed later. The message must hold no URL, since that may be signed."""

    def __init__(self, cause: str, *, has_answered: bool = True, asked_seconds: float = 0.0) -> None:
        super().__init__(cause)
        self.has_answered = has_answered
        self.asked_seconds = asked_seconds


def retrying[Result](call: Callable[[], Result], what: str, *, is_first_contact: bool = False) -> Result:
    """Return the result of `call`, which is repeated after a `TemporaryError`.

    Raises:
        UnreachableError: If the errors outlast the thread's `PATIENCE`, or a stop is requested.
    """
    stop, seconds = PATIENCE.get(Patience(Event()))

    def attempt() -> Result:
        if stop.is_set():
            raise UnreachableError(f"Stopped while reading {what}.")
        return concurrently(lambda _: call(), [None], what)[0] if current_thread() is main_thread() else call()

    return repeat(attempt, f"Cannot read {what}", _pauses(), seconds, stop.wait, is_first_contact=is_first_contact)


def repeat[Result](
    call: Callable[[], Result],
    failure: str,
    pauses: Iterator[float],
    seconds: float,
    sleep: Callable[[float], Any],
    *,
    is_first_contact: bool = False,
) -> Result:
    """Return the result of `call`, which is repeated after a `TemporaryError`.

    Args:
        call: Makes the request.
        failure: The start of the messages, such as "Cannot download owner/name".
        pauses: The seconds before each retry, unless the server asks for more.
        seconds: Limit of the time from the first error to the last retry.
        sleep: Waits for the given seconds.
        is_first_contact: Whether to give up after `FIRST_CONTACT_SECONDS`, unless the server answers.

    Raises:
        UnreachableError: If the errors outlast `pauses` or `seconds`.
    """
    failed_at = monotonic() if is_first_contact else math.inf  # otherwise, the first call may be a long download
    log_at = 0.0

    def log_or_give_up(state: Any) -> bool:
        nonlocal failed_at, is_first_contact, log_at
        error, pause = state.outcome.exception(), state.upcoming_sleep
        failed_at = min(failed_at, monotonic())
        waited = max(state.idle_for, monotonic() - failed_at)
        is_first_contact = is_first_contact and not error.has_answered
        if waited + pause > (FIRST_CONTACT_SECONDS if is_first_contact else seconds):
            remedy = "Check the server and the network."
            if error.asked_seconds:
                remedy = f"Try again in {error.asked_seconds:.0f} s."
            text = f"{failure} ({error}), after trying for {waited:.0f} s. {remedy}"
            raise UnreachableError(text) from error.__cause__
        if waited >= log_at or error.asked_seconds > DELAY_SECONDS_MAX:
            log_at = waited + LOG_SECONDS
            logging.getLogger(__name__).warning("%s (%s). Retrying in %.0f s.", failure, error, pause)
        return False

    def pause_after(error: Any) -> float:
        return float(max(error.asked_seconds, next(pauses, math.inf)))

    return tenacity.Retrying(
        sleep=sleep,
        retry=tenacity.retry_if_exception_type(TemporaryError),
        wait=tenacity.wait_exception(pause_after),
        stop=log_or_give_up,  # `stop_before_delay` would count the time of the first call
    )(call)


def _pauses() -> Iterator[float]:
    delay = FIRST_DELAY_SECONDS
    while True:
        yield delay * random.uniform(0.5, 1.0)  # learners must not retry in step
        delay = min(2 * delay, DELAY_SECONDS_MAX)


def concurrently[Item, Result](function: Callable[[Item], Result], items: Sequence[Item], what: str) -> list[Result]:
    """Apply a function in other threads, so that latencies overlap, and a silent server cannot delay a signal.

    Raises the error of the first item that has one, or UnreachableError if a stop is requested.
    """
    stop = PATIENCE.get(Patience(Event())).stop
    futures: list[Future[Result]] = [Future() for _ in items]

    def run(first: int) -> None:
        for index in range(first, len(items), REQUEST_THREADS):
            if futures[index].set_running_or_notify_cancel():
                try:
                    futures[index].set_result(function(items[index]))
                except BaseException as error:  # noqa: BLE001 - raised by `result`
                    futures[index].set_exception(error)
                    return

    for first in range(min(len(items), REQUEST_THREADS)):
        Thread(target=copy_context().run, args=(run, first), name="data-request", daemon=True).start()
    try:
        for future in futures:
            while not wait([future], POLL_SECONDS).done:
                if stop.is_set():
                    raise UnreachableError(f"Stopped while reading {what}.")
            future.result()
    finally:
        for future in futures:
            future.cancel()
    return [future.result() for future in futures]


def changed(what: str) -> SourceError:
    """Return the error for a file that is no longer the listed one."""
    return SourceError(
        f"{what} was changed or removed after the run listed it. Restore it, or start a new run from this one's "
        "weights with " + advised("init") + "."
    )
