"""Check each row of the tensor tables in the reference against the code."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn

from isles.proto.errors import ManifestError
from isles.workers.learner.tensors.inspection import describe

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/tensors.md"


class ModuleWithTensor(nn.Module):
    """A module with one more tensor, named `one`."""

    def __init__(self, one: torch.Tensor, *, is_persistent: bool = True) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(3))
        if isinstance(one, nn.Parameter):
            self.one = one
        else:
            self.register_buffer("one", one, persistent=is_persistent)


def parameter(values: torch.Tensor, *, is_frozen: bool = False) -> ModuleWithTensor:
    return ModuleWithTensor(nn.Parameter(values, requires_grad=not is_frozen))


def shared(start: int, *, is_frozen: bool = False) -> nn.Module:
    model = parameter(torch.ones(2))
    model.weight = nn.Parameter(model.one.data[start:], requires_grad=not is_frozen)
    return model


def embedding(kind: type[nn.Embedding | nn.EmbeddingBag]) -> nn.Module:
    return nn.ModuleDict({"one": kind(3, 2)})


def norm_with(one: torch.Tensor) -> nn.Module:
    norm = nn.BatchNorm1d(2)
    norm.register_buffer("one", one)
    return norm


KINDS: dict[str, list[nn.Module]] = {
    "trainable parameter": [parameter(torch.ones(2)), parameter(torch.tensor(1.0)), parameter(torch.ones(2, 3).t())],
    "trainable parameter of an `nn.Embedding` or `nn.EmbeddingBag`": [
        embedding(nn.Embedding),
        embedding(nn.EmbeddingBag),
    ],
    "trainable parameter without values": [parameter(torch.ones(0, 3))],
    "frozen parameter": [parameter(torch.ones(2), is_frozen=True), parameter(torch.tensor([1, 2]), is_frozen=True)],
    "statistic of torch's `BatchNorm`": [norm_with(torch.ones(2))],
    "counter of torch's `BatchNorm`": [norm_with(torch.tensor(1))],
    "other buffer of finite floats": [ModuleWithTensor(torch.ones(2)), ModuleWithTensor(torch.ones(2).bfloat16())],
    "buffer of integers, booleans or complex numbers, or with NaN or infinity at the start": [
        ModuleWithTensor(torch.tensor(1)),
        ModuleWithTensor(torch.tensor([1.0, torch.inf])),
        ModuleWithTensor(torch.tensor(True)),
        ModuleWithTensor(torch.ones(2, dtype=torch.complex64)),
    ],
    "such a buffer that is [very large](#buffers)": [ModuleWithTensor(torch.zeros(4_200_000, dtype=torch.bool))],
    "buffer that is sparse, a wrapper tensor or of a rare type, such as `complex128`": [
        ModuleWithTensor(torch.ones(2, 2).to_sparse()),
        ModuleWithTensor(torch.ones(2, dtype=torch.complex128)),
    ],
    "buffer that is not persistent": [ModuleWithTensor(torch.ones(2), is_persistent=False)],
}

REFUSED: dict[str, list[Callable[[], nn.Module]]] = {
    "a parameter or buffer on the `meta` device, or of a lazy module": [
        lambda: nn.Linear(2, 2, device="meta"),
        lambda: ModuleWithTensor(torch.ones(2, device="meta")),
        lambda: nn.LazyLinear(2),
    ],
    "a trainable parameter of complex numbers": [lambda: parameter(torch.ones(2, dtype=torch.complex64))],
    "a trainable parameter of 8 bits": [lambda: parameter(torch.ones(2).to(torch.float8_e5m2))],
    "a sparse parameter": [lambda: parameter(torch.ones(2, 2).to_sparse())],
    "a quantised parameter": [],
    "an expanded trainable parameter": [lambda: parameter(torch.ones(1).expand(2))],
    "parameters that overlap without being the same": [lambda: shared(1)],
    "a frozen and a trainable parameter that are the same": [lambda: shared(0, is_frozen=True)],
}
"""Creating a quantised tensor raises a deprecation warning, so the unit tests cover that row."""


def rows(heading: str) -> list[list[str]]:
    """Return the cells of the table whose first column is `heading`."""
    text = PAGE.read_text(encoding="utf-8")
    table = re.search(rf"^\| {heading} \|.*?\n((?:\|.*\n)+)", text, re.MULTILINE)
    assert table is not None
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in table[1].splitlines()[1:]]


def test_documented_tensor_roles_match_code() -> None:
    table = rows("Tensor")
    assert [kind for kind, *_ in table] == list(KINDS)
    for kind, role, _ in table:
        for model in KINDS[kind]:
            roles = {spec.name.removesuffix(".weight"): spec.role for spec in describe(model).specs}
            assert roles.get("one", "") == role.strip("`"), kind


def test_unsupported_tensors_raise_documented_errors() -> None:
    table = rows("Refused")
    assert [kind for kind, *_ in table] == list(REFUSED)
    for kind, message in table:
        for build in REFUSED[kind]:
            with pytest.raises(ManifestError, match=re.escape(message.strip("`"))):
                describe(build())
