"""The session of a learner with several ranks.

The leader runs a `LocalSession` inside collective calls (see `distributed.calls`), while the other ranks carry out its
operations on their parts of the model. Each call ends with a copy of the leader's properties on every rank. The leader
reads that copy too, so all ranks take the same branches.
"""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any

from isles.proto.run.record import RunRecord
from isles.workers.learner.checks.owner import REFUSALS
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.distributed.topology import Topology
from isles.workers.learner.session.interface import LearnerSession, not_started
from isles.workers.learner.session.live_view import LiveView, pack_view, unpack_view
from isles.workers.learner.session.local import LocalSession
from isles.workers.learner.session.model_access import GroupAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.sync.decay import join_ranks
from isles.workers.learner.sync.events import Reading, StepReport
from isles.workers.learner.tensors.inspection import ModelTensors

Lead = Callable[[list[Any]], Any]
"""The leader's part of a collective call. It receives the arguments of all ranks."""


class RankSession(LearnerSession):
    """One rank's session. The constructor connects the ranks, and only the leader ever starts its `local` session."""

    def __init__(self, options: Options, local: LocalSession, topology: Topology) -> None:
        self.label = local.label
        self._options = options
        self._local = local
        self.group = GroupAccess(options, topology)
        self._record: RunRecord | None = None
        self._shared_record: RunRecord | None = None
        """On the leader, the original of `_record`. A record is large, so it is sent only when it has changed."""
        self._has_lost_broker = False
        self._drain_result: bool | None = None

    # ------------------------------------------------------------------------------------------------------------ state

    @property
    def record(self) -> RunRecord:
        if self._record is None:
            raise not_started(self.label)
        return self._record

    @property
    def stop_requested(self) -> bool:
        return self.group.calls.stop_requested

    @property
    def data_place(self) -> tuple[int, int]:
        return self.group.rank.data_place or self._local.data_place

    @property
    def tensors(self) -> ModelTensors:
        return self.group.rank.tensors

    def set_tokens(self, tokens: int) -> None:
        self._local.set_tokens(tokens)
        if self._view is not None:
            self._view.tokens = tokens  # until the next call brings the leader's value

    def raise_failure(self) -> None:
        """Do nothing: the next collective call raises it on all ranks."""

    def has_lost_broker(self) -> bool:
        return self._has_lost_broker

    # ------------------------------------------------------------------------------------------------------------ calls

    def start(self) -> None:
        def lead(_: list[Any]) -> None:
            self._local.join(self.group)
            self.group.flat.initial.clear()

        self.call("start", lead)

    def step(self, report: Callable[[], StepReport]) -> None:
        def lead(packed: list[Any]) -> None:
            steps = [StepReport(**one) for one in packed]
            whole = steps[0]
            whole.tokens = self.group.layout.count_tokens([one.tokens for one in steps])
            whole.decay = join_ranks(one.decay for one in steps)
            whole.readings = [reading for one in steps for reading in one.readings]
            self._local.take_step(whole)

        self._call_on_model("step", lead, lambda: _pack_step(report()))
        self._local.follow_decay(self.view, self.record)

    def await_peers(self) -> None:
        if self.view.budget_reached:
            self._call_on_model("wait for peers", lambda _: self._local.await_peers())

    def flush(self, timeout_seconds: float) -> bool:
        return bool(self._call_on_model("flush", lambda _: self._local.flush(timeout_seconds)))

    def poll(self) -> None:
        self.call("poll", lambda _: self._local.poll())

    def broadcast(self, pack: Callable[[], bytes]) -> bytes:
        return bytes(self.call("broadcast", lambda _: pack()))

    def shared_signal(self, number: int) -> int:
        return int(self.call("signal", max, lambda: int(number))) if self.stop_requested else 0

    def request_shards(self, request: RequestShards) -> None:
        self.check_active()
        self.view.is_awaiting_shards = True  # until the next call brings the leader's value
        if self.group.calls.channel.is_leader:
            self._local.request_shards(request)

    def begin_validation(self) -> None:
        if self.holds_final is None:
            self._call_on_model("validation", lambda _: self._local.begin_validation())
        else:
            self.call("validation", lambda _: self._local.begin_validation())

    def end_validation(self) -> None:
        if self._local.is_started:
            self._local.parts.validation.end()
        self.group.rank.swap_back()

    def report_validation(self, reading: Reading) -> None:
        self.call("validation report", self._local.take_validation, lambda: reading)

    def is_best(self, metric: str, score: float, *, greater_is_better: bool) -> bool:
        judge = partial(self._local.is_best, metric, score, greater_is_better=greater_is_better)
        return self.group.calls.channel.share_verdict(judge)

    def finish(self) -> None:
        self.call("finish", lambda _: self._local.finish())

    def drain(self, total_seconds: float | None, *, is_final_wanted: bool = False) -> bool:
        def lead(_: list[Any]) -> tuple[bool, bool | None]:
            try:
                return self._local.drain(total_seconds, is_final_wanted=is_final_wanted), self._local.holds_final
            finally:  # once another rank exits, the launcher may kill this one
                self._local.parts.checkpoints.wait()

        if not self.has_left:
            name = "load_final_weights" if is_final_wanted else "drain"
            self._drain_result, self.holds_final = self._call_on_model(name, lead)
            self.has_left = True
            self.group.rank.close()
        return bool(self._drain_result)

    def close(self) -> None:
        if self._drain_result is None:  # the other ranks, and threads of this one, may be waiting
            self.group.calls.channel.close()
        self.group.rank.swap.discard()
        self.group.rank.close()
        self.has_left = self.is_started
        self._local.close()

    def _call_on_model(self, name: str, lead: Lead, prepare: Callable[[], Any] = tuple) -> Any:
        """Make a collective call that may read or write the parameters."""
        self.check_active()
        return self.call(name, lead, prepare)

    def call(self, name: str, lead: Lead, prepare: Callable[[], Any] = tuple) -> Any:
        """Make a collective call (see `Calls.call`), and update the properties on all ranks."""

        def lead_and_share(arguments: list[Any]) -> tuple[Any, Any]:
            return lead(arguments), self._pack_state() if self._local.is_started else None

        try:
            result, shared = self.group.calls.call(name, prepare, lead_and_share, is_step=name == "step")
        except REFUSALS as refusal:  # perhaps of another rank
            self._options.checks.remember(refusal)
            raise
        if shared is not None:
            values, record, self._has_lost_broker = shared
            self._view = unpack_view(values)
            self.label = self._view.name
            if record:
                self._record = RunRecord.model_validate_json(record)
        return result

    def _pack_state(self) -> tuple[list[Any], str, bool]:
        values, record = pack_view(LiveView(self._local.parts))
        is_new, self._shared_record = record is not self._shared_record, record
        return values, record.model_dump_json() if is_new else "", self._local.has_lost_broker()


def _pack_step(step: StepReport) -> dict[str, Any]:
    return dataclasses.asdict(dataclasses.replace(step, decay={})) | {"decay": dict(step.decay)}  # asdict is slow
