"""Render the end-of-run summary for the terminal."""

from collections.abc import Mapping
from typing import Final

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from isles.ops.follow.summary import RelayLink, Summary
from isles.ops.format import (
    NOT_FINITE,
    amount,
    bytes_text,
    counted,
    hours_text,
    loss_text,
    metric_text,
    percent,
    seconds_text,
    sparkline,
)
from isles.ops.monitor.loss_curve import Metric
from isles.ops.monitor.sync_text import describe_rounds, describe_shares
from isles.ops.terminal.sites import render_sites
from isles.proto.observability.validation import coverage_text
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.training.saved_models import BestModel

SPARK_WIDTH: Final = 24

HEADLINES: Final = {"finished": "Finished", "interrupted": "Interrupted", "failed": "Failed"}
STYLES: Final = {"finished": "bold green", "interrupted": "bold yellow", "failed": "bold red"}


def render_summary(summary: Summary, *, kept: BestModel | None = None) -> RenderableType:
    """Render the summary. It leads with `kept`, a model that is better than the last."""
    head = Text.assemble(
        (HEADLINES[summary.status], STYLES[summary.status]),
        f" after {seconds_text(summary.wall_seconds)}",
        f" in {summary.starts} starts" if summary.starts > 1 else "",
        f": {summary.text}." if summary.text else ".",
    )
    warnings = [Text(f"warning: {text}", style="yellow") for text in summary.warnings]
    if not summary.num_parameters:
        return Group(Text(), head, *warnings, Text())
    sites = [
        Padding(part, (0, 0, 0, 2), expand=False)
        for part in render_sites(summary.sites, summary.site_mean, is_live=False, unit=summary.token_unit)
    ]
    return Group(Text(), head, *warnings, Text(), _summary_grid(summary, kept), *sites, Text())


def _summary_grid(summary: Summary, kept: BestModel | None) -> Table:
    grid = Table.grid(padding=(0, 2))
    grid.add_column(style="dim", no_wrap=True, min_width=len("  validation loss"))
    grid.add_column()
    unit = summary.token_unit
    if kept is not None:
        where = f"at {amount(kept.tokens)} {unit}" if kept.round else "before training"
        best_loss = (loss_text(kept.validation_loss), "bold")
        grid.add_row("  best loss", Text.assemble(best_loss, f" {where}; that model was kept, and the last is worse"))
    _add_validation(grid, summary, unit)
    if kept is None and (best := summary.best) is not None and summary.early_stop is not None:
        grid.add_row("  best loss", f"{loss_text(best.loss)} at {amount(best.tokens)} {unit}")
    if summary.is_train_loss_not_finite:
        grid.add_row("  training loss", Text(NOT_FINITE, style="yellow"))
    elif summary.train_loss_last is not None:
        grid.add_row("  training loss", loss_text(summary.train_loss_last))
    fraction = summary.tokens_merged / summary.tokens_produced if summary.tokens_produced else 0.0
    grid.add_row(
        f"  {unit}",
        f"{amount(summary.tokens_merged)} merged of {amount(summary.tokens_produced)} produced ({percent(fraction)})",
    )
    if summary.examples_missed:
        text = f"about {counted(summary.examples_missed, 'example')} of an epoch; others were repeated instead"
        grid.add_row("  not trained on", Text(text, style="yellow"))
    if summary.tokens_undone:
        remaining = amount(summary.tokens_merged - summary.tokens_undone)
        grid.add_row("  rolled back", f"{amount(summary.tokens_undone)} of those merged; the model has {remaining}")
    outcomes = summary.contributions
    if outcomes.rejected or outcomes.expired:
        grid.add_row(
            "  contributions", f"{outcomes.merged} merged, {outcomes.rejected} rejected, {outcomes.expired} expired"
        )
    _add_work(grid, summary, unit)
    _add_bill(grid, summary)
    grid.add_row("  trained", _trained(summary))
    grid.add_row("  restarts", _restarts(summary))
    return grid


def _add_validation(grid: Table, summary: Summary, unit: str) -> None:
    earlier = ""
    if summary.losses:
        earlier = f"; it was {loss_text(summary.losses[-1].value)} at {amount(summary.losses[-1].tokens)} {unit}"
    if summary.is_val_loss_not_finite:
        grid.add_row("  validation loss", Text(NOT_FINITE + earlier, style="yellow"))
    elif summary.val_loss_last is not None:
        loss = Text.assemble(
            "" if summary.val_loss_first is None else f"{loss_text(summary.val_loss_first)} → ",
            (loss_text(summary.val_loss_last), "bold"),
            f"{loss_unit(summary.task, summary.val_accuracy_last)}{coverage_text(summary.val_examples_last)}  ",
        )
        loss.append(sparkline([loss.value for loss in summary.losses], SPARK_WIDTH), style="cyan")
        grid.add_row("  validation loss", loss)
        measured = summary.losses[-1].tokens if summary.losses else 0.0
        if not summary.is_validated:
            remedy = "see the evaluator's log" if summary.task else "validate after load_final_weights()"
            text = f"measured at {amount(measured)} {unit}; the last parameters have none: {remedy}"
            grid.add_row("", Text(text, style="yellow"))
    elif summary.losses:
        grid.add_row("  validation loss", Text(f"unknown for the final model{earlier}", style="yellow"))
    for name, metric in summary.val_metrics.items():
        when = "" if name in summary.final_metrics else f" at {amount(metric.tokens)} {unit}, not for the final model"
        grid.add_row(Text(f"  {name}"), Text.assemble(change_text(metric, "→"), (when, "yellow")))


def _add_work(grid: Table, summary: Summary, unit: str) -> None:
    for part in (*describe_shares(summary.workers, unit=unit), *describe_rounds(summary.rounds, unit)):
        grid.add_row(f"  {part.name}", Text(f"{part.value} ({part.mode})"))
    if summary.rounds is not None and summary.rounds.advice:
        grid.add_row("", Text(summary.rounds.advice, style="yellow"))


def _add_bill(grid: Table, summary: Summary) -> None:
    if (bill := summary.bill) is not None:
        since = "; only since the upgrade to 0.14.0 or later" if bill.is_partial else ""
        times = {one.region: hours_text(one.worker_seconds) for one in bill.regions if one.worker_seconds}
        grid.add_row("  training time", f"{seconds_text(bill.training_seconds)} without the start{since}")
        grid.add_row("  worker time", f"{hours_text(bill.worker_seconds)} over all workers{_by_region(times)}{since}")
    if (bill := summary.whole_bill) is None:
        traffic = f"{bytes_text(summary.bytes_up)} of payload up, {bytes_text(summary.bytes_down)} down"
    else:
        sizes = {one.region: bytes_text(one.bytes_up) for one in bill.regions}
        senders = "the regions" + _by_region(sizes) if len(sizes) > 1 else "the workers' region"
        up, down = bytes_text(bill.bytes_up), bytes_text(bill.bytes_down)
        traffic = f"{up} of payload left {senders}, {down} left the broker"
    grid.add_row("  traffic", traffic)
    if relays := [one for one in summary.relays if bill is None or one.num_waiting]:
        grid.add_row("  relays", "\n".join(map(_link, relays)))


def _by_region(texts: Mapping[str, str]) -> str:
    return f" ({', '.join(f'{region} {text}' for region, text in texts.items())})" if len(texts) > 1 else ""


def _trained(summary: Summary) -> str:
    trained, frozen = f"{amount(summary.num_parameters)} parameters", summary.num_frozen_parameters
    if summary.is_adapter:
        return f"a LoRA adapter of {trained}, on a frozen base model" + (f" of {amount(frozen)}" if frozen else "")
    return trained + (f"; {amount(frozen)} more are frozen" if frozen else "")


def _restarts(summary: Summary) -> str:
    if not summary.restarts:
        return "none"
    named = ", ".join(f"{name} {count}" for name, count in summary.restarts_by_process.items())
    return f"{summary.restarts} ({named})"


def _link(relay: RelayLink) -> str:
    waiting = f", {relay.num_waiting} not forwarded" if relay.num_waiting else ""
    return f"{relay.relay} carried {bytes_text(relay.bytes_up)} up, {bytes_text(relay.bytes_down)} down{waiting}"


def change_text(metric: Metric, arrow: str) -> str:
    """Give a metric's last value, after its first if that differs."""
    return f" {arrow} ".join(map(metric_text, dict.fromkeys((metric.first, metric.last))))


def loss_unit(task: str, accuracy: float | None = None) -> str:
    """Return the text after a validation loss: its unit if the task is built in, and the accuracy if there is one."""
    kind = kind_of(task)
    if accuracy is not None:
        return f"{' nats per example' if kind.needs_model else ''}, accuracy {percent(accuracy)}"
    return f" {kind.loss_unit}" if kind.loss_unit else ""
