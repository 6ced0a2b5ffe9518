"""The doctor tries a Triton kernel. The GPU and the compiler are mocked."""

from unittest.mock import Mock

import pytest
import torch

from isles.ops.doctor import training


@pytest.mark.parametrize(
    ("error", "verdict", "text"), [(None, "ok", "ran a kernel"), (RuntimeError("gcc failed"), "warning", "gcc failed")]
)
def test_a_kernel_that_does_not_compile_is_a_warning_that_names_the_headers(monkeypatch, error, verdict, text):
    monkeypatch.setattr(training, "find_spec", lambda name: name == "triton")
    monkeypatch.setattr(training, "check_forked_loader", Mock())
    monkeypatch.setattr(torch, "ones", Mock())
    monkeypatch.setattr(torch, "compile", Mock(return_value=Mock(side_effect=error)))
    finding = training.examine_training(torch.device("cuda"))[0]
    assert (finding.check, finding.verdict) == ("Triton", verdict)
    assert text in finding.text
    assert ("Python.h" in finding.advice) == bool(error)
