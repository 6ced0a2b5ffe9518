"""Shorten the deltas that were trained before some learners became stragglers. No I/O.

Step scaling multiplies the rate by the number of learners that rounds wait for, and the merge divides by the same
number. When a far region turns out to straggle, that number falls at once. But the deltas that are under way still
have the old factor: if six learners become two, they would count three times.

That matters only at a rate that is low on purpose. At a higher one the learners correct a long step, and gain from it.
"""

from collections.abc import Sequence
from typing import Final

from isles.outer.rounds.fleet import Fleet
from isles.outer.rounds.quorum import members_of
from isles.proto.messages import LearnerInfo, MergeRecord

VERSIONS_KEPT: Final = 256
"""Work on an older version is discounted to little anyway."""


class StepScales:
    """The factor of step scaling at each version that this outer made of one fragment."""

    def __init__(self) -> None:
        self._factors: dict[int, float] = {}

    def correct(self, recipe: MergeRecord, head_version: int, learners: Sequence[LearnerInfo]) -> MergeRecord:
        """Note the factor at the version that `recipe` makes. Beside stragglers, scale inputs that had a higher one."""
        contributors = {one.id.learner for one in recipe.ingredients}
        if not head_version:  # a run begins without stragglers
            self._factors[0] = Fleet.of(learners, contributors).step_scale
        members = members_of(learners)
        fleet = Fleet.of(members, contributors)
        factor = self._factors[head_version + 1] = fleet.step_scale
        if len(self._factors) > VERSIONS_KEPT:
            del self._factors[next(iter(self._factors))]
        if len(members) == len(learners) or not fleet.has_low_rate:
            return recipe
        inputs = []
        for one in recipe.ingredients:
            excess = one.clip * self._factors.get(one.base_version, factor) / factor  # a clip has removed part of it
            inputs.append(one.changed(scale=one.scale / max(1.0, excess)))
        return recipe.changed(ingredients=tuple(inputs))
