"""Write trained weights in 16 bits, and merge LoRA adapters, without rounding the training away.

The weights of a 16-bit checkpoint are exact 16-bit values, and a short run changes most of them by less than half the
distance to the next one. Rounding to the nearest value would restore the checkpoint. Stochastic rounding goes up or
down with the probabilities that keep the mean, so the changes survive in the sums of a matrix product.
"""

import re
import warnings
import zlib
from collections import Counter, defaultdict
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
lazy from peft.tuners.lora import LoraLayer

from isles.proto.errors import UsageError
from isles.workers.learner.private_names import fp32_modules_of, strict_fp32_modules_of
from isles.workers.trainer.models.heads import output_embeddings, tied_parameters

VALUES_AT_A_TIME: Final = 1 << 18
"""Few enough for the temporaries to stay in the CPU's cache."""


def round_stochastically(values: Tensor, dtype: torch.dtype, name: str) -> Tensor:
    """Convert a tensor on the CPU. Values that `dtype` holds exactly stay, and `name` seeds the rounding of the others.

    Raises:
        UsageError: If a value is too large for `dtype`.
    """
    if dtype in (values.dtype, torch.float32):
        return values.to(dtype)
    generator = np.random.default_rng(zlib.crc32(name.encode()))
    rounded = _round_to_nearest(values.contiguous(), dtype, name)
    flat = values.reshape(-1)
    for start in range(0, len(flat), VALUES_AT_A_TIME):
        exact, nearest = (whole[start : start + VALUES_AT_A_TIME] for whole in (flat, rounded.view(-1)))
        magnitude = nearest.float().abs()
        error = exact.float().abs() - magnitude
        bits, step = nearest.view(torch.int16), error.sign().to(torch.int16)  # neighbours differ by 1 in their bits
        gap = (bits + step).view(dtype).float().abs() - magnitude
        chance = torch.from_numpy(generator.random(len(exact), dtype=np.float32))
        bits += step * (chance * gap.abs() < error.abs())
    return rounded


def _round_to_nearest(values: Tensor, dtype: torch.dtype, name: str) -> Tensor:
    rounded = values.to(dtype)
    if dtype == torch.float16 and rounded.isinf().sum() > values.isinf().sum():
        raise UsageError(f"Tensor {name!r} has values too large for float16. Export with --dtype bfloat16 or float32.")
    return rounded


def convert_weights(model: Any, dtype: torch.dtype) -> None:
    """Convert a model's parameters on the CPU. Tied ones stay tied, and frozen ones round as they do on loading."""
    sharing: dict[tuple[int, torch.Size], list[tuple[str, nn.Parameter]]] = defaultdict(list)
    for name, parameter in model.named_parameters():
        if parameter.is_floating_point():
            sharing[parameter.data_ptr(), parameter.shape].append((name, parameter))
    for (name, first), *others in sharing.values():
        convert = round_stochastically if first.requires_grad else _round_to_nearest
        first.data = convert(first.data, _loaded_type(model, name, dtype), name)
        for _, parameter in others:
            parameter.data = first.data


def _loaded_type(model: Any, name: str, dtype: torch.dtype) -> torch.dtype:
    """Return the type of a parameter after `from_pretrained(dtype=dtype)`, which keeps sensitive ones in fp32."""
    kept = list(strict_fp32_modules_of(model) or ())
    if dtype == torch.float16:
        kept += fp32_modules_of(model) or ()
    return torch.float32 if any(re.search(pattern.replace("*", ".*"), name) for pattern in kept) else dtype


def merge_adapters(wrapped: Any, dtype: torch.dtype) -> Any:
    """Fold the adapters of a peft model on the CPU into its base model, and return that in `dtype`.

    Only one layer at a time is held in fp32.
    """
    uses = Counter(parameter for _, parameter in wrapped.named_parameters(remove_duplicate=False))
    for path, layer in wrapped.named_modules():
        if isinstance(layer, LoraLayer):
            _merge_layer(layer, path, _loaded_type(wrapped, path, dtype), uses)
    convert_weights(wrapped, dtype)  # with the trained rows and modules, which peft would round to the nearest value
    was_tied = getattr(wrapped.config, "tie_word_embeddings", False)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="(?s)All adapters are already merged|.*tie_word_embeddings")
        merged = wrapped.merge_and_unload()
    if was_tied and getattr(output_embeddings(merged), "weight", None) in tied_parameters(merged):
        merged.config.tie_word_embeddings = True  # peft clears it if the tie is to a decoder's own embeddings
    return merged


def _merge_layer(layer: Any, path: str, dtype: torch.dtype, uses: Counter[nn.Parameter]) -> None:
    base, name = layer.get_base_layer(), getattr(layer, "parameter_name", "weight")
    weight = getattr(base, name)
    if uses[weight] > 1:  # an adapter on a tied output head must not change the embeddings
        weight = nn.Parameter(weight.data.clone(), requires_grad=False)
        setattr(base, name, weight)
    weight.data = weight.data.float()
    layer.merge()
    weight.data = round_stochastically(weight.data, dtype, path)
