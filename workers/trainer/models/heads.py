"""Tell the heads of a transformers model from its body."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any

import transformers
from torch import nn


def beside_largest_child(model: nn.Module) -> dict[str, nn.Module]:
    """Return the modules that model version 2 takes for heads. In an encoder-decoder they include the encoder."""
    return _beside(model, {_largest_child(model)})


def outside_body(model: Any) -> dict[str, nn.Module]:
    """Return the modules beside the base model, its encoders, decoders and embeddings, and a pooler within them."""
    children = set(model.children())
    body = {child for child in children if _holds(child, transformers.PreTrainedModel)}
    if model.base_model in children:
        return _beside(model, body | {model.base_model})
    if not body:  # a base model
        return _beside(model, children - {getattr(model, "pooler", None)})
    return _beside(model, body | {child for child in children if _holds(child, nn.Embedding)})


def trained_heads(model: Any, new_tensors: Collection[str]) -> dict[str, nn.Module]:
    """Return the parts of `outside_body` that train fully under LoRA.

    A tied layer stays frozen, since a copy would untie it. So does a published layer that scores the vocabulary.
    """
    frozen = tied_parameters(model)
    for path, module in model.named_modules():
        if module is output_embeddings(model) and f"{path}.weight" not in new_tensors:
            frozen.update(module.parameters())

    def visit(parts: Mapping[str, nn.Module]) -> Iterator[tuple[str, nn.Module]]:
        for path, part in parts.items():
            is_list = isinstance(part, nn.ModuleList | nn.ModuleDict)  # which peft cannot wrap
            if is_list or not frozen.isdisjoint(part.parameters()):
                yield from visit({f"{path}.{name}": child for name, child in part.named_children()})
            elif _has_parameters(part):
                yield path, part

    return dict(visit(outside_body(model)))


def output_embeddings(model: Any) -> Any:
    """Return the layer that scores the vocabulary, or None."""
    with suppress(AttributeError, NotImplementedError):
        return model.get_output_embeddings()
    return None


def tied_to_heads(model: nn.Module, heads: Mapping[str, nn.Module]) -> list[str]:
    """Name the parameters outside `heads` that are also within them."""
    inside = {parameter for head in heads.values() for parameter in head.parameters()}
    prefixes = tuple(f"{path}." for path in heads)
    named = model.named_parameters(remove_duplicate=False)
    return [name for name, parameter in named if parameter in inside and not name.startswith(prefixes)]


def _beside(model: nn.Module, body: Collection[nn.Module]) -> dict[str, nn.Module]:
    parts = {name: child for name, child in model.named_children() if child not in body}
    for name, child in model.named_children():
        if child in body and isinstance(pooler := getattr(child, "pooler", None), nn.Module):
            parts[f"{name}.pooler"] = pooler
    return {name: part for name, part in parts.items() if _has_parameters(part)}


def _largest_child(model: nn.Module) -> nn.Module:
    return max(model.children(), key=lambda child: len(list(child.modules())))


def tied_parameters(model: nn.Module) -> set[nn.Parameter]:
    """Return the parameters that several layers share."""
    uses = Counter(parameter for _, parameter in model.named_parameters(remove_duplicate=False))
    return {parameter for parameter, count in uses.items() if count > 1}


def _holds(module: nn.Module, kind: type) -> bool:
    return any(isinstance(part, kind) for part in module.modules())


def _has_parameters(module: nn.Module) -> bool:
    return next(module.parameters(), None) is not None
