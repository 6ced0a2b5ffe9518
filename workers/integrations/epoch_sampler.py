"""The batch sampler that a callback puts in the place of the script's."""

from collections import deque
from collections.abc import Callable, Iterator

from isles.workers.integrations.script import Groups, ScriptData
from isles.workers.learner.data.leased_batches import LeasedBatches
from isles.workers.learner.learner import Learner


class EpochSampler:
    """A batch sampler over leased examples, with epochs as long as the script's own.

    Args:
        learner: A started learner.
        leased: Its examples.
        data: The script's loader.
        is_over: Returns whether the learner has left the run.
    """

    def __init__(self, learner: Learner, leased: LeasedBatches, data: ScriptData, is_over: Callable[[], bool]) -> None:
        self._learner = learner
        self._leased = leased
        self._data = data
        self._is_over = is_over
        self._num_delivered = 0
        self._sizes: deque[int] = deque()
        """The size that each undelivered batch has in the script."""
        self.num_missing = 0
        """The examples that this rank's delivered batches lacked, because the rule left them short."""
        self.batch_size = data.batch_size
        self.num_processes = data.num_ranks
        """Accelerate computes the total batch size from this and `batch_size`."""

    def __len__(self) -> int:
        return self._data.num_batches

    def __iter__(self) -> Iterator[list[int]]:
        self._leased.rewind()
        self._num_delivered = 0
        self._sizes.clear()
        if self._data.groups is not None:
            yield from self._generation_batches(self._data.groups)
            return
        for num_left in range(self._data.epoch_examples, 0, -self.batch_size):
            if self._is_over():
                return
            self._sizes.append(min(num_left, self.batch_size))
            yield self._leased.draw(self._sizes[-1])

    def deliver(self) -> int:
        """Record that the loop has trained on the oldest batch, and return the examples that it counts for."""
        if (groups := self._data.groups) is None:
            size = self._leased.deliver()
            self.num_missing += self._sizes.popleft() - size
            return size
        self._num_delivered += 1
        if self._num_delivered % groups.num_repeats == 0:  # a learner that leaves earlier gives the prompts back
            self._leased.deliver()
        return self.batch_size

    def _generation_batches(self, groups: Groups) -> Iterator[list[int]]:
        """Give each rank a consecutive slice, because TRL gathers the ranks' rewards and cuts them into groups."""
        size = groups.num_rows // self._data.num_ranks
        start = self._learner.data_rank * size
        for _ in range(len(self) // groups.num_repeats):
            if self._is_over():
                return
            rows = [index for index in self._leased.draw_shared(groups.num_prompts) for _ in range(groups.size)]
            for _ in range(groups.num_repeats):
                yield rows[start : start + size]
