"""`isles doctor --device` on a machine without a GPU."""

import pytest

from isles.ops.cli.main import run


@pytest.mark.parametrize(
    ("flags", "code", "text"),
    [
        ("--device cpu", 0, "no GPU was checked"),
        ("--device cuda", 1, "finds none"),
        ("--device abacus", 2, "abacus"),
        ("--device cpu --run-dir run", 2, "cannot be combined"),
    ],
)
def test_it_needs_no_broker(flags, code, text, capsys, monkeypatch):
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("isles.ops.cli.doctor.examine_training", lambda *_: [])  # see test_doctor_training.py
    monkeypatch.delattr("isles.ops.cli.doctor.find_endpoint")
    assert run(["doctor", *flags.split()]) == code
    assert text in "".join(capsys.readouterr())
