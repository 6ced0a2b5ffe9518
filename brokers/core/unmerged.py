"""Count the tokens that learners have trained on but that are in no version yet. Pure.

A learner reports its unmerged tokens relative to the versions that it holds. If its last contribution is in a newer
version, that contribution is subtracted here, so no token is counted twice. Nothing is stored: a restarted broker has
the counts again after one heartbeat.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from isles.brokers.store.index import Index
from isles.proto.messages import ROLLBACK_REASON, MergeInput, Progress, VersionInfo


@dataclass(slots=True)
class _Work:
    """One learner's counts, by fragment."""

    last_merged: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Version and tokens of its last merged contribution."""
    rejected: set[int] = field(default_factory=set)
    """Fragments whose last settled contribution was rejected."""
    unmerged: list[int] = field(default_factory=list)
    bases: list[int] = field(default_factory=list)
    """The versions that it holds."""
    steps: int = 0


class UnmergedWork:
    """Merged and unmerged tokens of a run. Totals are sums over fragments, which keeps them exact."""

    def __init__(self, index: Index) -> None:
        self.num_settled = 0
        """Counts the changes that no report caused: commits, rejections and departures."""
        self._index = index
        self._work: dict[str, _Work] = {}
        self._merged: dict[int, int] = {}

    def report(self, learner: str, progress: Progress) -> None:
        """Record a learner's PROGRESS, unless a later one has overtaken it."""
        work = self._work.get(learner) or self._load(learner)
        if progress.steps < work.steps:
            return
        work.steps, work.unmerged = progress.steps, []
        work.bases = [base for base, _ in progress.unmerged]
        for fragment, (base, tokens) in enumerate(progress.unmerged):
            version, merged = work.last_merged.get(fragment, (0, 0))
            work.unmerged.append(max(0, tokens - merged) if version > base else tokens)

    def commit(self, head: VersionInfo, ingredients: Sequence[MergeInput]) -> None:
        """Move the tokens of a new version's contributions from unmerged to merged."""
        self.num_settled += 1
        fragment = head.fragment
        self._merged[fragment] = head.tokens_total
        for ingredient in ingredients:
            if (work := self._work.get(ingredient.id.learner)) is None:
                continue
            work.last_merged[fragment] = head.version, ingredient.tokens
            work.rejected.discard(fragment)
            if fragment < len(work.unmerged):
                work.unmerged[fragment] = max(0, work.unmerged[fragment] - ingredient.tokens)

    def reject(self, learner: str, fragment: int) -> None:
        """Count none of a learner's work until another of its contributions to this fragment is merged."""
        self.num_settled += 1
        if learner in self._work:
            self._work[learner].rejected.add(fragment)

    def is_rejected(self, learner: str) -> bool:
        """Return whether a learner's last settled contribution to any fragment was rejected."""
        return learner in self._work and bool(self._work[learner].rejected)

    def has_reported(self, learner: str) -> bool:
        return learner in self._work

    def pending(self, learner: str, num_fragments: int) -> int:
        """Return the tokens of a learner's accepted contributions that are in no version yet."""
        rows = (row for row in self._index.rows_of(learner) if row.id.fragment < num_fragments)
        return sum(row.contribution.tokens for row in rows if row.state == "pending")

    def is_all_merged(self, learner: str) -> bool:
        """Return whether a learner has reported its work, and all of it is in the newest versions."""
        work = self._work.get(learner)
        return work is not None and bool(work.unmerged) and not any(work.unmerged)

    def is_merged(self, learner: str, fragment: int) -> bool:
        """Return whether a learner has reported its work on a fragment, and all of it is in the newest version."""
        work = self._work.get(learner)
        return work is not None and fragment < len(work.unmerged) and not work.unmerged[fragment]

    @property
    def behind(self) -> set[str]:
        """The learners that have yet to apply a version with their own work."""
        return {
            name
            for name, work in self._work.items()
            if any(work.last_merged.get(fragment, (0, 0))[0] > base for fragment, base in enumerate(work.bases))
        }

    def forget(self, learner: str) -> None:
        """Drop the report of a learner that has left, expired or restarted."""
        self.num_settled += 1
        self._work.pop(learner, None)

    def merged(self, num_fragments: int) -> int:
        """Return the tokens in the newest versions of the first `num_fragments` fragments."""
        if any(fragment not in self._merged for fragment in range(num_fragments)):
            self._merged = {head.fragment: head.tokens_total for head in self._index.heads()}
        return sum(self._merged.get(fragment, 0) for fragment in range(num_fragments))

    def unmerged(self, learners: Collection[str]) -> int:
        """Return the unmerged tokens of these learners."""
        return sum(sum(work.unmerged) for name in learners if (work := self._work.get(name)) and not work.rejected)

    def _load(self, learner: str) -> _Work:
        work = self._work[learner] = _Work()
        for row in self._index.rows_of(learner):
            if row.state == "rejected" and row.reason != ROLLBACK_REASON:
                work.rejected.add(row.id.fragment)
            elif row.settled_in is not None:
                work.last_merged[row.id.fragment] = row.settled_in, row.contribution.tokens
        return work
