"""What a worker's container tells it about the other processes on its device."""

import os
from contextlib import ExitStack

import pytest
import torch
import torch._dynamo  # before a test pretends to have GPUs
from unit.ops.compose.test_container import twelve_core_container  # noqa: F401 - fixture

from isles.ops.compose.container import main
from isles.ops.compose.flags import parse_flags
from isles.ops.compose.slots import Slots
from isles.workers.trainer.training.device_memory import neighbours


@pytest.mark.parametrize(
    ("flags", "variables", "running", "expected"),
    [
        ("", {}, [], [(2, True)]),
        ("", {}, [], [(1, False), (1, False), (0, True)]),
        ("", {"REPLICAS": "2 1"}, [], [(2, False), (1, True)]),
        ("", {}, ["", ""], [(2, True), (1, False)]),  # the evaluator does not know of --scale
        ("", {"ISLES_EVALUATOR__DEVICE": "cpu"}, [], [(2, False)]),
        ("--device cuda:1", {}, [], [(0, False), (2, True)]),
        ("--set worker.eu.device=cpu", {}, [], [(1, True), (0, False)]),
        ("--set worker.eu.device=CUDA:1", {}, ["cuda:1"], [(1, True), (1, False)]),
        ("", {}, ["cpu"], [(1, True)]),  # from an override file
    ],
)
def test_a_worker_knows_who_is_on_each_gpu(flags, variables, running, expected, tmp_path, monkeypatch):
    os.environ.update(variables, ISLES_WORKER__DEVICE="cuda")
    parse_flags(flags, {"us": 1, "eu": 1}).share_of("worker-us").write(tmp_path)
    os.environ.pop("ISLES_EVALUATOR__DEVICE", None)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(expected))
    with ExitStack() as others:
        for device in running:
            others.enter_context(Slots(tmp_path / device).hold())
        main(["worker"])
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert [neighbours(torch.device("cuda", n), os.environ) for n in range(len(expected))] == expected
    assert int(os.environ["LOCAL_RANK"]) == running.count("")


@pytest.mark.parametrize(("device", "num_gpus"), [("cpu", 1), ("auto", 0)])
def test_a_worker_on_the_cpu_plans_with_all_of_its_containers_memory(device, num_gpus, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: num_gpus)
    os.environ["ISLES_WORKER__DEVICE"] = device
    main(["worker"])
    assert neighbours(torch.device("cpu"), os.environ)[0] == 0
