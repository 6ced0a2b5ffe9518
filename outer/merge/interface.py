"""Interface to the numeric backend of one fragment. No I/O.

Drivers, merges and recoveries treat states and deltas as opaque. `isles.outer.merge.numpy_backend` uses tensors. The
simulator uses integers, so that it can account for every unit of work.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from isles.outer.screening.payload_cache import Decoded, Payload
from isles.proto.messages import Contribution, MergeRecord
from isles.proto.run.record import SyncSettings

State = Any
"""The input of an outer step. It has the attributes listed in `PARTS`, where None represents zeros."""
Part = Any
"""One attribute of a `State`."""

Input = Any
"""A payload, or the `Screening.decoded` that the same backend made of it."""

PARTS: Final = ("parameters", "momentum", "remainder")


class Screening(NamedTuple):
    """The result of screening a payload: a rejection reason and kind, or statistics for outlier detection."""

    reason: str = ""
    kind: str = ""
    norm: float | None = None
    """L2 norm of the decoded delta, excluding counters."""
    sketch: bytes = b""
    """Sketch of the delta's direction. Empty for buffers, and if directions are not compared."""
    decoded: Decoded | None = None
    """A replacement for the payload that this backend's sinks add faster."""


@dataclass(frozen=True)
class Unreadable:
    """A payload that does not decode to a delta of its fragment."""

    index: int
    """Position among the payloads passed to the same `add` call."""
    reason: str


class StepResult(Protocol):
    """The result of an outer step."""

    @property
    def state(self) -> State: ...
    @property
    def update(self) -> bytes:
        """The encoded update sent to learners."""

    @property
    def parameters_digest(self) -> str: ...
    @property
    def optimizer_digest(self) -> str:
        """Digest of the momentum and the downlink residual."""

    def momentum_sketch(self) -> bytes:
        """Return a few values that are linear in the momentum, or none if there is no momentum."""


class PayloadSink(Protocol):
    """Consumes payloads in order."""

    def add(self, *payloads: Input) -> Unreadable | None:
        """Consume the next payloads, or report the first one that cannot be decoded."""


class Merge(PayloadSink, Protocol):
    """Merges the inputs of one merge record."""

    def finish(self, start: State, update: bytes | None = None) -> StepResult | str:
        """Apply the outer step to `start`, or return the failure reason. Call after adding all payloads.

        Recovery passes the committed `update`, which is decoded instead of quantising the step again.
        """


class Peaks(PayloadSink, Protocol):
    """Measures the peak magnitude of deltas without merging them."""

    @property
    def found(self) -> Sequence[float]:
        """The largest absolute value in each delta."""


class MergeBackend(Protocol):
    """Numeric operations on one fragment. Thread-safe, but use each returned sink on one thread at a time."""

    @property
    def payload_bytes_max(self) -> int:
        """Maximum size of a contribution's payload in any codec."""

    @property
    def part_bytes_max(self) -> int:
        """Maximum size of one encoded checkpoint part."""

    @property
    def state_bytes(self) -> int:
        """Size of a full state."""

    def screen(self, contribution: Contribution, payload: Payload) -> Screening:
        """Decode the whole payload and return a rejection reason or statistics for outlier detection."""

    def start_merge(self, recipe: MergeRecord, sync: SyncSettings) -> Merge:
        """Start a merge under that version's settings. Raises ValueError if the record does not fit the model."""

    def start_peaks(self) -> Peaks:
        """Start a scan for the largest delta."""

    def decode_part(self, payload: Payload) -> Part:
        """Decode one checkpoint part. Raises PayloadError if it is invalid."""

    def encode_part(self, part: Part) -> bytes | memoryview:
        """Encode one checkpoint part for `decode_part`."""

    def join(self, parts: Mapping[str, Part]) -> State:
        """Assemble a state from its parts."""

    def digests(self, state: State) -> tuple[str, str]:
        """Return the parameter digest and the optimizer digest (momentum and downlink residual)."""
