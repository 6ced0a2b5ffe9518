"""Wrap a transformers model with LoRA adapters, using peft."""

import json
import warnings
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor, nn
lazy import peft

from isles.proto.errors import ConfigError
from isles.workers.learner import private_names
from isles.workers.learner.tensors.names import named_tensors
from isles.workers.trainer.data.versions import ModelRules
from isles.workers.trainer.models import structure
from isles.workers.trainer.models.adapter_files import ALWAYS_WRITTEN, path_on_host
from isles.workers.trainer.models.bitsandbytes_import import import_bitsandbytes
from isles.workers.trainer.models.expert_adapters import keep_expert_adapters_apart
from isles.workers.trainer.models.heads import output_embeddings, outside_body
from isles.workers.trainer.models.lora_targets import checked_names, named_modules, short_names, target_options
from isles.workers.trainer.models.pretrained import ModelSource, classifier_heads
from isles.workers.trainer.models.token_rows import can_train_rows, keep_rows_apart


class LoraSettings(Protocol):
    """The task settings that shape the adapters. `TaskSettings` describes them."""

    @property
    def lora_alpha(self) -> float: ...
    @property
    def lora_dropout(self) -> float: ...
    @property
    def lora_target_modules(self) -> str: ...
    @property
    def lora_modules_to_save(self) -> str: ...
    @property
    def model_rules(self) -> ModelRules: ...


def add_lora(model: Any, rank: int, source: ModelSource, settings: LoraSettings, tokens: Sequence[int] = ()) -> Any:
    """Freeze `model` and add adapters. A classifier's head trains fully, and so do the embedding rows of `tokens`.

    `settings` may change alpha, dropout, the target modules and the fully trained modules.

    Raises:
        ConfigError: If the model has no layer that can take an adapter, or lacks a module that `settings` names.
    """
    options = _options(model, rank, source, settings) | {"r": rank, "lora_dropout": settings.lora_dropout}
    if tokens and (tables := _token_tables(model, options)):
        options["trainable_token_indices"] = {name: sorted(tokens) for name in tables}
    keeps_apart, widens_all = "target_parameters" in options, bool(settings.lora_modules_to_save or tokens)
    widens_all |= source.head.reads_text and not source.head.is_causal
    try:
        return wrap_with_lora(model, source, options, keeps_apart=keeps_apart, widens_all=widens_all)
    except ValueError as error:
        remedy = "Change --lora-target-modules." if settings.lora_target_modules else "Leave out --lora-rank."
        raise ConfigError(f"Cannot add LoRA to --model {source.name}: {error} {remedy}") from error


def wrap_with_lora(
    model: Any, source: ModelSource, options: Mapping[str, Any], *, keeps_apart: bool, widens_all: bool
) -> Any:
    """Add the adapters that these arguments of peft's LoraConfig describe. Raises ValueError if peft refuses them.

    `keeps_apart` runs expert adapters and trained rows beside the frozen weights, and `widens_all` makes trained rows
    and modules fp32 too.
    """
    import_bitsandbytes()
    heads = classifier_heads(model, source)
    # peft refuses dropout for the whole model if it has stacked experts, which cannot have any.
    wanted_dropout = options["lora_dropout"]
    dropout = 0.0 if options.get("target_parameters") else wanted_dropout
    model.name_or_path = str(source.folder) if source.is_local else source.name  # the adapter refers to it
    config = peft.LoraConfig(**{**options, "lora_dropout": dropout})
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="fan_in_fan_out")  # peft corrects it for GPT-2's layers
        warnings.filterwarnings("ignore", message="Unsupported layer type")  # of stacked experts, which it does wrap
        wrapped = peft.get_peft_model(model, config, revision=source.revision or None)
    if keeps_apart:
        is_converted = config.target_parameters and not options.get("target_parameters")  # from separate experts
        if isinstance(targets := options.get("target_modules"), list) and not is_converted:
            wrapped.active_peft_config.target_modules = set(targets)  # peft shortens a long list
        keep_expert_adapters_apart(wrapped)
        keep_rows_apart(wrapped)
    # peft trains a copy of each head. The unused original is frozen, so it must be bit-equal on every machine, which
    # random initialisation does not guarantee.
    for parameter in (parameter for head in heads.values() for parameter in head.parameters()):
        nn.init.zeros_(parameter)
    for module in list(wrapped.modules()):
        if isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d):
            module.momentum = 0.0  # an adapter does not store running statistics
        if dropout != wanted_dropout and _is_adapter(module) and not hasattr(module, "parameter_name"):
            module.lora_dropout[wrapped.active_adapter] = nn.Dropout(wanted_dropout)
    for parameter in wrapped.parameters() if widens_all else ():
        if parameter.requires_grad:
            parameter.data = parameter.data.float()  # small updates of a 16-bit weight are rounded away
    return wrapped


def save_adapter(wrapped: Any, folder: Path) -> None:
    """Write the adapter in peft's format, with the same bytes each time.

    Options that it does not use are left out, because older releases of peft refuse any that they do not know.
    """
    wrapped.save_pretrained(folder, save_embedding_layers=False)
    (folder / "README.md").unlink(missing_ok=True)  # peft's card is empty, and may name a local path
    path = folder / "adapter_config.json"
    unused = peft.LoraConfig().to_dict()
    if any(_is_adapter(one) and isinstance(one.get_base_layer(), nn.MultiheadAttention) for one in wrapped.modules()):
        del unused["peft_version"]  # without it, peft takes such an adapter for an old one and doubles a weight
    entries = {
        key: value
        for key, value in json.loads(path.read_bytes()).items()
        if key in ALWAYS_WRITTEN or key not in unused or value != unused[key]
    }
    entries["base_model_name_or_path"] = path_on_host(entries["base_model_name_or_path"])
    for key in ("target_modules", "target_parameters", "exclude_modules", "modules_to_save"):
        if isinstance(entries.get(key), list):
            entries[key].sort()  # peft writes sets, whose order differs between processes
    path.write_text(json.dumps(entries, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def unloadable_layers(wrapped: Any) -> list[str]:
    """Return the layers whose saved adapters peft and transformers would skip when they load them.

    Both apply the rules that rename a checkpoint's tensors to an adapter too, and some rules spoil a correct name.
    """
    tensors = {
        name.replace(f".{wrapped.active_adapter}", ""): torch.empty(parameter.shape, device="meta")
        for name, parameter in named_tensors(wrapped).items()
        if ".lora_" in name
    }
    loaded = private_names.convert_adapter(wrapped, wrapped.active_peft_config, tensors)
    lost = tensors.keys() - loaded.keys()
    return sorted({name.removeprefix("base_model.model.").partition(".lora_")[0] for name in lost})


def saved_tensors(wrapped: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of the modules that an adapter holds whole."""
    return {name: tensor for name, tensor in wrapped.state_dict(keep_vars=True).items() if ".modules_to_save." in name}


def _options(model: Any, rank: int, source: ModelSource, settings: LoraSettings) -> dict[str, Any]:
    alpha = settings.lora_alpha or 2 * rank
    options: dict[str, Any] = {"lora_alpha": int(alpha) if alpha == int(alpha) else alpha}
    follows_structure = settings.model_rules.targets_lora_by_structure and source.head.is_causal
    names = []
    if settings.lora_target_modules not in ("", "all-linear"):
        modules = structure.text_modules(model) if follows_structure else dict(model.named_modules())
        flag = "--lora-target-modules"
        names = checked_names(modules, settings.lora_target_modules, flag, with_stacks=follows_structure)
    if not source.head.is_causal:
        heads = classifier_heads(model, source)
        skipped = {module for head in heads.values() for module in head.modules()}
        linear = {name: module for name, module in model.named_modules() if structure.is_linear(module)}
        if source.head.reads_text:
            skipped |= structure.routers(model) | structure.fused_layers(model)
            skipped |= {module for module in linear.values() if not structure.maps_features(module)}
            options["task_type"] = source.head.peft_task_type
            if not source.has_former_heads:
                skipped |= {module for part in outside_body(model).values() for module in part.modules()}
                skipped |= {module for module in linear.values() if module is output_embeddings(model)}
        targets = [name for name, module in linear.items() if module not in skipped]
        if not targets:
            raise ConfigError(f"--model {source.name} has no linear layers for LoRA. Leave out --lora-rank.")
        options |= {"target_modules": names or targets, "modules_to_save": list(heads)}
    else:
        options |= {"task_type": "CAUSAL_LM", "target_modules": names or "all-linear"}
        options |= target_options(model, rank, alpha, names) if follows_structure else {}
    if settings.lora_modules_to_save:
        saved = checked_names(dict(model.named_modules()), settings.lora_modules_to_save, "--lora-modules-to-save")
        options |= _fully_trained(model, sorted({*options.get("modules_to_save", ()), *saved}))
    return options


def _fully_trained(model: Any, names: list[str]) -> dict[str, Any]:
    """Return peft's options. Tied embeddings stay tied, or the merged model would lose one of the two."""
    weights = [parameter for module in named_modules(model, names) for parameter in module.parameters()]
    if any(not weight.is_floating_point() for weight in weights):
        raise ConfigError(
            "--lora-modules-to-save names a layer that is in 4 bits, which cannot train. Name only embeddings, the "
            "output head or norms, or leave out --load-in-4bit."
        )
    uses = Counter(parameter for _, parameter in model.named_parameters(remove_duplicate=False))
    return {"modules_to_save": names, "ensure_weight_tying": any(uses[weight] > 1 for weight in weights)}


def _token_tables(model: Any, options: dict[str, Any]) -> list[str]:
    """Name the embeddings and the output head, unless they train in another way. Tied ones go together."""
    others = named_modules(model, [*options["target_modules"], *options.get("modules_to_save", ())])
    excluded = {one for module in others for one in module.parameters()}
    tables = [one for one in (model.get_input_embeddings(), model.get_output_embeddings()) if one is not None]
    excluded |= {one for table in tables if not can_train_rows(table) for one in table.parameters()}
    modules = dict(model.named_modules())
    chosen = [path for path, one in modules.items() if one in tables and excluded.isdisjoint(one.parameters())]
    # peft wraps every module whose path ends in the name, and fails on one that is no table.
    chosen = [path for path in chosen if all(hasattr(one, "weight") for one in named_modules(model, [path]))]
    return short_names(chosen, modules)


def _is_adapter(module: nn.Module) -> bool:
    return "lora_A" in dict(module.named_children())


def describe_lora(wrapped: Any) -> list[str]:
    """Say which layers have adapters, which train fully, and which matrices stay frozen."""
    modules = structure.text_modules(wrapped.get_base_model())
    groups: dict[str, list[str]] = defaultdict(list)
    adapted = set()
    for path, module in modules.items():
        if _is_adapter(module):
            adapter: Any = module
            name = getattr(adapter, "parameter_name", "weight")
            adapted.add(weight := getattr(adapter.get_base_layer(), name))
            place = "each expert's " if weight.dim() == 3 and hasattr(adapter, "parameter_name") else ""
            groups[f"adapters of rank {adapter.r[wrapped.active_adapter]} on {place}"].append(f"{path}.{name}")
    parts = [kind + _listed(paths) for kind, paths in groups.items()]
    paths = [path for path, _ in wrapped.named_modules()]
    named = wrapped.active_peft_config.modules_to_save or ()  # peft adds the usual names of a classifier's head
    saved = dict.fromkeys(name for name in named if any(path.endswith(name) for path in paths))
    parts += [f"all of {', '.join(saved)}"] if saved else []
    frozen = [
        f"{path}.{name}"
        for path, module in modules.items()
        for name, one in module.named_parameters(recurse=False)
        if one.dim() > 1 and not (one.requires_grad or one in adapted or "original_module" in path or "bias" in name)
    ]
    count = sum(one.numel() for one in wrapped.parameters() if one.requires_grad)
    sentences = [f"LoRA trains {count:,} values: {'; '.join(parts)}."]
    if frozen:
        sentences.append(f"These have no adapter: {_listed(frozen)}.")
    if lost := unloadable_layers(wrapped):
        sentences.append(f"The result will be a merged model: peft cannot load adapters of layers such as {lost[0]}.")
    return sentences


def _listed(paths: Iterable[str]) -> str:
    """List the last telling part of each parameter's path, once."""
    untelling = ("weight", "base_layer", "token_adapter")
    names = ([part for part in path.split(".") if part not in untelling and not part.isdigit()] for path in paths)
    return ", ".join(dict.fromkeys(parts[-1] for parts in names))
