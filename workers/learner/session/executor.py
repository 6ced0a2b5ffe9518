"""Execute the sync state machine's instructions on the model, in the training thread, between inner steps."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import torch

from isles.proto.client.progress import StallTimer
from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import (
    KEEP_LEDGER,
    ConfigError,
    FencedError,
    ManifestError,
    RefusedError,
    UnreachableError,
    UsageError,
)
from isles.proto.observability.logs import Logger
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import RunRecord
from isles.workers.learner.checkpoint import Checkpoint
from isles.workers.learner.comm.run_record import SLICE_SECONDS
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.devices.host_memory import HostMemory
from isles.workers.learner.devices.pinned import has_streams
from isles.workers.learner.devices.timeline import timeline_of
from isles.workers.learner.distributed.shard_files import for_this_rank, restore_local_state
from isles.workers.learner.optimizers.inner import InnerOptimizers
from isles.workers.learner.session.options import Options
from isles.workers.learner.sync.costs import Measure
from isles.workers.learner.sync.deltas import Deltas
from isles.workers.learner.sync.events import (
    ApplyVersion,
    AskVersion,
    Await,
    Boundary,
    Event,
    ForgetPayload,
    FragmentNonFinite,
    Instruction,
    Log,
    PayloadEncoded,
    PayloadFailed,
    Reset,
    StepReport,
    Stop,
    SubmitDelta,
)
from isles.workers.learner.sync.non_finite import NonFiniteWatch
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.sync.state_machine import NOT_FINITE, SyncStateMachine
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import ModelTensors
from isles.workers.learner.tensors.local_tensors import check_finite

AWAIT_SECONDS: Final = 120.0
"""Longest wait without progress for a due version or an encoding; far longer than a healthy round."""
MAPPED_BYTES_MIN: Final = 32 << 20
"""From this size, freed memory always returns to the system, so another thread frees it."""

NON_FINITE_REASON: Final = f"{NOT_FINITE}: NaN or infinity in the live values"
"""The reason for a reset that happens before anything was offered."""


class SyncExecutor:
    """Feeds events to the state machine and executes its instructions. Use it only on the training thread."""

    def __init__(
        self,
        options: Options,
        machine: SyncStateMachine,
        flat: FlatModel,
        tensors: ModelTensors,
        parts: Parts,
        poll_stop: Callable[[], bool],
        log: Logger,
    ) -> None:
        """Set up the executor. Checkpoints keep the buffers, local parameters and averages of `tensors`.

        `poll_stop` ends waits.
        """
        self._options = options
        self.machine = machine
        self.flat = flat
        self._optimizers = InnerOptimizers(options.optimizers)
        self._check_model: Callable[[], None] = options.checks.before_checkpoint
        self._tensors = tensors
        self._poll_stop = poll_stop
        self._has_lost_broker = False
        self._clock = clock = options.clock
        self._log = log
        self.deltas = Deltas(flat, machine.sync, parts)
        self.timeline = timeline_of(flat.device if parts.own.device == HOST else parts.own.device, clock)
        self._memory = HostMemory(is_pinned=has_streams(parts.own.device))
        self.non_finite: NonFiniteWatch = NonFiniteWatch()
        self._encoding: set[ContributionId] = set()
        """Contributions that are being encoded."""
        self._awaited: set[int] = set()
        self._await_seconds = AWAIT_SECONDS * flat.wait_factor
        self._is_scanning = False
        self.is_inconsistent = False
        """Whether the state machine may be ahead of the model, because a call is running or was interrupted."""
        self.comm_thread: CommThread
        """Set after the checkpoint is restored."""

    def start(self) -> None:
        """Install the optimizer hooks."""
        self._optimizers.start()

    def close(self) -> None:
        """Remove the optimizer hooks. Idempotent; instructions are still executed afterwards."""
        self._optimizers.close()

    def has_lost_broker(self) -> bool:
        """Return whether `broker_timeout_seconds` has expired. It stays true, since it may have cut a wait short."""
        self._has_lost_broker |= self.comm_thread.watch.silent_seconds >= self._options.broker_timeout_seconds
        return self._has_lost_broker

    def should_stop(self) -> bool:
        """Return whether a wait during training must end."""
        return self._poll_stop() or self.has_lost_broker()

    # ----------------------------------------------------------------------------------------------------------- events

    def dispatch_events(self) -> None:
        """Dispatch the mailbox's events, or raise the communication thread's error.

        The state counts as inconsistent meanwhile: an interrupt would lose events, so no checkpoint may follow it.
        """
        self.comm_thread.mailbox.raise_failure()
        was_inconsistent, self.is_inconsistent = self.is_inconsistent, True
        for event in self.comm_thread.mailbox.take():
            if isinstance(event, PayloadEncoded | PayloadFailed):
                self._encoding.discard(event.id)
                self._count_delta(event)
                if isinstance(event, PayloadEncoded) and not event.is_zero and event.id != self.machine.encoding:
                    continue  # a no-op for the state machine; skipping it avoids CPU cache misses
            self.dispatch(event)
        self.is_inconsistent = was_inconsistent

    def _count_delta(self, event: PayloadEncoded | PayloadFailed) -> None:
        machine, fragment = self.machine, event.id.fragment
        if fragment >= machine.sync.num_fragments:  # buffers may be finite while the parameters are not
            return
        if isinstance(event, PayloadEncoded):
            if not event.is_zero:
                self.non_finite.count_finite_delta()
        elif event.is_not_finite and (opened := machine.fragments[fragment].open) is not None:
            self.non_finite.count_failed_delta(opened.taken_at, machine.num_steps)

    def take_step(self, step: StepReport) -> None:
        """Record an inner step. The common path touches little memory, since CPU caches are cold after a step."""
        if self.is_inconsistent:
            raise self._inconsistency_error()
        self.is_inconsistent = True
        if not self.comm_thread.mailbox.is_quiet:
            self.dispatch_events()
        self.non_finite.count_step(step, self.machine.cursor, self.comm_thread.shards)
        if step.tokens:
            self.deltas.observe_step()
        else:
            self._check_buffers()
        if not self.machine.count_step(step):
            self.dispatch(Boundary())
            self._await_versions()
        self.is_inconsistent = False

    def process_pending(self, *events: Event) -> None:
        """Dispatch queued events, `events` and a boundary without an inner step; for waits and drains."""
        if self.is_inconsistent:
            raise self._inconsistency_error()
        self.is_inconsistent = True
        self.dispatch_events()
        for event in (*events, Boundary()):
            self.dispatch(event)
        self.is_inconsistent = False

    def _inconsistency_error(self) -> Exception:
        """Return the error for use after an interrupted call, when a contribution could undo other learners' work."""
        return self.comm_thread.mailbox.failure or UsageError(
            f"A step of worker {self.machine.learner} was interrupted halfway, so its sync state and parameters may "
            "disagree. Restart this process from the last checkpoint."
        )

    def dispatch(self, event: Event) -> None:
        """Pass one event to the state machine and execute the resulting instructions."""
        if instructions := self.machine.handle(event, self._clock.now()):
            self.execute(instructions)

    def _await_versions(self) -> None:
        """Wait for the versions that a deterministic run must apply at this step, unless a stop is requested."""
        if not self._awaited:
            return
        timer = StallTimer(self._await_seconds, self._clock.now, self.comm_thread.traffic.moved)
        while self._awaited and not self.should_stop():
            self._wait(timer, f"the version with this worker's contribution to fragment {min(self._awaited)}")
            self.dispatch_events()
            self._awaited.clear()
            self.dispatch(Boundary())

    def _wait(self, timer: StallTimer, what: str) -> None:
        """Wait for an event or a stop request. Raises UnreachableError once the timer expires."""
        while not self.comm_thread.mailbox.wait(min(SLICE_SECONDS, timer.left())):
            if timer.left() > 0:
                if self.should_stop():
                    return
                continue
            raise UnreachableError(
                f"Timed out after {self._await_seconds:g} s waiting for {what}. Check that the broker and outer are "
                "running."
            )

    # ----------------------------------------------------------------------------------------------------- instructions

    def execute(self, instructions: Sequence[Instruction]) -> None:
        """Execute instructions in order. Raises FencedError or RefusedError for Stop."""
        since = None
        if any(isinstance(instruction, SubmitDelta | ApplyVersion | Reset) for instruction in instructions):
            since = self.timeline.now()
            self.check_model()
        is_non_finite = False
        for instruction in instructions:
            match instruction:
                case SubmitDelta():
                    since = self._submit_delta(instruction, since)
                case ApplyVersion():
                    self._apply(instruction)
                    since = self._charge("apply", instruction.fragment, since)
                case Reset():
                    self._reset(instruction)
                    is_non_finite |= instruction.is_not_finite
                case AskVersion(fragment=fragment):
                    self.comm_thread.fetch_version(fragment)
                case ForgetPayload(id=closed):
                    self.comm_thread.mailbox.open_fragments.discard(closed.fragment)
                    self.comm_thread.drop_payload(closed)
                case Await(fragment=fragment):
                    self._awaited.add(fragment)
                case Log(level=level, event=event, fields=fields):
                    getattr(self._log, level)(event, **fields)
                case Stop(is_fenced=is_fenced, text=text):
                    failure = (FencedError if is_fenced else RefusedError)(text)
                    self.comm_thread.mailbox.fail(failure)  # later calls raise the same error
                    raise failure
        if is_non_finite:
            self._reset_non_finite()

    def _charge(self, measure: Measure, fragment: int, since: object) -> object:
        """Record the time since that moment as overhead. Return the moment now."""
        return self.timeline.measure(since, partial(self.comm_thread.costs.add, measure, fragment=fragment))

    def check_model(self) -> None:
        """Raise ManifestError, now and in later steps, if the model has changed in an unsupported way."""
        try:
            self._check_model()
        except ManifestError as error:
            self.comm_thread.mailbox.fail(error)
            raise

    def _submit_delta(self, instruction: SubmitDelta, since: object) -> object:
        """Take a delta, hand it over, and return the moment now.

        The handover is not charged here. The woken thread may take this core, and measures that work itself.
        """
        taken = self.deltas.take(instruction, self.comm_thread.codec_of(instruction.fragment))
        self._charge("submit", instruction.fragment, since)
        self._encoding.add(instruction.id)
        self.comm_thread.mailbox.open_fragments.add(instruction.fragment)
        self.comm_thread.contribute(taken)
        return self.timeline.now()

    def _apply(self, instruction: ApplyVersion) -> None:
        """Move the live parameters toward the newest version that the communication thread has built."""
        with self._optimizers.following(self.flat.parameters(instruction.fragment)):
            unneeded = self.deltas.follow(instruction.fragment, is_own=instruction.subtract is not None)
        if 4 * self.flat.num_values[instruction.fragment] >= MAPPED_BYTES_MIN:
            self.comm_thread.discard(unneeded)

    def _reset(self, instruction: Reset) -> None:
        self.comm_thread.estimate = None  # it counts the work that is discarded here
        parameters = self.flat.parameters(instruction.fragment)
        is_non_finite = instruction.is_not_finite or not self.flat.is_finite(instruction.fragment)  # or restored so
        with self._optimizers.following(parameters):
            self.deltas.reset(instruction.fragment)
        if is_non_finite or instruction.is_rollback:
            self._forget(instruction.fragment)

    def drop_optimizer_state(self) -> None:
        """Clear the inner optimizers' state of all synchronised parameters."""
        for fragment in self.flat.fragments:
            self._forget(fragment.fragment_id)

    def load_anchors(self) -> None:
        """Set the model to the newest versions received, bit for bit. Call it only after the last checkpoint.

        Even a drained model differs from them, by its quantisation error, which a resumed learner still submits.
        """
        self.check_model()
        for fragment in self.deltas:
            with self._optimizers.following(self.flat.parameters(fragment)):
                self.deltas.reset(fragment)

    def _forget(self, fragment: int) -> None:
        self._optimizers.forget(self.flat.parameters(fragment))

    def _reset_non_finite(self) -> None:
        """Reset all non-finite fragments together; otherwise NaN returns through the gradients."""
        if self._is_scanning:
            return
        self._check_local_parameters()
        self._is_scanning = True
        for fragment in self.deltas:
            if not self.flat.is_finite(fragment):
                self.dispatch(FragmentNonFinite(fragment, NON_FINITE_REASON))
        self.dispatch(Boundary())
        self._is_scanning = False

    def _check_local_parameters(self) -> None:
        check_finite(self._tensors.local_parameters)

    def _check_buffers(self) -> None:
        """Check the buffers after a skipped step, whose forward pass may have left NaN in them.

        A model that reads them in training would otherwise fail at every step until the next contribution.
        """
        last = self.flat.fragments[-1]
        if last.is_buffers and not self.flat.is_finite(last.fragment_id):
            self.dispatch(FragmentNonFinite(last.fragment_id, NON_FINITE_REASON))

    # ---------------------------------------------------------------------------------------------------- checkpoints

    def capture_checkpoint(self, record: RunRecord, store: str, tokens: int, *, is_last: bool) -> Checkpoint | None:
        """Copy the learner's state. Return None while a payload is being encoded; retry at the next boundary.

        New contributions are held until then, so a retry soon succeeds. The last checkpoint, and those of a
        deterministic run, wait for the encoding instead. It may overwrite the tensors of the previous checkpoint.
        """
        if self.is_inconsistent:
            return None
        if self._encoding:
            self.dispatch_events()
        timer = StallTimer(self._await_seconds, self._clock.now, lambda: len(self._encoding))
        must_wait = is_last or self.machine.sync.is_deterministic
        while self._encoding and must_wait:
            self._wait(timer, "this worker to encode a payload")
            self.dispatch_events()
        self.machine.hold_contributions(is_held=bool(self._encoding))
        if self._encoding:
            return None
        self._memory.rewind()
        deltas = self.deltas.snapshots(self._memory)
        self.check_model()
        self._check_local_parameters()  # the previous checkpoint has their only finite copy
        states = self.machine.checkpoint_states()
        opened = [state.open.id for state in states if state.open is not None and state.open.has_payload]
        lives: dict[str, torch.Tensor] = {}
        lags: dict[str, torch.Tensor] = {}
        for fragment in deltas:
            for kept, found in zip((lives, lags), self.flat.rounded(fragment, self._memory), strict=True):
                kept.update(found)
        residuals = {fragment: delta.residual for fragment, delta in deltas.items() if delta.residual is not None}
        return Checkpoint(
            learner=self.machine.learner,
            run=record.run,
            store=store,
            record=self.comm_thread.watch.updated(record),
            manifest_digest=record.manifest_digest,
            incarnation=self._options.hello.incarnation,
            num_steps=self.machine.num_steps,
            tokens=tokens,
            cursor=dict(self.machine.cursor),
            books=states,
            thetas={fragment: self._save_parameters(fragment) for fragment in deltas},
            anchors={fragment: delta.anchor for fragment, delta in deltas.items()},
            residuals=residuals,
            anchor_versions={fragment: delta.version for fragment, delta in deltas.items()},
            subtracted=tuple(named.fragment for named in opened if deltas[named.fragment].open != named),
            payloads={named: self.comm_thread.payloads[named] for named in opened},
            lives=lives,
            lags=lags,
            optimizer_name=self._optimizers.name,
            shadows=self.is_copy_by_key,
            **self._save_local_state(),
        )

    @property
    def is_capture_blocking(self) -> bool:
        """Whether `capture_checkpoint` itself writes files, so that the training thread waits for the disk."""
        return False

    def _save_parameters(self, fragment: int) -> torch.Tensor:
        return self.flat.gather(fragment, self._memory.empty([self.flat.num_values[fragment]], torch.float32))

    def _save_local_state(self) -> dict[str, Any]:
        """Return the checkpoint's fields for what is not synchronised."""
        tensors = self._tensors
        buffers = {name: saved for name, slot in tensors.buffers.items() if (saved := slot.saved()) is not None}
        for name, parameter in (*tensors.local_parameters.items(), *tensors.averages.items()):
            buffers[name] = self._memory.copy(parameter).contiguous()
        return {"buffers": buffers, "optimizer_state": self._optimizers.save(self._memory)}

    @property
    def is_copy_by_key(self) -> dict[str, bool]:
        """Optimizer state key -> whether it holds parameter copies."""
        return self._optimizers.is_copy_by_key

    def adopt_copies(self, is_copy_by_key: Mapping[str, bool]) -> None:
        """Restore `is_copy_by_key`, for an optimizer whose state the user has loaded."""
        self._optimizers.adopt(is_copy_by_key)

    def restore(self, checkpoint: Checkpoint) -> None:
        """Restore the model, optimizer and deltas. Fragments that start over adopt the head later.

        Any number of ranks may have written it. Raises ConfigError if they had another inner optimizer.
        """
        name = self._optimizers.name
        if checkpoint.optimizer_name != name:
            raise ConfigError(
                f"The checkpoint of worker {checkpoint.learner} has the state of {checkpoint.optimizer_name}, but "
                f"this worker trains with {name}. Use the same inner optimizer, or another checkpoint folder. "
                f"{KEEP_LEDGER}"
            )
        with self._optimizers.restoring():
            differences = self._restore_model(checkpoint)
        for text in dict.fromkeys(differences):
            self._log.warning("optimizer.differs", learner=checkpoint.learner, text=text)
        for state in self.machine.fragments:
            fragment = state.fragment
            if state.base is None:
                continue
            opened = state.open if fragment not in checkpoint.subtracted else None
            self.deltas.restore(
                fragment,
                checkpoint.anchors[fragment].clone(),  # a view would keep the whole checkpoint file mapped
                checkpoint.residuals[fragment].clone() if fragment in checkpoint.residuals else None,
                version=checkpoint.anchor_versions.get(fragment, state.base),
                own=opened.id if opened is not None and opened.has_payload else None,
            )

    def _restore_model(self, checkpoint: Checkpoint) -> list[str]:
        """Restore the model and the optimizers, and describe the settings in which the script differs."""
        if checkpoint.shards:
            checkpoint = for_this_rank(checkpoint, self._tensors, self._optimizers.members)
        merged = {name for fragment in self.flat.fragments for name in fragment.tensor_names}
        differences = restore_local_state(checkpoint, self._tensors, self._optimizers, merged)
        for fragment, theta in checkpoint.thetas.items():  # all, since optimizer copies move relative to them
            self.flat.restore(fragment, theta, checkpoint.lives, checkpoint.lags)
        return differences
