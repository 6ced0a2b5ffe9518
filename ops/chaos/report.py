"""Audit and measure a chaos run, write `chaos.json` and render the report as tables."""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

lazy from rich import box
lazy from rich.console import RenderableType
lazy from rich.table import Table
lazy from rich.text import Text

from isles.ops.audit.collect import collect_evidence
from isles.ops.audit.invariants import Finding, check, has_passed
from isles.ops.chaos.descriptions import names
from isles.ops.chaos.metrics import ChaosMetrics, Effect, FaultRecord, Line, measure
from isles.ops.chaos.plan import Plan
from isles.ops.format import amount, rate, seconds_text
from isles.ops.monitor.logs import LogReader, unix_of
from isles.ops.run_dir import RunFolder, atomic_write
from isles.proto.observability.logs import Logger

VERDICTS: Final = {"holds": "[green]holds[/]", "broken": "[bold red]BROKEN[/]", "unknown": "[yellow]unknown[/]"}


def as_json(
    plan: dict[str, Any],
    faults: Sequence[Any],
    measures: ChaosMetrics,
    findings: Sequence[Finding],
    damaged: Sequence[str],
) -> dict[str, Any]:
    """Return the report as JSON-serialisable values."""
    return {
        "is_kept": has_passed(findings),
        "findings": findings_as_json(findings),
        "faults": [fault.model_dump(mode="json") for fault in faults],
        **measures.model_dump(mode="json"),
        "steps_lost_most": measures.steps_lost_most,
        "damaged_on_purpose": list(damaged),
        "plan": plan,
    }


def findings_as_json(findings: Iterable[Finding]) -> list[dict[str, str]]:
    return [{"promise": one.key, "verdict": one.verdict, "text": one.text, "at_end": one.at_end} for one in findings]


def render(faults: Sequence[Any], measures: ChaosMetrics, findings: Sequence[Finding]) -> list[RenderableType]:
    """Render the report for the terminal."""
    parts: list[RenderableType] = []
    if faults:
        began = min(fault.began_unix for fault in faults)
        parts += [_faults(faults, measures.effects, began), Text()]
    if measures.restarts:
        parts += [_restarts(measures), Text()]
    if measures.fail_overs:
        parts += [_fail_overs(measures), Text()]
    goodput = measures.goodput
    if goodput.whole is not None:
        rates = [f"{rate(value)} {name}" for name, value in goodput.model_dump().items() if value is not None]
        parts.append(Text("merged tokens per second: " + ", ".join(rates)))
    return [*parts, Text(), *render_findings(findings)]


def render_findings(findings: Sequence[Finding]) -> list[RenderableType]:
    """Render the audit table, with a note on the checks that must wait for a live run to end."""
    table = _table("guarantee", "", "details")
    for one in findings:
        table.add_row(one.guarantee, VERDICTS[one.verdict], one.text)
    open_until_end = [one.at_end for one in findings if one.at_end]
    if not open_until_end:
        return [table]
    return [table, Text(f"The broker is running. Unknown until the run ends: {'; '.join(open_until_end)}.")]


def _faults(faults: Sequence[Any], effects: Sequence[Effect], began: float) -> Table:
    table = _table("fault", "at", "for", "targets", "rounds", "tokens", "steps/s of the others", "lost")
    found = {effect.fault.number: effect for effect in effects}
    for fault in faults:
        target = names(fault.targets)
        effect = found.get(fault.number)
        if effect is None:
            outcome = f"{target}: skipped: {fault.failure}".removeprefix(": ") if fault.failure else target
            table.add_row(fault.kind, seconds_text(fault.began_unix - began), "", outcome)
            continue
        usual = [one.steps_per_second_before for one in effect.survivors]
        then = [one.steps_per_second_during for one in effect.survivors]
        speeds = f"{sum(usual) / len(usual):.2f} -> {sum(then) / len(then):.2f}" if usual else "none survived"
        lost = max((one.steps_lost for one in effect.survivors), default=None)
        table.add_row(
            fault.kind,
            seconds_text(fault.began_unix - began),
            seconds_text(fault.ended_unix - fault.began_unix) if fault.ended_unix > fault.began_unix else "",
            target,
            str(effect.rounds_committed),
            amount(effect.tokens_merged),
            speeds,
            "" if lost is None else f"{max(0.0, lost):.1f}",
        )
    return table


def _restarts(measures: ChaosMetrics) -> Table:
    table = _table("restarted", "loading", "then joined", "contribution sent", "accepted")
    for one in measures.restarts:
        timings = (one.loading_seconds, one.joined_seconds, one.sent_seconds, one.accepted_seconds)
        table.add_row(one.child, *("" if timing is None else f"{timing:.2f} s" for timing in timings))
    return table


def _fail_overs(measures: ChaosMetrics) -> Table:
    table = _table("outer hit", "by", "successor", "new lease", "next version")
    for one in measures.fail_overs:
        timings = (one.leased_seconds, one.committed_seconds)
        table.add_row(one.outer, one.kind, one.heir, *("" if value is None else f"{value:.2f} s" for value in timings))
    return table


def _table(*columns: str) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        table.add_column(column)
    return table


REPORT_NAME: Final = "chaos.json"
CHECK_SECONDS: Final = 60.0
"""Timeout of each broker reply during the audit."""


def audit_run(
    folder: RunFolder,
    plan: Plan,
    faults: Sequence[FaultRecord],
    damaged: Sequence[str],
    logger: Logger,
    *,
    is_ended: bool,
) -> tuple[dict[str, Any], ChaosMetrics, list[Finding]]:
    """Audit and measure a run, write `chaos.json` and return (its content, metrics, findings).

    See `collect_evidence` for `is_ended`. Raises UsageError if the folder has no run, or UnreachableError if its broker
    does not answer.
    """
    known = [*damaged_before(folder), *damaged]
    with collect_evidence(folder.path, None, CHECK_SECONDS, damaged_on_purpose=known, is_ended=is_ended) as evidence:
        findings = check(evidence)
    measures = measure(read_logs(folder), faults)
    found = as_json(plan.model_dump(mode="json", exclude_defaults=True), faults, measures, findings, known)
    atomic_write(folder.path / REPORT_NAME, json.dumps(found, indent=2) + "\n")
    broken = [one.key for one in findings if one.verdict == "broken"]
    logger.info("run.checked", is_kept=has_passed(findings), broken=broken)
    return found, measures, findings


def read_logs(folder: RunFolder) -> dict[str, list[Line]]:
    """Return each process's log lines in order, with their times in a `unix` field."""
    return {
        path.stem: [{**line, "unix": unix_of(line)} for line in LogReader(path).read()]
        for path in sorted(folder.logs.glob("*.jsonl"))
    }


def damaged_before(folder: RunFolder) -> list[str]:
    """Return the digests of blobs that earlier chaos runs corrupted."""
    return digests_in(folder.path / REPORT_NAME)


def digests_in(report: Path) -> list[str]:
    """Return the digests that a report lists as deliberately corrupted; empty if it is missing or unreadable."""
    try:
        found = json.loads(report.read_text(encoding="utf-8"))
        return [str(digest) for digest in found["damaged_on_purpose"]]
    except OSError, ValueError, KeyError, TypeError:
        return []
