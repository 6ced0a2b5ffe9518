"""The settings by which results and trackers tell runs apart."""

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from isles.ops.run_dir import RunFolder
from isles.ops.settings import section_models
from isles.proto.config.credentials import REDACTED, is_secret_name, redact_all, secret_settings, without_secrets
from isles.proto.config.loader import resolve, variable_name
from isles.proto.errors import UsageError
from isles.proto.messages import RunState
from isles.proto.run.record import RunRecord, Scalar
from isles.workers.trainer.data.settings import split_sources
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.tasks.sharing import INPUT_PATHS


def settings_of(record: RunRecord, given: Mapping[str, str], state: RunState | None = None) -> dict[str, Scalar]:
    """Return the recorded settings by their keys, without secrets. `given` has the local paths, which records lack."""
    if state is not None:  # which may be newer
        record = record.with_budget(state.budget, state.budget_cuts).with_rate_change(state.rate_change)
    sync = record.sync.model_dump(mode="json")
    sync |= {"bandwidth_mbit": record.bandwidth_mbit, "min_rounds": record.min_rounds}
    rates = [record.task_settings.get("learning_rate"), *(one.learning_rate for one in record.rate_changes)]
    own = {name: _sources(record.task_settings.get(name), given.get(f"task.{name}", "")) for name in INPUT_PATHS}
    own |= {"learning_rate": rates.pop(), "earlier_learning_rates": ",".join(str(one or "unset") for one in rates)}
    return {
        f"run.{record.budget.unit}": record.budget.amount,
        **({} if record.cooldown_from is None else {"run.cooldown": True}),
        **described_settings(dict(record) | {"task_settings": record.task_settings | own}),
        **{f"sync.{name}": value for name, value in sync.items() if value is not None},
    }


def _sources(recorded: Scalar | None, given: str) -> Scalar:
    """Fill in the sources that a record leaves empty. Of a mixture, `given` names either those or all."""
    if not isinstance(recorded, str) or len(names := split_sources(recorded)) == 1:
        return recorded or given
    own = split_sources(given)
    if len(own) == len(names):
        own = [one for one, name in zip(own, names, strict=True) if not name]
    missing = iter(own)
    return "\n".join(name or next(missing, "") for name in names)


def described_settings(description: Mapping[str, Any]) -> dict[str, Scalar]:
    """Return those of the settings that the description of a saved model has too."""
    found = {"run.task": description["task"], "run.seed": description["seed"]}
    found["data_digest"] = description.get("corpus_digest")
    for name, value in description["task_settings"].items():
        if not name.startswith("meta_"):
            shown = redact_all(without_secrets(value), os.environ) if isinstance(value, str) else value
            is_secret = (value and is_secret_name(name)) or secret_settings({name: shown})
            found[f"task.{name}"] = REDACTED if is_secret else shown
        elif name.endswith("_digest"):  # the other entries come from the data, such as its system prompt
            found[name.removeprefix("meta_")] = value
    return {key: value for key, value in found.items() if value is not None and str(value).strip("\n")}


def public_settings(record: RunRecord) -> dict[str, Scalar]:
    """Return the settings for a third party. In the user's own task, any text may be a path or a prompt."""
    own = () if record.task and kind_of(record.task).is_built_in else ("task.", "run.task")
    return {key: one for key, one in settings_of(record, {}).items() if not (key.startswith(own) and type(one) is str)}


def given_paths(folder: RunFolder) -> dict[str, str]:
    """Return the inputs with which `isles up` was started in a folder, or else those in this process's variables."""
    if not folder.config.is_file():
        return {f"task.{name}": os.environ.get(variable_name(f"task.{name}"), "") for name in INPUT_PATHS}
    task = {}
    with suppress(UsageError):  # an edit during the run must not cost it its summary
        task = dict(resolve(section_models(has_own_task=True), known=["task"], file=folder.config).sections["task"])
    return {f"task.{name}": str(task.get(name, "")) for name in INPUT_PATHS}
