"""The rule of the automatic outer step: measure a round's facts, and record the step that follows. No I/O."""

import math
import statistics
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from isles.outer.rounds.automatic import IntervalRule, RunMeasurements
from isles.outer.rounds.fleet import Fleet
from isles.outer.rounds.gain import GAIN_USUAL, LONG_ROUND_STEPS, RISE_FROM, SHORT_ROUND_STEPS, Evidence, next_gain
from isles.outer.rounds.momentum_history import Cosines
from isles.outer.rounds.outer_step import RunFacts, outer_step
from isles.outer.weights import median_of_known
from isles.proto.messages import MergeRecord
from isles.proto.rules.automatic import ROUNDS_MIN, WHITENED, WHITENING_COST
from isles.proto.run.features import AUTO_INTERVAL, HALF_RESIDUAL, STEP_SCALING
from isles.proto.run.ids import ContributionId

MOSTLY_ONE: Final = 1.5
"""Below this many effective learners, the outer takes the plain mean. Token rates lag, so step times must agree."""
WHITENING_DISTANCE: Final = 0.004
"""Movement per weight after which whitening begins: a fifth of the usual initial standard deviation."""
EARLY_ROUNDS_MAX: Final = 50
"""Rounds after which it begins anyway, since a fragment of sparse embeddings moves little on average."""
SHORT_RUN_ROUNDS: Final = 20
"""A run of so few rounds cannot afford to whiten its first."""
WHITENING_ROUNDS_MIN: Final = 8
"""Rounds that a run needs to correct whitening. With four, it lost 20 to 30 % of the gain from scratch."""
ALIGNMENT_LONG: Final = 0.35
ALIGNMENT_SHORT: Final = 0.7
"""The alignment that a tuned run stays below. In short rounds, the inner optimizers' momentum raises it."""
COSINE_LONG: Final = 0.8
"""In long rounds, whitening that turns a tile further is weakened. Rounds of half that length are better without."""


@dataclass(frozen=True)
class OuterStepRule:
    """Chooses the merge rule, the learning rate and the momentum."""

    run: RunMeasurements

    def complete(
        self,
        recipe: MergeRecord,
        last: MergeRecord | None,
        cosines: Cosines | None,
        *,
        norms: Mapping[ContributionId, float | None],
        progress: float,
    ) -> MergeRecord:
        """Add the outer step to `recipe`. It continues from the gain of `last`, as far as `cosines` change that."""
        facts = self.facts(recipe.interval_steps or self.run.sync.interval_steps, recipe.features)
        known = last.gain if last else 0.0
        if last and not known and last.brake * last.boost != 1:  # 0.13.0 stored only these two factors
            known = facts.first_gain * last.brake * last.boost
        if cosines is not None:
            steps = statistics.median_low(one.steps for one in recipe.ingredients)
            seen = Evidence(cosines, steps, progress, facts.first_gain, _is_dominated(recipe, norms))
            known = next_gain(known or facts.first_gain, seen)
        gain = known or facts.first_gain
        step, factor = outer_step(facts, gain), round(facts.applied(gain) / facts.applied(facts.first_gain), 3)
        # Dropping part of the residual would shorten a step that is short, and that a boost cannot lengthen enough.
        is_short = facts.first_gain < GAIN_USUAL or (gain > GAIN_USUAL and facts.fleet.step_scale > 1)
        recipe = recipe.changed(
            merge_rule=step.merge_rule,
            learning_rate=step.rate,
            momentum=step.momentum,
            gain=known,
            brake=min(1.0, factor),
            boost=max(1.0, factor),
            features=tuple(one for one in recipe.features if one != HALF_RESIDUAL or not is_short),
        )
        return recipe.changed(alignment_min=self._alignment_min(recipe, last, progress), cosine_min=_cosine_min(recipe))

    def _alignment_min(self, recipe: MergeRecord, last: MergeRecord | None, progress: float) -> float:
        """Return the alignment above which a whitened tile also gets the mean, or 0 if none may."""
        # The mean lengthens the step. It must not exceed a boost's limit, or obey one learner's repeated deltas.
        if recipe.merge_rule != WHITENED or recipe.gain > GAIN_USUAL or self.run.sync.bounded_influence:
            return 0.0
        # Early on, the momentum still holds any rounds that were not whitened, and those align with every mean.
        if progress < RISE_FROM and last is not None and not last.alignment_min:
            return 0.0
        steps = statistics.median_low(one.steps for one in recipe.ingredients)
        shortness = SHORT_ROUND_STEPS / max(SHORT_ROUND_STEPS, steps)
        return round(ALIGNMENT_LONG + shortness * (ALIGNMENT_SHORT - ALIGNMENT_LONG), 3)

    def facts(self, interval: int, features: Collection[str]) -> RunFacts:
        fleet = Fleet.of(self.run.learners, self.run.active)
        if STEP_SCALING not in features:
            fleet = fleet._replace(scale_max=1.0)
        num_rounds = self.run.run_steps / interval
        return RunFacts(
            num_learners=len(self.run.active),
            fleet=fleet,
            is_mostly_one=self._counts_by_speed and max(fleet.effective_learners, self._num_like_fastest) < MOSTLY_ONE,
            counts_by_speed=self._counts_by_speed,
            # With bounded influence, one learner that repeats a direction must not look like a rate that is too low.
            may_boost=bool(fleet.scale_max) and not self.run.sync.bounded_influence,
            num_rounds=num_rounds,
            has_barely_moved=self._has_barely_moved(),
            lacks_rounds_to_whiten=self._has_too_few_rounds() or self._would_cost_rounds(),
            is_first_of_few_rounds=self._is_first_of_few_rounds(num_rounds, features),
        )

    def _is_first_of_few_rounds(self, num_rounds: float, features: Collection[str]) -> bool:
        """A run whose link sets H does not count. Its first rounds are mostly short, and whitening them pays."""
        if self.run.head.version or num_rounds > SHORT_RUN_ROUNDS:
            return False
        return AUTO_INTERVAL not in features or IntervalRule(self.run).choose()[1] != "link"

    def _has_too_few_rounds(self) -> bool:
        """Whether this round holds so much of the run that too few others could correct it."""
        if self.run.waits_first and self.run.budget.tokens:  # a tenth of the run is near the limit, so count it exactly
            return WHITENING_ROUNDS_MIN * sum(one.tokens for one in self.run.contributions) > self.run.budget.tokens
        rates = [self.run.step_rates.get(one.id.learner, 1.0) for one in self.run.contributions]
        mean_steps = self.run.run_steps * statistics.fmean(rates or [1.0])
        return WHITENING_ROUNDS_MIN * median_of_known(one.steps for one in self.run.contributions) > mean_steps

    def _would_cost_rounds(self) -> bool:
        """Whether an outer that whitens could not make ROUNDS_MIN rounds in the time of the run's steps."""
        if self.run.outer_seconds is None or self.run.waits_first:  # such a run waits for its rounds anyway
            return False
        seconds = self.run.outer_seconds * (1.0 if self._was_whitened else WHITENING_COST)
        return ROUNDS_MIN * seconds > self.run.run_steps * self.run.step_seconds

    def _has_barely_moved(self) -> bool:
        if self.run.head.version >= EARLY_ROUNDS_MAX or self._was_whitened:
            return False
        return (self.run.head.version + 1) * self.run.delta_rms < WHITENING_DISTANCE

    @property
    def _counts_by_speed(self) -> bool:
        """Whether a faster learner has more weight in the merge."""
        return not (self.run.sync.bounded_influence or any(one.site_weight for one in self.run.learners))

    @property
    def _num_like_fastest(self) -> float:
        """The learners' summed step rate, as a multiple of the fastest one's."""
        return math.fsum(self.run.step_rates.get(name, 1.0) for name in self.run.active)

    @property
    def _was_whitened(self) -> bool:
        return self.run.head.recipe is not None and self.run.head.recipe.merge_rule == WHITENED


def _cosine_min(recipe: MergeRecord) -> float:
    """Return the cosine to the mean below which a tile is only partly whitened, or 0 if none is."""
    length = statistics.median_low(one.steps for one in recipe.ingredients) / LONG_ROUND_STEPS
    return round(COSINE_LONG * min(1.0, max(0.0, 2 * length - 1)), 3) if recipe.merge_rule == WHITENED else 0.0


def _is_dominated(recipe: MergeRecord, norms: Mapping[ContributionId, float | None]) -> bool:
    """Whether one of three or more deltas outweighs all others. The direction that persists is then its own."""
    lengths = [one.weight * one.factor * (norms[one.id] or 0.0) for one in recipe.ingredients]
    return len(lengths) > 2 and 2 * max(lengths) > sum(lengths)
