"""Validate the global model in a worker: swap it into the learner's model, and report the result to the broker."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, wait
from typing import Final

from isles.proto.messages import LOSS_METRIC, METRIC_VALUE_MAX, METRICS_MAX, Message, Report
from isles.proto.observability.logs import Logger
from isles.proto.observability.validation import SITE_REPORT_NAME
from isles.proto.observability.validation_marks import ValidationSchedule
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm.run_progress import RunProgress
from isles.workers.learner.comm.run_record import SLICE_SECONDS
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.options import Options
from isles.workers.learner.sync.events import Reading

DELIVERY_SECONDS: Final = 30.0
"""Longest wait for the broker to store the last report. Long enough for a broker restart."""


class SiteValidation:
    """One learner's validations. With several ranks it exists on the leader. Use it only on the training thread."""

    def __init__(self, options: Options, executor: SyncExecutor, record: RunRecord, learner: str, log: Logger) -> None:
        self.is_reported = PRIVATE_SITES in record.features or (record.shares_validation and not options.private_data)
        """Whether the run takes this learner's validations."""
        self.is_withheld = options.privacy is not None and "validation" not in options.privacy.share
        self.is_for_all = False
        """Whether every worker needs the results, as for a scheduler that follows them."""
        self.best_loss = math.inf
        """The lowest `loss` of this process's validations."""
        self._options = options
        self._executor = executor
        self._comm_thread = executor.comm_thread
        self._learner = learner
        self._log = log
        self._schedule = ValidationSchedule()
        self._versions: dict[int, int] = {}
        """The versions that are being validated."""
        self._begun_at = 0.0
        self._answer: Future[Message] | None = None
        self._warned: set[str] = set()

    def is_due(self, progress: RunProgress) -> bool:
        """See `Learner.is_validation_due`."""
        self._schedule.see(progress.merged_progress, self._options.clock.now(), progress.stretch)
        is_own_turn = self._comm_thread.watch.validates_for_site or self.is_for_all or not self.is_reported
        return self._schedule.is_due and is_own_turn

    def begin(self, progress: RunProgress, final_versions: Mapping[int, int] | None) -> None:
        """Swap the newest versions into the model, unless it holds `final_versions`."""
        self._begun_at = self._options.clock.now()
        self._schedule.see(progress.merged_progress, self._begun_at, progress.stretch)
        if final_versions is not None:
            self._versions = dict(final_versions)
        else:
            self._executor.check_model()
            self._versions = self._executor.deltas.swap_in()
        self._comm_thread.is_validating = True
        self._options.has_validated = not self._options.private_data

    def finish(self, readings: Sequence[Reading]) -> None:
        """Log and report the mean of the ranks' metrics."""
        seconds = self._options.clock.now() - self._begun_at
        self._schedule.note_validated(seconds)
        by_name = defaultdict(list)
        for values, problems in readings:
            for name, value in values.items():
                by_name[name].append(value)
            for text in problems:
                self._warn_once("metric.dropped", text)
        means = {name: sum(values) / len(values) for name, values in list(by_name.items())[:METRICS_MAX]}
        self.best_loss = min(self.best_loss, means.get(LOSS_METRIC, math.inf))
        if metrics := {name: mean if abs(mean) <= METRIC_VALUE_MAX else None for name, mean in means.items()}:
            fields = {"metrics": metrics, "versions": self._versions, "seconds": round(seconds, 3)}
            self._log.info("site.validated", learner=self._learner, **fields)
            self._send(metrics)

    def _send(self, metrics: dict[str, float | None]) -> None:
        """Report a validation. Every validation result that leaves the site passes through here."""
        if self.is_withheld:
            return
        if not self.is_reported:
            text = (
                "Validations stay in this process, because the run has a `task` for an evaluator, or has no site for "
                "private data. Start a new run without `task`, or with private data."
            )
            self._warn_once("validation.unreported", text)
            return
        report = Report(name=SITE_REPORT_NAME, value=0.0, versions=self._versions, metrics=metrics)
        self._answer = self._comm_thread.request(report)

    def await_delivery(self) -> None:
        """Wait, for a limited time, until the broker has answered the last report."""
        clock = self._options.clock
        deadline = clock.now() + min(DELIVERY_SECONDS, self._options.drain_timeout_seconds)
        while self._answer and not self._answer.done() and self._comm_thread.mailbox.failure is None:
            if clock.now() >= deadline:
                text = "The broker did not confirm this worker's last validation. Start the worker again to repeat it."
                self._warn_once("validation.unreported", text)
                return
            wait([self._answer], SLICE_SECONDS)

    def _warn_once(self, event: str, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._log.warning(event, learner=self._learner, text=text)
