"""Print a run's summary, with the commands that its user may want next."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import click
from rich.text import Text

from isles.ops.follow.hints import Hints
from isles.ops.follow.kept_results import better_than_last, earlier_results
from isles.ops.follow.summary import Summary
from isles.ops.follow.summary_text import render_summary
from isles.ops.format import loss_text, make_console
from isles.ops.monitor.logs import Line, LogReader
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
from isles.proto.run.record import Budget

START_BYTES_MAX: Final = 1 << 20
"""A worker logs less than this before its first step."""


class RunFailedError(UsageError):
    """The run cannot continue. The message gives the cause and the log to read."""

    exit_code = 1


def print_summary(folder: RunFolder, summary: Summary, budget: Budget | None, hints: Hints | None = None) -> None:
    """Print the summary and suggested next commands."""
    console = make_console()
    plan = first_step_plan(folder.logs)
    best = better_than_last(folder, summary)
    console.print(render_summary(summary, kept=best.description if best else None))
    hints = hints or Hints()
    steps = dict(hints.next_steps(folder, summary.status, summary.task, budget, best))
    if summary.early_stop is not None and "train longer" in steps:
        steps["train longer"] = hints.after_early_stop(folder, summary.task, summary.early_stop)
    elif summary.progress < 1 and budget is not None and "train longer" in steps:
        steps["train longer"] = hints.after_finish(folder, summary.task, budget)
    is_spent = summary.sites and all(site.is_privacy_spent for site in summary.sites)
    if is_spent or best is not None:  # more tokens would not help
        steps.pop("train longer", None)
    if plan.get("can_sample") is False:
        steps.pop("sample", None)
    rows = list(steps.items())
    outputs = (folder.errors(one.learner) for one in summary.workers)
    if not summary.task and (printed := sorted(path for path in outputs if path.is_file() and path.stat().st_size)):
        more = f" and {len(printed) - 1} more" if len(printed) > 1 else ""
        rows.append(("script's output", f"{hints.shown(printed[0])}{more}"))
    for earlier, then in earlier_results(folder, summary):
        loss = then.val_loss_last if then.site_loss is None else then.site_loss
        note = "" if loss is None else f"  (validation loss {loss_text(loss)})"
        rows.append(("earlier result", f"{hints.shown(earlier.result)}{note}"))
    for what, command in rows:
        console.print(Text.assemble((f"  {what:16} ", "dim"), command), soft_wrap=True)


def first_step_plan(logs: Path) -> Line:
    """Return a worker's `steps.planned` event, if one is logged. It describes a task that only workers have loaded."""
    lines = (line for path in sorted(logs.glob("*.jsonl")) for line in LogReader(path).read(START_BYTES_MAX))
    return next((line for line in lines if line["event"] == "steps.planned"), {})


def print_new_summary(folder: RunFolder, earlier: Mapping[str, Any] | None) -> None:
    """Print the summary of a launcher that has just exited. Raises RunFailedError if its run failed."""
    summary = folder.read_summary()
    if summary is None or summary == earlier:
        click.echo("The run has stopped without a new summary.")
    elif summary.get("status") == "failed":
        raise RunFailedError(str(summary.get("text")))
    else:
        settings = summary.get("settings", {})
        stated = {unit: settings[f"run.{unit}"] for unit in ("tokens", "rounds") if f"run.{unit}" in settings}
        print_saved_summary(folder, summary, Budget(**stated) if stated else None, is_json=False)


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
