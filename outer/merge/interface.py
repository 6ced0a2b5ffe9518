"""The arithmetic of one fragment, as whoever orders it sees it. Pure.

Desks, merges and recoveries look into no state and no delta. `isles.outer.merge.numpy_backend` computes with tensors; a simulated
run computes with whole numbers, so that no unit of them is lost unnoticed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from isles.outer.screening.payload_cache import Payload
from isles.proto.messages import Contribution, Recipe
from isles.proto.run_record import SyncSettings

State = Any
"""What an outer step starts from: it has the attributes in `PARTS`, None standing for zeros."""
Part = Any
"""One of them."""

PARTS: Final = ("parameters", "momentum", "remainder")


class Screening(NamedTuple):
    """What came of decoding a payload: a reason and its kind if it cannot be merged, else what it is judged by."""

    reason: str = ""
    kind: str = ""
    norm: float | None = None
    """L2 norm of the delta that it decodes to, counters left out."""
    sketch: bytes = b""
    """Of its direction; buffers have none."""


@dataclass(frozen=True)
class Unreadable:
    """Something that is no delta of its fragment."""

    index: int
    """Among those that were to be added at once."""
    reason: str


class Made(Protocol):
    """A version after its outer step."""

    @property
    def state(self) -> State: ...
    @property
    def update(self) -> bytes:
        """What learners are sent."""

    @property
    def parameters_digest(self) -> str: ...
    @property
    def optimizer_digest(self) -> str:
        """Of momentum and remainder."""


class PayloadTaker(Protocol):
    """Whatever payloads can be handed to, in their order."""

    def add(self, *payloads: Payload) -> Unreadable | None:
        """Takes the next ones at once, or says which is no delta, and why."""


class Merge(PayloadTaker, Protocol):
    """The merge of one recipe's ingredients."""

    def finish(self, start: State) -> Made | str:
        """Takes the outer step from a state, or says why that gives no version. For once all payloads were added."""


class Peaks(PayloadTaker, Protocol):
    """Only looks how large deltas are."""

    @property
    def found(self) -> Sequence[float]:
        """The largest magnitude of each."""


class Arithmetic(Protocol):
    """Everything may be called on any thread; whatever is begun here belongs to one at a time."""

    @property
    def payload_bytes_max(self) -> int:
        """Of a contribution, whatever its codec."""

    @property
    def part_bytes_max(self) -> int:
        """Of a part of a checkpoint."""

    @property
    def state_bytes(self) -> int:
        """Of a whole state."""

    def screen(self, contribution: Contribution, payload: Payload) -> Screening:
        """Why a payload cannot be merged, after decoding all of it, or what its delta is judged by."""

    def start_merge(self, recipe: Recipe, sync: SyncSettings) -> Merge:
        """Begins a version by the settings it is made under. Raises ValueError for a recipe of another model."""

    def start_peaks(self) -> Peaks:
        """Begins to look for the largest delta."""

    def decode_part(self, payload: Payload) -> Part:
        """A part of a checkpoint. Raises PayloadError if it is none."""

    def encode_part(self, part: Part) -> bytes:
        """What `decode_part` reads."""

    def join(self, parts: Mapping[str, Part]) -> State:
        """The state with these parts."""

    def digests(self, state: State) -> tuple[str, str]:
        """The digest of the parameters, and that of momentum and remainder."""
