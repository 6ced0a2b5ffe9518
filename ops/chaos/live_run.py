"""Inject faults into a run that is already running, in a run folder or a Compose project, and audit it."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from isles.ops.audit.invariants import Finding
from isles.ops.chaos.compose import Project, normalize_logs
from isles.ops.chaos.metrics import ChaosMetrics, FaultRecord, measure
from isles.ops.chaos.plan import Plan
from isles.ops.chaos.report import as_json, audit_run
from isles.ops.chaos.runner import Runner
from isles.ops.chaos.target_list import TargetList, targets_of, targets_of_project
from isles.ops.chaos.targets import FolderTargets
from isles.ops.monitor.logs import LogReader, warmup_check
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings, section_models
from isles.proto.config.loader import resolve
from isles.proto.errors import UsageError
from isles.proto.observability.logs import SilentLogger, make_logger
from isles.proto.runtime.advice import advised
from isles.proto.runtime.clock import SystemClock

RECOVERY_SECONDS: Final = 180.0
"""Time for all workers to contribute again after the last fault. Imports alone take a minute on a busy host."""
RECOVERY_POLL_SECONDS: Final = 0.25
COMPOSE_KINDS: Final = ("kill", "kill-all", "freeze")
"""Fault kinds that need only signals."""

PlanReader = Callable[[TargetList], Plan]
"""Returns the plan, given the run's processes."""


class ChaosResult(NamedTuple):
    report: dict[str, Any]
    """The whole result as JSON values."""
    faults: Sequence[FaultRecord]
    measures: ChaosMetrics
    findings: Sequence[Finding]


def inject_into_folder(
    run_dir: Path, plan_name: str, read_plan: PlanReader, on_message: Callable[[str], None]
) -> ChaosResult:
    """Inject faults into the `isles up` of a folder. Raises UsageError if it is stopped or the plan needs proxies."""
    folder = RunFolder(run_dir)
    settings = _settings(folder)
    plan = read_plan(targets_of(settings.model_copy(update={"run_dir": run_dir})))
    if plan.has_network_faults:
        raise UsageError(
            f"{plan_name} contains network faults. Start the run with `isles up --chaos PLAN`, which puts "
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
        on_message=on_message,
    )
    runner.run(lambda: True)
    reader = LogReader(folder.log("broker"), skips_existing=True)
    wait_for_recovery(warmup_check(reader.read, list(settings.worker_ids)), folder.is_locked)
    found, measures, findings = audit_run(folder, plan, runner.records(), runner.damaged, logger, is_ended=False)
    return ChaosResult(found, runner.records(), measures, findings)


def inject_into_project(
    project: str, plan_name: str, read_plan: PlanReader, on_message: Callable[[str], None]
) -> ChaosResult:
    """Inject faults into a local Compose project. Raises UsageError if the plan needs more than signals."""
    found = Project(project)
    before = found.find()
    plan = read_plan(targets_of_project(project, found.find_all()))
    if plan.has_network_faults:
        raise UsageError(f"{plan_name} contains network faults, which need `isles up --chaos PLAN`.")
    if unsupported := next((fault.kind for fault in plan.fault if fault.kind not in COMPOSE_KINDS), None):
        raise UsageError(
            f"{plan_name} uses the fault kind {unsupported}, which cannot reach a store inside a container. With "
            f"Compose, use {', '.join(COMPOSE_KINDS)}."
        )
    runner = Runner(plan, found, logger=SilentLogger(), clock=SystemClock(), on_message=on_message)
    runner.run(lambda: True)
    ended_unix, workers = time.time(), [one.name for one in before if one.role == "worker"]
    has_recovered = warmup_check(lambda: normalize_logs(found.logs()).get("broker", []), workers, ended_unix)
    if not wait_for_recovery(has_recovered, lambda: found.has_workers() and not _are_held(found, workers)):
        on_message(f"some workers did not contribute again within {RECOVERY_SECONDS:g} s; the run may have finished")
    records = runner.records()
    measures = measure(normalize_logs(found.logs()), records)
    try:
        findings = found.check()
    except UsageError as error:
        findings = [Finding(f"checks of {advised('check')}", "unknown", str(error))]
    requested = plan.model_dump(mode="json", exclude_defaults=True)
    return ChaosResult(as_json(requested, records, measures, findings, []), records, measures, findings)


def _settings(folder: RunFolder) -> UpSettings:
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


def _are_held(project: Project, workers: Sequence[str]) -> bool:
    """Return whether these containers all wait without a worker in them, as at the end of the run."""
    logs = project.logs()
    return all(logs.get(name) and logs[name][-1]["event"] in ("child.held", "child.abandoned") for name in workers)
