"""A compiled model takes the steps of the plain one, and stops compiling when shapes keep changing."""

import json
import logging
import random

import pytest
import torch
from torch._dynamo.backends.debugging import aot_eager, eager

from isles.proto.errors import ConfigError
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training import compilation
from isles.workers.trainer.training.memory_plan import MemoryPlan
from isles.workers.trainer.training.step import InnerStep

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:The .grad attribute", "ignore:.*not be instantiated"),
]
NUM_STEPS = 20


@pytest.fixture(autouse=True)
def no_trace_log(monkeypatch):
    monkeypatch.setattr(
        "torch._logging._internal.trace_log", logging.getLogger("unused")
    )  # pytest's handler enables it


@pytest.fixture
def graphs(request, monkeypatch):
    """Lists the compiled graphs. No code is generated; soak tests also trace the backward pass, as inductor does."""
    found, backend = [], aot_eager if request.node.get_closest_marker("soak") else eager
    monkeypatch.setattr(compilation, "BACKEND", lambda graph, inputs: found.append(graph) or backend(graph, inputs))
    return found


def train(task, plan=None, after_step=lambda: None, **worker):
    """Return the losses and gradient norms of some steps, and the weights after them."""
    model = task.build_model(1).train()
    optimizer = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], lr=0.05)
    step, stream = InnerStep(task, model, optimizer, WorkerSettings(**worker), plan), task.batches({}, 1)
    stream.seek(0)
    results = [(step.run(stream), after_step())[0] for _ in range(NUM_STEPS)]
    return torch.tensor([(one.loss, one.gradient_norm) for one in results]), model.state_dict()


def compare(task, plan=None, graphs=(), tolerance=1e-4, **worker):
    """Return the number of graphs after each step."""
    counts = []
    found = train(task, plan, lambda: counts.append(len(graphs)), torch_compile=True, **worker)
    torch.testing.assert_close(found, train(task, plan, **worker), rtol=tolerance, atol=tolerance)
    return counts


def test_all_blocks_of_the_gpt_share_one_graph(graphs):
    task = load_task("gpt", {"layers": 3, "width": 8, "heads": 1, "context": 8})
    assert compare(task, graphs=graphs, micro_batch_size=2) == [2] * NUM_STEPS  # with the check of the compiler


def test_a_change_of_mode_keeps_every_unit_compiled(tiny_model, chat_file):
    model = load_task("hf", {"model": str(tiny_model()), "data": str(chat_file())}).build_model(1)
    assert "Compiling 8 parts" in compilation.compile_blocks(model, can_checkpoint=True)
    model.train().eval().train()
    assert sum("forward" in vars(module) for module in model.modules()) == 8


@pytest.fixture
def chats(tmp_path):
    """Chats of such unequal lengths that packed rows hold one to six of them."""
    generator, path = random.Random(0), tmp_path / "unequal.jsonl"
    replies = ("x" * generator.choice([1, 5, 20, 60]) * generator.randint(1, 3) for _ in range(100))
    path.write_text("".join(json.dumps({"instruction": "Go", "output": reply}) + "\n" for reply in replies))
    return str(path)


LORA = {"lora_rank": 2, "dtype": "bf16"}
NO_DROPOUT = {"attn_pdrop": 0, "embd_pdrop": 0, "resid_pdrop": 0}


@pytest.mark.parametrize(
    ("kind", "changes", "settings", "checkpointing"),
    [
        pytest.param("llama", {}, LORA, True, marks=pytest.mark.long),
        pytest.param("llama", {}, {}, False, marks=pytest.mark.soak),
        pytest.param("gpt2", NO_DROPOUT, LORA, False, marks=pytest.mark.soak),
        pytest.param("gemma2", {"head_dim": 16}, {}, True, marks=pytest.mark.soak),
        pytest.param("mistral", {"sliding_window": 60}, {"lora_rank": 2}, True, marks=pytest.mark.soak),
        pytest.param("mixtral", {"router_aux_loss_coef": 1.0}, {}, True, marks=pytest.mark.soak),
        pytest.param("mixtral", {}, LORA, False, marks=pytest.mark.soak),
    ],
)
def test_chats_of_any_length_need_few_graphs(tiny_model, chats, graphs, kind, changes, settings, checkpointing):
    model = str(tiny_model(kind, **changes))
    # With this version's split and order, every kind of batch occurs in the first half of the steps.
    task = load_task("hf", {"model": model, "data": chats, "data_version": 5, "batch_size": 6, **settings})
    counts = compare(task, MemoryPlan(2, task.example_tokens_max, checkpointing), graphs)
    assert 1 < counts[NUM_STEPS // 2] == counts[-1] < compilation.VARIANTS_MAX


@pytest.mark.soak
def test_an_image_classifier(tiny_model, image_folder, graphs):
    task = load_task("hf", {"model": str(tiny_model("vit")), "data": str(image_folder(count=4)), "lora_rank": 2})
    assert compare(task, graphs=graphs)[-1] > 1


@pytest.mark.soak
def test_4_bit_weights_under_autocast(tiny_model, chats, graphs):
    model = str(tiny_model(hidden_size=64))
    task = load_task("hf", {"model": model, "data": chats, "batch_size": 2, "load_in_4bit": True, **LORA})
    assert compare(task, graphs=graphs, tolerance=2e-2, precision="bf16")[-1] > 1


@pytest.mark.soak
def test_inductor_takes_the_same_steps(tiny_model, chats):
    task = load_task("hf", {"model": str(tiny_model()), "data": chats, "batch_size": 6, **LORA})
    compare(task, MemoryPlan(2, task.example_tokens_max, checkpointing=True), tolerance=1e-3)


def test_a_missing_compiler_is_reported_before_training(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    with (
        torch._inductor.config.patch({"cpp.cxx": ("no-such-compiler",), "fx_graph_cache": False}),
        pytest.raises(ConfigError, match=r"No working C\+\+ compiler.*Install a C\+\+ compiler"),
    ):
        compilation.check_compiler(torch.device("cpu"))


def test_a_model_that_does_not_compile_names_the_flag(monkeypatch):
    monkeypatch.setattr(compilation, "BACKEND", lambda graph, inputs: graph if len(inputs) == 1 else 1 / 0)
    with pytest.raises(ConfigError, match=r"--torch-compile cannot compile this model: .*division by zero"):
        train(load_task("gpt", {"layers": 1, "width": 8, "heads": 1, "context": 8}), torch_compile=True)


def test_a_custom_task_is_refused():
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ConfigError, match="needs a built-in task"):
        InnerStep(object(), model, torch.optim.SGD(model.parameters()), WorkerSettings(torch_compile=True))
