"""Renew the active broker's lease in the background, so that one long transaction does not cause a failover.

Safety does not depend on these timers, because the index checks the epoch in every transaction. They make a broker that
has lost the database fall silent, so that its clients look for the standby.
"""

import threading
from collections.abc import Callable
from typing import Final

from isles.brokers.store.errors import StoreFencedError, StoreUnavailableError
from isles.proto.errors import IslesError
from isles.proto.runtime.clock import Clock

RENEWALS_PER_LEASE: Final = 5
"""Several renewals in a row may fail before the lease runs out."""
STALLED_LEASES: Final = 6
"""Lease periods without an iteration of the broker's loop after which it counts as hung, and renewals stop."""


class LeaseKeeper:
    """The lease of one epoch."""

    def __init__(self, epoch: int, renew: Callable[[], None], seconds: float, clock: Clock) -> None:
        """Track a lease that was just acquired. `renew` extends it to `seconds` from the time of the call."""
        self.epoch = epoch
        self._renew = renew
        self._seconds = seconds
        self._clock = clock
        self._renewed_at = self._checked_at = clock.now()
        self._failure: IslesError | None = None
        self._should_stop = threading.Event()
        self._thread = threading.Thread(target=self._work, name="lease", daemon=True)

    @property
    def is_held(self) -> bool:
        is_ended = self._should_stop.is_set() or isinstance(self._failure, StoreFencedError)
        return not is_ended and self._clock.now() - self._renewed_at < self._seconds

    def start(self) -> None:
        self._thread.start()

    def check(self) -> None:
        """Raise StoreFencedError or StoreUnavailableError if the lease is lost. Call in every loop iteration."""
        self._checked_at = self._clock.now()
        if self.is_held:
            return
        if isinstance(self._failure, StoreFencedError):
            raise self._failure
        cause = self._failure or "This process or the database was paused or overloaded."
        raise StoreUnavailableError(f"The broker's lease was not renewed within {self._seconds:g} s. {cause}")

    def renew(self) -> None:
        """Try one renewal, unless the broker's loop is hung."""
        now = self._clock.now()
        if now - self._checked_at > STALLED_LEASES * self._seconds:
            return
        try:
            self._renew()
        except IslesError as error:
            self._failure = error
        else:
            self._renewed_at, self._failure = now, None

    def close(self) -> None:
        """Stop renewing, and wait for a renewal in flight, which could undo a release."""
        self._should_stop.set()
        self._thread.join(self._seconds)

    def _work(self) -> None:
        while not self._should_stop.wait(self._seconds / RENEWALS_PER_LEASE):
            self.renew()
