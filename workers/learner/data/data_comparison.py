"""Compare a worker's data with that of the run's first worker, through the broker. Collective."""

from typing import Any

from torch.utils.data import DataLoader

from isles.proto.errors import ManifestMismatchError
from isles.workers.learner.data.answers import await_answer
from isles.workers.learner.data.data_sample import compare_samples, sample_data
from isles.workers.learner.engine import Engine


class DataComparison:
    """Sends a sample of the loader's rows with a request for shards, of which the data set has `num_shards`."""

    def __init__(self, engine: Engine, loader: DataLoader[Any], num_shards: int = 0) -> None:
        self._engine, self._loader, self._own = engine, loader, sample_data(loader)
        engine.offer_sample(self._own)
        engine.request_shards(len(engine.view.shards), total=num_shards)
        await_answer(engine)

    def check(self) -> None:
        """Raise ManifestMismatchError if the rows differ. Call it again and again: an outage may put off the answer."""
        engine = self._engine
        if not self._own or (first := engine.first_sample()) is None:
            return
        is_other, text = engine.broadcast(compare_samples(first, self._own, self._loader))
        if is_other:
            raise ManifestMismatchError(text)
        self._own = {}
        if text:
            engine.local.warn("data.differs", text)
