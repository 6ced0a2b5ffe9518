"""A build of torch that counts a GPU but has no kernels for it is named as the cause."""

import json
import subprocess
import sys

import pytest
import torch

from isles.ops.cli.main import run
from isles.ops.hosts.bootstrap import PROBE
from isles.proto.errors import ConfigError
from isles.workers.learner.devices.selection import choose_device

NO_KERNEL = "CUDA error: no kernel image is available for execution on the device"
FAIL = f"import torch\ndef fail(*arguments, **options): raise RuntimeError({NO_KERNEL!r})\ntorch.ones = fail\n"


def fail_with(monkeypatch, error):
    def fail(*arguments, **options):
        raise error

    monkeypatch.setattr(torch, "ones", fail)


@pytest.mark.parametrize("name", ["auto", "cuda:0"])
def test_choosing_the_device_names_the_card_and_the_build(name, emulator, monkeypatch):
    emulator.configure(capability="7.0")
    fail_with(monkeypatch, RuntimeError(NO_KERNEL))
    with pytest.raises(
        ConfigError, match=r"torch \S+ has no kernels for cuda:0, .* capability 7\.0\. Use a newer card"
    ):
        choose_device(name)


def test_the_doctor_names_them_too(monkeypatch, capsys):
    fail_with(monkeypatch, RuntimeError(NO_KERNEL))
    assert run(["doctor", "--device", "cuda", "--json"]) != 0
    [finding] = json.loads(capsys.readouterr().out)["findings"]
    assert "has no kernels for cuda:0" in finding["text"]


def test_a_full_gpu_is_no_fault_of_the_build(monkeypatch):
    fail_with(monkeypatch, torch.OutOfMemoryError("CUDA out of memory"))
    assert choose_device("cuda:0") == torch.device("cuda", 0)


def test_the_probe_of_a_host_runs_a_kernel():
    output = subprocess.check_output([sys.executable, "-c", PROBE + FAIL + PROBE], text=True)
    count = f"gpus: {torch.cuda.device_count()}"
    cause = f"no kernels: torch {torch.__version__} has no kernels for the {torch.cuda.get_device_name()}"
    assert output.splitlines()[:2] == [count, count]
    assert cause in output.splitlines()[2:]
