"""Work out what `isles up` will run, from its command line, the run folder and the data. Changes no stored run."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import click

from isles.brokers.core.ending import stored_end
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.places import lock_store
from isles.ops.admin.change import BUDGET_KEYS, LIVE_KEYS, resumed_record, with_token_budget, without_repeated
from isles.ops.admin.reconfigure import LEARNING_RATE, Changes, differences, read_record
from isles.ops.chaos.plan import Plan
from isles.ops.chaos.target_list import TargetList, targets_of
from isles.ops.hosts.logins import Logins
from isles.ops.launcher.checks import check_machine
from isles.ops.launcher.host_settings import check_hosts, with_hosts
from isles.ops.launcher.prepare import Preparation, prepare
from isles.ops.launcher.relays import check_relays
from isles.ops.launcher.run_config import (
    check_ranks,
    check_saving,
    check_worker_overrides,
    merge_with_stored,
    parse_worker_overrides,
    with_default_workers,
    with_derived,
    with_shared_batch_size,
)
from isles.ops.launcher.script import check_resume
from isles.ops.launcher.site_validation import with_site_validation
from isles.ops.run_dir import RunFolder, State, atomic_write
from isles.ops.settings import UpSettings
from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError
from isles.proto.run.record import Budget, RunRecord
from isles.proto.runtime.advice import advised
from isles.workers.trainer.tasks.sharing import SOURCES
from isles.workers.trainer.training.step_count import counts_in_epochs

SOURCE_KEYS: Final = frozenset(f"task.{name}" for pair in SOURCES.items() for name in pair)
"""Settings that name the model and the data."""
GIVEN_FILE: Final = "last-given.json"

type Preparer = Callable[[Config, RunRecord | None, Mapping[str, str]], Preparation]


@dataclass(frozen=True)
class StartRequest:
    """One command line of `isles up`."""

    config: Config
    """Its settings, before they are merged with the stored ones."""
    assignments: Sequence[str]
    """The values of `--set`, of which those for single workers are used."""
    script: Sequence[str]
    """The command that runs as each worker, or empty for the built-in trainer."""
    read_faults: Callable[[TargetList], Plan | None]
    """Returns the faults to inject, given the run's processes and links."""
    is_json: bool
    """Print only the summary, as JSON."""
    has_dashboard: bool
    start_flags: Sequence[str] = ()
    """The flags that hold for this start only, which a hint to resume repeats."""
    after: Path | None = None
    """The folder of the run whose invited machines this one takes over."""

    def states_any(self, keys: frozenset[str]) -> bool:
        return not keys.isdisjoint(self.config.stated)


@dataclass(frozen=True)
class ResolvedRun:
    """A request, combined with what the run folder holds."""

    config: Config
    """The final settings, except for the addresses and paths that the launch chooses."""
    state: State
    record: RunRecord | None
    """The stored run record with `changes` applied, or None for a new run."""
    changes: Changes
    budget: Budget
    tokens_per_epoch: float
    """0 unless the user counts in epochs."""
    faults: Plan | None
    final_summary: Mapping[str, Any] | None
    """The stored summary if the run has finished and gets no new budget, so that there is nothing to launch."""


def resolve_run(request: StartRequest, folder: RunFolder, logins: Logins, preparer: Preparer = prepare) -> ResolvedRun:
    """Merge the settings, prepare the model and the data, and compare the result with the stored run.

    The settings, this machine and the hosts are checked before the preparation, which may take hours.
    `preparer` is the only step that runs a custom task's code.

    Raises:
        UsageError: If a setting (ConfigError), the model or the data cannot be used.
        UnreachableError: If there are no local workers and no host can be reached.
    """
    stored_state = folder.read_state()
    record = read_record(folder.store)
    if record is not None:
        request = _without_repeated(request, record, _last_given(folder))
    check_resume(request.script, folder, stored_state, record, request.config)
    config, state, faults = _merge_settings(request, folder, stored_state, record)

    summary = folder.read_summary()
    patience = config.section("broker", BrokerSettings).early_stopping_patience
    is_finished = _has_final_results(folder, summary, record, patience)
    may_train = not is_finished or request.states_any(BUDGET_KEYS | SOURCE_KEYS)  # otherwise its data may be gone
    if may_train:
        config = with_hosts(config, request.config, has_started=record is not None)
        check_machine(config, state.worker_settings)
    if not is_finished:
        check_hosts(config, logins)

    if may_train and not request.script:
        prepared = preparer(config, record, state.worker_settings)
    else:
        prepared = Preparation(config.section("run", RunSettings).budget)
    if record is None or request.states_any(BUDGET_KEYS):
        tokens_per_epoch = _tokens_per_epoch(config, prepared)
    else:
        tokens_per_epoch = folder.read_epoch_size()

    changes: Changes = {}
    if record is not None:
        stored, record = record, resumed_record(record, request.config, _last_given(folder), lambda: prepared.budget)
        changes = differences(stored, record)
        config = with_token_budget(config, record.budget) if "run.epochs" in config.stated else config
    elif is_finished:
        raise ConfigError(
            f"The run in {folder.path} has finished, but {folder.store} contains no run. Restore the store, "
            "or use another --run-dir."
        )
    return ResolvedRun(
        config=config,
        state=state,
        record=record,
        changes=changes,
        budget=prepared.budget if record is None else record.budget,
        tokens_per_epoch=0.0 if request.script else tokens_per_epoch,
        faults=faults,
        final_summary=summary if is_finished and BUDGET_KEYS.isdisjoint(changes) else None,
    )


def _merge_settings(
    request: StartRequest, folder: RunFolder, state: State, record: RunRecord | None
) -> tuple[Config, State, Plan | None]:
    """Apply the request over the stored settings and state, and read its faults. Raises ConfigError."""
    merged = merge_with_stored(folder, with_derived(request.config), record, has_script=bool(request.script))
    config = with_default_workers(merged)
    up = config.section("up", UpSettings)
    check_ranks(config, request.config)
    check_relays(up)
    faults = request.read_faults(targets_of(up))
    if faults is not None and up.hosts:
        raise ConfigError("--chaos injects faults only into local processes. Leave out --chaos or --hosts.")
    overrides = check_worker_overrides(config, parse_worker_overrides(request.assignments))
    worker_settings = with_site_validation(config, state.worker_settings, overrides, None if record is None else folder)
    state = replace(state, worker_settings=worker_settings, has_script=bool(request.script))
    if record is None:
        config = with_shared_batch_size(config, state.worker_settings)
    check_saving(config)
    return config, state, faults


def remember_given(folder: RunFolder, requested: Config) -> None:
    """Keep the budget and rate of this start. One that it leaves out stays as it was last given."""
    given = {key: str(one.value) for key, one in requested.stated.items() if key in LIVE_KEYS}
    last = {key: value for key, value in (_last_given(folder) or {}).items() if key not in given}
    if BUDGET_KEYS & given.keys():
        last = {key: value for key, value in last.items() if key not in BUDGET_KEYS}
    atomic_write(folder.logs / GIVEN_FILE, json.dumps(last | given))


def _last_given(folder: RunFolder) -> dict[str, str] | None:
    try:
        return dict(json.loads((folder.logs / GIVEN_FILE).read_bytes()))
    except OSError, ValueError, TypeError:
        return None


def _without_repeated(request: StartRequest, record: RunRecord, last: Mapping[str, str] | None) -> StartRequest:
    config = without_repeated(record, request.config, last)
    rate = request.config.stated_in("task").get("learning_rate")
    if rate not in (None, record.learning_rate) and LEARNING_RATE not in config.stated:
        text = f"the learning rate stays at {record.learning_rate}, since it was changed after a start with {rate}"
        click.echo(f"warning: {text}. To go back, use {advised('change', '--learning-rate')}.", err=True)
    is_lowered = bool(record.budget_cuts) and record.budget_cuts[-1].after == record.budget.amount
    if is_lowered and request.states_any(BUDGET_KEYS.difference(config.stated)):
        text = f"the budget stays at {record.budget.amount} {record.budget.unit}, since it was lowered"
        click.echo(f"warning: {text}. To raise it, use {advised('change', f'--{record.budget.unit}')}.", err=True)
    return replace(request, config=config)


def _has_final_results(
    folder: RunFolder, summary: Mapping[str, Any] | None, record: RunRecord | None, patience: int | None
) -> bool:
    """Whether the run has ended, and the last start has written its results.

    A script may exit before the end, and a site may return with a larger privacy budget. Both can then run again.
    """
    if summary is None or summary.get("status") != "finished":
        return False
    if record is None:
        return not folder.read_state().has_script or summary.get("progress", 0) >= 1
    with lock_store(folder.store) as store:
        end = stored_end(store.index, record, patience)
    is_outdated = _predates_rollback(summary.get("rounds_committed", 0), record)
    return end is not None and end.reason != "privacy" and not is_outdated


def _predates_rollback(rounds: int, record: RunRecord) -> bool:
    return bool(record.rollbacks) and rounds < record.rollbacks[-1].at_round


def _tokens_per_epoch(config: Config, prepared: Preparation) -> float:
    """Return the tokens of an epoch if the budget was given in epochs, otherwise 0."""
    epochs = config.section("run", RunSettings).epochs or prepared.default_epochs or 1.0
    return prepared.budget.amount / epochs if counts_in_epochs(config) else 0.0
