"""A learner's view of the run record, which an operator may change at any time, and of how much budget is spent."""

import math
from collections.abc import Callable

from isles.proto.messages import SyncCosts, Timing, Workload
from isles.proto.observability.logs import Logger
from isles.proto.observability.validation_marks import stretches_done
from isles.proto.rules.round_plan import RoundPlan, RunShape, Speed, plan_rounds
from isles.proto.run.budget_cuts import BudgetCuts
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import Budget, RunRecord, raise_budget_command
from isles.proto.runtime.advice import advised
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.sync.counters import Counters
from isles.workers.learner.sync.progress_estimate import REPORTS_PER_BUDGET, Estimate
from isles.workers.learner.sync.short_run import ShortRunWatch
from isles.workers.learner.sync.state_machine import SyncStateMachine


class RunProgress:
    """Computes the `Learner` properties of the same names. Use it only on the training thread."""

    def __init__(
        self, record: RunRecord, session: SyncStateMachine, comm_thread: CommThread, counters: Counters, log: Logger
    ) -> None:
        self.counts_peers = True
        self.is_site_spent: Callable[[], bool] = lambda: False
        """Whether this site has spent its privacy budget."""
        self.has_reached_budget = False
        """Whether `budget_reached` has ever been true under the present budget."""
        self.has_called_finish = False
        """Whether this worker's script has ended the run. The broker may not know it yet."""
        self.was_short_at_step = False
        """Whether the last call of a script's loop was a step that ended short of the budget."""
        self.has_awaited_peers = False
        """Whether its step has waited at the budget, so that the further steps of a loop that goes on do not."""
        self.peers_work_max: float | None = None
        """Set if the script has left its loop early: the work at which the others have shown that they go on."""
        self.is_at_rest: bool = False
        """Whether they have left theirs too, and this worker has received all their work."""
        self._record = record
        self._session = session
        self._comm_thread = comm_thread
        self._counters = counters
        self._log = log
        self._seen_budget: tuple[Budget, BudgetCuts] | None = None
        self._progress_max = self._unmerged_max = 0.0
        self._cooldown_from: float | None = None
        self._uncounted: tuple[Estimate | None, float] = None, 0.0
        """The broker's last answer when this learner heard of that cooldown, and the tokens unmerged then."""

    @property
    def record(self) -> RunRecord:
        """The record with the newest budget and learning rate, and with the rollbacks that the model has followed."""
        watch = self._comm_thread.watch
        if watch.rate_change is not None:
            self._record = self._record.with_rate_change(watch.rate_change)
        for rollback in watch.rollbacks[len(self._record.rollbacks) :]:
            if rollback.at_round <= self._session.rounds_committed:
                self._record = self._record.model_copy(update={"rollbacks": (*self._record.rollbacks, rollback)})
                self._progress_max, self.has_reached_budget = 0.0, False
        if (seen := watch.budget) is not self._seen_budget and seen is not None:
            self._seen_budget = budget, cuts = seen
            if (record := self._record.with_budget(budget, cuts)) is not self._record:
                self._record = record
                self._progress_max, self.has_reached_budget = 0.0, False
                self._log.info("budget.adopted", learner=self._session.learner, budget=budget.amount, unit=budget.unit)
        return self._record

    @property
    def progress(self) -> float:
        if self._record.sync.is_deterministic:
            fraction = self.merged_progress
        else:
            estimate = self._estimate()  # first, since a new budget or a rollback resets the maximum
            fraction = self._progress_max = max(self._progress_max, estimate)
        return self._record.schedule_position(fraction)

    @property
    def merged_progress(self) -> float:
        session = self._session
        return self.record.progress(tokens_merged=session.tokens_merged, rounds_committed=session.rounds_committed)

    @property
    def work_done(self) -> float:
        """All workers' work in the budget's unit, merged or not. Unlike `progress`, it falls when some is lost."""
        return self._estimate() * self._record.budget.amount

    @property
    def stretch(self) -> int | None:
        """The whole stretches that are merged, or None unless the run looks for its best model."""
        state, session = self._comm_thread.watch.state, self._session
        if state is None or not (state.patience or state.is_best_kept):
            return None
        return int(stretches_done(self.record, session.tokens_merged, session.rounds_committed))

    @property
    def budget_reached(self) -> bool:
        # Bounded influence may count fewer tokens than were trained, so unmerged work says too little.
        is_bounded = self._record.sync.bounded_influence
        is_reached = (self.merged_progress if is_bounded else self._estimate(is_for_end=True)) >= 1.0
        self.has_reached_budget |= is_reached
        return is_reached or self.is_site_spent() or self.is_stopped_early

    @property
    def workload(self) -> Workload | None:
        estimate = self._comm_thread.estimate
        return None if estimate is None else estimate.workload

    @property
    def is_peer_work_due(self) -> bool:
        """Whether `budget_reached` counts work of peers that will soon be either merged or lost."""
        if self.is_training_over or self.is_site_spent() or self._comm_thread.outage:
            return False
        return self.counts_peers and not self._record.sync.is_deterministic and (self.workload or Workload()).is_due

    def ignore_peers(self) -> None:
        self.counts_peers = False

    def ends_loop(self) -> bool:
        """Return `budget_reached` to a script's loop, which must not end before its step has waited for the peers."""
        return self.budget_reached and not (self.was_short_at_step and self.is_peer_work_due)

    @property
    def is_stopped_early(self) -> bool:
        state = self._comm_thread.watch.state
        return self.has_called_finish or (state is not None and state.is_stopped_early)

    @property
    def is_training_over(self) -> bool:
        """Whether the budget is merged, or early stopping has ended the run."""
        return self.merged_progress >= 1.0 or self.is_stopped_early

    @property
    def is_finished(self) -> bool:
        state = self._comm_thread.watch.state
        return self.is_training_over or (state is not None and state.is_cut_short)

    @property
    def tokens_between_reports(self) -> float:
        """How often to report between heartbeats: in a short run, one heartbeat is a large fraction of the budget."""
        return (self.record.budget.tokens or math.inf) / (REPORTS_PER_BUDGET * self._num_learners)

    @property
    def _num_learners(self) -> int:
        return 1 + (workload.num_peers if (workload := self.workload) else 0)

    def guess_outage_steps(self, step_tokens: int) -> int:
        """Return the limit in an outage for learners of equal speed. The broker may fail before it has seen a step."""
        record = self.record
        share = math.ceil((record.budget.tokens or 0) / self._num_learners)
        run = RunShape(record.sync, record.features, share, record.min_rounds, bool(record.bandwidth_mbit))
        speeds = {"own": Speed(0.0, step_tokens, Timing(can_wait=True), SyncCosts())}
        return plan_rounds(run, speeds, RoundPlan()).outage_steps.get("own", 0)

    def warn_if_short(self, watch: ShortRunWatch, scale_max: float) -> None:
        """Log a warning if the live learners get too few steps each.

        Sites are left out: their budget may grow as they join, and their batch size may be part of a privacy budget.
        """
        if self.workload is None or PRIVATE_SITES in self._record.features:
            return
        if count := watch.poll(self.record.budget, self._counters, self._num_learners, scale_max):
            self._log.warning("steps.few", num_steps=count.num_steps, text=count.warning)

    def _tokens_uncounted(self, record: RunRecord, estimate: Estimate | None) -> float:
        """Return the own work for which the broker may yet move a cooldown. It must not end the training loop."""
        if record.cooldown_from != self._cooldown_from:
            self._cooldown_from = record.cooldown_from
            may_move = record.cooldown_from is not None and not record.sync.is_deterministic
            self._uncounted = estimate, self._session.tokens_unmerged if may_move else 0.0
        elif estimate is not self._uncounted[0]:
            self._uncounted = None, 0.0
        return self._uncounted[1]

    def _estimate(self, *, is_for_end: bool = False) -> float:
        session, counters, estimate, sync = self._session, self._counters, self._comm_thread.estimate, self._record.sync
        record = self.record
        if len(self._comm_thread.watch.rollbacks) > len(record.rollbacks):
            return self.merged_progress  # the restored versions are on their way, and unmerged work will be dropped
        tokens = session.tokens_known
        discards_work = sync.apply_rule == "overwrite" and sync.accounting == "published"
        if estimate is not None and self.counts_peers and not sync.is_deterministic and not discards_work:
            self._unmerged_max = max(self._unmerged_max, session.tokens_unmerged)
            interval_tokens = (
                max(sync.interval_steps, session.interval_steps) * counters.tokens / max(1, counters.steps)
            )
            tokens = max(tokens, estimate.tokens(counters.tokens, max(interval_tokens, self._unmerged_max)))
        if record.budget_cuts and (uncounted := self._tokens_uncounted(record, estimate)) and is_for_end:
            tokens = max(session.tokens_merged, tokens - uncounted)
        return record.progress(tokens_merged=tokens, rounds_committed=session.rounds_committed)


def warn_if_ignored(own: Budget, record: RunRecord, broker: str | None, log: Logger) -> None:
    """Warn if a learner's own budget may be larger than its run's. `broker` is the home broker's address, if known."""
    budget = record.budget
    text = (
        f"Run {record.run} has a budget of {budget.amount} {budget.unit}, so this worker's budget of {own.amount} "
        f"{own.unit} does not apply."
    )
    if own.exceeds(budget) and own not in record.past_budgets:
        command = raise_budget_command(own, broker) if broker else raise_budget_command(own)
        text += " To extend the run, use " + command + ", and add --key with an operator's key if the broker has keys."
    elif own.unit == budget.unit:
        return
    else:
        text += " To extend the run, use " + advised("change") + f" with a larger --{budget.unit}."
    log.warning("budget.ignored", budget=budget.amount, unit=budget.unit, text=text)
