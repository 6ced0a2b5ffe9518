"""Count a learner's own steps, tokens and time, and decide when to report them to the broker."""

from collections.abc import Sequence

from isles.proto.messages import LEARNERS_MAX, LOSS_METRIC, Progress, Timing
from isles.workers.learner.comm.run_progress import RunProgress
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.session.options import Options
from isles.workers.learner.session.pacer import Pacer
from isles.workers.learner.sync.counters import Counters
from isles.workers.learner.sync.events import Reading, StepReport
from isles.workers.learner.sync.non_finite import NonFiniteWatch
from isles.workers.learner.sync.short_run import ShortRunWatch
from isles.workers.learner.sync.state_machine import SyncStateMachine
from isles.workers.learner.telemetry import Reporter


class OwnProgress:
    """This learner's work. `RunProgress` estimates that of the whole run.

    Args:
        options: The learner's configuration.
        machine: Its sync state machine.
        reporter: Summarises the metrics of `Learner.step`.
        non_finite: Knows whether it keeps computing NaN.
        tokens: The tokens that earlier incarnations trained on.
    """

    def __init__(
        self,
        options: Options,
        machine: SyncStateMachine,
        reporter: Reporter,
        non_finite: NonFiniteWatch,
        tokens: int,
    ) -> None:
        self.tokens = tokens
        self.counters = Counters()
        self.is_drained = False
        """Whether all work is settled and no step is expected under the present budget. The broker is told."""
        self.checkpoint_error = ""
        """This and the next two are the fields of `Progress`."""
        self.examples_repeated = self.tokens_repeated = 0
        self.pacer: Pacer | None = None
        """Set in a run that paces its sites."""
        self.peak_rate = self.scale_max = 0.0
        """As in PROGRESS."""
        self.seconds_blocked = 0.0
        """See `Learner.seconds_blocked`."""
        self.seconds_waited = 0.0
        """See `Learner.seconds_waited`. It grows during a wait, which shows the broker that this thread is alive."""
        self._seconds_idle = 0.0
        self._unpaced = Counters()
        self._short_run = ShortRunWatch(options.planned_steps)
        self._options = options
        self._clock = options.clock
        self._privacy = options.privacy
        self._machine = machine
        self._reporter = reporter
        self._non_finite = non_finite
        self._reported_faults: tuple[bool, int] = False, 0
        self._seconds_paced = self._stepped_at = self._report_at_tokens = 0.0

    @property
    def is_report_due(self) -> bool:
        """Whether the broker should not wait for the next heartbeat: after many tokens, or if a watch has news."""
        return self.tokens >= self._report_at_tokens or self._reported_faults != self._present_faults

    @property
    def _present_faults(self) -> tuple[bool, int]:
        return self._non_finite.is_failing, self._options.checks.num_draws

    @property
    def has_bad_metrics(self) -> bool:
        """Whether the latest loss or gradient norm is NaN or infinite."""
        return any(self._reporter.report.metrics.get(name, 0.0) is None for name in (LOSS_METRIC, "gradient_norm"))

    def count_step(self, step: StepReport, now: float) -> float:
        """Record an inner step that ended at `now`. Pace it, and return its duration."""
        seconds = elapsed = now - self._stepped_at
        if self._privacy is not None:
            seconds = self._privacy.nominal_seconds(seconds)
        if self.pacer is not None:
            self._unpaced.count(step.tokens, seconds)
            self.pacer.wait(elapsed)
            self._seconds_paced = self._clock.now() - now
            seconds = max(seconds, self.pacer.step_seconds)  # not the measured wait, which would reveal `elapsed`
        self.tokens += step.tokens
        self.counters.count(step.tokens, seconds)
        return seconds

    def add_readings(self, readings: Sequence[Reading | None], now: float) -> None:
        """Pass the ranks' metrics on to the next report."""
        self._reporter.update(readings, self.seconds_blocked, now)

    def end_step(self, begun: float) -> None:
        """Count the time since `begun` as blocked, except for pacing, and start timing the next inner step."""
        self.restart_step_timer()
        self.seconds_blocked += self._stepped_at - begun - self._seconds_paced

    def count_wait(self) -> None:
        """Count the time since the end of the step, or since the last call, as a wait for a round."""
        since = self._stepped_at
        self.restart_step_timer()
        self.seconds_waited += self._stepped_at - since

    def count_idle(self, begun: float) -> None:
        """Count the time since `begun` as a wait for work, which is no part of an inner step."""
        seconds = self._clock.now() - begun
        self._seconds_idle += seconds
        self._stepped_at += seconds

    def restart_step_timer(self) -> None:
        """Start timing the next inner step, so that the time until now is not part of it."""
        self._stepped_at = self._clock.now()

    def resume(self) -> None:
        """Record that training continues after a flush. This makes a report due."""
        self.is_drained, self._report_at_tokens = False, 0.0

    def report(self, comm_thread: CommThread, run: RunProgress) -> None:
        """Make the communication thread send `message` now, and warn if the run has proved too short."""
        self._report_at_tokens = self.tokens + run.tokens_between_reports
        self._reported_faults = self._present_faults
        comm_thread.report()
        run.warn_if_short(self._short_run, self.scale_max)

    def message(self) -> Progress:
        """Build the PROGRESS message. Runs on the communication thread."""
        progress = self.counters.progress(is_draining=self._machine.is_draining, unmerged=self._machine.unmerged)
        if self.pacer is not None and not self._options.shares_thread():
            progress = progress.changed(
                step_seconds=max(progress.step_seconds, self.pacer.step_seconds),  # a first wait is then no stall
                unpaced_step_seconds=max(0.0, self._unpaced.step_seconds),
            )
        return progress.changed(
            telemetry=self._reporter.report,
            timing=self._timing(),
            peak_rate=self.peak_rate,
            scale_max=min(self.scale_max, LEARNERS_MAX),
            is_drained=self.is_drained,
            offers_validation=self._options.has_validated or not progress.steps,
            is_not_finite=self._non_finite.is_failing and not self._machine.sync.is_deterministic,
            checkpoint_error=self.checkpoint_error,
            examples_repeated=self.examples_repeated,
            tokens_repeated=self.tokens_repeated,
            draws=self._options.checks.draws,
            privacy=None if self._privacy is None else self._privacy.report(),
        )

    def _timing(self) -> Timing:
        waited = self.seconds_waited if self._privacy is None else self.seconds_waited // 1  # which hides step times
        return Timing(
            can_wait=not self._options.shares_thread(),
            step_seconds=self.counters.recent_step_seconds,
            round_seconds=self._machine.rounds.round_seconds,
            trained_seconds=max(0.0, self.counters.seconds),
            waited_seconds=max(0.0, waited),
            idle_seconds=max(0.0, self._seconds_idle + self.seconds_blocked) if self._privacy is None else 0.0,
            overlapped_seconds=self._machine.rounds.overlapped_seconds,
            waits_to_whiten=self._machine.rounds.waits_to_whiten,
        )
