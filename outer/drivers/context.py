"""The I/O interface, caches and concurrency limits that the outer service provides to its fragment drivers."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from isles.outer.drivers.concurrency import ConcurrencyLimiter
from isles.outer.merge.interface import Part, State
from isles.outer.rounds.load import OuterLoad
from isles.outer.screening.payload_cache import Payload, PayloadCache
from isles.proto.messages import BlobRef, Message
from isles.proto.rules.sizing import STATE_BYTES_PER_VALUE

LOST_CODES: Final = frozenset({"not-found", "damaged", "too-large"})
"""Error codes of permanent fetch failures: the broker will never have the blob, or its size is invalid."""

SCREENINGS_MAX: Final = 16
SCREENED_BYTES_MAX: Final = 256 << 20
"""Limit on payload bytes being fetched and screened. Enough to keep a fast link and the cores busy."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """The work that an outer's cores and memory allow at once."""

    num_merges: int = 1
    """Fragments that are merged or recovered at once. As many may be checkpointed meanwhile."""
    state_bytes: int | None = None
    """Limit on the total state size of the fragments in each of these two groups."""
    payload_cache_bytes: int = 0
    num_cores: int = 1

    def num_fitting(self, num_values: int) -> int:
        """Return how many fragments of this size are merged at once."""
        if self.state_bytes is None:
            return self.num_merges
        return max(1, min(self.num_merges, self.state_bytes // (STATE_BYTES_PER_VALUE * num_values)))


@dataclass(frozen=True, slots=True)
class Unavailable:
    """A blob that could not be fetched."""

    code: str
    """The broker's error code, or a code of `isles.proto.client.protocol.FetchFailed`."""
    text: str

    @property
    def is_lost(self) -> bool:
        """Whether the failure is permanent."""
        return self.code in LOST_CODES


class OuterContext(Protocol):
    """The I/O interface of fragment drivers. Callbacks run on the calling thread, possibly synchronously."""

    def now(self) -> float:
        """Return the monotonic time in seconds."""

    def draw_token(self) -> str:
        """Return a unique random token."""

    def ask(self, message: Message, then: Callable[[Message], None], payload: bytes | memoryview | None = None) -> None:
        """Send a request to the broker, retry until it replies, and pass the reply to `then`."""

    def fetch(self, blob: BlobRef, then: Callable[[Payload | Unavailable], None], *, bytes_max: int) -> None:
        """Download a blob of at most `bytes_max` bytes and pass it, or the failure, to `then`."""

    def work[Result](self, call: Callable[[], Result], then: Callable[[Result], None]) -> None:
        """Run `call` on a thread for merges and recoveries. Calls may overlap and finish in any order."""

    def work_in_background[Result](self, call: Callable[[], Result], then: Callable[[Result], None]) -> None:
        """Run `call` on a background thread, so that it does not delay rounds."""

    def work_concurrently[Result](self, call: Callable[[], Result], then: Callable[[Result], None]) -> None:
        """Run `call` on a pool with one thread per core. Calls may finish in any order."""


@dataclass(eq=False)
class Slot:
    """A reference-counted handle to a cached state."""

    parts: dict[str, Any]
    """Storage for each part of the state. Private to the cache."""
    num_bytes: int
    num_owners: int = 1


class StateStore(Protocol):
    """Storage for fragment states, implemented by `isles.outer.drivers.state_cache`."""

    def put(self, state: State) -> Slot:
        """Take over a state and return a slot that the caller owns."""

    def read(self, slot: Slot) -> State:
        """Return the state stored in `slot`. It is valid while the caller owns the slot."""

    def copy(self, slot: Slot) -> State:
        """Return a copy of the state, which the caller owns."""

    def recycle(self, state: State, read_from: Slot | None = None) -> None:
        """Reuse the memory of a state that the caller is done with, except what the slot `read_from` still holds."""

    def read_part(self, slot: Slot, name: str) -> Part | None:
        """Return one part of a state. None represents zeros."""

    def share(self, slot: Slot) -> Slot:
        """Add a reference to `slot` and return it. The new owner must call `drop`."""

    def drop(self, slot: Slot) -> None:
        """Release one reference to `slot`."""

    def close(self) -> None:
        """Release the storage and invalidate all slots."""


class SharedResources:
    """Caches and concurrency limiters shared by all fragments."""

    def __init__(
        self,
        states: StateStore,
        payloads: PayloadCache,
        capacity: Capacity | None = None,
        now: Callable[[], float] = lambda: 0.0,
        load: OuterLoad | None = None,
    ) -> None:
        capacity = capacity or Capacity()
        self.states = states
        self.payloads = payloads
        self.load = load
        self.screenings = ConcurrencyLimiter(SCREENINGS_MAX, SCREENED_BYTES_MAX)
        self.merges = ConcurrencyLimiter(capacity.num_merges, capacity.state_bytes, now=now)
        self.recoveries = ConcurrencyLimiter(capacity.num_merges, within=self.merges)
        """Shares the merges' memory. Its own queue keeps a merge from waiting until every fragment is recovered."""
        self.checkpoints = ConcurrencyLimiter(capacity.num_merges, capacity.state_bytes, now=now)
        """Separate, so that no round waits for an upload."""
