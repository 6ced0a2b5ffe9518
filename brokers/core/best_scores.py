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

    def of(self, site: str) -> dict[str, float]:
        if site not in self._known:
            self._known[site] = {metric: best.score for metric, best in self._read(site).items()}
        return self._known[site]

    def claim(self, site: str, incarnation: str, claim: ClaimBest) -> Message:
        """Store a score if it is the best. A repeated claim holds until another has beaten it."""
        stored, claimed = self._read(site), _Best(claim.score, incarnation)
        if (best := stored.get(claim.metric)) is not None and best.score <= claim.score:
            return Done() if best == claimed else Outscored()
        if best is None and len(stored) >= SCORES_MAX:
            return Error(code="too-large", text=f"A run keeps the best scores of {SCORES_MAX} metrics. Use fewer.")
        self._index.put_value(f"{KEY}/{site}", _STORED.dump_json(stored | {claim.metric: claimed}))
        self._known.pop(site, None)
        return Done()

    def _read(self, site: str) -> dict[str, _Best]:
        return _STORED.validate_json(self._index.value(f"{KEY}/{site}") or b"{}")
