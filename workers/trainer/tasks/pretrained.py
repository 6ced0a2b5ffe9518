"""The task behind `--model`: a transformers language model or classifier, trained fully or with LoRA."""

from collections.abc import Mapping
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.run.record import Scalar
from isles.workers.trainer.models.adapter_source import AdaptedSource, Adapter, open_model
from isles.workers.trainer.models.pretrained import ModelSource
from isles.workers.trainer.models.quantisation import is_4bit
from isles.workers.trainer.tasks.model_kinds import choose_kind
from isles.workers.trainer.tasks.pretrained_base import DTYPES, PretrainedTask
from isles.workers.trainer.tasks.qlora_merges import check_quantisable
from isles.workers.trainer.tasks.settings import TaskSettings, parse_settings
from isles.workers.trainer.tasks.sharing import GPT_ONLY, LORA_ONLY, MODEL_KIND

METADATA_PREFIX: Final = "meta_"
"""Marks entries of the run record that the first worker derived from the model and the data."""

FULL_RATE, LORA_RATE, SCRATCH_RATE = 5e-5, 2e-4, 6e-4
"""Default peak learning rates."""
ADAPTER_KEYS: Final = {
    "lora_rank": "r",
    "lora_alpha": "lora_alpha",
    "lora_target_modules": "target_modules",
    "lora_modules_to_save": "modules_to_save",
}
"""Setting -> the entry of adapter_config.json that fixes it."""


def make_pretrained_task(values: Mapping[str, Scalar]) -> PretrainedTask:
    """Choose the task from the model's config, and fill in the defaults that depend on the model.

    Raises:
        ConfigError: If a setting is wrong.
        UsageError: If the model cannot be found or trained.
    """
    metadata = {name: value for name, value in values.items() if name.startswith(METADATA_PREFIX)}
    settings = parse_settings({name: value for name, value in values.items() if name not in metadata})
    if not settings.model:
        raise ConfigError("No model was given. Pass --model; the path of a local model is never taken from a run.")
    settings.refuse(GPT_ONLY, "applies only to the built-in GPT. Leave it out with --model.")
    if settings.lora_rank and settings.from_scratch:
        raise ConfigError("--lora-rank with --from-scratch would freeze random weights. Pass only one of them.")
    source = open_model(
        settings.model,
        settings.revision,
        settings.trust_remote_code,
        is_whole=settings.model_rules.loads_whole_checkpoint and not settings.from_scratch,
        base_model=settings.base_model,
        base_revision=settings.base_revision,
    )
    kind = choose_kind(source, settings.layout, str(metadata.get(MODEL_KIND, "")) if metadata else None)
    if isinstance(source, AdaptedSource):
        settings = _with_adapter_options(settings, source.adapter, is_new_run=not metadata)
    if not settings.lora_rank:
        reason = "needs --lora-rank: small updates of 16-bit weights are rounded away. Use --precision bf16 instead."
        settings.refuse(frozenset({"dtype"}), reason)
        settings.refuse(LORA_ONLY, "needs --lora-rank.")
    rate = SCRATCH_RATE if settings.from_scratch else LORA_RATE if settings.lora_rank else FULL_RATE
    defaults: dict[str, Scalar] = {"learning_rate": rate}
    defaults |= {} if settings.from_scratch else {"weight_decay": 0.0}
    given = settings.model_dump(exclude_unset=True)
    if not source.head.is_causal:
        reason = "applies only to language models without an encoder. Leave it out."
        settings.refuse(frozenset({"load_in_4bit", "chat_template"}), reason)
    defaults |= _weight_format(settings, source) if source.head.is_causal else {}
    context = kind.task.choose_context(settings, source, given.get("context"))
    defaults |= {"context": context.tokens, **kind.task.defaults(settings, source)}
    task = kind.task(parse_settings(defaults | given), source, metadata)
    if not metadata:
        task.data_context = context
    if settings.load_in_4bit and not metadata:  # a stored run keeps its model
        check_quantisable(source)
    if kind.is_recorded:
        task.recorded_kind = kind.name
    return task


def _with_adapter_options(settings: TaskSettings, adapter: Adapter, *, is_new_run: bool) -> TaskSettings:
    """Take the adapter's rank, alpha and dropout. Raises ConfigError for a setting that contradicts the adapter."""
    settings.refuse(frozenset({"from_scratch"}), f"would discard the adapter {adapter.name}. Pass its base as --model.")
    given, entries = settings.model_dump(exclude_unset=True), adapter.entries
    for name, key in ADAPTER_KEYS.items():
        value, own = given.get(name), entries.get(key)
        if isinstance(value, str) and not isinstance(own, str):
            value, own = (",".join(sorted(set(names))) for names in (value.replace(",", " ").split(), own or ()))
        is_given = bool(value) or (name == "lora_rank" and name in given)
        if is_given and value != own:
            raise ConfigError(
                f"--{name.replace('_', '-')} {given[name]} contradicts the adapter {adapter.name}, which has "
                f"{own or 'none'}. Leave the flag out, or merge the adapter and train a new one on the result."
            )
    dropout = {"lora_dropout": entries["lora_dropout"] or 0.0} if is_new_run else {}  # a record omits a dropout of 0
    return parse_settings(dropout | given | {"lora_rank": entries["r"], "lora_alpha": entries["lora_alpha"]})


def _weight_format(settings: TaskSettings, source: ModelSource) -> dict[str, Scalar]:
    """Return the defaults for the frozen weights: as the checkpoint has them, and at most 16 bits under QLoRA."""
    is_stored_in_4bit = is_4bit(source.config)
    is_refused = "load_in_4bit" in settings.model_fields_set and not settings.load_in_4bit
    if is_stored_in_4bit and not settings.from_scratch and (is_refused or not settings.lora_rank):
        raise ConfigError(
            f"--model {source.name} is stored in 4 bits, so only adapters can train on it. Pass --lora-rank and "
            "--load-in-4bit, or use the unquantised model."
        )
    if not settings.lora_rank:
        return {}
    in_4bit, stored = (
        settings.load_in_4bit or is_stored_in_4bit,
        source.config.dtype or source.config.get_text_config().dtype,
    )
    dtype = next((name for name in ("bf16", "fp16") if DTYPES[name] == stored), "bf16" if in_4bit else "fp32")
    return {"dtype": dtype, "load_in_4bit": in_4bit}
