"""The base of the sessions without a broker: a script that trains alone, and a trial of `isles plan`."""

import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import cached_property
from typing import Any

from isles.proto.messages import SHARDS_MAX, ShardGroup
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.privacy.guard import PrivacyGuard
from isles.workers.learner.session.interface import LearnerSession
from isles.workers.learner.session.model_access import LocalAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.session.ranks import RankSession
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.sync.events import Reading, StepReport
from isles.workers.learner.tensors.inspection import ModelTensors
from isles.workers.learner.view import View


class OfflineSession(LearnerSession):
    """The only worker of a new run. It stands in for `inner`, which is never started, and only connects the ranks."""

    def __init__(self, options: Options, inner: LearnerSession) -> None:
        self.label = inner.label
        self._options, self._inner = options, inner
        self._group = inner.group if isinstance(inner, RankSession) else None
        self._resources = ExitStack()
        self._tensors: ModelTensors
        self._cursors: dict[int, int] = {}

    @property
    def record(self) -> RunRecord:
        return self._record

    @cached_property
    def _record(self) -> RunRecord:
        """Built on demand, since that reads the whole model."""
        options, new_run = self._options, self._options.new_run
        assert new_run is not None

        def describe(_: list[Any]) -> str:
            self._tensors = (self._group or LocalAccess(options)).describe()
            return new_run.record(new_run.manifest(self._tensors)).model_dump_json()

        return RunRecord.model_validate_json(self._on_leader(describe))

    @property
    def stop_requested(self) -> bool:
        return self._inner.stop_requested

    @property
    def data_place(self) -> tuple[int, int]:
        return self._inner.data_place

    @property
    def tensors(self) -> ModelTensors:
        return self._tensors if self._group is None else self._group.rank.tensors

    def start(self) -> None:
        options, new_run = self._options, self._options.new_run
        assert new_run is not None
        state = SavedState(run=new_run.run, store="", num_steps=0, tokens=0, cursor={}, is_copy_by_key={})
        self._view = View(name=self.label, budget=new_run.budget.model_dump(), state=state.model_dump(mode="json"))
        if self._group is not None:  # only now do all ranks make the same calls
            _ = self.record
        if (privacy := options.privacy) is not None:
            privacy.start(self._open_ledger(privacy), self.ends_loop)
        self.request_shards(RequestShards(options.num_shards, {}))

    @abstractmethod
    def _open_ledger(self, privacy: PrivacyGuard) -> int:
        """Open the guard, and return the steps that the model has been restored with."""

    def _on_leader(self, lead: Callable[[list[Any]], Any], prepare: Callable[[], Any] = tuple) -> Any:
        """Call `lead` on the leader with each rank's value of `prepare`, and return its result on all ranks."""
        return self._inner.call("offline", lead, prepare) if isinstance(self._inner, RankSession) else lead([prepare()])

    def step(self, report: Callable[[], StepReport]) -> None:
        self.check_active()
        view, step = self.view, report()

        def count(tokens: list[int]) -> tuple[int, float]:
            return (sum(tokens) if self._group is None else self._group.layout.count_tokens(tokens)), time.monotonic()

        tokens, now = self._on_leader(count, lambda: step.tokens)
        view.num_steps += 1
        view.tokens += tokens
        self._move_cursors(step.cursor or {})
        self._after_step(now)

    @abstractmethod
    def _after_step(self, now: float) -> None:
        """Follow a step that has ended at this time of the leader."""

    def close(self) -> None:
        if self._options.privacy is not None:
            self._options.privacy.close()
        self._resources.close()
        self._inner.close()
        self.has_left = self.is_started

    # ------------------------------------------------------------------------------------------- in place of the broker

    def request_shards(self, request: RequestShards) -> None:
        """Lease the least-read shards."""
        self._move_cursors(request.returned)
        held = self.view.shards.keys() - request.returned.keys()
        end = request.num_shards or SHARDS_MAX
        for group in request.groups or [ShardGroup(first=0, end=end, num_wanted=request.num_wanted)]:
            free = [shard for shard in range(group.first, group.end) if shard not in held]
            num_missing = group.num_wanted - (group.end - group.first - len(free))
            held.update(sorted(free, key=lambda shard: self._cursors.get(shard, 0))[: max(0, num_missing)])
        self.view.shards = {shard: self._cursors.get(shard, 0) for shard in sorted(held)}

    def _move_cursors(self, cursors: Mapping[int, int]) -> None:
        self._cursors |= {shard: max(cursor, self._cursors.get(shard, 0)) for shard, cursor in cursors.items()}
        self.view.shards = {shard: self._cursors.get(shard, 0) for shard in self.view.shards}

    def broadcast(self, pack: Callable[[], bytes]) -> bytes:
        return self._inner.broadcast(pack)

    def shared_signal(self, number: int) -> int:
        return self._inner.shared_signal(number)

    def flush(self, timeout_seconds: float) -> bool:
        return True

    def poll(self) -> None:
        self._on_leader(len)  # which tells all ranks of a request to stop

    def has_lost_broker(self) -> bool:
        return False

    def set_tokens(self, tokens: int) -> None:
        if self._view is not None:
            self._view.tokens = tokens

    def await_peers(self) -> None:
        """Do nothing, like the methods below: there is nobody to wait for or to tell, and only one set of weights."""

    def raise_failure(self) -> None: ...
    def begin_validation(self) -> None: ...
    def end_validation(self) -> None: ...
    def report_validation(self, reading: Reading) -> None: ...
