"""The engine under `Learner`: join a run, count steps, synchronise in the background, and leave.

It knows nothing of the loop that drives it. Its session is `session.run`, unless the script has no broker. A step costs
its checks, and one subtraction when a version has arrived.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NoReturn, SupportsFloat, SupportsInt

import msgpack

from isles.proto.errors import BrokerLostError, NonFiniteError, UsageError
from isles.proto.messages import AskSteps, ShardGroup
from isles.proto.run.features import AUTO_OUTER_STEP, STEP_SCALING
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord
from isles.proto.run.strictness import CHECKS_0_14
from isles.proto.runtime.advice import advised
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.loader_signals import protect_loader_workers
from isles.workers.learner.optimizers.decay_watch import DecayWatch
from isles.workers.learner.optimizers.step_scaling import StepScaler, rate_limit
from isles.workers.learner.seeding import DATA_SEEDS
from isles.workers.learner.session.alone import AloneSession
from isles.workers.learner.session.base import Session
from isles.workers.learner.session.leader import Leader
from isles.workers.learner.session.model_access import ModelAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.session.run import RunSession
from isles.workers.learner.session.startup import default_log
from isles.workers.learner.session.trial import TrialSession, is_trial
from isles.workers.learner.stop.signals import DeferredSignals, close_gate, is_stop_due, stop_after_error, stop_loops
from isles.workers.learner.stop.step_gate import StepGate
from isles.workers.learner.sync.counters import parse_shards, parse_step
from isles.workers.learner.sync.events import Reading, StepReport
from isles.workers.learner.telemetry import read_metrics
from isles.workers.learner.tensors.local_tensors import find_local_tensors
from isles.workers.learner.view import View
from isles.workers.tracking.file_keeper import FileKeeper


class Engine:
    """One process of a worker. `Learner` documents the members that have its names.

    A driver may change `options` until `start`, and adds its own behaviour through the attributes below.
    """

    def __init__(self, options: Options, signals: DeferredSignals) -> None:
        self.options, self.signals = options, signals
        self.before_step: list[Callable[[], None]] = []
        """Called for each step, before it is counted."""
        self.after_sync: list[Callable[[], None]] = []
        """Called after each step and flush, when the view is new."""
        self.around_batches: list[Callable[[float, float], None]] = []
        """Called after an epoch's code before its batches, and that after them, with the work at its start and end."""
        self.before_best: list[Callable[[], None]] = []
        """Called before a score is judged, after which the script may save."""
        self.before_flush: list[Callable[[], None]] = []
        self.after_finish: list[Callable[[], object]] = []
        self.after_drain: list[Callable[[], None]] = []
        """Called once, when the worker has left the run."""
        self.on_final_weights: list[Callable[[], None]] = []
        self.hooks = ExitStack()
        """Closed when the last step is over."""
        self.resources = ExitStack()
        """Closed with the engine."""
        self.has_called_finish = False
        self.loop_number: int | None = None
        """The step or epoch that the script's loop has last been given."""
        self._early_scores: list[tuple[str, float, bool]] = []
        self.local = RunSession(options)
        self.session: Session = self.local
        """Replaced by `start` if the script trains alone or in a trial."""
        self._decay = DecayWatch(options.optimizers)
        self.scaler = StepScaler(options.optimizers)
        self._gate = gate = StepGate(options.model, options.optimizers)
        options.shares_thread = lambda: gate.is_thread_shared  # a cycle through `self` would keep a dropped engine
        if not options.is_alone:
            protect_loader_workers(self)

    # ------------------------------------------------------------------------------------------------------------ state

    @property
    def view(self) -> View:
        return self.session.view

    @property
    def record(self) -> RunRecord:
        return self.session.record

    @property
    def stop_requested(self) -> bool:
        return self.session.access.stop_requested

    @property
    def data_rank(self) -> int:
        return self.session.data_place[0]

    @property
    def data_world_size(self) -> int:
        return self.session.data_place[1]

    @property
    def data_seed(self) -> int:
        return (self.view.data_seed + self.data_rank) % DATA_SEEDS

    @property
    def has_shared_data(self) -> bool:
        return not self.options.has_private_data(self.record)

    @property
    def is_awaiting_shards(self) -> bool:
        if self.is_leader and not self.session.access.has_ranks:  # otherwise the next call raises it on all ranks
            self.poll()
        return self.view.is_awaiting_shards

    @property
    def is_leader(self) -> bool:
        """Whether this process talks to the broker."""
        return self.local.is_leader

    @property
    def parts(self) -> Leader:
        """The leader's components."""
        return self.local.leader

    # ---------------------------------------------------------------------------------------------- joining and leaving

    @contextmanager
    def closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.close()
            raise

    def start(self, *, is_script: bool = True) -> None:
        """Join the run. The built-in trainer is no script, and sees to its own files."""
        self.check_not_started("Create a new Learner to join again.")
        with self.closing_on_error():
            self.local.connect_ranks()
            access = self.local.access
            if is_trial():
                self.session = TrialSession(self.options, access)
            elif self.options.is_alone:
                self.session = AloneSession(self.options, access, self.local.loaded)
            elif (folder := self.options.local_run) is not None:
                text = (
                    f"{folder} belongs to a run, so this script looks for its broker at {self.options.route.address}. "
                    "Resume a run of `isles up` with that command. To train alone, move the folder away."
                )
                (self.options.log or default_log(self.options.hello.id, "info")).info("script.not_alone", text=text)
            with self._gate:
                self.session.start()
            if is_script:
                self._keep_files()
            for metric, score, is_greater in self._early_scores:
                self.session.is_best(metric, score, greater_is_better=is_greater)
            if not self.options.is_alone:
                self._start_hooks()
                self._gate.open(self.session.label, self._leave_and_close, has_ranks=access.has_ranks)

    def _keep_files(self) -> None:
        """Keep what other processes of the run have written. On all ranks."""
        keeper = FileKeeper.current
        if self.session is not self.local:
            keeper.train_alone()
            return
        store = self.broadcast(self.parts.store if self.is_leader else None)
        keeper.join(store, self.parts.log if self.is_leader else default_log(self.session.label))
        self.after_sync.append(keeper.settle)
        self.resources.callback(keeper.settle)

    def drain(self, timeout_seconds: float | None = None) -> bool:
        self._check_not_validating()
        self._stop_hooks()
        is_settled = self.session.drain(timeout_seconds)
        while self.after_drain:
            self.after_drain.pop()()
        self.exit_if_signalled()
        return is_settled

    def load_final_weights(self, timeout_seconds: float | None = None) -> bool:
        self._check_not_validating()
        session = self.session
        if session.holds_final is None and not (session.has_left and self.stop_requested):  # after a caught Ctrl-C
            if session.has_left:
                raise UsageError(
                    f"Worker {session.label} has already left the run. Call load_final_weights inside the `with` "
                    "block, instead of drain."
                )
            self._stop_hooks()
            session.drain(timeout_seconds, is_final_wanted=True)
            for call in self.on_final_weights:
                call()
            while self.after_drain:
                self.after_drain.pop()()
            self.exit_if_signalled()
        return bool(session.holds_final)

    def close(self) -> None:
        if self.signals.is_deferring and self.signals.received:
            stop_after_error(self.signals.received, self._close)
        self.signals.restore()
        self._close()

    # --------------------------------------------------------------------------------------------------------- training

    def step(
        self,
        tokens: SupportsInt,
        cursor: Mapping[int, int] | None = None,
        *,
        metrics: Mapping[str, SupportsFloat | None] | None = None,
    ) -> None:
        self._check_not_validating()
        if (privacy := self.options.privacy) is not None:
            tokens, cursor, metrics = privacy.take_tokens(), None, metrics if "metrics" in privacy.share else None
            # How often a loop calls this between noisy steps may depend on the size of the batch.
            if not tokens and not self.session.has_left:
                self.poll()
                self.exit_if_signalled()
                return
        with self._gate:
            for call in self.before_step:
                call()
            self.local.metrics.note_rate_scale(self.scaler.factor)
            if self.is_leader:
                self.parts.note_scaling(self.scaler)
            reading = self.local.metrics.add(metrics, self.options.clock.now())
            self.session.step(lambda: self._describe(tokens, cursor, reading))
            if self.session is self.local:
                self._follow_decay()
            self._gate.end_step()
            if self.options.step_awaits_peers:
                self.session.await_peers()
        self._follow_run()
        if self.view.stays_not_finite:
            self.drain()
            self.close()
            raise NonFiniteError(
                f"Worker {self.session.label} keeps computing a loss or gradient that is not finite. These steps "
                "were not sent. If other workers train well, check this device. Otherwise lower the learning rate "
                f"(for the built-in trainer, with {advised('change', '--learning-rate')}), or check the data and the "
                "model. In fp16, the model may overflow: use bf16 or fp32 (`--precision`)."
            )

    def forget_undone_steps(self) -> None:
        """Report no weight decay for the optimizer steps since the last `step`, which the caller has undone."""
        self._decay.forget()

    def flush(self, timeout_seconds: float = 0.0) -> bool:
        self._check_not_validating()
        with self._gate:
            for call in self.before_flush:
                call()
            is_merged = self.session.flush(timeout_seconds)
        self._follow_run()
        return is_merged

    @contextmanager
    def validation(self) -> Iterator[dict[str, SupportsFloat | None]]:
        self._check_not_validating()
        metrics: dict[str, SupportsFloat | None] = {}
        try:
            with self._gate:
                self._gate.is_validating = True
                self.session.begin_validation()
            yield metrics
            reading = read_metrics(metrics)
        finally:
            with self._gate:
                self.session.end_validation()
                self._gate.is_validating = False
        self.session.report_validation(reading)

    def is_best(self, score: SupportsFloat, *, greater_is_better: bool, metric: str) -> bool:
        if not self.session.is_started:  # a restarted worker must not save its untrained model over the best one
            self._early_scores.append((metric, float(score), greater_is_better))
            return False
        for call in self.before_best:
            call()
        return self.session.is_best(metric, float(score), greater_is_better=greater_is_better)

    def finish(self) -> None:
        self.session.finish()
        self.has_called_finish = True
        for call in self.after_finish:
            call()

    def poll(self) -> None:
        self.session.poll()

    def broadcast(self, value: Any) -> Any:
        if self.session is self.local:
            self.local.connect_ranks()
        return msgpack.unpackb(self.session.call("broadcast", lambda _: msgpack.packb(value)), strict_map_key=False)

    def now(self) -> float:
        """Return the leader's time in seconds, on all ranks."""
        return float(self.broadcast(self.options.clock.now()))

    def exit_if_signalled(self) -> None:
        """Leave and raise SystemExit if any rank has deferred a signal, before the script saves an unfinished model."""
        signals, session = self.signals, self.session
        if signals.is_deferring:
            is_due = signals.received and (session.has_left or is_stop_due(self._gate))
            number = session.shared_signal(signals.received if is_due else 0)
            if not number and session.has_left:
                signals.restore()
                number = signals.received
            if number:
                stop_loops(number, self._gate, self._close)
        if session.has_left:
            close_gate(self._gate)

    # ------------------------------------------------------------------------------------------------ work and its data

    def request_shards(
        self,
        num_wanted: int,
        returned: Mapping[int, int] | None = None,
        *,
        total: int = 0,
        groups: Sequence[ShardGroup] = (),
    ) -> None:
        self.session.request_shards(RequestShards(*parse_shards(num_wanted, returned, total, groups), tuple(groups)))

    def request_steps(self, ask: AskSteps) -> None:
        """Ask the broker for step numbers. The answer appears in `view.step_block`."""
        if self.is_leader:
            self.parts.comm_thread.request_steps(ask)

    def offer_sample(self, sample: dict[str, str]) -> None:
        """Have the next shard request carry this sample of the data, and fetch `first_sample`."""
        if self.is_leader:
            self.parts.comm_thread.data_sample = sample

    def first_sample(self) -> dict[str, str] | None:
        """Return the run's sample of the data on all ranks, once the broker has answered."""
        found: dict[str, str] | None = self.broadcast(self.parts.comm_thread.first_sample if self.is_leader else None)
        return found

    def ignore_peers(self) -> None:
        self.local.ignore_peers()

    def count_repeats(self, num_examples: int, tokens: int) -> None:
        if self.is_leader and not self.parts.executor.non_finite.is_failing:
            self.parts.own_progress.examples_repeated += num_examples
            self.parts.own_progress.tokens_repeated += tokens

    def check_not_started(self, remedy: str) -> None:
        if self.session.is_started:
            raise UsageError(f"Worker {self.session.label} was already started. {remedy}")

    # -------------------------------------------------------------------------------------------------------- internals

    def _describe(self, tokens: SupportsInt, cursor: Mapping[int, int] | None, reading: Reading | None) -> StepReport:
        """Describe and check this rank's last step. Raises UsageError for a refusal or an argument out of range."""
        count, places = parse_step(tokens, cursor)
        step = StepReport(count, cursor=places, decay=self._decay.take(), readings=(reading,))
        self.options.checks.after_step(step)
        return step

    def _follow_decay(self) -> None:
        """Tell this rank's `DecayWatch` the state of the run after a step."""
        view, record = self.view, self.record
        self._decay.follow(
            view.decay_lengthening,
            lambda: view.progress,
            lambda: (record.budget.tokens or math.inf) * view.num_steps / view.tokens if view.tokens else 0,
            unreported=view.unreported_decay,
            has_copies=view.has_parameter_copies,
            may_refuse=record.strictness >= CHECKS_0_14,
        )

    def _start_hooks(self) -> None:
        """Start the checks and, if the run has these features, the decay's watch and step scaling. On all ranks."""
        options, record, manifest = self.options, self.record, Manifest.from_text(self.record.manifest)
        tensors = self.session.access.tensors
        options.checks.start(tensors, record, is_private=not self.has_shared_data)
        if AUTO_OUTER_STEP in record.features:
            self._decay.start(manifest, tensors.parameters)
        if STEP_SCALING in record.features:
            self.scaler.start(rate_limit(manifest), find_local_tensors(options.model, options.local_tensors))
            self.scaler.follow(*self.view.scaling)

    def _follow_run(self) -> None:
        """Set the rates of the next step, or leave because of a signal or a lost broker."""
        self.scaler.follow(*self.view.scaling)
        self.options.checks.after_sync(self.view)
        for call in self.after_sync:
            call()
        if self.view.has_lost_broker:
            self._abandon_run()
        self.exit_if_signalled()

    def _leave_and_close(self, timeout_seconds: float | None) -> None:
        """Submit, save and close, for a signal. The caller may be another learner's step, or the deadline's thread."""
        try:
            self._stop_hooks()
            self.session.end_validation()
            self.session.drain(timeout_seconds)
        finally:
            self._close()

    def _close(self) -> None:
        self.resources.close()
        self._stop_hooks()
        try:
            self.session.close()
        finally:
            close_gate(self._gate)
        if not self.session.is_started:  # another `start` connects the ranks again
            self.session = self.local
            if self.local.access.has_ranks:
                self.local.access = ModelAccess(self.options)

    def _stop_hooks(self) -> None:
        self._gate.begin_leaving()
        self.before_step.clear()
        self.after_sync.clear()
        self.around_batches.clear()
        self.hooks.close()
        self.options.checks.close()
        self._decay.close()
        self.scaler.close()

    def _check_not_validating(self) -> None:
        if self._gate.is_validating:
            raise UsageError(
                f"The model of worker {self.session.label} holds the global parameters for a validation. Leave the "
                "`with learner.validation()` block first."
            )

    def _abandon_run(self) -> NoReturn:
        """Write a checkpoint, leave without waiting for the broker, and raise BrokerLostError."""
        options, label, address = self.options, self.session.label, self.options.route.address
        self.drain(timeout_seconds=0.0)
        self.close()
        kept = (
            "its checkpoint keeps its work" if options.checkpoint_dir else "without a checkpoint, unmerged work is lost"
        )
        text = (
            f"Worker {label} stopped because the broker at {address} has not answered "
            f"for broker_timeout_seconds = {options.broker_timeout_seconds:g}; {kept}. Start it again once the broker "
            "is reachable."
        )
        if self.is_leader:  # an uncaught SystemExit prints nothing
            self.parts.log.error("broker.timed_out", learner=label, address=address, text=text)
        raise BrokerLostError(text)
