"""The `isles evaluate` process: validates the global parameters during a run.

The evaluator is not a learner. Once every fragment has advanced, it fetches the newest versions, computes the task's
validation loss and reports it to the broker. It evaluates version 0 first, and the newest versions again on shutdown.
"""

import math
import os
from collections.abc import Callable, Container, Mapping
from threading import Event
from typing import Final

from torch import nn

from isles.proto.client.connection import Connection, raise_if_refused
from isles.proto.client.progress import StallTimer
from isles.proto.client.protocol import Notified
from isles.proto.config.loader import Config
from isles.proto.config.timeouts import broker_timeouts, check_times, times_of
from isles.proto.errors import PayloadError, UnreachableError
from isles.proto.messages import (
    COUNT_MAX,
    SAVED_MODELS_MAX,
    AskHeads,
    AskStatus,
    Done,
    Heads,
    Leave,
    Report,
    ReportInfo,
    RunState,
    Status,
)
from isles.proto.observability.logs import Logger
from isles.proto.observability.validation import (
    DIGEST_METRIC,
    EXAMPLES_METRIC,
    LOSS_NAME,
    NOT_FINITE_NAME,
    LossTrend,
)
from isles.proto.observability.validation_marks import QUARTER, stretches_done
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.ids import FRAGMENTS_MAX, FragmentId, Version
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord
from isles.proto.runtime.clock import Clock, SystemClock
from isles.workers.learner.comm.global_parameters import (
    ASK_SECONDS,
    GlobalParameters,
    ModelParameters,
    ParameterFetcher,
    ask,
)
from isles.workers.learner.comm.run_record import connect, say_hello
from isles.workers.learner.devices.memory import explain_out_of_memory, is_out_of_memory
from isles.workers.learner.devices.room import release_cache
from isles.workers.learner.devices.selection import find_device, log_device
from isles.workers.learner.settings import EvaluatorSettings
from isles.workers.learner.tensors.inspection import check_frozen
from isles.workers.trainer.tasks.adapter import as_task
from isles.workers.trainer.tasks.base import Task
from isles.workers.trainer.tasks.discovery import import_libraries
from isles.workers.trainer.training.best_at_sites import SiteJury
from isles.workers.trainer.training.evaluator_model import (
    RETRY_SECONDS,
    choose_evaluator_device,
    free_memory,
    load_model,
    postponed_text,
)
from isles.workers.trainer.training.kept_models import KeptModels
from isles.workers.trainer.training.measurement import measure
from isles.workers.trainer.training.precision import choose_precision
from isles.workers.trainer.training.run_task import explicit_settings, make_task, own_task_settings, task_name
from isles.workers.trainer.training.threads import set_threads

POLL_SECONDS: Final = 1.0
"""Interval between polls of the heads. A poll is one small message, and a cycle takes much longer."""

RECORD_SECONDS: Final = 5.0
"""Poll interval while waiting for a run to start, in case the notification is lost."""

LEAVE_SECONDS: Final = 2.0
"""Longest wait for an answer on which nothing depends: to LEAVE, or after the final model was validated."""


class EvalSchedule:
    """Decides when an evaluation is due, from versions and times in seconds. Pure."""

    def __init__(
        self,
        *,
        every_cycles: int,
        every_seconds_min: float,
        quiet_seconds: float,
        num_fragments: int = FRAGMENTS_MAX,
        time_fraction_max: float = 1.0,
        explicit: Container[str] = (),
    ) -> None:
        """Set up the schedule. `num_fragments` excludes the buffer fragment, which may never change.

        The limits that are named in `explicit` hold even when a stretch of training has ended.
        """
        self._explicit = explicit
        self._num_fragments = num_fragments
        self._every_cycles = every_cycles
        self._every_seconds_min = every_seconds_min
        self._quiet_seconds = quiet_seconds
        self._time_fraction_max = time_fraction_max
        self._rested_at = -math.inf
        self._evaluated: dict[FragmentId, Version] = {}
        self._begun_at = -math.inf
        self._heads: dict[FragmentId, Version] = {}
        self._changed_at = -math.inf

    def see(self, heads: Mapping[FragmentId, Version], now: float) -> None:
        """Record the newest versions."""
        if heads != self._heads:
            self._heads = dict(heads)
            self._changed_at = now

    def note_evaluated(
        self, versions: Mapping[FragmentId, Version], begun_at: float, busy_seconds: float = 0.0
    ) -> None:
        """Record an evaluation of `versions` that started at `begun_at` and used the device for `busy_seconds`."""
        self._rested_at = begun_at + busy_seconds / self._time_fraction_max
        self._evaluated = dict(versions)
        self._begun_at = begun_at

    @property
    def is_behind(self) -> bool:
        """Whether any head is newer than the last evaluation."""
        return any(version > self._evaluated.get(fragment, -1) for fragment, version in self._heads.items())

    def is_quiet(self, now: float) -> bool:
        """Return whether the heads have stopped changing."""
        return now - self._changed_at >= self._quiet_seconds

    def is_due(self, now: float, *, is_finished: bool, is_new_stretch: bool = False) -> bool:
        """Return whether to evaluate now: a cycle is complete, a stretch has ended, or the run is finished and idle."""
        is_met = {
            "every_seconds_min": now - self._begun_at >= self._every_seconds_min,
            "time_fraction_max": now >= self._rested_at,
            "every_cycles": self._num_cycles(self._heads) >= self._every_cycles,
        }
        if not self.is_behind:
            return False
        if is_finished and self.is_quiet(now):
            return is_met["every_seconds_min"]
        return all(is_met[name] for name in is_met if name in self._explicit or not is_new_stretch)

    def has_skipped_cycle(self, versions: Mapping[FragmentId, Version]) -> bool:
        """Return whether every fragment had another version between the last evaluation and `versions`."""
        return self._num_cycles(versions) > 1

    def _num_cycles(self, versions: Mapping[FragmentId, Version]) -> int:
        trained = (fragment for fragment in versions if fragment < self._num_fragments)
        return min((versions[fragment] - self._evaluated.get(fragment, -1) for fragment in trained), default=0)


class Evaluator:
    """The evaluation loop, over an established connection."""

    def __init__(
        self,
        connection: Connection,
        record: RunRecord,
        task: Task,
        model: nn.Module,
        settings: EvaluatorSettings,
        *,
        logger: Logger,
        clock: Clock,
        should_stop: Callable[[], bool],
    ) -> None:
        """Set up the loop. Raises ManifestMismatchError if the model's frozen values differ from the run's."""
        check_frozen(model, Manifest.from_text(record.manifest), record.frozen_sketches)
        self._connection = connection
        self._record = record
        self._task = task = as_task(task)
        self._model = model
        self._settings = settings
        self._logger = logger
        self._clock = clock
        self._should_stop = should_stop
        self._schedule = EvalSchedule(
            every_cycles=settings.every_cycles,
            every_seconds_min=settings.every_seconds_min,
            quiet_seconds=settings.quiet_seconds,
            num_fragments=record.sync.num_fragments,
            time_fraction_max=settings.time_fraction_max,
            explicit=settings.model_fields_set,
        )
        self._device = next(model.parameters()).device
        self._precision = choose_precision("fp32" if task.validates_in_fp32 else "auto", self._device, task)
        self._parameters = ModelParameters(record, model)
        self._has_first = False
        self._unreported: list[Report] = []
        self._tokens_merged = 0.0
        self._kept = KeptModels(record, task, model, settings, logger)
        self._jury: SiteJury | None = None
        self._stretch: int | None = None
        """The whole stretches in the last validated model."""
        self._has_warned = False
        self._state = RunState(budget=record.budget)
        self._heads: dict[FragmentId, Version] = {}
        self._wholly_validated: dict[FragmentId, Version] = {}
        self._trend = LossTrend()
        self._finished_round: int | None = None
        self._alert = ""
        self._lost_at: float | None = None
        self._retry_at = -math.inf
        """After running out of memory, when to try again; until a validation succeeds."""
        model.eval()

    def run(self) -> None:
        """Evaluate on schedule until a stop is requested, then evaluate the newest versions and leave.

        Waits through broker outages. Raises RefusedError or FencedError if the broker refuses this process.
        """
        while not self._should_stop():
            self.poll()
            for event in self._connection.poll(POLL_SECONDS):
                raise_if_refused(event, self._settings.address)
        self.finish()

    def poll(self) -> None:
        """Poll the heads and evaluate if due, or later if memory runs out. Raises the same errors as `run`."""
        if self._clock.now() < self._retry_at:
            return
        try:
            self._attempt(self._poll)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
        else:
            return
        free_memory(self._device)
        if self._retry_at == -math.inf:
            self._logger.warning("validation.retried", text=postponed_text(self._device))
        self._retry_at = self._clock.now() + RETRY_SECONDS

    def finish(self) -> None:
        """Report the final metrics if time allows, and leave. Raises the same errors as `run`."""
        self._attempt(self._finish)

    def _attempt(self, action: Callable[[], None]) -> None:
        """Run an action that needs the broker. Transient failures are logged and left for the next poll."""
        now = self._clock.now()
        try:
            action()
        except UnreachableError:
            if self._lost_at is None and not self._should_stop():
                self._lost_at = now
                address, silent_seconds = self._settings.address, round(ASK_SECONDS, 1)
                self._logger.warning("broker.lost", address=address, silent_seconds=silent_seconds)
            return
        except PayloadError as error:
            self._logger.warning("blob.unavailable", digest="", text=str(error))
        self._lost_at = None
        if dropped := self._connection.take_dropped():
            self._logger.info("messages.dropped", **dropped)

    def _poll(self) -> None:
        self._report()
        if not self._has_first:
            self._begin(self._settings.fetch_timeout_seconds, self._should_stop)
        progress = self._see_heads(ASK_SECONDS, self._should_stop)
        if self._jury is not None and self._follow_sites(self._jury, progress):
            return
        if self._is_due(self._clock.now(), progress):
            self._evaluate_newest(self._settings.fetch_timeout_seconds, self._should_stop)
        elif self._kept.is_due(self._tokens_merged):
            fetcher = self._fetcher(self._settings.fetch_timeout_seconds, self._should_stop)
            self._load(fetcher.update(self._parameters))
        elif progress >= 1.0 and not self._schedule.is_behind and self._schedule.is_quiet(self._clock.now()):
            self._evaluate_whole(self._settings.fetch_timeout_seconds, self._should_stop)
            self._finished_round = self._record.round_of(self._heads)

    @property
    def _seeks_best(self) -> bool:
        """Whether the user has asked for the best model, so that every stretch of training needs a validation."""
        return (self._settings.save_best and "save_best" in self._settings.model_fields_set) or self._state.patience > 0

    @property
    def _newest_stretch(self) -> int:
        return int(stretches_done(self._record, self._tokens_merged, self._record.round_of(self._heads)))

    def _is_due(self, now: float, progress: float) -> bool:
        is_new = self._seeks_best and progress < 1.0 and self._newest_stretch != (self._stretch or 0)
        return self._schedule.is_due(now, is_finished=progress >= 1.0, is_new_stretch=is_new)

    def _follow_patience(self, state: RunState | None) -> None:
        """Take the broker's patience, which a restart of the broker may change."""
        self._state = state or self._state
        self._kept.is_best_wanted = self._seeks_best
        if not (self._settings.save_best and PRIVATE_SITES in self._record.features):
            self._jury = None
        elif self._jury is None:
            self._jury = SiteJury(self._record)

    def _follow_sites(self, jury: SiteJury, progress: float) -> bool:
        """Hold the model of each mark until the sites have validated it. Return whether it must stay loaded."""
        now, jury.record = self._clock.now(), self._record
        spacing = jury.next_mark(self._heads, progress, now, self._newest_stretch if self._seeks_best else None)
        self._hear_sites(jury, is_last_chance=bool(spacing) or self._kept.is_due(self._tokens_merged))
        if spacing:
            self._load(self._fetcher(self._settings.fetch_timeout_seconds, self._should_stop).update(self._parameters))
            jury.hold(self._parameters.versions, self._parameters.tokens, spacing)
            if self._is_due(now, progress):
                self._evaluate(self._parameters, now)
        return jury.is_waiting

    def _hear_sites(self, jury: SiteJury, *, is_last_chance: bool) -> None:
        if not jury.is_waiting:
            return
        jury.take(ask(self._connection, jury.request(), Status, ASK_SECONDS, address=self._settings.address))
        if (is_last_chance or jury.is_complete) and (verdict := jury.decide()) is not None:
            self._kept.keep_if_best_at_sites(self._parameters, verdict)

    def _begin(self, timeout_seconds: float, should_stop: Callable[[], bool]) -> None:
        """Resume from the reported metrics, or evaluate version 0 if it has none."""
        status = ask(self._connection, AskStatus(), Status, ASK_SECONDS, address=self._settings.address)
        self._follow_patience(status.run_state)
        self._stretch = None
        earlier = [report for report in status.reports if report.name == LOSS_NAME and report.versions]
        record = self._record
        self._trend = LossTrend()
        self._trend.take(report for report in earlier if not record.is_undone(record.round_of(report.versions)))
        if status.best is not None and PRIVATE_SITES not in record.features:  # a long run has further pages
            self._trend.add(status.best.loss, status.best.tokens)
        self._kept.sort(record)
        self._kept.recall_best(has_validated=bool(earlier))
        if not any(_is_first(report) for report in earlier):
            self._evaluate(self._fetcher(timeout_seconds, should_stop).first(self._parameters), self._clock.now())
            if self._jury is not None:
                self._jury.hold(self._parameters.versions, 0.0, QUARTER)
        elif earlier:
            # A model is saved before it is validated.
            self._kept.tokens_saved = max(self._kept.tokens_saved, int(earlier[-1].tokens))
            self._schedule.note_evaluated(earlier[-1].versions, -math.inf)
        self._has_first = True

    def _see_heads(self, timeout_seconds: float, should_stop: Callable[[], bool] = lambda: False) -> float:
        """Record the newest versions and return the run's merged progress."""
        saved = tuple(self._kept.unannounced[:SAVED_MODELS_MAX])
        request = AskHeads(saved=saved, finished_round=self._finished_round, keeps_best=self._seeks_best)
        reply = ask(
            self._connection, request, Heads, timeout_seconds, address=self._settings.address, should_stop=should_stop
        )
        del self._kept.unannounced[: len(request.saved)]
        self._follow_rollbacks(timeout_seconds)
        self._follow_patience(reply.run_state)
        self._heads = {head.fragment: head.version for head in reply.heads}
        self._schedule.see(self._heads, self._clock.now())
        if (state := reply.run_state) is not None:
            record = self._record.with_budget(state.budget, state.budget_cuts).with_rate_change(state.rate_change)
            if self._record.budget.exceeds(record.budget):
                self._stretch = None  # stretches have become shorter, and none was skipped
            self._record = self._parameters.record = record
        trained = [head for head in reply.heads if head.fragment < self._record.sync.num_fragments]
        self._tokens_merged = sum(head.tokens_total for head in trained) / max(1, len(trained))
        if reply.run_state is not None and reply.run_state.is_cut_short:
            return 1.0
        return self._record.progress(
            tokens_merged=self._tokens_merged,
            rounds_committed=sum(head.version for head in trained),
        )

    def _follow_rollbacks(self, timeout_seconds: float) -> None:
        """Stop comparing with the models and losses that a new rollback has abandoned."""
        if len(rollbacks := self._connection.client.rollbacks) <= len(self._record.rollbacks):
            return
        self._record = self._parameters.record = self._record.model_copy(update={"rollbacks": rollbacks})
        self._jury = None
        self._has_first = False  # so that the next poll repeats this, should it fail
        self._begin(timeout_seconds, self._should_stop)

    def _finish(self) -> None:
        if not self._has_first:  # a short run can end while this process is still loading its model
            self._begin(self._settings.final_timeout_seconds, lambda: False)
        self._report()
        is_done = self._finished_round == self._record.round_of(self._heads) and not self._kept.unannounced
        progress = self._see_heads(LEAVE_SECONDS if is_done else self._settings.final_timeout_seconds)
        if self._jury is not None:
            self._hear_sites(self._jury, is_last_chance=True)
        if self._schedule.is_behind:
            self._evaluate_newest(self._settings.final_timeout_seconds, lambda: False)
            if self._jury is not None:
                self._jury.hold(self._parameters.versions, self._parameters.tokens, QUARTER)
                self._hear_sites(self._jury, is_last_chance=True)
        if progress >= 1.0:
            self._evaluate_whole(self._settings.final_timeout_seconds, lambda: False)
        if self._kept.unannounced:
            self._see_heads(self._settings.final_timeout_seconds)
        ask(self._connection, Leave(), Done, LEAVE_SECONDS, address=self._settings.address)

    # ------------------------------------------------------------------------------------------------- one evaluation

    def _evaluate_newest(self, timeout_seconds: float, should_stop: Callable[[], bool]) -> None:
        begun_at = self._clock.now()
        self._evaluate(self._fetcher(timeout_seconds, should_stop).update(self._parameters), begun_at)

    def _evaluate_whole(self, timeout_seconds: float, should_stop: Callable[[], bool]) -> None:
        """Validate a final classifier on all examples. The best model is chosen on the sample, which all share."""
        task = self._task.pretrained
        if task is None or self._wholly_validated == self._heads or not task.needs_whole_validation:
            return
        begun_at = self._clock.now()
        self._load(self._fetcher(timeout_seconds, should_stop).update(self._parameters))
        with task.whole_validation():
            metrics = self._validate()
        release_cache(self._device)
        self._wholly_validated = dict(self._parameters.versions)
        self._publish(metrics, self._parameters, begun_at)

    def _evaluate(self, parameters: GlobalParameters, begun_at: float) -> None:
        self._load(parameters)
        loaded_at = self._clock.now()
        metrics = self._validate()
        self._retry_at = -math.inf
        if self._settings.save_best:
            self._kept.keep_if_best(parameters, metrics.get("loss", math.nan))
        release_cache(self._device)
        self._note_stretch(parameters, self._clock.now() - begun_at)
        self._schedule.note_evaluated(parameters.versions, begun_at, self._clock.now() - loaded_at)
        self._publish(metrics, parameters, begun_at)

    def _note_stretch(self, parameters: GlobalParameters, seconds: float) -> None:
        """Warn once if a stretch got no validation, although it may have had versions of its own."""
        before = self._stretch
        self._stretch = int(stretches_done(self._record, parameters.tokens, self._record.round_of(parameters.versions)))
        num_skipped = 0 if before is None else self._stretch - before - 1
        if not self._seeks_best or self._has_warned or self._state.is_cut_short or num_skipped <= 0:
            return
        if self._schedule.has_skipped_cycle(parameters.versions):
            self._has_warned = True
            text = (
                f"The evaluator has fallen behind: it skipped {num_skipped} of the epochs, or tenths of the budget, in "
                f"which it should validate, and one validation takes {seconds:.1f} s. So it may miss the best model, "
                "and early stopping's patience lasts longer. Give it a faster device, lower "
                "--task.validation-windows, or remove any limit that you set on its schedule."
            )
            self._logger.warning("validation.behind", text=text)

    def _publish(self, metrics: dict[str, float], parameters: GlobalParameters, begun_at: float) -> None:
        if (loss := metrics.pop("loss", None)) is None:
            return
        count = self._task.num_validated
        coverage: dict[str, float | None] = {EXAMPLES_METRIC: count} if count else {}
        say = self._logger.info if math.isfinite(loss) else self._logger.error
        say(
            "loss.evaluated",
            value=round(loss, 5),
            versions=parameters.versions,
            tokens=round(parameters.tokens),
            seconds=round(self._clock.now() - begun_at, 3),
            **({"metrics": metrics} if metrics else {}),
            **coverage,
        )
        self._trend.add(loss if math.isfinite(loss) else None, parameters.tokens)
        if digest := self._kept.validation_digest:
            coverage[DIGEST_METRIC] = float(int(digest, 16))
        values = {f"validation_{name}": value for name, value in metrics.items()} | {LOSS_NAME: loss}
        self._unreported = [
            Report(name=name, value=value, versions=parameters.versions, tokens=parameters.tokens, metrics=coverage)
            for name, value in (values if math.isfinite(loss) else {NOT_FINITE_NAME: 1.0}).items()
            if math.isfinite(value)
        ]
        self._report()
        self._watch_trend()

    def _validate(self) -> dict[str, float]:
        metrics, self._precision = measure(self._task, self._model, self._precision)
        return metrics

    def _report(self) -> None:
        while self._unreported:
            ask(self._connection, self._unreported[0], Done, ASK_SECONDS, address=self._settings.address)
            del self._unreported[0]

    def _load(self, parameters: GlobalParameters) -> None:
        """Copy the parameters into the model, and keep them as an intermediate model if one is due."""
        parameters.load_into(self._model)
        self._kept.keep_if_due(parameters)

    def _watch_trend(self) -> None:
        """Log when an alert about the validation loss begins or ends."""
        if self._trend.problem is not None and self._trend.problem.name != self._alert:
            request = AskStatus(reports_after=COUNT_MAX)
            best = ask(self._connection, request, Status, ASK_SECONDS, address=self._settings.address).best
            self._trend.best_point = None if best is None else best.point_round
        problem, before = self._trend.problem, self._alert
        self._alert = problem.name if problem else ""
        if problem and problem.name != before:
            self._logger.warning(problem.name, text=problem.text + " " + problem.remedy)
        elif before and not problem:
            self._logger.info("validation.recovered")

    def _fetcher(self, timeout_seconds: float, should_stop: Callable[[], bool]) -> ParameterFetcher:
        return ParameterFetcher(
            self._connection,
            self._record,
            address=self._settings.address,
            timeout_seconds=timeout_seconds,
            clock=self._clock,
            should_stop=should_stop,
        )


def _is_first(report: ReportInfo) -> bool:
    return not any(report.versions.values())


# --------------------------------------------------------------------------------------------------------- the process


def serve(config: Config, *, logger: Logger, should_stop: Event) -> int:
    """Run an evaluator until `should_stop` is set, evaluate the newest versions, and return 0.

    `config` has the sections evaluator, run and task. The run record replaces the last two, except for explicit
    settings.

    Raises:
        UsageError: If the input or a setting (ConfigError) is invalid.
        RefusedError: If the broker refuses or fences (FencedError) this evaluator.
        UnreachableError: If the broker does not answer, or no run starts, in time.
    """
    settings = config.section("evaluator", EvaluatorSettings)
    find_device(settings.device)  # report a wrong device before waiting for the run
    set_threads(settings.threads)
    import_libraries(task_name(config))  # while the workers start, so that a short run is validated from its beginning
    connection = connect(settings.route, "evaluator", settings.id, stated=explicit_settings(config))
    try:
        record = _await_record(connection, settings, should_stop.is_set)
        check_times(times_of("evaluator", settings) | broker_timeouts(connection.client.limits), logger)
        logger.info("broker.joined", address=settings.address, run=record.run)
        device = choose_evaluator_device(settings.device, logger)
        log_device(device, logger)
        task = make_task(record, task_name(config), own_task_settings(config))
        with explain_out_of_memory(device):
            model = load_model(task, record.seed, settings, device, logger, should_stop)
        logger.info("evaluator.ready")
        os.nice(settings.niceness)
        evaluator = Evaluator(
            connection,
            record,
            task,
            model,
            settings,
            logger=logger,
            clock=SystemClock(),
            should_stop=should_stop.is_set,
        )
        with explain_out_of_memory(device):
            evaluator.run()
    except UnreachableError:
        if not should_stop.is_set():
            raise
    finally:
        connection.close()
    return 0


def _await_record(connection: Connection, settings: EvaluatorSettings, should_stop: Callable[[], bool]) -> RunRecord:
    """Wait for a worker to start the run, and return its record. Raises UnreachableError on timeout."""
    clock = SystemClock()
    bytes_starting = 0
    timer = StallTimer(settings.record_timeout_seconds or math.inf, clock.now, lambda: bytes_starting)
    while timer.left() > 0 and not should_stop():
        seconds, address = settings.join_timeout_seconds, settings.address
        welcome = say_hello(connection, seconds, address=address, should_stop=should_stop)
        if welcome.run_record is not None:
            return welcome.run_record
        bytes_starting = welcome.bytes_starting
        _await_start(connection, settings.address, clock, should_stop)
    # A short run can begin and end before this process has asked once.
    welcome = say_hello(connection, LEAVE_SECONDS, address=settings.address, should_stop=lambda: False)
    if welcome.run_record is not None:
        return welcome.run_record
    raise UnreachableError(
        f"No worker has started a run at {settings.address} within {settings.record_timeout_seconds:g} s. Start a "
        "worker, then restart the evaluator."
    )


def _await_start(connection: Connection, address: str, clock: Clock, should_stop: Callable[[], bool]) -> None:
    """Wait for the notification that a run has started, or until the next poll is due."""
    until = clock.now() + RECORD_SECONDS
    while (left := until - clock.now()) > 0 and not should_stop():
        for event in connection.poll(left):
            raise_if_refused(event, address)
            if isinstance(event, Notified) and event.hint.kind == "initialised":
                return
