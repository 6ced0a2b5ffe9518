"""The I/O interface, caches and concurrency limits that the outer service provides to its fragment drivers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, TypeVar

from isles.outer.concurrency import ConcurrencyLimiter
from isles.outer.merge.interface import Part, State
from isles.outer.screening.payload_cache import Payload, PayloadCache
from isles.proto.messages import BlobRef, Message

_Result = TypeVar("_Result")

LOST_CODES: Final = frozenset({"not-found", "damaged", "too-large"})
"""Error codes of permanent fetch failures: the broker will never have the blob, or its size is invalid."""

SCREENINGS_MAX: Final = 16
SCREENED_BYTES_MAX: Final = 256 << 20
"""Limit on payload bytes being fetched and screened. Enough to keep a fast link and the worker thread busy."""

MERGES_MAX: Final = 2
"""Concurrent merges. One computes while the next fetches its payloads."""

RECOVERIES_MAX: Final = 1
"""Concurrent recoveries. Each holds a full state and saturates the worker thread."""

CHECKPOINTS_MAX: Final = 1
"""Concurrent checkpoints. Each holds a fragment-sized payload, and rounds do not wait for them."""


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

    def ask(self, message: Message, then: Callable[[Message], None], payload: bytes | None = None) -> None:
        """Send a request to the broker, retry until it replies, and pass the reply to `then`."""

    def fetch(self, blob: BlobRef, then: Callable[[Payload | Unavailable], None], *, bytes_max: int) -> None:
        """Download a blob of at most `bytes_max` bytes and pass it, or the failure, to `then`."""

    def work(self, call: Callable[[], _Result], then: Callable[[_Result], None]) -> None:
        """Run `call` on the worker thread, which executes the critical path of all rounds in order."""

    def work_in_background(self, call: Callable[[], _Result], then: Callable[[_Result], None]) -> None:
        """Run `call` on a background thread, so that it does not delay rounds."""

    def work_concurrently(self, call: Callable[[], _Result], then: Callable[[_Result], None]) -> None:
        """Run `call` on a pool with one thread per core. Calls may finish in any order."""


@dataclass(eq=False)
class Slot:
    """A reference-counted handle to a cached state."""

    parts: dict[str, Any]
    """Storage for each part of the state. Private to the cache."""
    num_bytes: int
    num_owners: int = 1


class StateStore(Protocol):
    """Storage for fragment states, implemented by `isles.outer.state.cache`."""

    def put(self, state: State) -> Slot:
        """Store a state and return a slot that the caller owns."""

    def read(self, slot: Slot) -> State:
        """Return the state stored in `slot`."""

    def read_part(self, slot: Slot, name: str) -> Part | None:
        """Return one part of a state. None represents zeros."""

    def share(self, slot: Slot) -> Slot:
        """Add a reference to `slot` and return it. The new owner must call `drop`."""

    def drop(self, slot: Slot) -> None:
        """Release one reference to `slot`."""

    def close(self) -> None:
        """Release the storage and invalidate all slots."""


@dataclass
class SharedResources:
    """Caches and concurrency limiters shared by all fragments."""

    states: StateStore
    payloads: PayloadCache
    screenings: ConcurrencyLimiter = field(
        default_factory=lambda: ConcurrencyLimiter(SCREENINGS_MAX, SCREENED_BYTES_MAX)
    )
    merges: ConcurrencyLimiter = field(default_factory=lambda: ConcurrencyLimiter(MERGES_MAX))
    recoveries: ConcurrencyLimiter = field(default_factory=lambda: ConcurrencyLimiter(RECOVERIES_MAX))
    checkpoints: ConcurrencyLimiter = field(default_factory=lambda: ConcurrencyLimiter(CHECKPOINTS_MAX))
