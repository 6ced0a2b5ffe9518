"""A worker fits itself to its memory: the estimate, the choice, the refusal, and the retry after running out."""

import json
import weakref
from dataclasses import replace
from functools import cache, partial
from unittest.mock import Mock

import pytest
import torch
import transformers
from torch.profiler import ProfilerActivity, profile

from isles.ops.cli.main import run
from isles.proto.errors import ConfigError, OutOfMemoryError, RestartError
from isles.proto.observability.logs import make_logger
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.learner.devices import room
from isles.workers.learner.settings import EvaluatorSettings, WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training import device_memory, evaluator_model, memory_plan
from isles.workers.trainer.training.device_memory import CONTEXT_BYTES, DeviceMemory, neighbours
from isles.workers.trainer.training.memory_estimate import MemoryEstimator, StepShape
from isles.workers.trainer.training.memory_fit import MemoryFit, make_planner
from isles.workers.trainer.training.memory_plan import MemoryPlan, MemoryPlanner
from isles.workers.trainer.training.parallel.ranks import SINGLE, Ranks
from isles.workers.trainer.training.precision import autocast
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from isles.workers.trainer.training.step import InnerStep
from isles.workers.trainer.training.tensor_memory import TensorMemory

pytestmark = pytest.mark.slow
GIB = 2**30
CPU = torch.device("cpu")
LLAMA_8B = {
    "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32,
    "num_key_value_heads": 8, "vocab_size": 128256, "max_position_embeddings": 8192, "dtype": "bfloat16",
}  # fmt: skip
SMALL = {
    "hidden_size": 128,
    "intermediate_size": 384,
    "num_hidden_layers": 6,
    "vocab_size": 2000,
    "dtype": torch.bfloat16,
}


@pytest.fixture
def llama_8b(tmp_path):
    transformers.LlamaConfig(**LLAMA_8B).save_pretrained(tmp_path / "8b")
    return str(tmp_path / "8b")


@pytest.fixture
def text_file(tmp_path):
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 200)
    return str(tmp_path / "text.txt")


def stream_of(task):
    return task.batches(dict.fromkeys(range(len(task.data.train)), 0), seed=1)


def measured_peak(task, plan, precision):
    """Measure the peak tensor bytes of a real second step with the profiler."""
    model = task.build_model(1).train()
    optimizer, stream = task.make_optimizer(model), stream_of(task)
    step = InnerStep(task, model, optimizer, WorkerSettings(precision=precision), plan)
    step.run(stream)
    held = [
        *model.state_dict(keep_vars=True).values(),
        *(one for state in optimizer.state.values() for one in state.values()),
    ]
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiler:
        step.run(stream)
    events = sorted(
        (one.start_ns(), one.nbytes()) for one in profiler.profiler.kineto_results.events() if one.name() == "[memory]"
    )
    allocated = torch.tensor([size for _, size in events]).cumsum(0).max()
    return int(allocated) + sum({one.data_ptr(): one.nbytes for one in held if torch.is_tensor(one)}.values())


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "settings", "size", "checkpointing", "precision"),
    [
        pytest.param("llama", {"lora_rank": 8}, 4, False, "fp32", marks=pytest.mark.soak),
        pytest.param("llama", {"lora_rank": 8}, 1, True, "fp32", marks=pytest.mark.soak),
        pytest.param("llama", {"lora_rank": 8}, 1, False, "bf16", marks=pytest.mark.soak),
        ("llama", {"lora_rank": 8, "load_in_4bit": True}, 1, True, "fp32"),
        pytest.param("llama", {"lora_rank": 8, "load_in_4bit": True}, 4, False, "fp32", marks=pytest.mark.soak),
        pytest.param("llama", {}, 4, False, "fp32", marks=pytest.mark.soak),
        pytest.param("gpt2", {}, 2, True, "fp32", marks=pytest.mark.soak),
        ("mixtral", {}, 4, False, "fp32"),
    ],
)
def test_the_estimate_is_close_to_a_real_step(tiny_model, text_file, kind, settings, size, checkpointing, precision):
    task = load_task("hf", {"model": str(tiny_model(kind, **SMALL)), "data": text_file, **settings})
    estimate = MemoryEstimator(task, StepShape(precision)).step(size, checkpointing)
    assert not estimate.is_rough
    plan = MemoryPlan(size, task.example_tokens_max, checkpointing)
    assert estimate.peak == pytest.approx(measured_peak(task, plan, precision), rel=0.15)


@pytest.mark.soak
@pytest.mark.parametrize(("gibibytes", "flags"), [(24, []), (12, ["--load-in-4bit"])])
def test_an_8b_lora_run_fits_beside_its_evaluator(llama_8b, capsys, gibibytes, flags):
    assert run(["plan", "--model", llama_8b, "--lora-rank=16", f"--gpu-memory={gibibytes}GiB", "--json", *flags]) == 0
    found = json.loads(capsys.readouterr().out)
    gpu = found["gpu"]
    assert found["settings"]["parameters"] == 41_943_040
    assert gpu["gradient_checkpointing"]
    assert gpu["parts"]["evaluator"] > 2 * 2 * 4096 * 128256
    assert gpu["peak_bytes"] + gpu["parts"]["evaluator"] < gpu["total_bytes"] < 0.95 * gibibytes * GIB


@pytest.mark.long
@pytest.mark.parametrize("flags", [[], ["--sites=2", "--details"]])
def test_the_plan_for_a_gpu_answers_first_and_adds_the_sites_on_request(tiny_model, capsys, flags):
    assert run(["plan", f"--model={tiny_model()}", "--gpu-memory=24GiB", *flags]) == 0
    output = capsys.readouterr().out
    assert output.startswith("Training fits into a GPU of 24.0 GiB.\n")
    assert ("egress" in output.lower()) == bool(flags)


@pytest.mark.soak
def test_a_run_that_cannot_fit_is_refused_with_flags_that_fit(llama_8b, capsys):
    assert run(["plan", "--model", llama_8b, "--gpu-memory=12GiB", "--json"]) == 1
    assert (
        "It would fit with: --lora-rank 16 --load-in-4bit in a new run"
        in json.loads(capsys.readouterr().out)["gpu"]["text"]
    )


@pytest.mark.long
def test_a_card_that_fits_only_the_worker_goes_to_the_worker(llama_8b, monkeypatch):
    task, gpu = load_task("hf", {"model": llama_8b, "lora_rank": 16}), DeviceMemory.of_gpu(20 * GIB)
    planner = MemoryPlanner(task, StepShape("bf16"), gpu, memory_limit=40 * GIB)
    plan = planner.choose()
    assert planner.peak(plan) <= planner.budget < gpu.free
    assert (planner.evaluator_bytes, "evaluator.device" in planner.describe(plan)) == (0, True)
    monkeypatch.setattr(evaluator_model, "choose_precision", lambda *_: "bf16")
    monkeypatch.setattr(evaluator_model, "MemoryPlanner", lambda *_: planner)
    monkeypatch.setattr(evaluator_model, "measure_device", lambda _: gpu)
    assert evaluator_model.should_offload(task, EvaluatorSettings(), torch.device("cuda"))
    monkeypatch.setattr(evaluator_model, "measure_device", lambda _: replace(gpu, is_spare=True))
    assert not evaluator_model.should_offload(task, EvaluatorSettings(), torch.device("cuda"))
    monkeypatch.setattr(evaluator_model, "measure_device", lambda _: replace(gpu, is_busy=True))
    with pytest.raises(OutOfMemoryError, match=r"needs this GPU for itself.*--load-in-4bit"):
        evaluator_model.should_offload(task, EvaluatorSettings(), torch.device("cuda"))


@pytest.mark.parametrize(("hip_free", "free"), [(93, 82), (70, 70)])
def test_an_integrated_amd_gpu_has_no_more_free_memory_than_its_host(monkeypatch, hip_free, free):
    monkeypatch.setattr(torch.version, "hip", "7.2")
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: Mock(is_integrated=1))
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (hip_free * GIB, 120 * GIB))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 0)
    monkeypatch.setattr(room, "free_memory", lambda: Mock(available=82 * GIB))
    assert device_memory.measure_device(torch.device("cuda"), {}).free == free * GIB


@pytest.mark.parametrize(("is_integrated", "free", "is_busy"), [(1, 100 * GIB, False), (0, GIB, True)])
def test_the_page_cache_counts_as_free_only_on_an_integrated_gpu(monkeypatch, is_integrated, free, is_busy):
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: Mock(is_integrated=is_integrated))
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (GIB, 120 * GIB))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 0)
    monkeypatch.setattr(room, "free_memory", lambda: Mock(available=100 * GIB))
    memory = device_memory.measure_device(torch.device("cuda", 1), {})
    assert (memory.free, memory.is_busy, memory.is_integrated) == (free, is_busy, is_integrated)


@pytest.mark.parametrize("limit", [0, 2 * GIB])
def test_a_plan_for_an_integrated_gpu_leaves_room_for_the_host_copies(tiny_model, limit):
    task, gpu = load_task("hf", {"model": str(tiny_model())}), DeviceMemory.of_gpu(GIB, has_evaluator=False)
    discrete, integrated = (
        MemoryPlanner(task, StepShape("bf16"), replace(gpu, is_integrated=one), memory_limit=limit).budget
        for one in (False, True)
    )
    num_values = sum(one.numel() for one in task.build_meta_model().parameters())
    assert discrete - integrated == pytest.approx(20 * num_values * gpu.usable_fraction, abs=1)


@pytest.mark.parametrize("settings", [{"lora_rank": 16, "load_in_4bit": True}, {}])
def test_4_bits_are_advised_only_to_a_run_that_can_add_them(tiny_model, settings):
    task = load_task("hf", {"model": str(tiny_model()), **settings})
    text = MemoryPlanner(task, StepShape("bf16"), DeviceMemory.of_gpu(GIB)).no_room_text
    assert text.endswith("--set evaluator.device=cuda:N.")


@pytest.mark.soak
def test_every_kind_of_worker_leaves_room_for_a_model_that_fits_beside_it(tmp_path):
    transformers.LlamaConfig(**LLAMA_8B | {"num_hidden_layers": 3}).save_pretrained(tmp_path)
    gpu = DeviceMemory.of_gpu(24 * GIB)
    for batch_size, shape in [(4, StepShape("bf16")), (64, StepShape("bf16", 1, 2, "fsdp"))]:
        task = load_task("hf", {"model": str(tmp_path), "lora_rank": 16, "batch_size": batch_size})
        assert MemoryPlanner(task, shape, gpu).evaluator_bytes > 2 * 1.7e9  # all its bf16 weights
    assert MemoryPlanner(task, StepShape("bf16"), DeviceMemory.of_gpu(10 * GIB)).offloads_evaluator


def test_validation_under_autocast_keeps_no_cast_of_the_weights():
    model = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(8)))
    with torch.no_grad(), autocast("bf16", CPU), TensorMemory(model.parameters()) as memory:
        model(torch.ones(1, 64))
    assert memory.peak < 2 * 2 * 64 * 64


@pytest.mark.long
def test_memory_is_checked_before_weights_are_loaded(tiny_model, chat_file, tmp_path, capsys):
    own = {"model": str(tiny_model()), "data": str(chat_file())}
    task = load_task("hf", own)
    record = RunRecord(
        run="main", seed=1, sync=SyncSettings(), budget=Budget(tokens=1000), manifest_digest="0" * 64, manifest="",
        task="hf", task_settings=shared_task_settings(task), corpus_digest=task.corpus_digest,
    )  # fmt: skip
    (tmp_path / "llama-0" / "model.safetensors").unlink()
    fit = MemoryFit(WorkerSettings(memory_limit="100kB"), CPU, SINGLE, None, make_logger("worker", "w"))
    with pytest.raises(OutOfMemoryError, match=r"--memory-limit allows 0.1 MiB.* --memory-limit [\d.]+MiB"):
        make_task(record, "hf", own, fit.choose)
    flags = [f"--{name}={value}" for name, value in own.items()]
    assert run(["up", str(tmp_path / "run"), *flags, "--memory-limit=100kB"]) == OutOfMemoryError.exit_code
    assert "It would fit with" in capsys.readouterr().err


def test_a_model_with_ample_memory_is_traced_once(tiny_model, text_file, monkeypatch):
    traces = []
    monkeypatch.setattr(MemoryEstimator, "_run", lambda _, *arguments: traces.append(arguments[:2]) or 1000)
    fit = MemoryFit(WorkerSettings(), CPU, SINGLE, None, make_logger("worker", "w"))
    fit.choose(load_task("hf", {"model": str(tiny_model()), "data": text_file, "batch_size": 2}))
    assert traces == [(fit.plan.size, fit.plan.checkpointing)] == [(2, False)]


@pytest.mark.long
def test_less_memory_gives_smaller_micro_batches_and_then_checkpointing(tiny_model, text_file, monkeypatch):
    settings = {"model": str(tiny_model(**SMALL)), "data": text_file, "lora_rank": 8, "batch_size": 8}
    task, device = load_task("hf", settings), DeviceMemory("cpu", GIB, GIB)
    monkeypatch.setattr(memory_plan, "MemoryEstimator", cache(MemoryEstimator))  # trace each step of a task once
    estimator = memory_plan.MemoryEstimator(task, StepShape("fp32"))

    def chosen(limit, task=task, **options):
        planner = MemoryPlanner(task, StepShape("fp32"), device, memory_limit=limit, **options)
        plan = planner.choose()
        assert planner.peak(plan) <= (limit or GIB)
        return plan.size, plan.checkpointing

    assert chosen(0) == (8, False)
    assert chosen(estimator.step(4, False).peak - 1) == (3, False)
    tight = estimator.step(1, False).peak - 1
    assert chosen(tight)[1]
    assert chosen(0, micro_batch_size=3) == (3, False)
    assert chosen(0, load_task("hf", settings | {"gradient_checkpointing": True})) == (8, True)
    with pytest.raises(OutOfMemoryError, match="no --no-gradient-checkpointing"):
        chosen(tight, load_task("hf", settings | {"gradient_checkpointing": False}))
    with pytest.raises(OutOfMemoryError, match="no --micro-batch-size"):
        chosen(tight, micro_batch_size=8)


CUDA_FULL = partial(torch.OutOfMemoryError, "CUDA out of memory. Tried to allocate 2.00 GiB")
MIG_FULL = partial(RuntimeError, 'NVML_SUCCESS == r INTERNAL ASSERT FAILED at "CUDACachingAllocator.cpp":830')


def failing_step(task, fits, make_error=CUDA_FULL, **worker):
    """Return a step whose backward pass fails, half done, unless `fits(tokens, checkpointing)`."""
    model, plans, alive = task.build_model(1).train(), [], []

    def guard(_module, _inputs, hidden):
        def fail(_gradient):
            raise make_error()

        if hidden.requires_grad and not fits(hidden.shape[0] * hidden.shape[1], model.is_activation_checkpointing):
            assert not any(one() is not None for one in alive)  # the failed attempt's activations are freed
            alive.append(weakref.ref(hidden))
            hidden.register_hook(fail)

    model.model.layers[0].register_forward_hook(guard)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, InnerStep(task, model, optimizer, WorkerSettings(**worker), None, plans.append), plans


@pytest.mark.long
@pytest.mark.parametrize("make_error", [CUDA_FULL, MIG_FULL], ids=["cuda", "mig"])
def test_a_step_that_runs_out_of_memory_is_repeated_with_the_same_result(tiny_model, chat_file, make_error):
    task = load_task("hf", {"model": str(tiny_model()), "data": str(chat_file())})
    expected, step, _ = failing_step(task, lambda *_: True)
    wanted = step.run(stream_of(task))
    model, step, plans = failing_step(task, lambda _, checkpointing: checkpointing, make_error)
    found = step.run(stream := stream_of(task))
    assert [(plan.size, plan.checkpointing) for plan in plans] == [(2, False), (1, False), (1, True)]
    assert (found.tokens, found.loss) == (wanted.tokens, pytest.approx(wanted.loss))
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
    step.run(stream)
    assert len(plans) == 3


def test_explicit_flags_are_kept_even_if_memory_runs_out(tiny_model, chat_file):
    task = load_task("hf", {"model": str(tiny_model()), "data": str(chat_file()), "gradient_checkpointing": False})
    _, step, plans = failing_step(task, lambda tokens, _: tokens < 128, micro_batch_size=4)
    with pytest.raises(torch.OutOfMemoryError):
        step.run(stream_of(task))
    assert not plans


class TwoRanks(Ranks):
    def gather(self, *values):
        return torch.tensor([values, values], dtype=torch.float64)


def test_ranks_restart_with_the_leaner_plan_until_their_conditions_change(tmp_path):
    task, logger = load_task("gpt", {"batch_size": 8}), make_logger("worker", "w")

    def started(folder=tmp_path, **worker):
        fit = MemoryFit(WorkerSettings(parallel="ddp", **worker), CPU, TwoRanks(0, 2), folder, logger)
        fit.choose(task)
        return fit

    with pytest.raises(RestartError):
        (fit := started()).on_exceeded(fit.plan.leaner())
    assert (started().plan.size, started(precision="bf16").plan.size) == (4, 8)
    with pytest.raises(OutOfMemoryError, match="--micro-batch-size 4"):
        (fit := started(None)).on_exceeded(fit.plan.leaner())


@pytest.mark.long
def test_bitsandbytes_is_refused_under_fsdp():
    task = load_task("gpt", {"optimizer": "adamw_8bit"})
    with pytest.raises(ConfigError, match="adamw_8bit does not work with --parallel fsdp"):
        make_planner(task, WorkerSettings(), StepShape("fp32", 1, 2, "fsdp"), DeviceMemory.of_gpu(GIB))


@pytest.mark.parametrize(
    ("workers", "evaluator", "index", "expected"),
    [
        ("", "", 0, (0, True)),
        ("", "", 1, (0, False)),
        ("auto,auto", "auto", 0, (1, True)),
        ("auto,auto", "auto", 1, (1, False)),
        ("auto,auto,auto", "cpu", 0, (2, False)),
        ("cuda:1,cpu,cuda:1", "cuda:1", 1, (2, True)),
    ],
)
def test_a_worker_finds_the_other_users_of_its_gpu(monkeypatch, workers, evaluator, index, expected):
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    environment = {"LOCAL_WORKER_DEVICES": workers, "LOCAL_EVALUATOR_DEVICE": evaluator}
    assert neighbours(torch.device("cuda", index), environment) == expected


def test_the_shares_of_a_gpu_add_up():
    share = DeviceMemory.of_gpu(24 * GIB, num_workers=2).share(evaluator_bytes=2 * GIB)
    assert 2 * share + 2 * GIB + 3 * CONTEXT_BYTES == 24 * GIB


@pytest.mark.parametrize(
    ("text", "size"), [("24GiB", 24 * GIB), ("1.5 gb", 1_500_000_000), ("0", 0), ("24", None), ("big", None)]
)
def test_a_memory_limit_needs_its_unit(text, size):
    if size is None:
        with pytest.raises(ValueError, match="with a unit"):
            WorkerSettings(memory_limit=text)
    else:
        assert WorkerSettings(memory_limit=text).memory_limit == size
