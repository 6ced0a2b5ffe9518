"""The README.md of an exported model. It is made from the run record, which holds no local path and no URL."""

import json
import re
from collections.abc import Mapping
from itertools import chain, repeat
from typing import Final

from isles.proto.config.traits import Trait, names_with
from isles.proto.run.record import RunRecord, Scalar
from isles.workers.trainer.data.settings import split_sources
from isles.workers.trainer.models.adapter_files import ADAPTER_FOLDER
from isles.workers.trainer.tasks.base import EXPORTS_FOLDER
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import (
    CONTINUES_ADAPTER,
    FROM_QLORA_MERGE,
    HUB_PREFIXES,
    MODEL_KIND,
    PROMPT_FILE,
    SEQ2SEQ,
    SOURCES,
    WITHHELD_PROMPT,
    implied,
    published,
    recorded_system_prompt,
)

CARD_FILE: Final = "README.md"
HUB_NAME: Final = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*", re.ASCII)
LOADING: Final = (
    " Load it with transformers' `AutoModelForCausalLM`, or `AutoModelForMultimodalLM` for a multimodal base."
)
LOADING_SEQ2SEQ: Final = " Load it with transformers' `AutoModelForSeq2SeqLM`."
NOT_IN_4BIT: Final = (
    "**Do not load these weights in 4 bits with bitsandbytes.** They come from a merged QLoRA run, and quantising them "
    "again rounds the training away."
)
SHOWN: Final = names_with(TaskSettings, Trait.ON_CARD)
SHOWN_IF_SET: Final = names_with(TaskSettings, Trait.ON_CARD_IF_SET)


def model_card(
    record: RunRecord,
    tokens: float,
    loss: float | None,
    *,
    is_adapter: bool,
    is_rounded: bool = False,
    num_validated: int | None = None,
) -> str:
    """Return the card for weights that were trained on `tokens` and have the validation loss `loss`, if known.

    `is_rounded` says that the weights were then rounded to 16 bits, so that `loss` is not theirs. `num_validated`
    is the number of examples behind `loss`, if known.
    """
    settings = published(record.task_settings)
    is_continued = bool(settings.get(CONTINUES_ADAPTER))
    source = "base_model" if is_continued else "model"
    model, adapter = _hub_name(settings.get(source), "model"), _hub_name(settings.get("model"), "model")
    datasets = [_hub_name(source, "data") for source in split_sources(settings.get("data"))]
    other = "streamed files" if settings.get("streaming") else "local files"
    other = "set by the task" if EXPORTS_FOLDER in settings else other
    sources = zip(datasets, chain(split_sources(settings.get("data_revision")), repeat("")), strict=False)
    is_seq2seq = settings.get(MODEL_KIND) == SEQ2SEQ
    loading = LOADING_SEQ2SEQ if is_seq2seq else LOADING
    is_text, is_new = is_seq2seq or "meta_is_chat" in settings, bool(settings.get("from_scratch"))
    is_image = MODEL_KIND not in settings and EXPORTS_FOLDER not in settings
    header = {
        "library_name": "peft" if is_adapter else "transformers",
        "pipeline_tag": None if is_text else settings.get(MODEL_KIND, "image-classification" if is_image else None),
        "base_model": None if is_new else model,
        "datasets": list(filter(None, datasets)),
        "tags": ["isles"],
    }
    base = f"`{model}`, revision `{settings.get(SOURCES[source])!s:.12}`" if model else "a local model"
    start = f"`{adapter}`, revision `{settings.get('revision')!s:.12}`" if adapter else "a local adapter"
    unit = "token" if is_text else "image" if is_image else "example"
    rows = {
        "Architecture of" if is_new else "Base model": "set by the task" if EXPORTS_FOLDER in settings else base,
        **({"Continued from": start} if is_continued else {}),
        "Data": "; ".join(f"`{name}`, revision `{revision:.12}`" if name else other for name, revision in sources),
        f"Trained {unit}s": f"{round(tokens):,}",
    }
    if is_rounded:
        rows["Weights"] = "Rounded stochastically to 16 bits, and not validated after that"
    elif loss is not None:
        condition = ", on the base model in 4 bits" if is_adapter and settings.get("load_in_4bit") else ""
        rows["Validation loss"] = f"{loss:.4f} nats per {unit}{condition}"
        rows |= {"Validated examples": f"{num_validated:,}"} if num_validated else {}
    names = [name for name in SHOWN if is_text or name != "context"]
    names += [name for name in SHOWN_IF_SET if settings.get(name)]
    if EXPORTS_FOLDER in settings:  # a custom task records only the settings that were given
        names = [name for name in names if name in settings]
    rows |= {f"`{name}`": str(settings.get(name, implied(name))) for name in names}
    if record.rate_changes:
        rates = [
            rows.get("`learning_rate`", "set by the task"),
            *(change.learning_rate for change in record.rate_changes),
        ]
        rows["`learning_rate`"] = ", then ".join(map(str, rates))
    with_lora = "A LoRA adapter" if is_adapter else "A model with a merged LoRA adapter"
    kind = with_lora if settings.get("lora_rank") else "A new model" if is_new else "A fully fine-tuned model"
    lines = ["---", *(f"{key}: {json.dumps(value)}" for key, value in header.items() if value), "---", ""]
    lines += ["# Model card", "", f"{kind}, trained with isles.{loading * is_text}", ""]
    if not is_adapter and settings.get("load_in_4bit"):
        lines += [f"{NOT_IN_4BIT} Load the adapter in `{ADAPTER_FOLDER}/` on the 4-bit base model instead.", ""]
    elif not is_adapter and settings.get(FROM_QLORA_MERGE):
        lines += [NOT_IN_4BIT, ""]
    lines += ["| | |", "|---|---|"]
    lines += [f"| {name} | {value} |" for name, value in rows.items()]
    return "\n".join([*lines, *_system_prompt_section(settings), ""])


def _system_prompt_section(settings: Mapping[str, Scalar]) -> list[str]:
    if not (prompt := recorded_system_prompt(settings)) and WITHHELD_PROMPT not in settings:
        return []
    examples = "sampled" if settings.get("streaming") else "training"
    usage = "Send it with every request" + (": a server may not add the chat template's default." if prompt else ".")
    if not settings.get("meta_is_chat"):
        usage = "Put it and an empty line before every prompt."
    heading = ["", "## System prompt", ""]
    if not prompt:
        return [
            *heading,
            f"**This model needs the system prompt that every {examples} example had.** {usage}",
            f"It is not published here. The run's owner has it in `{PROMPT_FILE}` in the run folder.",
        ]
    fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", prompt))])
    return [*heading, f"Every {examples} example had this one. {usage}", "", f"{fence}text", prompt, fence]


def _hub_name(setting: Scalar, source: str) -> str:
    """Return the repository that the run pins, without a data set's config; empty for local files."""
    value, prefix = str(setting), HUB_PREFIXES[source]
    name = value.removeprefix(prefix).partition(":")[0]
    return name if value.startswith(prefix) and HUB_NAME.fullmatch(name) else ""
