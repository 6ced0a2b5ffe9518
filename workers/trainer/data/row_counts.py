"""Count the rows of one split of a source, to judge whether too many are cut or lost."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

LOST_SHARE_MAX: Final = 0.01
LOST_ROWS_MAX: Final = 10
"""Real data has a few faulty rows. A loss above both limits more likely means that it is misread."""
REASONS_SHOWN: Final = 3
ACCEPT_LOSS: Final = "--allow-skipped-rows"


def is_large_loss(num_lost: int, num_rows: int) -> bool:
    return num_lost > max(LOST_ROWS_MAX, LOST_SHARE_MAX * num_rows)


@dataclass
class RowCounts:
    """The rows that were meant to be used. Empty, unlabelled and unwanted ones are not among them."""

    num_kept: int = 0
    lengths: Counter[int] = field(default_factory=Counter)
    """The `counts` of `RowLengths`."""
    lost: Counter[str] = field(default_factory=Counter)
    """The rows that could not be used, by the reason."""
    places: dict[str, str] = field(default_factory=dict)
    """The first such row for each reason."""

    def lose(self, reason: str, place: str) -> None:
        self.lost[reason] += 1
        self.places.setdefault(reason, place)

    def refusal(self, source: str) -> str:
        """Return the error for a source that has lost too many rows, or else an empty text."""
        num_lost = self.lost.total()
        if not is_large_loss(num_lost, num_rows := num_lost + self.num_kept):
            return ""
        causes = " ".join(
            f"{count:,} for this reason: {reason} (first at {self.places[reason]})."
            for reason, count in self.lost.most_common(REASONS_SHOWN)
        )
        text = (
            f"{num_lost:,} of {num_rows:,} rows read from {source} would be skipped. {causes} Fix these rows, or pass "
            f"{ACCEPT_LOSS} to go on without them."
        )
        return text.encode(errors="backslashreplace").decode()  # file names need not be Unicode

    def state(self) -> list[Any]:
        """Return the counts as JSON values."""
        return [self.num_kept, list(self.lengths.items()), self.lost, self.places]

    @classmethod
    def restored(cls, state: list[Any]) -> RowCounts:
        num_kept, lengths, lost, places = state
        return cls(num_kept, Counter(dict(lengths)), Counter(lost), places)
