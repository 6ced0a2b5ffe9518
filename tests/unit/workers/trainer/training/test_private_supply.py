"""A private site's metrics do not name its data files."""

from types import SimpleNamespace

from isles.proto.observability.data_metrics import source_metrics
from isles.workers.trainer.training.data_supply import PrivateSupply


def test_no_metric_is_named_after_a_file():
    stream = SimpleNamespace(metrics=lambda: {"own": 1.0, **source_metrics(["a.csv", "b.csv"], [1, 2], [2, 2])})
    assert PrivateSupply(None, stream, SimpleNamespace(step_batches=1)).metrics() == {"own": 1.0}
