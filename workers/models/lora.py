"""Wrap a transformers model with LoRA adapters, using peft."""

from __future__ import annotations

import warnings
from typing import Any

from torch import nn

from isles.proto.errors import ConfigError
from isles.workers.models.pretrained import ModelSource, classifier_heads


def add_lora(model: Any, rank: int, source: ModelSource) -> Any:
    """Freeze `model` and add adapters with alpha = 2 x rank to its linear layers. A classifier's head trains fully.

    Raises:
        ConfigError: If the model has no layer that can take an adapter.
    """
    import peft

    options: dict[str, Any] = {"task_type": "CAUSAL_LM", "target_modules": "all-linear"}
    heads: dict[str, nn.Module] = {}
    if source.is_image_classifier:
        heads = classifier_heads(model)
        linear = (name for name, module in model.named_modules() if isinstance(module, nn.Linear))
        targets = [name for name in linear if name.partition(".")[0] not in heads]
        if not targets:
            raise ConfigError(f"--model {source.name} has no linear layers for LoRA. Leave out --lora-rank.")
        options = {"target_modules": targets, "modules_to_save": list(heads)}
    model.name_or_path = str(source.folder) if source.is_local else source.name  # the adapter refers to it
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="fan_in_fan_out")  # peft corrects it for GPT-2's layers
        try:
            config = peft.LoraConfig(r=rank, lora_alpha=2 * rank, **options)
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
    return wrapped
