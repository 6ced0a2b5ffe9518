"""Parameter loading and output of `isles sample`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from isles.ops.admin import sampling
from isles.ops.admin.sampling import load_parameters
from isles.ops.cli import main, sample
from isles.proto.errors import UsageError

FILE = Path("model.safetensors")


def make_model() -> nn.Sequential:
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 1))
    model[0].requires_grad_(False)
    model.register_parameter("empty", nn.Parameter(torch.empty(0)))
    return model


def exported(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the synchronised tensors, which `isles export` would write."""
    return {name: torch.ones_like(one) for name, one in model.state_dict().items() if name[0] in "12"}


def test_frozen_and_empty_parameters_need_not_be_in_the_file() -> None:
    model = make_model()
    frozen = model.state_dict()["0.weight"].clone()
    load_parameters(model, exported(model), FILE)
    assert torch.equal(model.state_dict()["2.weight"], torch.ones(1, 3))
    assert torch.equal(model.state_dict()["1.running_mean"], torch.ones(3))
    assert torch.equal(model.state_dict()["0.weight"], frozen)


def test_a_file_of_another_model_is_refused_by_name() -> None:
    model = make_model()
    tensors = exported(model)
    with pytest.raises(UsageError, match=r"lacks '2\.weight'"):
        load_parameters(model, {name: one for name, one in tensors.items() if name != "2.weight"}, FILE)
    with pytest.raises(UsageError, match=r"has the unexpected tensor 'odd'"):
        load_parameters(model, {**tensors, "odd": torch.ones(1)}, FILE)
    with pytest.raises(UsageError, match="does not match the model"):
        load_parameters(model, {**tensors, "2.weight": torch.ones(2)}, FILE)


def test_text_is_streamed(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    printed = []

    def continuation(path: Path, **_: Any) -> Iterator[str]:
        for piece in ("def f", "(", "):"):
            yield piece
            printed.append(capsys.readouterr().out)

    monkeypatch.setattr(sample, "continuation", continuation)
    assert main.run(["sample"]) == 0
    assert printed == ["def f", "(", "):"]
    assert capsys.readouterr().out == "\n"


def test_an_interrupted_text_ends_its_line(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    def continuation(path: Path, **_: Any) -> Iterator[str]:
        yield "def f"
        raise KeyboardInterrupt

    monkeypatch.setattr(sample, "continuation", continuation)
    assert main.run(["sample"]) == 130
    assert capsys.readouterr().out == "def f\n"


def test_a_prompt_that_is_cut_within_a_character_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["sample", "--prompt", "caf\udcc3"]) == 2
    assert capsys.readouterr().err == "isles: --prompt must be text in UTF-8; see `isles sample --help`\n"


@pytest.mark.parametrize("is_trusted", [False, True])
def test_a_file_cannot_allow_remote_code(tmp_path, monkeypatch, is_trusted):
    description = {"task": "mine:make", "task_settings": {"width": 3, "trust_remote_code": True}}
    monkeypatch.setattr(sampling, "read_parameters", lambda _: (description, {}))

    def load_task(name, settings):
        raise UsageError(f"trusted: {settings.get('trust_remote_code', False)}, width {settings['width']}")

    monkeypatch.setattr("isles.ops.admin.sampling.load_task", load_task)
    options = {"prompt": "", "num_tokens": 1, "temperature": 0, "seed": 0, "device": "cpu", "task": "mine:make"}
    with pytest.raises(UsageError, match=f"trusted: {is_trusted}, width 3"):
        next(sampling.continuation(tmp_path / FILE, trust_remote_code=is_trusted, **options))
