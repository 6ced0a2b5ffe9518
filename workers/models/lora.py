"""Wrap a transformers model with LoRA adapters, using peft."""

from __future__ import annotations

import warnings
from collections import Counter
from typing import Any

from torch import nn

from isles.proto.errors import ConfigError
from isles.workers.models.pretrained import ModelSource, classifier_heads
from isles.workers.tasks.settings import TaskSettings


def add_lora(model: Any, rank: int, source: ModelSource, settings: TaskSettings | None = None) -> Any:
    """Freeze `model` and add adapters to its linear layers. A classifier's head trains fully.

    `settings` may change alpha, dropout, the target modules and the fully trained modules.

    Raises:
        ConfigError: If the model has no layer that can take an adapter, or lacks a module that `settings` names.
    """
    import peft

    settings = settings or TaskSettings()
    options: dict[str, Any] = {"task_type": "CAUSAL_LM", "target_modules": "all-linear"}
    heads: dict[str, nn.Module] = {}
    if source.is_image_classifier:
        heads = classifier_heads(model)
        linear = (name for name, module in model.named_modules() if isinstance(module, nn.Linear))
        targets = [name for name in linear if name.partition(".")[0] not in heads]
        if not targets:
            raise ConfigError(f"--model {source.name} has no linear layers for LoRA. Leave out --lora-rank.")
        options = {"target_modules": targets, "modules_to_save": list(heads)}
    if settings.lora_target_modules not in ("", "all-linear"):
        options["target_modules"] = _module_names(model, settings.lora_target_modules, "--lora-target-modules")
    if settings.lora_modules_to_save:
        saved = _module_names(model, settings.lora_modules_to_save, "--lora-modules-to-save")
        options |= _fully_trained(model, sorted({*options.get("modules_to_save", ()), *saved}))
    alpha = settings.lora_alpha or 2 * rank
    options |= {"lora_alpha": int(alpha) if alpha == int(alpha) else alpha, "lora_dropout": settings.lora_dropout}
    model.name_or_path = str(source.folder) if source.is_local else source.name  # the adapter refers to it
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="fan_in_fan_out")  # peft corrects it for GPT-2's layers
        try:
            config = peft.LoraConfig(r=rank, **options)
            wrapped = peft.get_peft_model(model, config, revision=source.revision or None)
        except ValueError as error:
            raise ConfigError(f"Cannot add LoRA to --model {source.name}: {error} Leave out --lora-rank.") from error
    # peft trains a copy of each head. The unused original is frozen, so it must be bit-equal on every machine, which
    # random initialisation does not guarantee.
    for parameter in (parameter for head in heads.values() for parameter in head.parameters()):
        nn.init.zeros_(parameter)
    for module in wrapped.modules():
        if isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d):
            module.momentum = 0.0  # an adapter does not store running statistics
    for parameter in wrapped.parameters() if settings.lora_modules_to_save else ():
        if parameter.requires_grad:
            parameter.data = parameter.data.float()  # small updates of a 16-bit weight are rounded away
    return wrapped


def _matching(model: nn.Module, name: str) -> list[nn.Module]:
    return [module for path, module in model.named_modules() if f".{path}".endswith(f".{name}")]


def _module_names(model: nn.Module, text: str, flag: str) -> list[str]:
    """Split a list of module names. peft would ignore a misspelt one as long as another matches."""
    names = sorted(set(text.replace(",", " ").split()))
    for name in names or [text]:
        if not _matching(model, name):
            owners = (
                path for path, one in model.named_modules() if next(one.parameters(recurse=False), None) is not None
            )
            known = ", ".join(sorted({path.rpartition(".")[2] for path in owners if path}))
            raise ConfigError(f"{flag}: the model has no module {name!r}. Choose from {known}.")
    return names


def _fully_trained(model: Any, names: list[str]) -> dict[str, Any]:
    """Return peft's options. Tied embeddings stay tied, or the merged model would lose one of the two."""
    modules = [module for name in names for module in _matching(model, name)]
    weights = [parameter for module in modules for parameter in module.parameters()]
    if any(not weight.is_floating_point() for weight in weights):
        raise ConfigError(
            "--lora-modules-to-save names a layer that is in 4 bits, which cannot train. Name only embeddings, the "
            "output head or norms, or leave out --load-in-4bit."
        )
    uses = Counter(parameter for _, parameter in model.named_parameters(remove_duplicate=False))
    return {"modules_to_save": names, "ensure_weight_tying": any(uses[weight] > 1 for weight in weights)}
