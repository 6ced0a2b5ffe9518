"""`isles chaos`: inject faults into a live run and report their effect."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from isles.ops.cli.chaos_options import random_options, read_plan
from isles.proto.errors import UsageError

if TYPE_CHECKING:
    from isles.ops.run_dir import RunFolder
    from isles.ops.settings import UpSettings

EXIT_CHECK_FAILED: Final = 1
RECOVERY_SECONDS: Final = 180.0
"""Time for all workers to contribute again after the last fault. Imports alone take a minute on a busy host."""
RECOVERY_POLL_SECONDS: Final = 0.25
COMPOSE_KINDS: Final = ("kill", "kill-all", "freeze")
"""Fault kinds that need only signals."""

TEXT: Final = """Inject faults into a live run, then check that no work was lost.

PLAN is a TOML file or `random`. The target is a folder of `isles up` or a local Compose project, whose processes are
named after their services (`broker`, `relay-us`, `worker-us-2`). They are signalled directly, because Docker does not
restart a container after `docker kill`. Network faults need `isles up --chaos PLAN`.

Writes `chaos.json` to the run folder. Exits with 0 if every guarantee held, otherwise with 1.
"""


def build(name: str) -> click.Command:

    @click.command(name, help=TEXT)
    @click.argument("plan", metavar="PLAN")
    @click.option("--run-dir", type=click.Path(path_type=Path), metavar="DIR", help="Folder of a running `isles up`.")
    @click.option("--compose", metavar="PROJECT", help="A running compose project.")
    @click.option("--json", "is_json", is_flag=True, help="Print the report as one JSON object instead of tables.")
    def chaos(plan: str, run_dir: Path | None, compose: str | None, is_json: bool, **options: Any) -> int:
        if (run_dir is None) == (compose is None):
            raise UsageError("name either a run folder (--run-dir DIR) or a compose project (--compose PROJECT)")
        if run_dir is not None:
            return _inject_into_folder(plan, run_dir, options, is_json=is_json)
        return _inject_into_project(plan, compose or "", options, is_json=is_json)

    chaos.params += random_options("")
    return chaos


def _inject_into_folder(plan_text: str, run_dir: Path, options: dict[str, Any], *, is_json: bool) -> int:
    from isles.ops.audit.invariants import is_kept
    from isles.ops.chaos.report import conclude
    from isles.ops.chaos.runner import Runner
    from isles.ops.chaos.target_list import targets_of
    from isles.ops.chaos.targets import FolderTargets
    from isles.ops.monitor.logs import LogReader, warmup_check
    from isles.ops.run_dir import RunFolder
    from isles.proto.observability.logs import make_logger
    from isles.proto.runtime.clock import SystemClock

    folder = RunFolder(run_dir)
    settings = _settings(folder)
    plan = read_plan(plan_text, options, targets_of(settings.model_copy(update={"run_dir": run_dir})))
    if plan.has_network_faults:
        raise UsageError(
            f"{plan_text} contains network faults. Start the run with `isles up --chaos PLAN`, which puts "
            "proxies in front of the broker."
        )
    if not folder.is_locked():
        raise UsageError(f"no `isles up` is running in {run_dir}: start it, or use `isles up --chaos PLAN`")
    logger = make_logger("chaos", run_dir.name, file=folder.log("chaos"))
    runner = Runner(
        plan,
        FolderTargets(folder, settings.regions, settings.relay_names),
        logger=logger,
        clock=SystemClock(),
        store=folder.store,
        relay_store=folder.relay_store,
        tell=_print_progress,
    )
    runner.run(lambda: True)
    reader = LogReader(folder.log("broker"))
    reader.read()
    wait_for_recovery(warmup_check(reader.read, list(settings.worker_ids)), folder.is_locked)
    found, measures, findings = conclude(folder, plan, runner.records(), runner.damaged, logger, is_ended=False)
    if is_json:
        click.echo(json.dumps(found, indent=2))
    else:
        from isles.ops.chaos.report import render
        from isles.ops.format import show

        show(render(runner.records(), measures, findings))
    return 0 if is_kept(findings) else EXIT_CHECK_FAILED


def _inject_into_project(plan_text: str, project: str, options: dict[str, Any], *, is_json: bool) -> int:
    from isles.ops.audit.invariants import Finding, is_kept
    from isles.ops.chaos.compose import Project, normalize_logs
    from isles.ops.chaos.metrics import measure
    from isles.ops.chaos.report import as_json, render
    from isles.ops.chaos.runner import Runner
    from isles.ops.chaos.target_list import targets_of_project
    from isles.ops.format import show
    from isles.ops.monitor.logs import warmup_check
    from isles.proto.observability.logs import SilentLogger
    from isles.proto.runtime.clock import SystemClock

    found = Project(project)
    before = found.find()
    plan = read_plan(plan_text, options, targets_of_project(project, found.find_all()))
    if plan.has_network_faults:
        raise UsageError(f"{plan_text} contains network faults, which need `isles up --chaos PLAN`.")
    if unsupported := next((fault.kind for fault in plan.fault if fault.kind not in COMPOSE_KINDS), None):
        raise UsageError(
            f"{plan_text} uses the fault kind {unsupported}, which cannot reach a store inside a container. With "
            f"Compose, use {', '.join(COMPOSE_KINDS)}."
        )
    runner = Runner(plan, found, logger=SilentLogger(), clock=SystemClock(), tell=_print_progress)
    runner.run(lambda: True)
    ended_unix, workers = time.time(), [one.name for one in before if one.role == "worker"]
    has_recovered = warmup_check(lambda: normalize_logs(found.logs()).get("broker", []), workers, ended_unix)
    if not wait_for_recovery(has_recovered, found.has_workers):
        _print_progress(
            f"some workers did not contribute again within {RECOVERY_SECONDS:g} s; the run may have finished"
        )
    records = runner.records()
    measures = measure(normalize_logs(found.logs()), records)
    try:
        findings = found.check()
    except UsageError as error:
        findings = [Finding("checks of `isles check`", "unknown", str(error))]
    if is_json:
        requested = plan.model_dump(mode="json", exclude_defaults=True)
        click.echo(json.dumps(as_json(requested, records, measures, findings, []), indent=2))
    else:
        show(render(records, measures, findings))
    return 0 if is_kept(findings) else EXIT_CHECK_FAILED


def _settings(folder: RunFolder) -> UpSettings:
    from isles.ops.settings import UpSettings, section_models
    from isles.proto.config.loader import resolve

    if not folder.config.exists():
        raise UsageError(f"{folder.path} is not a folder of `isles up`: it has no {folder.config.name}.")
    models = section_models(has_own_task=True)
    return resolve(models, known=["up"], file=folder.config).section("up", UpSettings)


def wait_for_recovery(has_recovered: Callable[[], bool], is_running: Callable[[], bool]) -> bool:
    """Wait for all workers to contribute again. Return False if the run ends or the wait times out."""
    deadline = time.monotonic() + RECOVERY_SECONDS
    while not has_recovered():
        if time.monotonic() >= deadline or not is_running():
            return False
        time.sleep(RECOVERY_POLL_SECONDS)
    return True


def _print_progress(text: str) -> None:
    """Print progress to standard error, keeping standard output for the report."""
    click.echo(f"{time.strftime('%H:%M:%S')}  {text}", err=True)
