"""The lock of one fragment's delta, with a timeout."""

from threading import Lock
from typing import Final

from isles.proto.errors import HangError

WAIT_SECONDS: Final = 60.0
"""Far longer than decoding a fragment takes, which is the most that is done under the lock."""


class FragmentLock:
    """`wait_factor` scales the timeout."""

    def __init__(self, fragment: int, wait_factor: float) -> None:
        self._fragment = fragment
        self._wait_factor = wait_factor
        self._lock = Lock()

    def __enter__(self) -> None:
        seconds = WAIT_SECONDS * self._wait_factor
        if not self._lock.acquire(timeout=seconds):
            raise HangError(
                f"Another thread of this worker did not release fragment {self._fragment} within {seconds:g} s. "
                "Check whether the machine is out of memory."
            )

    def __exit__(self, *_: object) -> None:
        self._lock.release()
