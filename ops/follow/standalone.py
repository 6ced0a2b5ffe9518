"""`isles follow`: drive a `Follower` for a run whose processes something else supervises."""

import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from isles.ops.follow.ending import Ending, EndingWatch
from isles.ops.follow.event_command import EventCommand
from isles.ops.follow.follower import Follower
from isles.ops.follow.hints import Hints
from isles.ops.follow.kept_results import collect_best, keep_finished
from isles.ops.follow.live import STALE_SECONDS, Display, ProgressView
from isles.ops.follow.outcome import EXIT_CODES
from isles.ops.follow.report import print_summary
from isles.ops.follow.result_folder import ResultFolder
from isles.ops.follow.summary import Summary
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.health import BROKER_REMEDY, unreachable
from isles.ops.monitor.processes import abandoned, restarts, running
from isles.ops.monitor.status_poller import StatusPoller
from isles.ops.monitor.view import RunView
from isles.ops.processes.child import Child
from isles.ops.run_dir import atomic_write
from isles.proto.errors import UsageError
from isles.proto.messages import Status
from isles.proto.observability.logs import Logger
from isles.proto.run.record import Budget, Rollback
from isles.proto.runtime.clock import Clock
from isles.workers.trainer.training.saved_models import sort_results

POLL_SECONDS: Final = 0.1
UNREACHABLE_SECONDS: Final = 120.0
"""Silence of the broker after which that is an alert. A restart or a failover takes less."""
RETRY_SECONDS: Final = 600.0
"""Interval between attempts to write a model, in a follower that stays."""


@dataclass(frozen=True)
class FollowRequest:
    """The command line of `isles follow`."""

    endpoint: BrokerEndpoint
    folder: ResultFolder
    hints: Hints
    on_event: Sequence[str] = ()
    export_flags: Sequence[str] = ()
    stays: bool = False
    """Whether to go on after the end, because the run may be reopened."""


class StandaloneFollower:
    """Everything that it has done is in the folder's `Memory`, so that a restart repeats none of it."""

    def __init__(
        self, request: FollowRequest, poller: StatusPoller, display: Display, *, logger: Logger, clock: Clock
    ) -> None:
        self._request = request
        self._folder = request.folder
        self._poller = poller
        self._display = display
        self._logger = logger
        self._clock = clock
        self._memory = self._folder.read_memory()
        self._saved = self._memory.model_copy(deep=True)
        self._events = EventCommand(request.on_event, self._folder, clock, self._memory.backlog, self._save)
        self._watch = EndingWatch()
        self._follower = self._new_follower()
        self._exporting: Ending | None = None
        self._summary: Summary | None = None
        """That of the present ending, once this process has shown it."""
        self._retry_at = 0.0
        self._sorted_for: Rollback | None = None

    def run(self, should_stop: Callable[[], bool]) -> int:
        """Follow the run until it has ended or `should_stop`, and return its exit code.

        Raises RefusedError if the broker refuses the key, and UsageError if the folder cannot be written.
        """
        try:
            while not should_stop():
                self._step()
                is_delivered = self._events.is_idle and self._memory.end_event is None
                if self._summary is not None and is_delivered and not self._request.stays:
                    return EXIT_CODES[self._summary.status]
            self._follower.cancel_export()
            while self._events.poll_running():
                time.sleep(POLL_SECONDS)
            return 0 if self._request.stays else EXIT_CODES["interrupted"]
        finally:
            self._follower.close()

    def _new_follower(self) -> Follower:
        view = ProgressView(self._request.hints.shown(self._folder.path), Budget(rounds=1), {}, {}, self._clock.now())
        return Follower(
            self._folder, self._poller, view, self._display, events=self._events, logger=self._logger, clock=self._clock
        )

    def _step(self) -> None:
        poller, now = self._poller, self._clock.now()
        if self._folder.is_deleted:
            raise UsageError(f"The folder {self._request.hints.shown(self._folder.path)} was deleted.")
        if poller.view is not None and poller.view.store != self._memory.store:
            self._adopt_store(poller.view.store)
        self._follower.poll(POLL_SECONDS)
        if poller.refusal is not None:
            poller.raise_failure(self._request.endpoint.address)
        if (run := poller.view) is not None and run.status is not None and run.store == self._memory.store:
            ending = self._watch.judge(run, now)
            self._count_restarts(run.status)
            self._describe(run, run.status, ending)
            if self._sort_results(run.status):
                self._advance(ending)
                self._send_end()
        if now - poller.answered_at >= UNREACHABLE_SECONDS and self._summary is None:
            text = f"The broker at {self._request.endpoint.address} does not answer."
            health = unreachable(text, BROKER_REMEDY)
            self._follower.view.run = replace(run or RunView("", health), health=health)
        self._follower.show()
        self._save()

    def _send_end(self) -> None:
        """Send `run.finished` after all other events, since it may switch machines off.

        The status must be recent, because the run may have been reopened while the broker was out of reach.
        """
        is_current = self._clock.now() - self._poller.status_asked_at < STALE_SECONDS
        if self._memory.end_event is not None and self._events.is_idle and is_current:
            self._events.send("run.finished", **self._memory.end_event)
            self._memory.end_event = None

    def _adopt_store(self, store: str) -> None:
        """Begin with a run that this folder has not seen, and keep what it holds of an earlier one."""
        if (earlier := self._folder.set_results_aside(store=store)) is not None:
            path = self._request.hints.shown(earlier)
            self._logger.info("result.moved", path=str(path), text=f"The results of an earlier run are now in {path}.")
        self._follower.cancel_export()
        if self._memory.store:
            self._poller.record = None
            self._follower = self._new_follower()
        self._memory.store, self._memory.ending, self._memory.end_event = store, "", None
        self._memory.backlog.timeline_seq, self._memory.incarnations, self._memory.restarts = 0, {}, {}
        self._exporting = self._summary = self._sorted_for = None

    def _count_restarts(self, status: Status) -> None:
        memory = self._memory
        present = {"broker": status.broker_incarnation} | {one.relay: one.incarnation for one in status.relays}
        for name, incarnation in present.items():
            if memory.incarnations.get(name, incarnation) != incarnation:
                memory.restarts[name] = memory.restarts.get(name, 0) + 1
        memory.incarnations |= present

    def _describe(self, run: RunView, status: Status, ending: Ending | None) -> None:
        """Fill in what a launcher would know about the processes."""
        view, record = self._follower.view, self._poller.record
        view.task = "" if record is None else record.task
        children = {
            one.learner: Child(one.learner, "worker", is_running=True)
            for one in run.learners
            if one.state not in ("left", "gone", "crashed", "failed")
        }
        view.regions = {one.learner: one.region for one in run.learners}
        view.activities = {}
        for one in (*abandoned(status), *running(status)):
            report, is_running = one.report, one.report.state == "running"
            is_worker = is_running and report.role == "worker"
            name = (
                f"a worker of region {report.region}" if is_worker and not report.learner else report.name
            )  # no ID yet
            if is_worker and name not in self._follower.live and ending is None:
                view.activities[name] = "starting"
            failure = "" if is_running else report.text
            children[name] = Child(name, report.role, is_running, num_restarts=report.num_restarts, failure=failure)
        view.children = children
        view.awaited = "the model to be saved" if self._exporting else ending.awaited if ending else ""
        if self._summary is not None:
            view.phase = "finished"
        elif ending is not None or status.has_ended:
            view.phase = "finishing" if ending is None or ending.end.status == "finished" else "stopping"
        else:
            view.phase = "training" if status.run else "starting"

    def _sort_results(self, status: Status) -> bool:
        """Set aside what a new rollback has undone. Return False while the record that says so is awaited."""
        record = self._poller.record
        if status.rollback != self._sorted_for and record is not None and record.last_rollback == status.rollback:
            self._follower.cancel_export()
            self._exporting, self._sorted_for = None, status.rollback
            for text in sort_results(self._folder.path, record):
                self._logger.info("model.renamed", text=text)
        return status.rollback == self._sorted_for

    def _advance(self, ending: Ending | None) -> None:
        memory = self._memory
        if memory.ending and (ending is None or ending.key != memory.ending):  # the run was reopened
            keep_finished(self._folder, self._poller.record)
            self._folder.summary.unlink(missing_ok=True)
            memory.ending, memory.end_event, self._summary = "", None, None
        if self._exporting is not None and (ending is None or ending.key != self._exporting.key):
            self._follower.cancel_export()
            self._exporting = None
        if ending is None:
            return
        if self._exporting is not None:
            if (finalized := self._follower.poll_export()) is not None:
                self._exporting = None
                self._conclude(ending, finalized.fault)
            return
        stored = self._summary or (self._folder.summary_model() if memory.ending else None)
        is_unwritten = stored is not None and stored.status != ending.end.status
        if stored is not None and not (is_unwritten and self._clock.now() >= self._retry_at):
            if self._summary is None and (stored.status == "finished" or not ending.awaited):
                # An earlier release, or a follower that failed to, has not copied the best model.
                missing = [text for text in self._collect_best() if text not in stored.warnings]
                self._show(stored.model_copy(update={"warnings": (*stored.warnings, *missing)}))
            elif self._summary is not None:
                self._add_warnings(self._summary, ending.end.warnings)
        elif not ending.awaited and (self._poller.record is not None or not self._follower.view.status):
            self._exporting = ending
            flags = ["--model-output", str(self._folder.model_dir), *self._request.export_flags]
            self._follower.begin_export(self._request.endpoint, os.environ, flags, has_failed=False)

    def _conclude(self, ending: Ending, fault: str) -> None:
        """Write the summary, and queue the last events unless this ending has had them."""
        end, run, memory = ending.end, self._poller.view, self._memory
        assert run is not None
        assert run.status is not None
        end = replace(end, warnings=(*end.warnings, *self._collect_best()))
        if fault and end.status == "finished":
            end, self._retry_at = replace(end, status="failed", text=fault), self._clock.now() + RETRY_SECONDS
        before = self._folder.summary_model() if memory.ending else None
        counts = restarts(run.status) + Counter(memory.restarts)
        summary = self._follower.write_summary(
            end, wall_seconds=wall_seconds(run, run.status), starts=1, restarts=counts, num_fragments=0
        )
        if not memory.ending or (before is not None and before.status != summary.status):
            if not fault:
                self._follower.send_last_model()
            fields = {"status": summary.status, "text": summary.text, "summary": summary.model_dump(mode="json")}
            memory.end_event = fields if self._request.on_event else None
        memory.ending = ending.key
        self._save()
        self._folder.tidy()
        self._show(summary)

    def _add_warnings(self, summary: Summary, warnings: Sequence[str]) -> None:
        """Add to a written summary the scripts that have failed since, as while they saved."""
        if new := [text for text in warnings if text not in summary.warnings]:
            self._summary = summary.model_copy(update={"warnings": (*summary.warnings, *new)})
            atomic_write(self._folder.summary, self._summary.model_dump_json(indent=2) + "\n")

    def _collect_best(self) -> list[str]:
        """Copy the evaluator's best model to the results. Return a warning if that fails."""
        if (models := self._request.hints.evaluator_folder) is not None:
            try:
                collect_best(models, self._folder)
            except UsageError as error:
                return [f"{error} The best model is still in the follower's {models}."]
        return []

    def _show(self, summary: Summary) -> None:
        self._summary, folder, hints = summary, self._folder, self._request.hints
        if not self._request.stays:
            self._display.close()
        model = str(hints.shown(folder.result)) if folder.result.exists() else None
        self._logger.info("run.finished", status=summary.status, summary=summary.model_dump(mode="json"), model=model)
        print_summary(folder, summary, self._follower.budget, hints)

    def _save(self) -> None:
        if self._memory != self._saved:
            self._folder.write_memory(self._memory)
            self._saved = self._memory.model_copy(deep=True)


def wall_seconds(run: RunView, status: Status) -> float:
    """Return the time from the start of the first process, or else of the run, to its last round or failure."""
    began = [one.started_unix for one in status.processes] + ([run.started_unix] if run.started_unix else [])
    ended = [head.committed_unix for head in status.fragments] + [one.seen_unix for one in abandoned(status)]
    return max(0.0, max(ended) - min(began)) if began and ended else 0.0
