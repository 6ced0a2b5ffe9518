"""The session of a learner that has a broker.

Each method is a collective call (see `distributed.calls`), in which the first rank runs its `Leader`. With several
ranks, the call ends with a copy of the leader's view on every rank. The first rank reads that copy too, so all ranks
take the same branches.
"""

from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Any, cast

from isles.proto.errors import ConfigError, PayloadError, RefusedError, ScriptError, UnreachableError, UsageError
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.identity import IdentityLock
from isles.workers.learner.session.base import Session
from isles.workers.learner.session.constrained_model import ConstrainedModel
from isles.workers.learner.session.join import Joiner
from isles.workers.learner.session.leader import Leader
from isles.workers.learner.session.live_view import LiveView, pack_view, unpack_view
from isles.workers.learner.session.model_access import Lead, ModelAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.session.ranks import GroupAccess
from isles.workers.learner.session.repeated_join import note_leaving
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.session.startup import lock_identity
from isles.workers.learner.sync.decay import join_ranks
from isles.workers.learner.sync.events import Reading, StepReport
from isles.workers.learner.telemetry import MetricWindow
from isles.workers.learner.view import View


class RunSession(Session):
    """Use it only on the training thread."""

    def __init__(self, options: Options) -> None:
        super().__init__(options, ModelAccess(options))
        self.loaded: SavedState | None = None
        """The state from `Learner.load_state_dict`."""
        self.tokens = 0
        """`Learner.tokens` before `start`. A checkpoint replaces it."""
        self.metrics = MetricWindow(options.optimizers[0])
        self._counts_peers = True
        self._constrained_versions: dict[int, int] | None = None
        """On the leader: the versions that `share_constraints` has loaded."""
        self._identity: IdentityLock | None = None
        self._leader: Leader | None = None
        self._record: RunRecord | None = None
        """With several ranks, the copy of the leader's record."""
        self._shared_record: RunRecord | None = None
        """On the leader, its original. A record is large, so it is sent only when it has changed."""

    @property
    def is_leader(self) -> bool:
        """Whether this process talks to the broker."""
        return self._leader is not None

    @property
    def leader(self) -> Leader:
        """Raises UsageError before `start`, and on the other ranks."""
        if self._leader is None:
            raise self._not_started()
        return self._leader

    @property
    def record(self) -> RunRecord:
        return self._record or self.leader.run_progress.record

    def set_tokens(self, tokens: int) -> None:
        self.tokens = tokens
        if self._leader is not None:
            self._leader.own_progress.tokens = tokens
        if self.access.has_ranks:
            super().set_tokens(tokens)  # until the next call brings the leader's value

    def ignore_peers(self) -> None:
        self._counts_peers = False
        if self._leader is not None:
            self._leader.run_progress.ignore_peers()

    def warn(self, event: str, text: str) -> None:
        """Log a warning, if this process is the one that talks to the broker."""
        if self._leader is not None:
            self._leader.log.warning(event, text=text)

    def connect_ranks(self) -> None:
        """Connect to the model's other ranks, if it has any. The model may be wrapped for them until `start`."""
        if not (self.access.has_ranks or self.is_started) and (topology := self._find_topology()):
            if self._options.privacy is not None:
                raise UsageError("A worker with a privacy budget cannot have several ranks. Use one process.")
            self.access = GroupAccess(self._options, topology)

    def start(self) -> None:
        self.call("start", lambda _: self._join())

    def _join(self) -> None:
        self._identity = lock_identity(self._options, self.access.poll_stop)
        self.label = self._identity.name
        joiner = Joiner(self._options, self.access, self._identity, self.loaded)
        try:
            joiner.join()
            self._leader = leader = Leader(joiner, self.metrics, self.tokens)
        except BaseException:
            joiner.connection.close()
            raise
        self._view = cast(View, LiveView(leader))
        leader.run_progress.counts_peers = self._counts_peers
        leader.start(joiner)
        if isinstance(self.access, GroupAccess):
            self.access.flat.initial.clear()

    def step(self, report: Callable[[], StepReport]) -> None:
        if self.access.has_ranks:
            self._call_on_model("step", self._take_steps, lambda: _pack_step(report()))
            return
        is_first_step = self._leader is not None and not self._leader.own_progress.counters.steps
        if is_first_step and (topology := self._find_topology()):
            raise ScriptError(
                f"The model was wrapped for ranks {topology.ranks} after worker {self.label} started, so they would "
                "drift apart. Start the Learner after DistributedDataParallel, fully_shard or accelerator.prepare."
            )
        step = report()
        self._check_active()
        self.leader.take_step(step)

    def _take_steps(self, packed: list[Any]) -> None:
        steps = [StepReport(**one) for one in packed]
        whole = steps[0]
        whole.tokens = self.access.count_tokens([one.tokens for one in steps])
        whole.decay = join_ranks(one.decay for one in steps)
        whole.readings = [reading for one in steps for reading in one.readings]
        self.leader.take_step(whole)

    def ends_loop(self) -> bool:
        return super().ends_loop() if self.access.has_ranks or self.has_left else self.leader.run_progress.ends_loop()

    def await_peers(self) -> None:
        if not self.access.has_ranks:
            self.leader.await_peers(self.view)
        elif self.view.budget_reached:
            self._call_on_model("wait for peers", lambda _: self.leader.await_peers(cast(View, LiveView(self.leader))))

    def flush(self, timeout_seconds: float) -> bool:
        return bool(self._call_on_model("flush", lambda _: self.leader.flush(timeout_seconds)))

    def poll(self) -> None:
        self.call("poll", lambda _: self.leader.comm_thread.mailbox.raise_failure())

    def request_shards(self, request: RequestShards) -> None:
        self._check_active()
        if self.access.has_ranks:
            self.view.is_awaiting_shards = True  # until the next call brings the leader's value
        if self._leader is not None:
            self._leader.request_shards(request)

    def expect_peers(self, work_max: float) -> None:
        if self._leader is not None:
            self._leader.run_progress.peers_work_max = work_max

    def report_constraints(self) -> None:
        if self._leader is not None:
            self._leader.comm_thread.has_constraints = True

    def share_constraints(self, *, is_sure: bool, may_offer: bool) -> None:
        def lead(_: list[Any]) -> None:
            if fault := self._agree_on_constraints(is_sure=is_sure, may_offer=may_offer):
                text = (
                    "The script writes to its parameters after each step, but the run's final model may not obey "
                    f"that constraint: {fault.rstrip('.')}. Apply it once more after the loop, and save there."
                )
                self.warn("weights.unconstrained", text)

        self.access.swap_back()  # FSDP2 may hold whole parameters, which would hide the new ones
        self.call("constraints", lead)

    def _agree_on_constraints(self, *, is_sure: bool, may_offer: bool) -> str:
        """Return why no model was agreed on, or an empty string."""
        if not self.record.takes_constraints:
            return "no single worker may replace the model of a run with private data, bounded influence or a task"
        try:
            self._constrained_versions = ConstrainedModel(self.leader).agree(is_sure=is_sure, may_offer=may_offer)
        except (PayloadError, RefusedError, UnreachableError) as error:
            return str(error)
        return "" if self._constrained_versions else "no worker has applied it in a last pass"

    def begin_validation(self) -> None:
        def lead(_: list[Any]) -> None:
            if self._constrained_versions is None:
                self.leader.begin_validation()
            else:
                self.leader.validation.begin(self.leader.run_progress, self._constrained_versions)

        if self.holds_final is None:
            self._check_active()
        self.call("validation", lead)

    def end_validation(self) -> None:
        self.access.swap_back()
        if self._leader is not None:
            self._leader.comm_thread.is_validating = False

    def report_validation(self, reading: Reading) -> None:
        def lead(readings: list[Reading]) -> None:
            self.leader.take_validation(readings)

        self.call("validation report", lead, lambda: reading)

    def is_best(self, metric: str, score: float, *, greater_is_better: bool) -> bool:
        return self.access.share_verdict(lambda: self.leader.is_best(metric, score, is_greater=greater_is_better))

    def finish(self) -> None:
        self.call("finish", lambda _: self.leader.finish())

    def drain(self, total_seconds: float | None, *, is_final_wanted: bool = False) -> bool:
        def lead(_: list[Any]) -> str:
            try:
                return self.leader.drain(total_seconds, is_final_wanted=is_final_wanted)
            finally:
                if self.access.has_ranks:  # once another rank exits, the launcher may kill this one
                    self.leader.checkpoints.wait()

        if not self.has_left:
            unstorable = self._call_on_model("load_final_weights" if is_final_wanted else "drain", lead)
            self.access.end_training()
            if self._leader is not None and not self.access.stop_requested:
                note_leaving(self._leader.store, self._options)
            if unstorable:  # only now, when all ranks know that they have left
                raise ConfigError(unstorable)
        return self.view.is_drained

    def close(self) -> None:
        super().close()
        if self._leader is not None:
            self._leader.close()
        if self._options.privacy is not None:
            self._options.privacy.close()
        if self._identity is not None:  # after the last write, which the next owner of the folder resumes from
            self._identity.close()

    def _call_on_model(self, name: str, lead: Lead, prepare: Callable[[], Any] = tuple) -> Any:
        """Make a collective call that may read or write the parameters."""
        self._check_active()
        return self.call(name, lead, prepare)

    def call(self, name: str, lead: Lead, prepare: Callable[[], Any] = tuple) -> Any:
        """Make a collective call, and update the view and the record on all ranks."""
        if not self.access.has_ranks:
            return super().call(name, lead, prepare)
        result, shared = super().call(name, lambda arguments: (lead(arguments), self._pack_state()), prepare)
        if shared is not None:
            values, record = shared
            self._view = unpack_view(values)
            self.label = self._view.name
            if record:
                self._record = RunRecord.model_validate_json(record)
        return result

    def _pack_state(self) -> tuple[list[Any], str] | None:
        if self._leader is None:
            return None
        values, record = pack_view(LiveView(self._leader))
        is_new, self._shared_record = record is not self._shared_record, record
        return values, record.model_dump_json() if is_new else ""


def _pack_step(step: StepReport) -> dict[str, Any]:
    return asdict(replace(step, decay={})) | {"decay": dict(step.decay)}  # asdict is slow
