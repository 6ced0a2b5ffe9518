"""Which settings of the built-in tasks go into the run record, and which each machine supplies itself.

The record carries Hub names with pinned revisions and content digests. It never carries a local path or the permission
to run remote code, and a process ignores both if it finds them there.
"""

import json
import re
from collections.abc import Mapping
from itertools import chain, repeat, zip_longest
from pathlib import Path
from typing import Any, Final

from isles.proto.config.credentials import secret_settings
from isles.proto.config.traits import HubSource, Trait, marks_of, names_with
from isles.proto.errors import ConfigError, RefusedError
from isles.proto.run.record import Scalar
from isles.workers.learner.task_names import BUILT_IN_TASKS
from isles.workers.trainer.data.settings import split_sources
from isles.workers.trainer.data.versions import DATA_VERSION, LAST_CORRECTION
from isles.workers.trainer.tasks.settings import TaskSettings

_HUB_SOURCES: Final = marks_of(TaskSettings, HubSource)
SOURCES: Final = {name: source.revision for name, source in _HUB_SOURCES.items()}
"""Settings that name a local path or a Hub repository, each with the setting for its revision."""
HUB_PREFIXES: Final = {name: source.prefix for name, source in _HUB_SOURCES.items()}

LOCAL: Final = frozenset(names_with(TaskSettings, Trait.PATH, Trait.LOCAL))
"""Settings that a process does not copy from the record, except for pinned Hub repositories."""
PER_WORKER: Final = LOCAL.union(names_with(TaskSettings, Trait.PER_WORKER))
"""Settings that may differ between workers, and between two starts of a run."""
CUSTOM_PER_WORKER: Final = frozenset(names_with(TaskSettings, Trait.CUSTOM_PER_WORKER))
"""The same for a custom task, unless the task lists them in its own `settings`."""
CUSTOM_OWN: Final = CUSTOM_PER_WORKER | {"corpus", "model"}
"""Settings that a custom task gets from its own process. They must equal the run's only where the task records them."""
NEVER_ADOPTED: Final = frozenset({"corpus", "trust_remote_code"})
"""Settings that a custom task never gets from a run, even if it recorded them."""
GPT_ONLY: Final = frozenset(names_with(TaskSettings, Trait.NEEDS_GPT))
LORA_ONLY: Final = frozenset(names_with(TaskSettings, Trait.NEEDS_LORA))
MODEL_ONLY: Final = LORA_ONLY.union(names_with(TaskSettings, Trait.NEEDS_MODEL))
INPUT_PATHS: Final = tuple(name for name in names_with(TaskSettings, Trait.PATH) if name not in GPT_ONLY)
"""Settings that may name a local model, data or a template."""

MODEL_KIND: Final = "meta_model_kind"
"""In the record: the kind of model, where its checkpoint alone does not decide it."""
SEQ2SEQ: Final = "seq2seq"
"""The kind with an encoder and a decoder."""
DEFAULT_BATCH_SIZE: Final = "meta_batch_size"
"""In the record of a custom task: the batch size of workers that are given none."""
SPLIT_SKETCH: Final = "meta_split_sketch"
"""In the record of a custom task that has the defaults: the `split_sketch` of its first worker."""
CONTINUES_ADAPTER: Final = "meta_continues_adapter"
"""In the record of a run whose `--model` is a LoRA adapter."""
FROM_QLORA_MERGE: Final = "meta_from_qlora_merge"
"""In the record of a run whose `--model` is a merged QLoRA model, or was fine-tuned from one."""
WINDOW: Final = "meta_window"
"""In the record, if `context` was chosen for long rows or private sites: the tokens of packed text."""
SITES_FIT_CONTEXT: Final = "meta_sites_fit_context"
"""In the record, if `context` is the model's limit, within which each private site chooses one for its rows."""
SYSTEM_PROMPT: Final = "meta_system_prompt"
"""In the record, in pieces: the system prompt that all training examples have. Never with private data."""
DEFAULT_PROMPT: Final = "meta_has_default_prompt"
"""In the record: that prompt is the chat template's default, and so is no secret."""
WITHHELD_PROMPT: Final = "meta_needs_system_prompt"
"""In a saved model, in the place of any other system prompt."""
PROMPT_FILE: Final = "system_prompt.txt"
"""That prompt, beside a run's results."""

# These two describe what releases stored. They are written out so that no change to a field can alter them.
ALWAYS_RECORDED: Final = frozenset(
    {
        "layers", "width", "heads", "context", "batch_size", "learning_rate", "warmup_fraction", "floor_fraction",
        "weight_decay", "beta1", "beta2", "gradient_norm_max", "validation_windows",
    }
)  # fmt: skip
"""The settings that every record holds. Others are recorded only if they differ from `implied`."""
FORMER_DEFAULTS: Final[Mapping[str, Scalar]] = {"dtype": "fp32", "data_version": 1, "model_version": 1}
"""Values of settings that a run record omits, where new runs have another default."""

COMMIT: Final = re.compile(r"[0-9a-f]{40}")


def implied(name: str) -> Scalar:
    """Return the value of a setting in a run whose record does not list it."""
    return FORMER_DEFAULTS.get(name, TaskSettings.model_fields[name].default)


def older_data_rules(task: str, record: Mapping[str, Scalar]) -> str:
    """Return a warning if a run of a built-in task reads its data by the rules of an earlier release, or else ""."""
    version = record.get("data_version", implied("data_version"))
    if task not in BUILT_IN_TASKS or "data" not in record or version in range(LAST_CORRECTION, DATA_VERSION + 1):
        return ""
    return (
        f"This run keeps data version {version}, so that its examples stay the same. Version {DATA_VERSION} corrects "
        "faults that may affect it: see docs/upgrading.md. To get that one, start a new run from an export."
    )


def from_pieces(name: str, record: Mapping[str, Scalar]) -> list[Any]:
    """Read a list that `in_pieces` has put into a run's task settings; empty if it is not there."""
    pieces = sorted(key for key in record if key.startswith(f"{name}_"))
    return list(json.loads("".join(str(record[key]) for key in pieces) or "[]"))


def recorded_system_prompt(record: Mapping[str, Scalar]) -> str:
    """Return the system prompt in a run's task settings; empty if there is none."""
    return "".join(from_pieces(SYSTEM_PROMPT, record))


def published(record: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Return a run's task settings for a saved model: without the data's rows or system prompt, keys and passwords."""
    settings = {**record, **secret_settings(record)}
    settings.pop(SPLIT_SKETCH, None)
    if DEFAULT_PROMPT in record or not recorded_system_prompt(record):
        return settings
    settings[WITHHELD_PROMPT] = True
    return {name: value for name, value in settings.items() if not name.startswith(SYSTEM_PROMPT)}


def refuse_secrets(settings: Mapping[str, Scalar]) -> None:
    """Raise ConfigError if settings for the record of a new run hold a key or a password."""
    if names := [f"task.{name}" for name in secret_settings(settings)]:
        raise ConfigError(
            f"A key or password seems to be in {' and '.join(names)}, and a run gives its settings to every worker. "
            "Leave it out, and let the task read it from an environment variable; --forward-env sends one to SSH "
            "hosts. If it is no secret, rename the setting, or put the value into the task's code."
        )


def recorded(settings: TaskSettings) -> dict[str, Scalar]:
    """Select the settings for the run record. The task adds its pinned sources."""
    unused = {f"{source}_version" for source in ("data", "model") if not getattr(settings, source)}
    values = settings.model_dump(exclude=set(LOCAL | unused))
    return {name: value for name, value in values.items() if name in ALWAYS_RECORDED or value != implied(name)}


def adopt(record: Mapping[str, Scalar], own: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Combine a run's task settings with the ones given to this process.

    Raises:
        ConfigError: If a setting given here contradicts the run.
    """
    per_site = TaskSettings.data_fields() - {"data_version"} if record.get("private_data") else frozenset()
    free = PER_WORKER | per_site
    former = FORMER_DEFAULTS if "data" in record else {}  # the GPT on a corpus has none of these settings
    merged = {name: value for name, value in {**former, **record}.items() if name not in LOCAL | per_site}
    if "context" in own:
        merged.pop(SITES_FIT_CONTEXT, None)
    for name, value in own.items():
        default = former.get(name, TaskSettings.model_fields[name].default)
        if name in free:
            merged[name] = value
        elif name not in ALWAYS_RECORDED and value != record.get(name, default):  # the broker compares the others
            raise ConfigError(
                f"task.{name} is {record.get(name, default)!r} in this run and {value!r} here. Leave it out, or "
                "start another run."
            )
    for source, revision in SOURCES.items():
        if source == "data" and len(split_sources(record.get(source))) > 1:
            merged |= _adopt_sources(record, own)
        elif _uses_pinned(source, record, own):
            merged |= {source: record[source], revision: record[revision]}
    return merged


def adopt_custom(record: Mapping[str, Scalar], own: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Do what `adopt` does, for a custom task."""
    shared = {name: value for name, value in record.items() if name not in NEVER_ADOPTED | {SPLIT_SKETCH}}
    local = {name: own[name] for name in CUSTOM_OWN & own.keys()}
    for name in sorted(shared.keys() & local.keys()):
        if shared[name] != local[name]:
            raise RefusedError(f"task.{name} is {shared[name]!r} in this run and {local[name]!r} here. Leave it out.")
    default = {"batch_size": shared.pop(DEFAULT_BATCH_SIZE)} if DEFAULT_BATCH_SIZE in shared else {}
    return default | shared | local


def _adopt_sources(record: Mapping[str, Scalar], own: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Complete the sources of a mixture. This process names either all of them, or those that are not on the Hub."""
    pins = [
        {"data": name, "data_revision": revision}
        for name, revision in zip_longest(*(split_sources(record.get(key, "")) for key in ("data", "data_revision")))
    ]
    given = split_sources(own["data"]) if own.get("data") else []
    places = [index for index, pin in enumerate(pins) if len(given) == len(pins) or not _uses_pinned("data", pin, {})]
    if not given and places:
        return {}  # export and sampling need no data
    if len(given) != len(places):
        others = sum(not _uses_pinned("data", pin, {}) for pin in pins)
        raise ConfigError(
            f"This run mixes {len(pins)} data sources, but --data names {len(given)}. Pass all of them in the run's "
            f"order, or only the {others} that are not on the Hub."
        )
    revisions = split_sources(own.get("data_revision", ""))
    revisions *= len(given) if len(revisions) == 1 else 1
    for index, name, revision in zip(places, given, chain(revisions, repeat("")), strict=False):
        if not _uses_pinned("data", pins[index], mine := {"data": name, "data_revision": revision}):
            pins[index] = mine
    return {key: "\n".join(pin[key] for pin in pins) for key in ("data", "data_revision")}


def _uses_pinned(source: str, record: Mapping[str, Scalar], own: Mapping[str, Scalar]) -> bool:
    """Whether the record pins a Hub repository, and this process names no other source or commit."""
    prefix, pinned, given = HUB_PREFIXES[source], str(record.get(source, "")), str(own.get(source, ""))
    if not pinned.startswith(prefix) or not COMMIT.fullmatch(str(record.get(SOURCES[source]))):
        return False
    if not given:
        return True
    is_same = pinned in (given, prefix + given) and not Path(given).exists()
    return is_same and not COMMIT.fullmatch(str(own.get(SOURCES[source])))
