"""The form of `isles plan` that takes the command line of `isles up`, and runs a trial of it."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from isles.brokers.settings import BrokerSettings
from isles.ops.cli import up
from isles.ops.launcher.resolve import StartRequest
from isles.ops.launcher.run_config import check_local
from isles.ops.planning.capacity.settings import PlanSettings
from isles.ops.planning.payoff.fleet import Fleet, fleet_of_trial, with_trial
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings
from isles.proto.config.loader import Config, Override, resolve
from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar, SyncSettings
from isles.proto.runtime.cores import available_cores
lazy from isles.ops.launcher.trial import run_trial
lazy from isles.ops.planning.capacity.measure import measure_rates

SECTION: Final = "plan"
"""Section name used in error messages. These settings exist only as flags."""
HEADING: Final = "Trial (takes every flag of `isles up`)"
SHOWN: Final = ("--workers", "--hosts", "--data", "--tokens", "--epochs", "--config", "--set")
"""The help of `isles up` has the others."""
KEYS_OF_UP: Final = {
    "dtype": "task.dtype",
    "step_seconds": "worker.step_seconds",
    "outers": "up.outers",
    **{name: f"sync.{name}" for name in SyncSettings.model_fields},
}
"""Settings of a plan that a run has too. A trial passes them on."""


def trial_options(known: Sequence[click.Parameter]) -> list[click.Parameter]:
    """Return the options of `isles up` that are not among the `known` ones."""
    taken = {flag for option in known for flag in option.opts}
    options = [one for one in up.build("up").params if taken.isdisjoint(one.opts)]
    for option in options:
        vars(option).update(heading=HEADING, hidden=option.opts[0] not in SHOWN)
    return options


def plan_trial(
    stated: Sequence[Override],
    source: Mapping[str, Scalar],
    config_file: Path | None,
    assignments: Sequence[str],
    script: Sequence[str],
    allowed_writes: Sequence[str],
) -> Fleet:
    """Run the trial, and describe its fleet. `source` has the task settings that name the model."""
    flags = [replace(one, key=KEYS_OF_UP.get(one.key.removeprefix(f"{SECTION}."), one.key)) for one in stated]
    own = [one for one in flags if one.key.startswith(f"{SECTION}.")]
    settings = resolve({SECTION: PlanSettings}, flags=own).section(SECTION, PlanSettings)
    flags = [one for one in flags if one not in own]
    for name, value in source.items():
        flags += [Override(f"task.{name}", str(value), f"the flag --{name.replace('_', '-')}")] if value else []
    if "days" in settings.model_fields_set:
        raise UsageError("--days plans without a trial, which takes the budget from the script, --tokens or --epochs.")
    if has_sites := "sites" in settings.model_fields_set:
        flags.insert(0, Override("up.workers", "1", "the flag --sites"))
    requested = up.load_requested([*flags, up.HAS_KEYS], config_file, assignments, None, script)
    check_local(requested)
    if not script and not any(key.startswith(("task.", "run.task")) for key in requested.stated):
        _refuse_stored_run(requested)
    if has_sites and (len((given := requested.section("up", UpSettings)).worker_ids) != 1 or given.hosts):
        raise UsageError(
            "--sites plans for machines like this one, with a worker each. Leave out --workers and --hosts."
        )

    request = StartRequest(requested, assignments, script, lambda _: None, False, False)
    config, found = run_trial(request, [os.path.abspath(os.path.expanduser(path)) for path in allowed_writes])
    outers, cores = config.section("up", UpSettings).outers, available_cores()
    machine = {"outers": outers, "cores_per_outer": max(1, cores // outers)}
    settings = settings.model_copy(update=machine | settings.model_dump(include=settings.model_fields_set & {*machine}))
    rates = with_measured_rates(with_trial(settings, found[0].report)).rates
    settings = with_trial(settings.model_copy(update={"rates": rates}), found[0].report)
    return fleet_of_trial(settings, found, cores, config.section("broker", BrokerSettings).max_site_slowdown)


def _refuse_stored_run(requested: Config) -> None:
    """Raise UsageError if `isles up` would resume a run with its stored settings, which a trial does not read."""
    folder = RunFolder(requested.section("up", UpSettings).run_dir)
    if "up.run_dir" in requested.stated and folder.config.exists():
        raise UsageError(f"A plan is for a new run, and does not read {folder.path}. Give the flags that started it.")


def with_measured_rates(settings: PlanSettings) -> PlanSettings:
    rates = measure_rates(settings.parameters // settings.num_fragments, settings.sync)
    return settings.model_copy(update={"rates": rates})
