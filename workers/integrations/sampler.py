"""A batch sampler that divides a map-style `Dataset` among the learners of a run."""

from collections.abc import Iterator, Mapping, Sized
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, Sampler

from isles.proto.errors import UsageError
from isles.workers.learner.data.batch_rules import BatchRule
from isles.workers.learner.data.leased_batches import LeasedBatches
from isles.workers.learner.data.loaders import check_prefetching
from isles.workers.learner.data.own_samplers import UnknownSamplerError, rule_for
from isles.workers.learner.learner import Learner
from isles.workers.learner.loader_signals import shield_spawned_workers


class LeasedSampler(Sampler[list[int]]):
    """A `batch_sampler` that gives every worker and rank different examples, through the broker's shard leases.

    The run's seed shuffles each epoch. The broker keeps the position, so a restart needs no sampler state. Prefetched
    examples count as read only once a step has trained on them. All ranks must make the same calls.

    Example:
        Iterate through `batches`, and call the sampler's `step` instead of `Learner.step`:

            with Learner(model, optimizer) as learner:
                sampler = LeasedSampler(learner, dataset, batch_size=32)
                loader = DataLoader(dataset, batch_sampler=sampler, num_workers=4)
                for batch in sampler.batches(loader):
                    ...
                    optimizer.step()
                    sampler.step(tokens=32)
                learner.load_final_weights()

    Args:
        learner: A started `Learner`.
        dataset: A map-style data set, the same on all workers. `batches` reads 32 rows twice, and compares
            them with those of the first worker.
        batch_size: Examples per batch on each rank. Every batch is full.
        batch_sampler: The script's own batch sampler, instead of `batch_size`. Batches then have its size and its
            property, and some may be short unless it has `drop_last`. It may be sentence-transformers'
            `NoDuplicatesBatchSampler`, or a `BatchSampler` that shuffles or has transformers' `LengthGroupedSampler`.

    Raises:
        UsageError: If the data set is empty or a stream, the batch size is below 1, the batch sampler is of another
            kind, or the worker is not started.
    """

    def __init__(
        self, learner: Learner, dataset: Sized, batch_size: int | None = None, *, batch_sampler: Any = None
    ) -> None:
        if isinstance(dataset, IterableDataset):
            raise UsageError(f"{type(dataset).__name__} is a stream. LeasedSampler needs a map-style data set.")
        if (batch_size is None) == (batch_sampler is None):
            raise UsageError("LeasedSampler needs either batch_size or batch_sampler. Pass one of them.")
        try:
            rule = BatchRule() if batch_sampler is None else rule_for(batch_sampler, len(dataset))
        except UnknownSamplerError as error:
            raise UsageError(
                f"Cannot divide the training data among workers: it uses {error}. Pass batch_size instead, or keep "
                "your own loader and give each worker different data."
            ) from None
        if batch_size is None:
            batch_size = int(batch_sampler.batch_size)
        if batch_size < 1:
            raise UsageError(f"Invalid batch_size {batch_size}. It must be at least 1.")
        self._learner = learner
        self._batch_size = batch_size
        self._leased = LeasedBatches(learner.engine, len(dataset), rule)
        self._is_starting = False
        self._num_steps = learner.num_steps

    def __iter__(self) -> Iterator[list[int]]:
        if not self._is_starting:
            raise UsageError(
                "The loader of a LeasedSampler was iterated directly, so prefetched batches cannot be told from "
                "trained ones. Write `for batch in sampler.batches(loader)`."
            )
        return iter(lambda: self._leased.draw(self._batch_size), None)

    def batches(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Yield the loader's batches, epoch after epoch, until the budget is reached or a stop is requested.

        If the budget is a whole number of epochs, this waits while other workers finish the last one. After a `break`,
        another call continues with the next batch.

        Args:
            loader: A `DataLoader` with this sampler as its `batch_sampler`.

        Raises:
            UsageError: If the loader does not return this sampler's batches in order, or the loop calls
                `Learner.step` itself.
            ManifestMismatchError: If the data set has other rows than that of the run's first worker.
        """
        learner = self._learner
        if loader.batch_sampler is not self or hasattr(loader, "base_dataloader"):
            raise UsageError(
                "The loader does not read directly from this LeasedSampler. Create it with batch_sampler=sampler, and "
                "do not pass it to accelerator.prepare: the sampler already divides the data among ranks."
            )
        check_prefetching(learner.engine, loader, self._batch_size)
        self._leased.compare_data(loader)
        shield_spawned_workers(loader)
        self._leased.rewind()
        self._num_steps, self._is_starting = learner.num_steps, True
        try:
            batches = iter(loader)
        finally:
            self._is_starting = False
        while self._await_work():
            batch = next(batches)
            self._leased.deliver()
            yield batch
            if learner.num_steps != self._num_steps:
                raise UsageError("learner.step() does not record the data position. Call sampler.step() instead.")

    def _await_work(self) -> bool:
        engine = self._learner.engine
        while True:
            self._leased.await_data()
            if not engine.view.budget_reached:  # `Learner.budget_reached` may ask for a step that has no data
                return not engine.stop_requested
            engine.session.await_peers()  # they may have reached the budget during the wait for data
            if engine.view.budget_reached:
                return False

    def step(self, tokens: int, *, metrics: Mapping[str, Any] | None = None) -> None:
        """Call `Learner.step`, and mark all batches yielded so far as read. Call it after each optimizer step.

        Args:
            tokens: Tokens that this rank processed in the step, over all accumulated batches.
            metrics: As for `Learner.step`.
        """
        self._leased.step(tokens, metrics=metrics)
        self._num_steps = self._learner.num_steps
