"""Build a round's whole merge record: its weights, its rate and its automatic choices. No I/O.

The round state machine and the benchmarks' virtual clock both call `RoundRecorder.record`.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from isles.outer.rounds import automatic
from isles.outer.rounds.load import OuterLoad
from isles.outer.rounds.merge_record import make_merge_record
from isles.outer.rounds.momentum_history import Cosines
from isles.outer.rounds.quorum import members_of
from isles.outer.rounds.schedule import BUFFER_RATE, fragment_progress, net_head, outer_rate
from isles.outer.rounds.step_rule import OuterStepRule
from isles.outer.rounds.step_scales import StepScales
from isles.outer.screening.outliers import OutlierDecision
from isles.proto.messages import Averages, Contribution, LearnerInfo, MergeRecord, VersionInfo
from isles.proto.run.budget_cuts import BudgetCuts, schedule_position
from isles.proto.run.features import AUTO_OUTER_STEP, STEP_SCALING
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Budget, Features, Rollback, SyncSettings


@dataclass(frozen=True, kw_only=True)
class ClosedRound:
    """A round after screening, and the state of the run at that time."""

    head: VersionInfo
    contributions: Sequence[Contribution]
    norms: Mapping[ContributionId, float | None]
    decision: OutlierDecision
    learners: Sequence[LearnerInfo]
    budget: Budget
    rounds_wanted: int
    waits_first: bool
    averages: Averages
    dismissed: Collection[str] = ()
    """Learners whose work was rejected. Their absence does not shorten the step."""
    grace_seconds: float = 0.0
    waited_seconds: float = 0.0
    budget_cuts: BudgetCuts = ()
    cosines: Cosines | None = None


@dataclass(frozen=True, kw_only=True)
class RoundRecorder:
    """Holds what all rounds of one fragment share. `automatic.RunMeasurements` describes the fields."""

    sync: SyncSettings
    features: Features
    load: OuterLoad
    num_values: int
    num_model_values: int
    is_buffers: bool = False
    bandwidth_mbit: float | None = None
    rollback: Rollback | None = None
    step_scales: StepScales = field(default_factory=StepScales)

    def record(self, closed: ClosedRound) -> MergeRecord:
        """Return the merge record of the version that follows `closed.head`."""
        scheduled_head = net_head(closed.head, self.rollback, self.sync.num_fragments)
        progress = fragment_progress(scheduled_head, closed.budget, self.sync.num_fragments)
        progress = schedule_position(progress, closed.budget.amount, closed.budget_cuts)
        recipe = make_merge_record(
            closed.contributions,
            [info for info in closed.learners if info.learner not in closed.dismissed],
            self.sync,
            head_version=closed.head.version,
            learning_rate=BUFFER_RATE if self.is_buffers else outer_rate(self.sync, progress),
            is_buffers=self.is_buffers,
            features=self.features,
            averages=closed.averages,
            grace_seconds=closed.grace_seconds,
            waited_seconds=closed.waited_seconds,
            decision=closed.decision,
        )
        if self.is_buffers:
            return recipe
        if STEP_SCALING in self.features:
            recipe = self.step_scales.correct(recipe, closed.head.version, closed.learners)
        stragglers = {info.learner for info in closed.learners if info.is_straggler}
        typical = [one for one in closed.contributions if one.id.learner not in stragglers] or closed.contributions
        # Rejected tokens do not spend the budget, so a false count must not shorten the run.
        learners = [
            info.changed(tokens_per_step=0.0) if info.learner in closed.dismissed else info for info in closed.learners
        ]
        run = automatic.RunMeasurements(
            self.sync,
            closed.budget,
            scheduled_head,
            typical,
            members_of(learners),
            self.bandwidth_mbit,
            automatic.delta_rms((closed.norms[one.id] for one in typical), self.num_values),
            self.num_model_values,
            self.load.cycle_seconds,
            self.load.largest_share,
            rounds_wanted=closed.rounds_wanted,
            waits_first=closed.waits_first,
            stragglers=stragglers,
            versions_undone=closed.head.version - scheduled_head.version,
        )
        recipe = automatic.complete(recipe, run)
        if AUTO_OUTER_STEP not in self.features:
            return recipe
        recipe = OuterStepRule(run).complete(
            recipe, closed.head.recipe, closed.cosines, norms=closed.norms, progress=progress
        )
        # The plain mean hardly lengthens the deltas, and one learner's run must follow its loop.
        if recipe.merge_rule == "mean":
            return recipe
        reports = {one.id: one.decay for one in closed.contributions}
        return recipe.changed(ingredients=tuple(one.changed(decay=reports[one.id]) for one in recipe.ingredients))
