"""A model that is built on the meta device gets the values of an ordinary build, bit for bit."""

import copy
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from isles.proto.errors import UsageError
from isles.workers.learner.tensors.dtensors import cut, shard_box, whole_box
from isles.workers.trainer.models.deferred import DeferredModel, NotDeferrableError
from isles.workers.trainer.tasks.discovery import load_task
from support.architecture_sweep import ONLY_MULTIMODAL, REFUSED, UNTRIED
from support.architectures import CAUSAL, byte_tokenizer, tiny_architecture

MODES = {
    "loaded": {},
    "lora": {"lora_rank": 8, "dtype": "bf16"},
    "from-scratch": {"from_scratch": True},
}
CATALOGUE = sorted({*CAUSAL, *ONLY_MULTIMODAL} - {*REFUSED, *UNTRIED.split()})


@pytest.fixture(autouse=True)
def _small_tensors_are_deferred(tmp_path, monkeypatch):
    monkeypatch.setattr("isles.workers.trainer.models.deferred.DEFERRED_VALUES_MIN", 500)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    warnings.filterwarnings("ignore", module="transformers|torch")  # deprecations in the models' own code


def assert_builds_alike(build, rank=0, size=1):
    from torch.distributed.tensor import Shard

    torch.manual_seed(0)
    expected, state = build(), torch.get_rng_state()
    torch.manual_seed(0)
    deferred = DeferredModel(build)
    found = dict(deferred.module.named_parameters())
    assert list(found) == [name for name, _ in expected.named_parameters()], "the same parameters are tied"
    for name, parameter in expected.named_parameters():
        assert (found[name].is_meta, found[name].requires_grad) == (True, parameter.requires_grad)
        box = shard_box(parameter.shape, [Shard(0)], [size], [rank]) if parameter.dim() else whole_box(())
        torch.testing.assert_close(deferred.take(name, box), cut(parameter, box), atol=0, rtol=0, msg=name)
    torch.testing.assert_close(dict(deferred.module.named_buffers()), dict(expected.named_buffers()), atol=0, rtol=0)
    assert torch.equal(torch.get_rng_state(), state)


def unusual_model():
    torch.manual_seed(3)
    model = nn.Sequential(nn.Embedding(50, 40, padding_idx=2), *(nn.Linear(40, 50) for _ in range(6)))
    model[1].weight = model[0].weight
    nn.init.trunc_normal_(model[2].weight, std=1.0)
    nn.init.orthogonal_(model[3].weight)
    model.append(copy.deepcopy(model[3]))
    with torch.no_grad():
        model[3].weight[10:20].t().normal_()  # the copy keeps the earlier values
        scale = torch.rand(40)
        model[4].weight.mul_(scale).div_(model[4].weight.norm().item())
        scale.zero_()
        model[5].weight.copy_(model[5].weight.flip(0))
        model[5].bias.copy_(model[5].weight[:, 0])
    model[6].weight.data = torch.randn(50, 40).bfloat16()
    model.register_buffer("mask", torch.ones(30, 30).tril(), persistent=False)
    model.table = torch.arange(900)
    return model


@pytest.mark.long
@pytest.mark.parametrize(("rank", "size"), [(0, 1), (1, 2), (2, 3), (7, 8)])
def test_values_do_not_depend_on_the_number_of_ranks(rank, size):
    assert_builds_alike(unusual_model, rank, size)
    task = load_task("gpt", {"layers": 2, "width": 32})
    assert_builds_alike(lambda: task.build_model(5), rank, size)


def test_a_plain_attribute_gets_its_values():
    assert torch.equal(DeferredModel(unusual_model).module.table, torch.arange(900))


def in_a_thread(layer, _):
    with ThreadPoolExecutor() as pool:
        pool.submit(nn.init.zeros_, layer.weight).result()


def ignoring_the_error(layer, _):
    try:
        layer.weight.detach().t_()
    except NotDeferrableError:
        return


def changing_a_source(layer, ordinary):
    layer.weight.detach().copy_(ordinary)
    ordinary.zero_()


@pytest.mark.parametrize(
    "change",
    [
        in_a_thread,
        ignoring_the_error,
        changing_a_source,
        lambda layer, _: layer.weight.detach().numpy(),
        lambda layer, _: layer.weight.tolist(),
        lambda layer, ordinary: setattr(layer.weight, "data", ordinary),
        lambda layer, _: setattr(layer, "hidden", [torch.ones(30, 30)]),
        lambda layer, _: layer.to("meta"),
    ],
)
def test_initialisation_that_cannot_be_recorded_raises(change):
    def build():
        change(layer := nn.Linear(30, 30), ordinary)
        return layer

    ordinary = torch.ones(30, 30)
    with pytest.raises((NotDeferrableError, RuntimeError)):
        DeferredModel(build)
    build()


def check_architecture(kind, folder, data):
    tiny_architecture(kind).bfloat16().save_pretrained(folder, max_shard_size="100KB")
    byte_tokenizer().save_pretrained(folder)
    for settings in MODES.values():
        task = load_task("hf", {"model": str(folder), "data": str(data), "context": 64, **settings})
        assert_builds_alike(lambda task=task: task.build_model(1), 1, 3)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["gemma3", "gpt2", "mixtral"])  # renamed keys; tied; experts that are stacked on load
def test_checkpoints_load_alike(kind, tmp_path, chat_file):
    check_architecture(kind, tmp_path / "base", chat_file())


@pytest.mark.soak
@pytest.mark.parametrize("kind", [kind for kind in CATALOGUE if kind != "rwkv"])
def test_every_architecture_loads_alike(kind, tmp_path, chat_file):
    check_architecture(kind, tmp_path / "base", chat_file())


@pytest.mark.soak
def test_an_initialisation_that_transposes_in_place_needs_the_ordinary_build(tmp_path, chat_file):
    with pytest.raises(UsageError, match=r"aten\.t_\.default is not supported"):
        check_architecture("rwkv", tmp_path / "base", chat_file())
