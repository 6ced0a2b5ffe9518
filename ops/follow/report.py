"""Print a run's summary, with the commands that its user may want next."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from shlex import quote
from shutil import which
from typing import Any, Final

import click
from rich.text import Text

from isles.ops.admin.export import read_description
from isles.ops.follow.summary import Summary
from isles.ops.follow.summary_text import render_summary
from isles.ops.format import make_console
from isles.ops.monitor.logs import Line, LogReader
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
from isles.proto.local_tensors import missing_tensors
from isles.proto.run_record import Budget
from isles.workers.tasks.kinds import kind_of

START_BYTES_MAX: Final = 1 << 20
"""A worker logs less than this before its first step."""
TOKEN_UNITS: Final = {"B": 10**9, "M": 10**6, "k": 10**3}


class RunFailedError(UsageError):
    """The run cannot continue. The message gives the cause and the log to read."""

    exit_code = 1


def print_summary(folder: RunFolder, summary: Summary, budget: Budget | None) -> None:
    """Print the summary and suggested next commands."""
    console = make_console()
    plan = first_step_plan(folder.logs)
    console.print(render_summary(summary, counts_examples=plan.get("unit") == "examples"))
    steps = dict(next_steps(folder, summary.status, summary.task, budget))
    if summary.sites and all(site.is_privacy_spent for site in summary.sites):  # more tokens would not help
        steps.pop("train longer", None)
    if plan.get("can_sample") is False:
        steps.pop("sample", None)
    for what, command in steps.items():
        console.print(Text.assemble((f"  {what:16} ", "dim"), command), soft_wrap=True)


def first_step_plan(logs: Path) -> Line:
    """Return a worker's `steps.planned` event, if one is logged. It describes a task that only workers have loaded."""
    lines = (line for path in sorted(logs.glob("*.jsonl")) for line in LogReader(path).read(START_BYTES_MAX))
    return next((line for line in lines if line["event"] == "steps.planned"), {})


def print_saved_summary(folder: RunFolder, found: Mapping[str, Any], budget: Budget | None, *, is_json: bool) -> int:
    """Print the summary of a run that finished earlier. `found` is its parsed `summary.json`."""
    if is_json:
        click.echo(json.dumps(found, indent=2))
        return 0
    try:
        summary = Summary.model_validate(found)
    except ValueError as error:
        raise UsageError(f"{folder.summary} is damaged. Delete it; the run's data is in the store.") from error
    print_summary(folder, summary, budget)
    return 0


def next_steps(folder: RunFolder, status: str, task: str, budget: Budget | None) -> list[tuple[str, str]]:
    """Return suggested next steps as (label, command) pairs. `task` is empty for a script."""
    isles, run_dir = typed_command(), quote(str(folder.path))
    script = "" if task else " -- COMMAND"
    if status != "finished":
        return [("resume", f"{isles} up --run-dir {run_dir}{script}"), ("logs", str(folder.logs))]
    longer = "..." if budget is None else _doubled(budget, folder.read_epoch_size())
    if script:
        parameters = f"{folder.model}{_lacking(folder)}"
        return [("parameters", parameters), ("train longer", f"{isles} up --run-dir {run_dir} {longer}{script}")]
    another, best = quote(f"{folder.path}-2"), folder.intermediate_models / "best"
    kind = kind_of(task)
    has_folder = kind.needs_model or folder.model_dir.is_dir()
    named = "" if kind.is_built_in else f" --task {quote(task)}"
    is_adapter = (folder.model_dir / "adapter_config.json").exists()
    merge = f"{isles} export --run-dir {run_dir}{named} --merge --output {quote(str(folder.path / 'merged'))}"
    result = ("adapter" if is_adapter else "model", str(folder.model_dir))
    return [
        result if has_folder else ("parameters", str(folder.model)),
        *([("best model", str(best))] if best.exists() else []),
        ("sample", f"{isles} sample --run-dir {run_dir} {kind.sample_flags}"),
        *([("merge into base", merge)] if is_adapter else []),
        ("train longer", f"{isles} up --run-dir {run_dir} {longer}"),
        ("details", f"{isles} status --run-dir {run_dir}"),
        (
            "start over",
            f"{isles} up --run-dir {another}{'' if kind.is_demo else ' ...'}, or delete {folder.path} first",
        ),
    ]


def _lacking(folder: RunFolder) -> str:
    """Return a note on the local tensors that the run's export lacks, if there are any."""
    try:
        missing = missing_tensors(read_description(folder.model)["task_settings"])
    except UsageError:
        return ""
    return f", without {missing}" if missing else ""


def _doubled(budget: Budget, tokens_per_epoch: float) -> str:
    """Return the flag for twice the budget, in the unit that the user gave it in."""
    if budget.tokens is None:
        return f"--rounds {2 * budget.amount}"
    if tokens_per_epoch:
        return f"--epochs {float(f'{2 * budget.tokens / tokens_per_epoch:.3g}'):.10g}"
    tokens = 2 * budget.tokens
    short = (f"{tokens // size}{suffix}" for suffix, size in TOKEN_UNITS.items() if tokens % size == 0)
    return f"--tokens {next(short, tokens)}"


def typed_command() -> str:
    """Return `isles` if it is on PATH, otherwise the script next to this interpreter (as after `make demo`)."""
    script = Path(sys.executable).with_name("isles")
    if which("isles") or not script.is_file():
        return "isles"
    here = Path.cwd()
    return quote(str(script.relative_to(here) if script.is_relative_to(here) else script))
