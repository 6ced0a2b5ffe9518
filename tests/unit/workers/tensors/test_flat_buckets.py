"""How a fragment is divided for those who go through it piece by piece."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from isles.proto.manifest import Manifest
from isles.proto.run_record import ApplyRule
from isles.workers.tensors.flat import FlatModel
from isles.workers.tensors.inspection import describe

RULES: tuple[ApplyRule, ...] = ("rebase", "overwrite", "blend", "hybrid")


def make_model(dtype: torch.dtype) -> nn.Module:
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 3), nn.BatchNorm1d(3), nn.Linear(3, 2)).to(dtype)
    model.register_parameter("empty", nn.Parameter(torch.empty(0, dtype=dtype)))
    return model


def make_flat(model: nn.Module) -> FlatModel:
    tensors = describe(model)
    return FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 1))


@pytest.mark.parametrize("piece_values", [1, 8, 30])
def test_pieces_are_whole_tensors_and_cover_a_fragment_once(piece_values: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("isles.workers.tensors.flat.PIECE_VALUES", piece_values)
    model = make_model(torch.float32)
    flat, tensors = make_flat(model), describe(model)
    manifest = Manifest.build(tensors.specs, tensors.aliases, 1)
    for fragment, count in enumerate(flat.num_values):
        pieces = flat.pieces(fragment)
        ends = [0, *(piece.values.stop for piece in pieces)]
        assert [piece.values.start for piece in pieces] == ends[:-1]
        assert ends[-1] == count
        assert set(ends[1:]) <= {one.stop for one in manifest.slices(fragment)}
        assert all(piece.values.stop - piece.values.start >= piece_values for piece in pieces[:-1])
        found = torch.cat([flat.gather_piece(piece) for piece in pieces])
        assert torch.equal(found, flat.gather(fragment))
