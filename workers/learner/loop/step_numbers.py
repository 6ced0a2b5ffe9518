"""Take numbers for a loop's passes from the broker's counter, a block at a time. Collective.

Blocks are consecutive, so that a script can accumulate gradients by its step. They are short at the start, where a
warm-up needs exact numbers, and at the end, where the other workers would wait for a long one.
"""

import math
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Final

from isles.proto.messages import AHEAD_MAX, AskSteps, Lane, StepsGranted, StepsUsed, Workload
from isles.workers.learner.data.answers import await_answer, counted_as_waiting
from isles.workers.learner.engine import Engine

BLOCK_MIN: Final = 4
BLOCK_MAX: Final = 256
"""Passes in a block. It grows beyond the first number to hide the round trip, or to spare the broker."""
DONE_SHARE_MAX: Final = 1 / 8
RUN_SHARE_MAX: Final = 1 / 50
"""Otherwise, all workers' blocks together span at most these shares of the work so far, and of the run."""
REST_SHARE_MAX: Final = 1 / 4
"""They never span more than this share of the remaining work."""
EPOCH_SHARE_MAX: Final = 1 / 2
"""Nor more than this share of an epoch, so that each worker has batches in each. To hide the round trip, they may span
a whole one.
"""

type RateShare = Callable[[], float | None]
type OnPeerRate = Callable[[float | None, float], None]


class StepNumbers:
    """One worker's blocks. A number is an amount of the run's work, times `scale`.

    Args:
        engine: A started worker.
        stride: The numbers that one pass takes.
        scale: Numbers for each unit of the budget. It is near 1, and makes up for the rounding of `stride`.
        rate_share: Returns the field of `AskSteps`.
        on_peer_rate: Called with this worker's `rate_share` at a request, and the other worker's in the answer.
    """

    def __init__(
        self, engine: Engine, stride: int, scale: float, rate_share: RateShare, on_peer_rate: OnPeerRate
    ) -> None:
        self._engine, self._rate_share, self._on_peer_rate = engine, rate_share, on_peer_rate
        self._used = StepsUsed(num_rollbacks=len(engine.record.rollbacks))
        self._asked: AskSteps | None = None
        """The open request. There is one at a time."""
        self._serial, self._goes_back = 0, False
        self.stride, self._scale = stride, scale
        self.period = 0
        """The numbers in an epoch, if they name its batches. The run's last number then trains too."""
        self.epoch_work = 0
        """The work of an epoch, in a loop over epochs."""
        self._epochs_ended: int | None = None
        self.num_taken = self.origin = 0
        """The results of `take` so far, and the field of `StepsGranted`."""
        self._block = range(0)
        self._ahead: deque[int] = deque()
        """The numbers that `peek` has drawn from the blocks."""
        self._size, self._size_min = 0, BLOCK_MIN
        self._last = 0
        self._lane: Lane | None = None
        self._is_answer_stale = False
        self._at_start = engine.view.work_done, engine.view.tokens

    @property
    def end(self) -> int:
        """The end of the numbers that train. The run's last pass is not among them."""
        return round(self._engine.record.budget.amount * self._scale) - (0 if self.period else self.stride)

    @property
    def progress(self) -> float:
        """The share of the budget that lies before the last number."""
        return self._last / self._scale / self._engine.record.budget.amount

    @property
    def epochs_ended(self) -> int:
        """The epochs that some worker has run to their end. Until the broker has told, those whose work is done."""
        return self._epoch if self._epochs_ended is None else self._epochs_ended

    def end_epochs(self, count: int) -> None:
        """Tell the broker, with the next request or heartbeat, that this many epochs have ended."""
        if self._used.num_rollbacks == len(self._engine.record.rollbacks):
            self._epochs_ended = max(count, self._epochs_ended or 0)
            self._report_used(self._used.changed(epochs_ended=self._epochs_ended))

    def take(self, accumulation: int) -> int | None:
        """Return the next number, or None if none is left. It waits for the broker, but not in an outage.

        Args:
            accumulation: The passes in one optimizer step.
        """
        if self.peek(0, accumulation) is None:
            return None
        self._last, self.num_taken = self._ahead.popleft(), self.num_taken + 1
        self._report(accumulation)
        return self._last

    def peek(self, index: int, accumulation: int) -> int | None:
        """Return what `take` will after `index` other numbers, unless a rollback comes between. It waits likewise."""
        if (num_rollbacks := len(self._engine.record.rollbacks)) != self._used.num_rollbacks:
            self._used, self._lane = StepsUsed(num_rollbacks=num_rollbacks), None
            self._block, self._is_answer_stale, self._epochs_ended = range(0), True, None
            self._ahead.clear()
        while len(self._ahead) <= index:
            if not self._await_numbers(accumulation):
                return None
            self._last = self._last if self.num_taken or self._ahead else self._block[0]
            self._ahead.append(self._block[0])
            self._used = self._used.changed(first=self._block[0] + self.stride, end=self._block.stop)
            self._block = self._block[1:]
            self._report(accumulation)
        return self._ahead[index]

    def go_back(self) -> None:
        """Have the numbers of lost work given out again."""
        self._goes_back = True

    def _answer(self) -> StepsGranted | None:
        serial, fields = self._engine.view.step_block or (0, {})
        return StepsGranted(**fields) if serial == self._serial else None

    def _report_used(self, used: StepsUsed) -> None:
        self._used = used
        if self._engine.is_leader:
            self._engine.parts.comm_thread.steps_used = used

    def _await_numbers(self, accumulation: int) -> bool:
        while not (self._block and self._block[0] < self.end):  # a lowered budget may end it early
            if self._asked is None:
                self._ask(accumulation)
            if (granted := self._await_block()) is None:
                self._begin_stripe()
            elif not self._adopt(granted):
                continue
            return bool(self._block) and self._block[0] < self.end
        return True

    def _report(self, accumulation: int) -> None:
        """Tell the broker which numbers are unused, and ask for the next block in time."""
        ahead = tuple((one, one + self.stride) for one in islice(self._ahead, AHEAD_MAX))
        self._report_used(self._used.changed(last=self._last, ahead=ahead))
        if self._asked is None and self._used.end and len(self._block) <= self._size // 2:
            self._ask(accumulation)

    @property
    def _done(self) -> int:
        return math.floor(self._engine.view.work_done * self._scale)

    @property
    def _epoch(self) -> int:
        return int((self._engine.view.work_done + 0.5) // self.epoch_work) if self.epoch_work else 0

    def _begin_stripe(self) -> None:
        """Count on without the broker. Its pending answer may have the same numbers."""
        width, number = BLOCK_MIN * self.stride, self._used.num_stripes
        first = max(self._done, self.stride)  # scripts save at step 0, which a trial must not reach
        self._lane = self._lane or Lane(first=first, end=max(0, self.end), width=width, period=width)
        self._block = range(*self._lane.stripe(number), self.stride)
        if self._block:
            self._used, self._is_answer_stale = self._used.changed(lane=self._lane, num_stripes=number + 1), True

    def _ask(self, accumulation: int) -> None:
        engine, done = self._engine, self._done
        workload, fragments = engine.view.workload or Workload(), engine.record.sync.num_fragments
        self._size = self._next_size(done / self.stride, accumulation, 1 + workload.num_peers)
        unmerged = self._scale * workload.tokens_peers / fragments  # of which `done` may count only a part
        in_blocks = 2 * BLOCK_MAX * self.stride * (1 + workload.num_peers)
        if self._goes_back:  # the last number is in the budget, so all that is missing may be its work
            done = max(0, min(done, self.end - self.stride))
        is_exact = self._goes_back or (engine.record.sync.is_deterministic and not self._serial)
        self._serial += 1
        self._asked = AskSteps(
            serial=self._serial,
            count=self._size * self.stride,
            multiple=accumulation * self.stride,
            done=done - done % self.stride if self.period else done,
            lead_max=0 if is_exact else math.ceil(unmerged + in_blocks + RUN_SHARE_MAX * self.end),
            end=max(0, self.end),
            rate_share=self._rate_share(),
            epoch=self._epoch,
            used=self._used,
            period=self.period,
        )
        self._is_answer_stale = self._goes_back = False
        engine.request_steps(self._asked)

    def _next_size(self, done: float, accumulation: int, num_workers: int) -> int:
        """Return the passes of the next block, given those that the run has done."""
        engine, total = self._engine, self.end / self.stride
        own, run = engine.view.tokens - self._at_start[1], engine.view.work_done - self._at_start[0]
        own_share = min(1.0, own / run) if own and run > 0 else 1 / num_workers
        epoch = self.period / self.stride or math.inf
        near = own_share * min(DONE_SHARE_MAX * done, RUN_SHARE_MAX * total, EPOCH_SHARE_MAX * epoch)
        size = max(min(max(2 * self._size, 2), max(self._size_min, near), BLOCK_MAX), 2 * accumulation)
        # A worker may only seem to be alone at the start, before the others have reported a step.
        in_epoch = own_share * epoch if num_workers > 1 else max(epoch, DONE_SHARE_MAX * done)
        return max(1, int(min(size, in_epoch, own_share * REST_SHARE_MAX * (total - done))))

    def _await_block(self) -> StepsGranted | None:
        engine = self._engine
        if self._answer() is None:
            if self._size >= self._size_min and engine.view.is_connected:
                self._size_min = min(2 * self._size_min, BLOCK_MAX)
            with counted_as_waiting(engine):
                await_answer(engine, lambda: self._answer() is None)
        return self._answer()

    def _adopt(self, granted: StepsGranted) -> bool:
        """Take an answer. Return False if it is from before an outage or a rollback."""
        asked, self._asked = self._asked, None
        assert asked is not None
        if self._is_answer_stale:
            return False
        self._block, self._lane = range(granted.first, granted.end, self.stride), granted.lane
        self._used = self._used.changed(serial=self._serial, first=0, end=0, lane=None, num_stripes=0)
        self.origin, self._epochs_ended = granted.origin, max(granted.epochs_ended, self._epochs_ended or 0)
        if granted.peer_rate_share is not None and self._block:
            self._on_peer_rate(asked.rate_share, granted.peer_rate_share)
        return True
