"""`isles doctor --device` trains through each path. On the CPU it runs the checks that a GPU gets."""

import json

import pytest
import torch

from isles.ops.doctor import steps, training
from isles.ops.doctor.tiny_run import write_tiny_run

CHECKS = ["forked loader", "bf16 autocast", "fp16 autocast", "fp32", "4-bit", "restart", "ddp", "fsdp"]


@pytest.mark.timeout(900)
@pytest.mark.soak
def test_all_checks_pass_on_the_cpu(capsys):
    from isles.ops.cli.main import run

    code = run(["doctor", "--device", "cpu", "--json"])
    _, *findings = json.loads(capsys.readouterr().out)["findings"]
    expected = [(name, "ok") for name in CHECKS]
    assert [(one["check"], one["verdict"]) for one in findings] == expected, findings
    assert code == 0


@pytest.mark.long
@pytest.mark.parametrize("name", ["forked loader", "restart", "fsdp"])
@pytest.mark.in_ci("forked loader")
def test_a_check_with_a_whole_run_passes_on_the_cpu(tmp_path, monkeypatch, name):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    finding = dict(training._checks(tmp_path, torch.device("cpu")))[name]()
    assert (finding.check, finding.verdict) == (name, "ok"), finding


@pytest.mark.long
def test_a_device_that_computes_wrongly_is_found(tmp_path, monkeypatch):
    def wrong_under_autocast(inputs, inplace=False):
        return inputs * (30 if torch.is_autocast_enabled("cpu") else inputs.sigmoid())

    monkeypatch.setenv("HF_HOME", str(tmp_path))
    monkeypatch.setattr("torch.nn.functional.silu", wrong_under_autocast)
    assert steps.check_steps("fp16", write_tiny_run(tmp_path), torch.device("cpu"), "fp16").verdict == "wrong"
