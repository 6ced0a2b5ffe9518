"""Each callback in its trainer on a GPU, compared with the same script without isles."""

import os

import pytest
import torch
from integration.learner.conftest import make_cluster  # noqa: F401 - fixture

from isles.workers.trainer.models.bitsandbytes_import import import_bitsandbytes

pytestmark = pytest.mark.filterwarnings("ignore:::(lightning|torch|transformers|accelerate|trl|datasets).*")


@pytest.fixture(autouse=True)
def one_gpu(monkeypatch):
    """With two, `Trainer` would use DataParallel."""
    from accelerate.state import AcceleratorState

    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the frameworks set variables
    import_bitsandbytes()
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


@pytest.mark.parametrize(
    ("framework", "options"), [("transformers", {"fp16": True}), ("lightning", {"precision": "bf16-mixed"})]
)
def test_a_learner_takes_the_steps_of_the_script(framework, options, make_cluster, tmp_path):  # noqa: F811
    from support.framework_scripts import LightningScript, TransformersScript

    kind = LightningScript if framework == "lightning" else TransformersScript
    cluster, devices = make_cluster(), set()
    alone, joined = kind(tmp_path, None), kind(tmp_path, cluster)
    start = joined.values
    joined.net.register_forward_hook(lambda net, inputs, output: devices.add(output["loss"].device.type))
    for script in (alone, joined):
        script.use_gpu = True
        script.train(epochs=2, **options)
    assert devices == {"cuda"}
    assert joined.rates == alone.rates
    assert sorted(joined.net.seen) == sorted(alone.net.seen)
    assert joined.learner.is_finished
    assert torch.cosine_similarity(joined.values - start, alone.values - start, dim=0) > 0.8
    merged = cluster.parameters(joined.learner.record).tensors()
    weight = next(value for name, value in merged.items() if name.endswith("layers.0.weight"))
    assert torch.equal(joined.net.layers[0].weight.cpu(), weight)


def test_a_dpo_learner_takes_the_steps_of_the_script(make_cluster, tmp_path, monkeypatch):  # noqa: F811
    from support.trl_scripts import DpoScript

    monkeypatch.setenv("USE_HUB_KERNELS", "0")  # the script loads its own models
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)  # TRL reports its use
    alone, joined = (DpoScript(tmp_path, cluster).train(use_cpu=False) for cluster in (None, make_cluster()))
    assert joined.model.device.type == "cuda"
    assert joined.rates == alone.rates
    assert sorted(joined.prompts) == sorted(alone.prompts)
    assert joined.learner.is_finished


@pytest.mark.filterwarnings("ignore:Run .* is already finished")
@pytest.mark.parametrize(("framework", "prefix"), [("transformers", ""), ("lightning", "net.")])
def test_a_local_head_trains_and_survives_a_restart(framework, prefix, make_cluster, tmp_path):  # noqa: F811
    from support.framework_scripts import LightningScript, TransformersScript

    kind = LightningScript if framework == "lightning" else TransformersScript
    cluster, options = make_cluster(), {"local_tensors": "*layers.2", "checkpoint_dir": tmp_path / "own"}
    first, again = (kind(tmp_path, cluster, **options) for _ in range(2))
    first.use_gpu = again.use_gpu = True
    start = first.net.layers[2].weight.detach().clone()
    first.train()
    assert not torch.equal(first.net.layers[2].weight.cpu(), start)
    merged = cluster.parameters(first.learner.record).tensors()
    assert merged.keys() == {f"{prefix}layers.0.weight", f"{prefix}layers.0.bias"}
    again.train()
    assert torch.equal(again.values, first.values)
