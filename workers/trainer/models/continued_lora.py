"""Wrap a model with an existing LoRA adapter, so that it trains further."""

import copy
from typing import Any

import torch
from torch import Tensor
lazy import peft

from isles.proto.errors import UsageError
from isles.workers.trainer.models.adapter_files import MERGE_FIRST, TAKEN_OVER
from isles.workers.trainer.models.adapter_source import AdaptedSource, Adapter
from isles.workers.trainer.models.lora import unloadable_layers, wrap_with_lora
from isles.workers.trainer.models.pretrained import classifier_heads
from isles.workers.trainer.models.structure import other_towers


def continue_lora(
    model: Any, source: AdaptedSource, dropout: float, *, with_weights: bool, has_new_classes: bool
) -> Any:
    """Freeze `model` and add the adapter of `source`, with its weights unless `model` is on the meta device.

    With `has_new_classes`, the model's head takes the place of the adapter's.

    Raises:
        UsageError: If the adapter does not fit the model.
    """
    adapter, head = source.adapter, source.head
    if (task_type := adapter.entries.get("task_type")) not in (None, head.peft_task_type or "FEATURE_EXTRACTION"):
        wanted = head.peft_task_type or "image classification"
        raise UsageError(f"--model {adapter.name} is an adapter for the task {task_type}, but isles trains {wanted}.")
    options = {key: copy.deepcopy(value) for key, value in adapter.entries.items() if key in TAKEN_OVER}
    options |= {"lora_dropout": dropout, "task_type": head.peft_task_type}
    heads = list(classifier_heads(model, source))
    if heads:
        options["modules_to_save"] = sorted({*(options.get("modules_to_save") or ()), *heads})
    if not with_weights:
        options.pop("trainable_token_indices", None)
    try:
        wrapped = wrap_with_lora(model, source, options, keeps_apart=head.is_causal, widens_all=True)
    except (ValueError, TypeError, IndexError) as error:
        raise UsageError(f"--model {adapter.name} does not fit its base model {source.name}: {error}") from error
    if with_weights:
        _load(wrapped, adapter, source.name, heads, has_new_classes=has_new_classes)
    for tower in other_towers(model).values() if head.is_causal else ():
        tower.requires_grad_(False)  # text gives its adapters no gradient; they are saved as they came
    return wrapped


def _load(wrapped: Any, adapter: Adapter, base: str, heads: list[str], *, has_new_classes: bool) -> None:
    """Load the weights. peft alone would skip those that it cannot place, and leave the missing ones untrained."""
    prefixes = tuple(f"base_model.model.{head}." for head in heads)
    initial = peft.get_peft_model_state_dict(wrapped, save_embedding_layers=False)
    tensors = _without_base_weights(wrapped, adapter)
    for name in (name for name in initial if name.startswith(prefixes)):
        if has_new_classes or name not in tensors:
            tensors[name] = initial[name]
    misfit = f"--model {adapter.name} does not fit its base model {base}"
    try:
        result = peft.set_peft_model_state_dict(wrapped, tensors)
    except KeyError as error:
        raise UsageError(f"{misfit}: it lacks the tensor {error}. Check --base-model.") from error
    except (RuntimeError, ValueError) as error:
        reason = " ".join(str(error).split())
        raise UsageError(f"{misfit}: {reason:.400} Check --base-model.") from error
    missing = [name for name in result.missing_keys if ".lora_" in name]
    if missing and (lost := unloadable_layers(wrapped)):
        raise UsageError(
            f"--model {adapter.name} cannot train further: peft cannot load adapters of layers such as {lost[0]}. "
            "Pass the merged model that an export of its run writes."
        )
    if missing or result.unexpected_keys:
        reason = f"lacks the tensor {missing[0]!r}" if missing else f"has the tensor {result.unexpected_keys[0]!r}"
        raise UsageError(f"{misfit}: it {reason}. Check --base-model.")


def _without_base_weights(wrapped: Any, adapter: Adapter) -> dict[str, Tensor]:
    """Return the adapter's tensors without the copies of the embeddings that peft adds to some adapters."""
    frozen = {name: one for name, one in wrapped.named_parameters(remove_duplicate=False) if not one.requires_grad}
    tensors = {}
    for name, values in adapter.tensors().items():
        if ".original_module." in name or ".modules_to_save." in name:
            continue
        if name not in frozen:
            tensors[name] = values
        elif not torch.equal(values.to(frozen[name]), frozen[name]):
            raise UsageError(f"--model {adapter.name} also replaces the base model's tensor {name!r}. {MERGE_FIRST}")
    return tensors
