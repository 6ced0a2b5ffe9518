"""Tell the parts of a transformers language model apart by their structure: towers, experts, routers and mixers."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import torch
import transformers
from torch import nn
from transformers.models.auto import modeling_auto
from transformers.pytorch_utils import Conv1D


def is_multimodal(config: Any) -> bool:
    """Return whether a config is that of a model that reads images or audio beside text."""
    return config.model_type in modeling_auto.MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES


def other_towers(model: Any) -> dict[str, nn.Module]:
    """Return the outermost modules that text does not pass through, such as a vision encoder and its projector."""
    if not is_multimodal(model.config):
        return {}
    ends = (model.get_decoder(), model.get_input_embeddings(), model.get_output_embeddings())
    text = {one for one in ends if one is not None}
    text_config = type(model.config.get_text_config())

    def visit(parent: nn.Module, prefix: str, is_inside: bool) -> Iterator[tuple[str, nn.Module]]:
        for name, child in parent.named_children():
            if is_inside:  # some decoders hold the encoders of other modalities
                is_tower = isinstance(child, transformers.PreTrainedModel) and type(child.config) is not text_config
            else:
                is_tower = text.isdisjoint(child.modules())
            if not is_tower:
                yield from visit(child, f"{prefix}{name}.", is_inside or child in text)
            elif next(child.parameters(), None) is not None:
                yield prefix + name, child

    return dict(visit(model, "", model in text))


def text_modules(model: Any) -> dict[str, nn.Module]:
    """Return all modules outside the other towers, by path."""
    others = {module for tower in other_towers(model).values() for module in tower.modules()}
    return {path: module for path, module in model.named_modules() if path and module not in others}


def freeze_other_towers(model: Any) -> None:
    """Freeze all that text does not use, so that it is neither synchronised nor decayed."""
    if towers := other_towers(model):
        inside = {module for tower in towers.values() for module in tower.modules()}
        used = (model.get_decoder(), model.get_input_embeddings(), model.get_output_embeddings())
        modules = {module for part in used if part is not None for module in part.modules()} - inside
        trained = {one for module in modules for one in module.parameters(recurse=False)}
        for parameter in set(model.parameters()) - trained:
            parameter.requires_grad_(False)


def is_linear(module: nn.Module) -> bool:
    """Return whether a module is a linear layer; GPT-2 has a class of its own."""
    return isinstance(module, nn.Linear | Conv1D)


def maps_features(layer: nn.Module) -> bool:
    """Return whether a linear layer gives one tensor of `out_features`, to which an adapter's output can be added.

    Subclasses may do anything, so they are tried on the meta device. A packed weight is that of a plain layer.
    """
    if not isinstance(layer, nn.Linear) or type(layer) is nn.Linear or not layer.weight.is_floating_point():
        return True
    tensors = {name: torch.empty_like(one, device="meta") for name, one in layer.state_dict().items()}
    inputs = torch.empty(2, layer.in_features, dtype=layer.weight.dtype, device="meta")
    with suppress(RuntimeError, TypeError, ValueError, IndexError):
        output = torch.func.functional_call(layer, tensors, (inputs,))
        return isinstance(output, torch.Tensor) and output.shape == (2, layer.out_features)
    return False


def expert_stacks(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the module's own parameters that hold one matrix for each expert."""
    if not hasattr(module, "num_experts") and "Expert" not in type(module).__name__:  # such as a convolution
        return {}
    own = module.named_parameters(recurse=False)
    return {name: one for name, one in own if one.dim() == 3 and min(one.shape) > 1}


def routers(model: Any) -> set[nn.Module]:
    """Return the modules beside a group of experts that end in a score for each expert, and all their children.

    Some have more scores, for skipping the experts. A shared expert's gate has a single one.
    """
    width, found = getattr(model.config.get_text_config(), "hidden_size", 0), set[nn.Module]()
    for parent in model.modules():
        if counts := {count for child in parent.children() for count in _expert_counts(child)}:
            scores = {1, *counts, *(count + 1 for count in counts)} - {width}
            for child in parent.children():
                stated = [count for name, count in vars(child).items() if name.endswith("_experts")]
                if not _expert_counts(child) and _last_outputs(child) in (*scores, *stated):
                    found.update(child.modules())
    return found


def reports_routes(model: nn.Module) -> bool:
    """Return whether a model has a layer whose router logits transformers records. Assume so if it names no kind."""
    is_named = False
    for owner in (module for module in model.modules() if isinstance(module, transformers.PreTrainedModel)):
        if recorder := owner.can_record_outputs.get("router_logits"):
            is_named = True
            if any(_is_recorded(recorder, path, layer) for path, layer in owner.named_modules()):
                return True
    return not is_named


def _is_recorded(recorder: Any, path: str, layer: nn.Module) -> bool:
    kind, name = getattr(recorder, "target_class", recorder), getattr(recorder, "layer_name", None)
    is_of_kind = not isinstance(kind, type) or isinstance(layer, kind)
    return is_of_kind and (name is None or f".{name.strip('.')}." in f".{path}.")


def _expert_counts(module: nn.Module) -> set[int]:
    if isinstance(module, nn.ModuleList) and len(module) > 1 and len(set(map(type, module))) == 1:
        return {len(module)}
    return {len(stack) for stack in expert_stacks(module).values()}


def _last_outputs(module: nn.Module) -> int:
    """Return the number of outputs of a module's last matrix; 0 if it has none."""
    sizes = [0]
    for one in module.modules():
        own = [len(matrix) for matrix in one.parameters(recurse=False) if matrix.dim() == 2]
        sizes += [one.out_features] if isinstance(one, nn.Linear) else own
    return sizes[-1]


def fused_layers(model: nn.Module) -> set[nn.Module]:
    """Return the linear layers of state-space mixers, except each one's input projection.

    Mamba's kernels read their weights without calling them, so an adapter on them would have no effect on a GPU. A
    mixer is known by the matrices A and D of its state-space equation.
    """
    mixers = (one for one in model.modules() if hasattr(one, "A_log") and hasattr(one, "D"))
    return {layer for mixer in mixers for layer in list(filter(is_linear, mixer.children()))[1:]}


def active_experts(config: Any) -> int:
    """Return how many experts of a layer see each token; 1 if the config does not say."""
    fields = config.get_text_config().to_dict()
    names = ("num_experts_per_tok", "num_experts_per_token", "top_k_experts", "moe_topk", "moe_top_k", "moe_k")
    count = next((fields[name] for name in names if fields.get(name)), 1)
    return int(max(count) if isinstance(count, list) else count)
