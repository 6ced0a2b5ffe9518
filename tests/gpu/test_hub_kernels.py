"""The Hub's kernels run only under `--use-kernels`. The fixture `hub` fails any other test that asks for them."""

import json
import sys
from collections import Counter

import pytest
import torch
from torch import nn

from isles.proto.errors import ConfigError
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.models.hub_kernels import without_hub_kernels
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.step import InnerStep

calls = Counter()


class CountingNorm(nn.Module):
    def forward(self, hidden_states):
        calls["norm"] += 1
        return nn.functional.rms_norm(hidden_states.float(), self.weight.shape, self.weight.float(), 1e-6)


class NormRepository:
    layer_name = "CountingNorm"

    def load(self):
        return CountingNorm


@pytest.fixture
def start(chat_file):
    def make(folder, **worker):
        """Return a model on the GPU, its step and its batches."""
        task = load_task("hf", {"model": str(folder), "data": str(chat_file()), "lora_rank": 4})
        model = task.build_on(1, torch.device("cuda", 0))
        step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings(**worker))
        stream = task.batches(dict.fromkeys(range(8), 0), 1)
        return model.train(), step, stream

    return make


def test_a_config_cannot_ask_for_kernels(start, tiny_model):
    folder = tiny_model("mixtral")
    asking = {"attn_implementation": "kernels-community/flash-attn2", "experts_implementation": "sonicmoe"}
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | asking))
    _, step, stream = start(folder)
    assert step.run(stream).is_applied


def test_a_model_cannot_fetch_its_own_kernel(start, tiny_model, hub, monkeypatch):
    monkeypatch.setattr("transformers.models.rwkv.modeling_rwkv.is_ninja_available", lambda: True)
    folder = tiny_model("rwkv", context_length=128)
    assert hub.requests, "plain transformers asks for it"
    hub.requests.clear()
    _, step, stream = start(folder)
    assert step.run(stream).is_applied


def test_importing_a_model_fetches_no_kernel(hub, monkeypatch):
    from transformers.utils import is_flash_attn_2_available

    def import_anew():
        is_flash_attn_2_available.cache_clear()
        monkeypatch.delitem(sys.modules, "transformers.models.gpt_neo.modeling_gpt_neo", raising=False)
        import transformers.models.gpt_neo.modeling_gpt_neo  # noqa: F401

    with without_hub_kernels():
        import_anew()
    assert hub.requests == []
    import_anew()
    assert hub.requests, "plain transformers asks for it"
    hub.requests.clear()


def test_the_flag_is_named_if_the_hub_has_no_kernels(start, tiny_model, hub):
    with pytest.raises(ConfigError, match="--use-kernels cannot load the Hub's kernels for cuda:0"):
        start(tiny_model(), use_kernels=True)
    assert any("kernels-community" in path for path in hub.requests)  # the library may first refresh a daily cache
    hub.requests.clear()


def test_the_flag_replaces_layers_for_good(start, tiny_model, monkeypatch):
    mapping = {"RMSNorm": {"cuda": NormRepository()}}
    monkeypatch.setattr("transformers.integrations.hub_kernels.get_kernel_mapping_transformers", lambda: mapping)
    folder = tiny_model()
    _, plain, plain_stream = start(folder)
    model, step, stream = start(folder, use_kernels=True)
    assert step.notes[0] == "5 layers and functions run kernels from the Hub."
    model.eval().train()
    calls.clear()
    assert step.run(stream).loss == pytest.approx(plain.run(plain_stream).loss, rel=1e-3)
    assert calls["norm"] == 5
