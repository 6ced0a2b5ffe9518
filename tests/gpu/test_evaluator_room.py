"""The evaluator and a worker share a GPU: where the model goes, what is uploaded, and running out of memory."""

from threading import Event

import pytest
import torch

from isles.proto.observability.logs import ListLogger
from isles.workers.learner.devices.selection import choose_device
from isles.workers.learner.settings import EvaluatorSettings, WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training import evaluator_model
from isles.workers.trainer.training.memory_fit import MemoryFit
from isles.workers.trainer.training.parallel.ranks import SINGLE
from isles.workers.trainer.training.step import InnerStep


@pytest.fixture
def task_of(tiny_model, chat_file):
    data, held_out = chat_file(range(40, 80)), chat_file(name="held-out.jsonl")
    files = {"model": str(tiny_model(dtype=torch.bfloat16)), "data": str(data), "eval_data": str(held_out)}
    return lambda **settings: load_task("hf", files | {"lora_rank": 4} | settings)


def load(task, logger=None, **settings):
    arguments = EvaluatorSettings(**settings), choose_device("cuda"), logger or ListLogger(), Event()
    return evaluator_model.load_model(task, 1, *arguments).eval()


def count_passes(task, model, tokens_max):
    """Return the validation loss and the number of its forward passes, if memory holds `tokens_max`."""

    def count(_module, inputs):
        if inputs[0].numel() > tokens_max:
            raise torch.OutOfMemoryError("CUDA out of memory.")
        passes.append(1)

    task.step.abilities(model)
    passes = []
    with model.get_input_embeddings().register_forward_pre_hook(count):
        return task.validation_loss(model), len(passes)


def test_an_offloaded_validation_fills_its_passes_as_far_as_memory_allows(task_of):
    task = task_of()
    expected, model = task.validation_loss(task.build_model(1).eval()), load(task, offload=True)
    assert count_passes(task, model, 2048) == (pytest.approx(expected, rel=1e-5), 2)
    with pytest.raises(torch.OutOfMemoryError):
        count_passes(task, model, 10)
    assert count_passes(task, model, 4096) == (pytest.approx(expected, rel=1e-5), 1)


def test_an_offloaded_model_is_quantised_on_the_gpu(task_of, monkeypatch):
    task = task_of(load_in_4bit=True)
    resident = load(task, offload=False)
    from bitsandbytes import functional

    quantise, devices = functional.quantize_4bit, set()
    monkeypatch.setattr(
        functional, "quantize_4bit", lambda x, **more: devices.add(x.device.type) or quantise(x, **more)
    )
    offloaded = load(task, offload=True)
    assert devices == {"cuda"}
    assert {weight.device.type for weight in offloaded.parameters() if weight.dtype == torch.uint8} == {"cpu"}
    assert task.validation_loss(offloaded) == task.validation_loss(resident)


def test_a_model_that_does_not_fit_after_all_is_offloaded_and_loaded_again(task_of, monkeypatch):
    def fail(*_):
        raise torch.OutOfMemoryError("CUDA out of memory.")

    def offload(*arguments):
        attempt = attempts.pop()
        attempt(*arguments)

    attempts, logger = [evaluator_model.offload_blocks, fail], ListLogger()
    task = task_of()
    real = task.build_on
    monkeypatch.setattr(task, "build_on", lambda seed, device: (fail if device.type == "cuda" else real)(seed, device))
    monkeypatch.setattr(evaluator_model, "offload_blocks", offload)
    monkeypatch.setattr(evaluator_model, "RETRY_SECONDS", 0)
    assert {weight.device.type for weight in load(task, logger).parameters()} == {"cpu", "cuda"}
    assert logger.events() == ["validation.retried"] * 2


def test_a_worker_takes_the_evaluator_s_room_only_as_a_last_resort(emulator, task_of, monkeypatch):
    task, device, logger, limits = task_of(), choose_device("cuda"), ListLogger(), []
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", lambda fraction, _: limits.append(fraction))
    fit = MemoryFit(WorkerSettings(), device, SINGLE, None, logger)
    fit.choose(task)
    assert 1.2e9 < (1 - limits[0]) * (24 << 30) < 1.3e9  # two contexts and the evaluator's tensors

    def need_all(*_):
        if limits[-1] < 1:
            raise torch.OutOfMemoryError("CUDA out of memory.")

    model = task.build_on(1, device).train()
    step = InnerStep(
        task, model, task.make_optimizer(model), WorkerSettings(), fit.plan, fit.on_exceeded, fit.give_up_share
    )
    model.get_input_embeddings().register_forward_hook(need_all)
    assert step.run(task.batches(dict.fromkeys(range(8), 0), 1)).is_applied
    assert logger.events().count("memory.exceeded") == 4  # halved twice, checkpointed, and then given the room
    assert not fit.give_up_share()
