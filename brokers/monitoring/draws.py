"""Find a learner whose draws cannot go with those of another live learner. Pure."""

from collections.abc import Callable, Collection
from typing import Final

from isles.brokers.base.events import Log
from isles.brokers.base.replies import log
from isles.proto.messages import SKETCH_ROWS_MAX, DrawConflict, Draws, RowSketch

SHARED_ROWS_MIN: Final = 0.4
"""Share of its rows that a learner has in common with another, from which they have split the same data. Two random
halves have half in common, and separate files only their few duplicates."""
OWN_ROWS_MIN: Final = 2
"""Rows of a sketch that the other must lack. Rounding may change the hash of one."""
NO_DRAWS: Final = Draws()
EVENTS: Final = {
    "batches": ("batches.duplicated", "trains on the same batches as"),
    "split": ("data.conflicts", "has split the data differently from"),
    "set_order": ("data.conflicts", "orders its sets differently from"),
}


class DrawComparison:
    """Only live learners are compared, so that a corrected script can continue the run."""

    def __init__(self) -> None:
        self._accepted: dict[str, Draws] = {}
        self._refused: set[str] = set()

    def record(
        self, learner: str, draws: Draws, find_live: Callable[[], Collection[str]]
    ) -> tuple[DrawConflict | None, list[Log]]:
        """Return a conflict with the draws that another learner has reported earlier, and log it once."""
        if self._accepted.get(learner, NO_DRAWS) == draws:
            return None, []
        live = find_live()
        self._accepted = {name: one for name, one in self._accepted.items() if name != learner and name in live}
        self._refused.intersection_update(live)
        conflicts = (_conflict(draws, name, other) for name, other in self._accepted.items())
        if (conflict := next(filter(None, conflicts), None)) is None:
            self._accepted[learner] = draws
            self._refused.discard(learner)
            return None, []
        is_new = learner not in self._refused
        self._refused.add(learner)
        event, reason = EVENTS[conflict.kind]
        text = f"Worker {learner} is stopped, because it {reason} {conflict.learner}."
        return conflict, [log("warning", event, learners=[conflict.learner, learner], text=text)] * is_new


def _conflict(own: Draws, name: str, other: Draws) -> DrawConflict | None:
    if None not in (own.set_order, other.set_order) and own.set_order != other.set_order:
        return DrawConflict(kind="set_order", learner=name)
    if own.rows and other.rows and own.rows != other.rows and overlap_partly(own.rows, other.rows):
        return DrawConflict(kind="split", learner=name)
    return None if set(own.batches).isdisjoint(other.batches) else DrawConflict(kind="batches", learner=name)


def overlap_partly(one: RowSketch, other: RowSketch) -> bool:
    """Return whether two learners have many rows in common, while each has some that the other has left out."""
    cut = [max(sketch.lowest) for sketch in (one, other) if len(sketch.lowest) == SKETCH_ROWS_MAX]
    first, second = ({row for row in sketch.lowest if row <= min(cut, default=row)} for sketch in (one, other))
    if len(first & second) < SHARED_ROWS_MIN * max(1, len(first), len(second)):
        return False
    # This shows even a single row. Rounding changes only the contents, and another order of files only the positions.
    is_other_selection = (
        one.count == other.count and one.positions != other.positions and one.contents != other.contents
    )
    return is_other_selection or min(len(first - second), len(second - first)) >= OWN_ROWS_MIN
