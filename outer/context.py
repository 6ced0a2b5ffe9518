"""What everybody who works on a fragment is lent by the outer: ways to ask, fetch and compute, and shared memory."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, TypeVar

from isles.outer.concurrency import Turns
from isles.outer.merge.interface import Part, State
from isles.outer.screening.payload_cache import Payload, PayloadCache
from isles.proto.messages import BlobRef, Message

_Result = TypeVar("_Result")

LOST_CODES: Final = frozenset({"not-found", "damaged", "too-large"})
"""What a broker says of a blob that it will never have, and what is said of one whose size cannot be right."""

SCREENINGS_MAX: Final = 16
SCREENED_BYTES_MAX: Final = 256 << 20
"""Of payloads that are being fetched and screened: enough to keep a fast link and the worker thread busy."""

MERGES_MAX: Final = 2
"""Fragments that are merged at a time: while one computes, the next one is fetched."""

RECOVERIES_MAX: Final = 1
"""A recovery holds a whole state and uses the worker thread to the full."""

CHECKPOINTS_MAX: Final = 1
"""Rounds go on meanwhile, so nobody waits for more; each holds a payload as large as a fragment."""


@dataclass(frozen=True, slots=True)
class Unavailable:
    """A blob that could not be fetched."""

    code: str
    """That of the broker's Error, or as in `isles.proto.client.protocol.FetchFailed`."""
    text: str

    @property
    def is_lost(self) -> bool:
        """Whether it is gone for good, not only put off."""
        return self.code in LOST_CODES


class Services(Protocol):
    """The outer, as its desks see it. Everything is called back on the calling thread, perhaps at once."""

    def now(self) -> float:
        """Seconds, monotonic."""

    def draw_token(self) -> str:
        """A random name that nobody else draws."""

    def ask(self, message: Message, then: Callable[[Message], None], payload: bytes | None = None) -> None:
        """Asks the broker until answered, then calls `then` with the reply."""

    def fetch(self, blob: BlobRef, then: Callable[[Payload | Unavailable], None], *, bytes_max: int) -> None:
        """Brings a blob of at most `bytes_max` bytes, then calls `then` with it, or with why it cannot be had."""

    def work(self, call: Callable[[], _Result], then: Callable[[_Result], None]) -> None:
        """Does what rounds wait for on the worker thread, one thing after the other."""

    def work_aside(self, call: Callable[[], _Result], then: Callable[[_Result], None]) -> None:
        """Does what no round waits for on another thread."""


@dataclass(eq=False)
class Slot:
    """One state in a cache, until its last owner drops it."""

    parts: dict[str, Any]
    """What the cache has of each; nobody else looks into them."""
    num_bytes: int
    num_owners: int = 1


class States(Protocol):
    """Where states are kept, as in `isles.outer.state.cache`."""

    def put(self, state: State) -> Slot:
        """Keeps a state; the caller owns the slot."""

    def read(self, slot: Slot) -> State:
        """The state of a slot."""

    def read_part(self, slot: Slot, name: str) -> Part | None:
        """One part of a state; None for zeros."""

    def share(self, slot: Slot) -> Slot:
        """The same slot with one more owner, who drops it, too."""

    def drop(self, slot: Slot) -> None:
        """One owner less."""

    def close(self) -> None:
        """Ends everything; no slot can be read any more."""


@dataclass
class Stock:
    """Memory that all fragments share, and the lines in front of what takes more of it."""

    states: States
    payloads: PayloadCache
    screenings: Turns = field(default_factory=lambda: Turns(SCREENINGS_MAX, SCREENED_BYTES_MAX))
    merges: Turns = field(default_factory=lambda: Turns(MERGES_MAX))
    recoveries: Turns = field(default_factory=lambda: Turns(RECOVERIES_MAX))
    checkpoints: Turns = field(default_factory=lambda: Turns(CHECKPOINTS_MAX))
