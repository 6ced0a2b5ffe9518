"""GPUs that admit one process, and virtual GPUs that refuse expandable segments."""

import os

import pytest
import torch
from integration.conftest import small_run, small_runs  # noqa: F401 - fixtures

from isles.proto.observability.logs import ListLogger
from isles.workers.learner import private_names
from isles.workers.learner.devices.selection import choose_device
from isles.workers.learner.settings import EVALUATOR_DEVICE_VARIABLE, WORKER_DEVICES_VARIABLE
from isles.workers.trainer.training.device_memory import measure_device
from isles.workers.trainer.training.evaluator_model import choose_evaluator_device


@pytest.fixture
def exclusive_driver(emulator, tmp_path, monkeypatch):
    """An nvidia-smi that reports the mode EXCLUSIVE_PROCESS for both GPUs, to this process and its children."""
    (program := tmp_path / "driver" / "nvidia-smi").parent.mkdir()
    program.write_text("#!/bin/sh\necho GPU-e0-1, Exclusive_Process\necho GPU-e0-0, Exclusive_Process\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent), prepend=os.pathsep)
    return program


@pytest.mark.parametrize(
    ("name", "workers", "expected"),
    [
        ("auto", "auto", "cpu"),
        ("cuda:1", "auto,auto", "cpu"),
        ("cuda:1", "auto", "cuda:1"),
        ("auto", "cpu", "cuda:0"),
        ("auto", "", "cpu"),
        ("cuda:0", "", "cuda:0"),
    ],
)
def test_the_evaluator_takes_an_exclusive_gpu_only_if_no_worker_is_expected(
    exclusive_driver, monkeypatch, name, workers, expected
):
    contexts, logger = [], ListLogger()
    monkeypatch.setenv(WORKER_DEVICES_VARIABLE, workers)
    monkeypatch.setattr(torch.cuda, "set_device", contexts.append)
    assert choose_evaluator_device(name, logger) == torch.device(expected)
    assert bool(contexts) == (expected != "cpu")


def test_a_worker_leaves_no_room_for_the_evaluator_on_an_exclusive_gpu(exclusive_driver):
    variables = {WORKER_DEVICES_VARIABLE: "cuda:0", EVALUATOR_DEVICE_VARIABLE: "cuda:0"}
    assert not measure_device(torch.device("cuda:0"), variables).has_evaluator
    exclusive_driver.write_text("#!/bin/sh\necho GPU-e0-1, Exclusive_Process\necho GPU-e0-0, Default\n")
    assert measure_device(torch.device("cuda:0"), variables).has_evaluator


@pytest.mark.parametrize(("owner", "function"), [(torch.cuda, "set_device"), (torch, "ones")])
def test_the_evaluator_leaves_a_gpu_that_refuses_it(monkeypatch, owner, function):
    def refuse(*arguments, **options):
        raise RuntimeError("CUDA error: CUDA-capable device(s) is/are busy or unavailable")

    monkeypatch.setattr(owner, function, refuse)
    assert choose_evaluator_device("cuda:0", ListLogger()) == torch.device("cpu")


@pytest.mark.timeout(300)
def test_a_run_on_an_exclusive_gpu_validates_on_the_cpu_with_a_notice(exclusive_driver, small_run):  # noqa: F811
    summary = small_run.finish(small_run.start("--workers=us=1", "--device=cuda:0", "--tokens=3k"))
    devices = {
        name: {event["device"] for event in small_run.events(name) if event["event"] == "device.selected"}
        for name in ("us-0", "evaluator")
    }
    assert devices == {"us-0": {"cuda:0"}, "evaluator": {"cpu"}}
    assert small_run.count("evaluator", "evaluator.moved") == 1
    assert summary["val_loss_last"] < summary["val_loss_first"]
    assert not summary["warnings"]


@pytest.mark.parametrize(
    ("error", "is_dropped"), [("CUDA driver error: operation not supported", True), ("CUDA out of memory", False)]
)
def test_a_gpu_that_refuses_expandable_segments_runs_without_them(emulator, monkeypatch, error, is_dropped):
    settings, ones = ["max_split_size_mb:64,expandable_segments:True"], torch.ones

    def allocate(*arguments, **options):
        if "expandable_segments:True" in settings[-1]:
            raise RuntimeError(error)
        return ones(*arguments, **options)

    configure = private_names.set_allocator_settings
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", settings[0])
    monkeypatch.setattr(torch, "ones", allocate)
    monkeypatch.setitem(vars(private_names), "set_allocator_settings", settings.append)
    assert choose_device("cuda:0") == torch.device("cuda:0")
    assert settings[1:] == ["max_split_size_mb:64,expandable_segments:False"] * is_dropped
    assert os.environ["PYTORCH_CUDA_ALLOC_CONF"] == settings[-1]
    configure("expandable_segments:False")  # this release of torch has the function and accepts the text
