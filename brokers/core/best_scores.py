"""Keep the best score of each metric that scripts have claimed, for the run or for each private site. Pure.

A rollback keeps them, since the files that the scripts have saved still hold those models.
"""

from typing import Final, NamedTuple

from pydantic import TypeAdapter

from isles.brokers.store.index import Index
from isles.proto.messages import SCORES_MAX, ClaimBest, Done, Error, Message, Outscored

KEY: Final = "best_scores"


class _Best(NamedTuple):
    score: float
    incarnation: str


_STORED: Final = TypeAdapter(dict[str, _Best])


class BestScores:
    """The scores by site, which is empty for a run with shared data."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._known: dict[str, dict[str, float]] = {}
        """A cache for the heartbeats."""
        self._numbers: dict[tuple[str, str], int | None] = {}
        """The step or epoch of each site's and metric's best score. One from before this start counts as earlier."""

    def of(self, site: str) -> dict[str, float]:
        if site not in self._known:
            self._known[site] = {metric: best.score for metric, best in self._read(site).items()}
        return self._known[site]

    def claim(self, site: str, incarnation: str, claim: ClaimBest) -> Message:
        """Judge a score, and store it if it is the best and its model is saved."""
        stored, claimed = self._read(site), _Best(claim.score, incarnation)
        if (best := stored.get(claim.metric)) is not None and best.score <= claim.score:
            number = self._numbers.get((site, claim.metric))
            is_later = claim.number is not None and (number is None or number < claim.number)
            return Outscored() if is_later and best.score < claim.score else Done()
        if best is None and len(stored) >= SCORES_MAX:
            return Error(code="too-large", text=f"A run keeps the best scores of {SCORES_MAX} metrics. Use fewer.")
        if not claim.is_tentative:
            self._index.put_value(f"{KEY}/{site}", _STORED.dump_json(stored | {claim.metric: claimed}))
            self._numbers[site, claim.metric] = claim.number
            self._known.pop(site, None)
        return Done()

    def _read(self, site: str) -> dict[str, _Best]:
        return _STORED.validate_json(self._index.value(f"{KEY}/{site}") or b"{}")
