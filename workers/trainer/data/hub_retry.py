"""Retry calls to the Hugging Face Hub after temporary errors, and tell its outages from lasting faults.

huggingface_hub retries some requests of a download, but not the lookups before it.
"""

import errno
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from socket import gaierror
from time import sleep, time
from typing import Any, Final

lazy from huggingface_hub import constants
lazy from huggingface_hub.errors import HfHubHTTPError, OfflineModeIsEnabled, RepositoryNotFoundError
lazy from huggingface_hub.utils import parse_ratelimit_headers  # type: ignore[attr-defined]

from isles.proto.errors import IslesError, UnreachableError, UsageError
from isles.workers.trainer.data.streaming.retry import START_SECONDS, TemporaryError, repeat, retrying
lazy from isles.workers.learner.private_names import httpx

BACKOFF_SECONDS: Final = (1.0, 2.0, 4.0, 8.0)
"""Delay before each retry, unless the Hub asks for a longer one."""
CAUSES_MAX: Final = 16
"""Depth to which chained exceptions are searched. A chain may be a cycle."""
DISK_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EACCES, errno.ENOTDIR, errno.EIO)


def with_retries[Result](call: Callable[[], Result], failure: str, *, streamed: str = "") -> Result:
    """Return the result of `call`, which is repeated after status 429 or 5xx and after a dropped connection.

    Other errors are raised at once and unchanged, so that a wrong name or an offline machine fails quickly.

    Args:
        call: A function that uses the Hub and is safe to repeat.
        failure: The start of the error message, such as "Cannot download owner/name".
        streamed: The name of a streamed dataset. Its lookups are repeated for as long as its other requests are.

    Raises:
        UnreachableError: If the error lasts, or the Hub asks for too long a wait.
        UsageError: If the Hub refuses the token.
    """

    def attempt() -> Result:
        try:
            return call()
        except Exception as error:
            if (found := temporary_error(error)) is None:
                _check_token(error, failure)
                raise
            problem, asked = found
            raise TemporaryError(f"the Hub {problem}", asked_seconds=asked) from error

    if streamed:
        return retrying(attempt, streamed)
    return repeat(attempt, failure, iter(BACKOFF_SECONDS), START_SECONDS, sleep)


def download_error(error: Exception, failure: str) -> IslesError:
    """Classify a failed download of a model or of data: it is an outage, unless the Hub or the local disk refuses it.

    Outages cannot be listed instead, because hf_xet raises the same bare error for every answer of its storage.
    """
    for cause in () if is_offline(error) else _causes(error):
        for number in DISK_ERRORS:
            if getattr(cause, "errno", None) == number or f"(os error {number})" in str(cause):  # as Rust writes it
                remedy = f"Check the space and the owner of {constants.HF_HUB_CACHE}, or set HF_HOME."
                return UsageError(f"{failure}: {os.strerror(number)}. {remedy}")
    answer = _http_error(error)
    text = f"{failure} ({' '.join(str(answer or error).split()):.600})."
    if answer is not None and _is_from_hub(answer.response):
        return UsageError(f"{text} Check the name and HF_TOKEN.")
    return UnreachableError(f"{text} Check the network and HF_HUB_OFFLINE, or try again later.")


def _check_token(error: BaseException, failure: str) -> None:
    """Raise UsageError if the Hub refuses the token. Callers explain a repository that is missing or gated."""
    answer = _http_error(error)
    if answer is None or isinstance(answer, RepositoryNotFoundError):
        return
    if (status := answer.response.status_code) in (401, 403) and _is_from_hub(answer.response):
        refused = "HF_TOKEN" if "Authorization" in answer.response.request.headers else "a request without HF_TOKEN"
        reason = " ".join((answer.server_message or "no reason given").split())
        raise UsageError(
            f"{failure}: the Hub refuses {refused} (status {status}: {reason:.300}). Set HF_TOKEN on this machine to a "
            "valid token that may read this repository."
        ) from error


def _http_error(error: BaseException) -> Any:
    return next((cause for cause in _causes(error) if isinstance(cause, HfHubHTTPError)), None)


def _is_from_hub(response: Any) -> bool:
    """Tell the Hub's own refusal, which gives a reason, from that of a proxy or of an expired download link."""
    has_reason = "X-Error-Message" in response.headers or "X-Error-Code" in response.headers
    return str(response.url).startswith(constants.ENDPOINT) and (has_reason or response.status_code == 401)


def temporary_error(error: BaseException) -> tuple[str, float] | None:
    """Return what the Hub did and the seconds that it asks to wait, or None if a retry would not help."""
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
    return any(isinstance(cause, httpx.TransportError | OfflineModeIsEnabled) for cause in _causes(error))


def is_cut_off(error: BaseException) -> bool:
    """Return whether a connection to the Hub failed or was blocked on the way, so that a later one may succeed."""
    if (answer := _http_error(error)) is not None and answer.response.status_code == 403:
        return not _is_from_hub(answer.response)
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
    value = headers.get("Retry-After", "").strip()
    if value.isdecimal():
        return float(value)
    with suppress(ValueError):
        return max(0.0, parsedate_to_datetime(value).timestamp() - time())
    limit = parse_ratelimit_headers(headers)
    return float(limit.reset_in_seconds) if limit is not None and limit.remaining == 0 else 0.0
