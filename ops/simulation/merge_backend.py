"""Exact integer implementation of `isles.outer.merge.interface` for simulated outers.

A merge is a plain sum, and the outer step has learning rate 1 and no momentum, so every unit is conserved.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NoReturn

from isles.ops.simulation.values import DOWN_QUANTUM, ZERO, Pair, ref_of
from isles.outer.drivers.context import Slot
from isles.outer.merge.interface import Screening, Unreadable
from isles.outer.screening.payload_cache import Payload
from isles.proto.errors import PayloadError
from isles.proto.messages import Contribution, MergeRecord
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.dataclass import value

POISON: Final = "poison"
"""Rejection reason for a delta whose contents fail screening."""
BYTES_MAX: Final = 1 << 20
"""Payload size limit, far above the size of any simulated value."""


@value
class Values:
    """A fragment's state: its parameters and downlink residual."""

    parameters: Pair = ZERO
    remainder: Pair = ZERO

    @property
    def momentum(self) -> None:
        return None


@value
class Version:
    """The result of an outer step."""

    state: Values
    update: bytes

    @property
    def parameters_digest(self) -> str:
        return ref_of(self.state.parameters).digest

    @property
    def optimizer_digest(self) -> str:
        return ref_of(self.state.remainder).digest

    def momentum_sketch(self) -> bytes:
        return b""


def make_version(start: Values, deltas: Sequence[Pair]) -> tuple[Pair, Values]:
    """Apply the summed deltas and return the quantised update and the next state, which keeps the residual."""
    exact = start.parameters + start.remainder
    for delta in deltas:
        exact = exact - delta
    update = (exact - start.parameters).quantised(DOWN_QUANTUM)
    published = start.parameters + update
    return update, Values(published, exact - published)


class Sum:
    """A merge in progress that sums its deltas."""

    def __init__(self) -> None:
        self._deltas: list[Pair] = []

    def add(self, *payloads: Payload) -> Unreadable | None:
        for index, payload in enumerate(payloads):
            try:
                self._deltas.append(Pair.decode(payload))
            except PayloadError as error:
                return Unreadable(index, str(error))
        return None

    def finish(self, start: Values, update: bytes | None = None) -> Version | str:
        computed, state = make_version(start, self._deltas)
        if update is not None and Pair.decode(update) != computed:
            return "the stored update differs from the exact one"
        return Version(state, computed.encode())


class ExactMergeBackend:
    """Merge backend for any fragment, with one outer's screening rule."""

    payload_bytes_max = part_bytes_max = BYTES_MAX
    state_bytes = 0

    def __init__(self, is_poisoned: Callable[[Pair], bool]) -> None:
        """Create a backend that rejects the deltas for which `is_poisoned` returns True."""
        self._is_poisoned = is_poisoned

    def screen(self, contribution: Contribution, payload: Payload) -> Screening:
        try:
            is_poisoned = self._is_poisoned(Pair.decode(payload))
        except PayloadError as error:
            return Screening(f"{contribution.id}: {error}", "payload")
        return Screening(POISON, "payload") if is_poisoned else Screening(norm=contribution.steps)

    def start_merge(self, record: MergeRecord, sync: SyncSettings) -> Sum:
        return Sum()

    def start_peaks(self) -> NoReturn:
        raise AssertionError("unexpected search for the largest delta: integer sums cannot overflow")

    def decode_part(self, payload: Payload) -> Pair:
        return Pair.decode(payload)

    def encode_part(self, part: Pair) -> bytes:
        return part.encode()

    def join(self, parts: Mapping[str, Pair]) -> Values:
        return Values(**parts)

    def digests(self, state: Values) -> tuple[str, str]:
        return ref_of(state.parameters).digest, ref_of(state.remainder).digest


class CountedStates:
    """Reference-counted state store that detects use after release."""

    def __init__(self) -> None:
        self.num_held = 0
        """Number of states with at least one owner."""

    def put(self, state: Values) -> Slot:
        self.num_held += 1
        return Slot({"parameters": state.parameters, "remainder": state.remainder}, 0)

    def read(self, slot: Slot) -> Values:
        self._check(slot)
        return Values(**slot.parts)

    def copy(self, slot: Slot) -> Values:
        return self.read(slot)

    def recycle(self, state: Values, read_from: Slot | None = None) -> None:
        if read_from is not None:
            self._check(read_from)

    def read_part(self, slot: Slot, name: str) -> Any:
        self._check(slot)
        part = slot.parts.get(name, ZERO)
        return None if part.is_zero and name != "parameters" else part

    def share(self, slot: Slot) -> Slot:
        self._check(slot)
        slot.num_owners += 1
        return slot

    def drop(self, slot: Slot) -> None:
        self._check(slot)
        slot.num_owners -= 1
        self.num_held -= slot.num_owners == 0

    def close(self) -> None:
        """Do nothing: the store holds no external resources."""

    @staticmethod
    def _check(slot: Slot) -> None:
        assert slot.num_owners > 0, "an outer used a state after releasing it"
