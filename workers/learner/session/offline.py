"""The base of the sessions without a broker: a script that trains alone, and a trial of `isles plan`."""

import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import cached_property

from isles.proto.messages import SHARDS_MAX, ShardGroup
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.privacy.guard import PrivacyGuard
from isles.workers.learner.session.base import Session
from isles.workers.learner.session.model_access import ModelAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.view import View


class OfflineSession(Session):
    """The only worker of a new run. Every rank keeps its own view."""

    def __init__(self, options: Options, access: ModelAccess) -> None:
        super().__init__(options, access)
        self._resources = ExitStack()
        self._cursors: dict[int, int] = {}

    @cached_property
    def record(self) -> RunRecord:
        """Built on demand, since that reads the whole model."""
        new_run = self._options.new_run
        assert new_run is not None
        text = self.call("record", lambda _: new_run.record(new_run.manifest(self.access.describe())).model_dump_json())
        return RunRecord.model_validate_json(text)

    def start(self) -> None:
        options, new_run = self._options, self._options.new_run
        assert new_run is not None
        state = SavedState(run=new_run.run, store="", num_steps=0, tokens=0, cursor={}, is_copy_by_key={})
        self._view = View(name=self.label, budget=new_run.budget.model_dump(), state=state.model_dump(mode="json"))
        if self.access.has_ranks:  # only now do all ranks make the same calls
            _ = self.record
        if (privacy := options.privacy) is not None:
            privacy.start(self._open_ledger(privacy), self.ends_loop)
        self.request_shards(RequestShards(options.num_shards, {}))

    @abstractmethod
    def _open_ledger(self, privacy: PrivacyGuard) -> int:
        """Open the guard, and return the steps that the model has been restored with."""

    def step(self, report: Callable[[], StepReport]) -> None:
        self._check_active()
        view, step = self.view, report()

        def count(tokens: list[int]) -> tuple[int, float]:
            return self.access.count_tokens(tokens), time.monotonic()

        tokens, now = self.call("count", count, lambda: step.tokens)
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
        super().close()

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
