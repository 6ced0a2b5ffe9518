"""Find special tokens that pre-training never saw, and train their embedding rows beside LoRA adapters.

Such tokens have almost equal or random rows, so no adapter inside the model can read or predict them.
"""

import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import safe_open
from torch import Tensor, nn
from torch.nn import functional

lazy from isles.workers.learner.private_names import TrainableTokensLayer

DISTANCE_MAX: Final = 0.1
"""A row is untrained if another is this close, relative to the median distance from the mean row. The chat tokens of
SmolLM2-135M have 0.02 to 0.03 in the base model and 0.17 to 0.20 after instruction tuning; words have over 0.5."""
CHANCE_DEVIATIONS: Final = 4.0
"""How far the length of a random row may be from the expected one, in standard deviations."""
CHANCE_MARGIN: Final = 1.5
"""The same for its highest cosine similarity with another row."""
ROWS_AT_A_TIME: Final = 4096


def untrained_tokens(
    files: Sequence[Path], vocab_size: int, candidates: Sequence[int], initial_std: float = 0.0
) -> list[int]:
    """Return the candidates whose row is untrained in the embeddings or the output head. Reads only those tables.

    `initial_std` is the standard deviation with which the model initialises new rows, if it is known.
    """
    tables: list[tuple[Path, str]] = []
    for path in files:
        with safe_open(path, "pt") as file:
            shapes = {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118 - no mapping
        tables += [(path, name) for name, one in shapes.items() if len(one) == 2 and one[0] == vocab_size]
    ids, found = sorted(set(candidates)), set[int]()
    for path, name in tables if ids else ():
        with safe_open(path, "pt") as file:
            found.update(_untrained_rows(file.get_slice(name), vocab_size, ids))
            found.update(_random_rows(file.get_slice(name), vocab_size, ids, initial_std))
    return sorted(found)


def _untrained_rows(table: Any, size: int, ids: list[int]) -> list[int]:
    sample = table[:: max(1, size // ROWS_AT_A_TIME)].float()
    mean = sample.mean(dim=0)
    rows = torch.cat([table[index : index + 1] for index in ids]).float() - mean
    nearest = torch.minimum(rows.norm(dim=1), (rows + mean).norm(dim=1))  # new rows often start as the mean, or as 0
    for start in range(0, size, ROWS_AT_A_TIME):
        others = table[start : min(size, start + ROWS_AT_A_TIME)].float() - mean
        is_same = torch.tensor(ids)[:, None] == torch.arange(start, start + len(others))
        nearest = torch.minimum(nearest, torch.cdist(rows, others).masked_fill(is_same, torch.inf).amin(dim=1))
    limit = DISTANCE_MAX * (sample - mean).norm(dim=1).median()
    return [index for index, distance in zip(ids, nearest, strict=True) if distance <= limit]


def _random_rows(table: Any, size: int, ids: list[int], std: float) -> list[int]:
    """Find rows that are still as initialised: of the initial length, and no more like any other row than by chance."""
    rows = torch.cat([table[index : index + 1] for index in ids]).float()
    width = rows.shape[1]
    has_length = (rows.square().mean(dim=1).sqrt() - std).abs() < CHANCE_DEVIATIONS * std / math.sqrt(2 * width)
    if not (suspects := torch.tensor(ids)[has_length].tolist()):
        return []
    controls = list(range(0, size, max(1, size // 32)))
    similarity = _highest_similarity(table, size, suspects + controls)
    chance = (math.sqrt(2 * math.log(size)) + CHANCE_MARGIN) / math.sqrt(width)
    if similarity[len(suspects) :].median() <= chance:  # the table is too narrow to tell, or was never trained
        return []
    return [index for index, value in zip(suspects, similarity, strict=False) if value <= chance]


def _highest_similarity(table: Any, size: int, ids: list[int]) -> Tensor:
    rows = functional.normalize(torch.cat([table[index : index + 1] for index in ids]).float())
    highest = torch.zeros(len(ids))
    for start in range(0, size, ROWS_AT_A_TIME):
        others = functional.normalize(table[start : min(size, start + ROWS_AT_A_TIME)].float())
        is_same = torch.tensor(ids)[:, None] == torch.arange(start, start + len(others))
        highest = torch.maximum(highest, (rows @ others.T).masked_fill(is_same, 0).amax(dim=1))
    return highest


def can_train_rows(table: nn.Module | None) -> bool:
    """Return whether peft reproduces the layer's forward pass when it loads trained rows: a plain or scaled table."""
    is_plain = type(table) in (nn.Embedding, nn.Linear)
    return is_plain or (isinstance(table, nn.Embedding) and hasattr(table, "embed_scale"))


def keep_rows_apart(model: nn.Module) -> None:
    """Replace peft's forward pass for trained rows, which copies the whole table and computes a gradient for it."""
    for wrapper in model.modules():
        if isinstance(layer := dict(wrapper.named_children()).get("token_adapter"), TrainableTokensLayer):
            wrapper.out_features = layer.out_features  # some models ask their head
            layer.forward = partial(_look_up if isinstance(layer.base_layer, nn.Embedding) else _score, layer)


def _trained(layer: Any, device: torch.device) -> tuple[Tensor, Tensor]:
    ((adapter, ids),) = layer.token_indices.items()
    return torch.tensor(ids).to(device, non_blocking=True), layer.trainable_tokens_delta[adapter]


def _look_up(layer: Any, tokens: Tensor) -> Tensor:
    (ids, rows), frozen = _trained(layer, tokens.device), layer.base_layer(tokens)
    ordered, order = ids.sort()  # another tool's adapter may list them in any order
    place = order[torch.searchsorted(ordered, tokens.contiguous()).clamp(max=len(ids) - 1)]
    scale = torch.as_tensor(getattr(layer.base_layer, "embed_scale", 1.0)).to(layer.base_layer.weight.dtype)
    trained = functional.embedding(place, rows) * scale
    return torch.where((ids[place] == tokens)[..., None], trained.to(frozen.dtype), frozen)


def _score(layer: Any, hidden: Tensor) -> Tensor:
    ids, rows = _trained(layer, hidden.device)
    logits: Tensor = layer.base_layer(hidden)
    bias = None if layer.base_layer.bias is None else layer.base_layer.bias[ids].to(rows.dtype)
    return logits.index_copy(-1, ids, functional.linear(hidden.to(rows.dtype), rows, bias).to(logits.dtype))
