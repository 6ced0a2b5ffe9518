"""Choose the layers and stacked experts of a language model that get LoRA adapters, and name them for peft."""

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from torch import nn

from isles.proto.errors import ConfigError
from isles.workers.trainer.models import structure


def target_options(model: Any, rank: int, alpha: float, names: Sequence[str]) -> dict[str, Any]:
    """Return the options of peft's LoraConfig that select the targets: those with these names, or else the default.

    Each expert gets the rank divided by the number of active experts, so that a token passes through about `rank`.
    """
    modules = structure.text_modules(model)
    stacks = [f"{path}.{name}" for path, module in modules.items() for name in structure.expert_stacks(module)]
    routers, matrices = structure.routers(model), []
    if names:
        stacks = [path for path in stacks if _is_named(path, names) or _is_named(path.rpartition(".")[0], names)]
        named = [path for path, one in modules.items() if _is_named(path, names) and not structure.expert_stacks(one)]
        # A router that does more than a linear layer cannot be wrapped, but its matrix can.
        special = [path for path in named if modules[path] in routers and _is_special_router(modules[path])]
        layers, matrices = [path for path in named if path not in special], [f"{path}.weight" for path in special]
    else:
        skipped = {model.get_output_embeddings(), *routers, *structure.fused_layers(model)}
        linear = {path: one for path, one in modules.items() if structure.is_linear(one) and one not in skipped}
        layers = [path for path, one in linear.items() if structure.maps_features(one)]
    # peft takes a bare name such as gate_proj to mean the stacked experts too, at another rank.
    has_experts = any(map(structure.expert_stacks, modules.values()))
    parameters = [path for path, _ in model.named_parameters(remove_duplicate=False)]
    expert_rank = max(1, rank // structure.active_experts(model.config))
    patterns = [re.escape(name) for name in short_names(stacks, parameters, 2)]
    return {
        "target_modules": short_names(layers, dict(model.named_modules()), 2 if has_experts else 1),
        "target_parameters": short_names(stacks + matrices, parameters, 2) or None,
        "rank_pattern": dict.fromkeys(patterns, expert_rank),
        "alpha_pattern": dict.fromkeys(patterns, alpha * expert_rank / rank),
    }


def short_names(chosen: Collection[str], everything: Iterable[str], parts_min: int = 1) -> list[str]:
    """Return the shortest endings of the chosen paths that no other path has."""
    taken = {ending for path in set(everything) - set(chosen) for ending in _endings(path)}
    free = ([one for one in _endings(path)[parts_min - 1 :] if one not in taken] + [path] for path in chosen)
    return sorted({endings[0] for endings in free})


def checked_names(modules: dict[str, nn.Module], text: str, flag: str, *, with_stacks: bool = False) -> list[str]:
    """Split a list of names. Raises ConfigError for one that matches nothing, which peft would ignore."""
    stacks = [f"{path}.{name}" for path, one in modules.items() for name in structure.expert_stacks(one) if with_stacks]
    names = sorted(set(text.replace(",", " ").split()))
    for name in names or [text]:
        if not any(_is_named(path, [name]) for path in (*modules, *stacks)):
            owners = [path for path, one in modules.items() if next(one.parameters(recurse=False), None) is not None]
            known = ", ".join(sorted({path.rpartition(".")[2] for path in owners + stacks if path}))
            raise ConfigError(f"{flag}: the model has no module {name!r}. Choose from {known}.")
    return names


def named_modules(model: nn.Module, names: Sequence[str]) -> list[nn.Module]:
    """Return the modules whose paths end in one of these names."""
    return [module for path, module in model.named_modules() if _is_named(path, names)]


def _is_special_router(module: nn.Module) -> bool:
    return type(module) is not nn.Linear and getattr(module, "weight", None) is not None


def _is_named(path: str, names: Sequence[str]) -> bool:
    return any(f".{path}".endswith(f".{name}") for name in names)


def _endings(path: str) -> list[str]:
    parts = path.split(".")
    return [".".join(parts[-count:]) for count in range(1, len(parts) + 1)]
