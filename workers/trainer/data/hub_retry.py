"""Retry calls to the Hugging Face Hub after temporary errors.

huggingface_hub retries some requests of a download, but not the lookups before it.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from socket import gaierror
from time import sleep, time
from typing import Final, TypeVar

from isles.workers.trainer.data.streaming.retry import START_SECONDS, TemporaryError, repeat, retrying

BACKOFF_SECONDS: Final = (1.0, 2.0, 4.0, 8.0)
"""Delay before each retry, unless the Hub asks for a longer one."""
CAUSES_MAX: Final = 16
"""Depth to which chained exceptions are searched. A chain may be a cycle."""

_Result = TypeVar("_Result")


def with_retries(call: Callable[[], _Result], failure: str, *, streamed: str = "") -> _Result:
    """Return the result of `call`, which is repeated after status 429 or 5xx and after a dropped connection.

    Other errors are raised at once and unchanged, so that a wrong name or an offline machine fails quickly.

    Args:
        call: A function that uses the Hub and is safe to repeat.
        failure: The start of the error message, such as "Cannot download owner/name".
        streamed: The name of a streamed dataset. Its lookups are repeated for as long as its other requests are.

    Raises:
        UnreachableError: If the error lasts, or the Hub asks for too long a wait.
    """

    def attempt() -> _Result:
        try:
            return call()
        except Exception as error:
            if (found := temporary_error(error)) is None:
                raise
            problem, asked = found
            raise TemporaryError(f"the Hub {problem}", asked_seconds=asked) from error

    if streamed:
        return retrying(attempt, streamed)
    return repeat(attempt, failure, iter(BACKOFF_SECONDS), START_SECONDS, sleep)


def temporary_error(error: BaseException) -> tuple[str, float] | None:
    """Return what the Hub did and the seconds that it asks to wait, or None if a retry would not help."""
    from huggingface_hub.errors import HfHubHTTPError

    from isles.workers.learner.private_names import httpx

    for cause in _causes(error):
        if isinstance(cause, HfHubHTTPError | httpx.HTTPStatusError):
            status = cause.response.status_code
            is_temporary = status == 429 or status >= 500
            return (f"answered with status {status}", asked_seconds(cause.response.headers)) if is_temporary else None
        if isinstance(cause, httpx.ReadError | httpx.WriteError | httpx.RemoteProtocolError):
            return "dropped the connection", 0.0
    return None


def is_offline(error: BaseException) -> bool:
    """Return whether the Hub could not be reached at all, or HF_HUB_OFFLINE forbids trying."""
    from huggingface_hub.errors import OfflineModeIsEnabled

    from isles.workers.learner.private_names import httpx

    return any(isinstance(cause, httpx.TransportError | OfflineModeIsEnabled) for cause in _causes(error))


def is_cut_off(error: BaseException) -> bool:
    """Return whether a connection to the Hub was tried and failed, so that a later one may succeed."""
    from isles.workers.learner.private_names import httpx

    return any(isinstance(cause, httpx.TransportError) for cause in _causes(error))


def is_network_error(error: BaseException) -> bool:
    """Return whether a connection failed, in whatever library a custom task uses."""
    return any(
        isinstance(cause, ConnectionError | TimeoutError | gaierror)
        or (isinstance(cause, OSError) and cause.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH))
        for cause in _causes(error)
    )


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and those behind it. The libraries wrap HTTP errors in their own."""
    for _ in range(CAUSES_MAX):
        if error is not None:
            yield error
            error = error.__cause__ or error.__context__


def asked_seconds(headers: Mapping[str, str]) -> float:
    """Read `Retry-After`, which is seconds or a date, or else the Hub's own `RateLimit` header."""
    from huggingface_hub.utils import parse_ratelimit_headers  # type: ignore[attr-defined]

    value = headers.get("Retry-After", "").strip()
    if value.isdecimal():
        return float(value)
    with suppress(ValueError):
        return max(0.0, parsedate_to_datetime(value).timestamp() - time())
    limit = parse_ratelimit_headers(headers)
    return float(limit.reset_in_seconds) if limit is not None and limit.remaining == 0 else 0.0
