"""Follow a run through its broker: show its progress, send its events, and write its model and summary.

`isles up` and `isles follow` both drive this class. They decide when the run has ended, and say what they know about
its processes in `view.children`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from isles.ops.admin.export import read_description
from isles.ops.admin.run_settings import given_paths, settings_of
from isles.ops.follow.ending import early_end_text
from isles.ops.follow.event_command import EventCommand
from isles.ops.follow.finalize import Finalizer
from isles.ops.follow.kept_results import better_than_last, displaced_best_warnings
from isles.ops.follow.live import Display, ProgressView
from isles.ops.follow.outcome import End, Finalized
from isles.ops.follow.summary import Summary, summarise
from isles.ops.format import metric_text
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.health import place_text
from isles.ops.monitor.status_poller import StatusPoller
from isles.ops.run_dir import RunFolder, atomic_write
from isles.proto.errors import UsageError
from isles.proto.messages import LOSS_METRIC, LearnerInfo, Status
from isles.proto.observability.logs import Logger, identify
from isles.proto.observability.validation import NAME_PREFIX, coverage_text, examples_of, values_in
from isles.proto.run.manifest import Manifest, summarize_roles
from isles.proto.run.record import Budget
from isles.proto.runtime.clock import Clock


class Follower:
    """Never blocks for longer than the timeout of `poll`."""

    def __init__(
        self,
        folder: RunFolder,
        poller: StatusPoller,
        view: ProgressView,
        display: Display,
        *,
        events: EventCommand,
        logger: Logger,
        clock: Clock,
    ) -> None:
        """Set up the follower. The model and the summary go into `folder`."""
        self.poller = poller
        self.view = view
        self.events = events
        self.budget: Budget | None = None
        """The run's own budget, once it is known."""
        self.is_epoch_open = False
        """Whether the size of an epoch is unknown, because it depends on sites that were awaited."""
        self.live: frozenset[str] = frozenset()
        """The learners that are in the run."""
        self._folder = folder
        self._display = display
        self._logger = logger
        self._clock = clock
        self._began_at = clock.now()
        self._finalizer: Finalizer | None = None
        self._written: tuple[int, ...] = ()
        self._has_asked_record = False
        self._is_described = False
        self._record_asked_for: Budget | None = None

    def poll(self, timeout_seconds: float) -> Status | None:
        """Wait up to the timeout. Return the broker's status if it is new and has a run."""
        poller, view = self.poller, self.view
        is_new = poller.poll(timeout_seconds)
        view.run, view.status_at, view.curve = poller.view, poller.status_at, poller.curve
        view.unix = self._clock.unix()
        status = poller.status
        if not is_new or status is None or not status.run:
            return None
        if poller.record is not None and poller.record.last_rollback != status.rollback:
            poller.record, self._has_asked_record = None, False  # it would take undone models for current ones
        if poller.record is not None and len(poller.record.past_sync) < status.settings_epoch:
            poller.record, self._has_asked_record = None, False
        self._note_changes(status)
        self._describe_model()
        self._follow_budget(status)
        self._send_saved_models()
        return status

    def show(self) -> None:
        """Update the display, and run the event command for new alerts."""
        self._display.update(self.view, self._clock.now())
        self.events.send_alerts(self.view.findings)
        for failure in self.events.poll():
            self._logger.warning("event.failed", text=failure)
            self.view.note(self._clock.now(), f"warning: {failure}")

    def close(self) -> None:
        """End an unfinished export, and release the terminal."""
        self.cancel_export()
        self._display.close()

    # ---------------------------------------------------------------------------------------------------------- results

    def begin_export(
        self,
        endpoint: BrokerEndpoint,
        environment: Mapping[str, str],
        flags: Sequence[str],
        *,
        has_failed: bool,
        skips_written: bool = False,
    ) -> None:
        """Start to write the model, with these further flags of `isles export`.

        With `skips_written`, only the status is fetched if the last export has written the same final model.
        """
        written = self._written if skips_written else ()
        now = self._clock.now()
        self._finalizer = Finalizer(
            self._folder,
            self.poller,
            endpoint,
            environment,
            now,
            has_failed=has_failed,
            export_flags=flags,
            written=written,
        )

    def poll_export(self) -> Finalized | None:
        """Return the outcome of the export, once, when it has ended."""
        if self._finalizer is None or (finalized := self._finalizer.poll(self._clock.now())) is None:
            return None
        self._written, self._finalizer = self._finalizer.written, None
        return finalized

    def cancel_export(self) -> None:
        if self._finalizer is not None:
            self._finalizer.close()
            self._finalizer = None

    def send_last_model(self) -> None:
        status = self.poller.status
        tokens = round(status.totals.tokens_merged) if status else None
        self.events.send_model(str(self._folder.result), tokens, is_last=True)

    def write_summary(
        self, end: End, *, wall_seconds: float, starts: int, restarts: Mapping[str, int], num_fragments: int
    ) -> Summary:
        """Write `summary.json` from the broker's last status. `num_fragments` applies if there is no run record."""
        poller = self.poller
        record = poller.record  # a script may have chosen its own settings
        run_state = poller.status.run_state if poller.status else None
        if end.status == "finished" and poller.status:
            end = replace(end, text=early_end_text(poller.status, record) or end.text)
        try:
            corpus_digest = str(read_description(self._folder.model).get("corpus_digest", ""))
        except UsageError:
            corpus_digest = ""
        summary = summarise(
            poller.status,
            poller.curve,
            ended=end.status,
            text=end.text,
            wall_seconds=wall_seconds,
            starts=starts,
            restarts=restarts,
            task=self.view.task,
            num_fragments=record.sync.num_fragments if record else num_fragments,
            corpus_digest=corpus_digest,
            warnings=(*end.warnings, *displaced_best_warnings(self._folder, record.run if record else "")),
            has_lost_evaluator=end.has_lost_evaluator,
            record=record,
            train_loss=poller.view.train_loss if poller.view else None,
            is_train_loss_not_finite=poller.view is not None and LOSS_METRIC in poller.view.not_finite,
            num_learners_peak=poller.view.num_learners_peak if poller.view else 0,
            settings=settings_of(record, given_paths(self._folder), run_state) if record else {},
            training_seconds=poller.view.history.training_seconds if poller.view else (),
        )
        name, better = self._folder.name_of(summary.name), better_than_last(self._folder, summary)
        summary = summary.model_copy(update={"name": name, "is_best_better": better is not None})
        atomic_write(self._folder.summary, summary.model_dump_json(indent=2) + "\n")
        return summary

    # --------------------------------------------------------------------------------------------------------- progress

    def _send_saved_models(self) -> None:
        """Send an event for each model that the evaluator has announced, unless a rollback has undone it."""
        backlog, run, record = self.events.backlog, self.poller.view, self.poller.record
        if run is None or record is None or not run.events:
            return
        began_unix = self._clock.unix() - (self._clock.now() - self._began_at)
        for entry in (one for one in run.events if one.event == "evaluator.saved"):
            is_new = entry.unix >= began_unix if backlog.timeline_seq is None else entry.seq > backlog.timeline_seq
            if is_new and not record.is_undone(int(entry.fields["round"])):
                self.events.send_model(str(entry.fields["path"]), int(entry.fields["tokens"]))
        backlog.timeline_seq = run.events[-1].seq

    def _describe_model(self) -> None:
        """Log once how the model's tensors are synchronised, according to the run record."""
        record = self.poller.record
        if record is not None and not self._is_described:
            self._is_described = True
            identify(self._logger, run=record.run)
            self._logger.info("model.described", **summarize_roles(Manifest.from_text(record.manifest)))
        elif not self._has_asked_record:
            self._has_asked_record = True
            self.poller.ask_record()

    def _follow_budget(self, status: Status) -> None:
        """Show the run's own budget, which a script may have set and an operator may change."""
        if status.run_state is None:
            return
        before, budget = self.budget, status.run_state.budget
        self._follow_epoch(budget, is_waiting=bool(status.sites_awaited))
        if self.is_epoch_open:
            return
        self.view.budget = budget
        self.budget = None if status.sites_awaited and self.view.tokens_per_epoch else budget
        if before is not None and budget != before:
            verb = "raised" if budget.exceeds(before) else "lowered"
            unit = status.token_unit if budget.tokens else budget.unit
            self.view.note(self._clock.now(), f"budget {verb} from {before.amount} to {budget.amount} {unit}")

    def _follow_epoch(self, budget: Budget, *, is_waiting: bool) -> None:
        """Adopt the size of an epoch over all sites, which the record has from the end of the wait for them."""
        record, view = self.poller.record, self.view
        if not view.tokens_per_epoch or record is None or not record.tokens_per_epoch:
            return
        self.is_epoch_open = is_waiting or record.budget != budget
        if not is_waiting and self._record_asked_for != budget:
            self._record_asked_for = budget
            self.poller.ask_record()
        if not self.is_epoch_open and view.tokens_per_epoch != record.tokens_per_epoch:
            view.tokens_per_epoch = record.tokens_per_epoch
            self._folder.write_epoch_size(record.tokens_per_epoch)

    def _note_changes(self, status: Status) -> None:
        now = self._clock.now()
        live = frozenset(learner.learner for learner in status.learners if self._is_live(learner))
        for learner in sorted(live - self.live):
            self.view.note(now, f"{learner} joined")
        for learner in sorted(self.live - live):
            self.view.note(now, f"{learner} {self._departure_text(learner)}")
        self.live = live
        began_unix = self._clock.unix() - (now - self._began_at)
        for report in self.poller.reports:
            if report.unix >= began_unix and not report.site:  # older reports belong to earlier starts
                when = "" if any(report.versions.values()) else " before training"
                when = coverage_text(examples_of(report)) + when
                values = {name.removeprefix(NAME_PREFIX): value for name, value in values_in(report).items()}
                text = ", ".join(f"{name} {metric_text(value)}" for name, value in values.items())
                self.view.note(now, f"validation {text}{when}")

    def _departure_text(self, learner: str) -> str:
        """Describe a learner that is no longer live, which may simply have finished."""
        child = self.view.children.get(learner)
        is_over = self.poller.status is not None and self.poller.status.has_ended
        if is_over or (child is not None and child.is_done and child.host != "removed"):
            return "has finished"
        learners = self.poller.view.learners if self.poller.view else ()
        state, host = next(((one.state, one.host) for one in learners if one.learner == learner), ("gone", ""))
        return "has left" if state == "left" else f"is {state}" + (f", {place_text(host)}" if host else "")

    def _is_live(self, learner: LearnerInfo) -> bool:
        """Return whether a learner is live, ignoring leases left over from an earlier start."""
        if learner.learner in self.live or not learner.is_live:
            return learner.is_live
        child = self.view.children.get(learner.learner)
        started_at = self._began_at if child is None else child.started_at
        return learner.last_seen_unix >= self._clock.unix() - (self._clock.now() - started_at)
