"""`isles rollback`: list the points that a run can return to, or take a stopped run back to one."""

import json
import shlex
import time
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from isles.ops.cli.options import Number
from isles.ops.cli.store_options import PLACE
from isles.ops.format import counted, make_table, percent, show
from isles.proto.runtime.advice import advised
lazy from isles.brokers.store.places import Place
lazy from isles.ops.admin.rollback import PointList, list_points, roll_back_run

TEXT: Final = """List the points that a run can return to, or take a stopped run back to one.

RUN is a run folder, store folder or index URL. With --to, the weights, the progress and the learning-rate schedule go
back, and the data goes on. Start the run again as before: its workers drop their unmerged work and optimizer state.

A rollback is for training on. To use the best model, run `isles export --best` instead.

The present state becomes a point too, so a rollback can be undone. `isles store adopt --roll-back` is unrelated.
"""


class _RoundOrBest(Number):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return "best" if str(value).lower() == "best" else super().convert(value, param, ctx)


def build(name: str) -> click.Command:

    @click.command(name, help=TEXT)
    @click.argument("run", type=PLACE)
    @click.option(
        "--to",
        type=_RoundOrBest(0),
        default=None,
        metavar="ROUND|best",
        help="Return to the point at this round, or to the last one before the best validation loss.",
    )
    @click.option(
        "--output",
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        multiple=True,
        metavar="DIR",
        help="Also set aside the undone results in this folder of `isles follow` and in its models/. May be repeated.",
    )
    @click.option("--json", "is_json", is_flag=True, help="Print one JSON object instead of text.")
    @click.option("--shown-as", default="", hidden=True)  # the command in hints; Compose gives that of the host
    def rollback(run: Place, to: int | str | None, output: tuple[Path, ...], is_json: bool, shown_as: str) -> int:
        before = list_points(run) if to == "best" and not is_json else None
        undo = None if to is None else roll_back_run(run, to, partial(click.echo, err=True), output)
        found = list_points(run)
        command = shown_as or shlex.join(["isles", "rollback", str(run), *(f"--output={folder}" for folder in output)])
        if is_json:
            best = None if found.best is None else found.best.model_dump(mode="json")
            click.echo(json.dumps({**found._asdict(), "best": best, "undo_round": undo}, indent=2, default=asdict))
        elif to is None:
            _show(found)
            click.echo(f"To return to a point, stop the run and use: {command} --to ROUND")
        elif undo is None:
            click.echo(f"run {found.run}: nothing to change, it is rolled back to round {found.to_round} already")
        else:
            click.echo(f"run {found.run}: rolled back to round {found.to_round}, {percent(found.progress)} done")
            if before is not None and before.best is not None:
                click.echo(_distance_to_best(before))
            click.echo(f"Start the run again to continue. To undo this: {command} --to {undo}")
        return 0

    return rollback


def _show(found: PointList) -> None:
    click.echo(f"run {found.run} is at round {found.round}, {percent(found.progress)} done")
    table = make_table(["round", f"time ({time.strftime('%Z')})"], ["progress", "train loss", "validation loss"])
    for point in found.points:
        validation = ""
        if point.validation_round is not None:
            loss = "not finite" if point.validation_loss is None else f"{point.validation_loss:#.4g}"
            validation = f"{loss} (round {point.validation_round})"
        mark = " (undone)" if point.is_undone else ""
        if point.is_best and found.best is not None:
            mark = " (best)" if point.round == found.best.round else " (before best)"
        table.add_row(
            f"{point.round}{mark}",
            time.strftime("%b %d %H:%M:%S", time.localtime(point.unix)),
            percent(point.progress),
            "" if point.train_loss is None else f"{point.train_loss:#.4g}",
            validation,
        )
    show([table])
    if found.best is not None:
        click.echo(_distance_to_best(found))
    for note in found.notes:
        click.echo(note)


def _distance_to_best(found: PointList) -> str:
    """Say where the best validation is, and how far before it `--to best` lands."""
    best = found.best
    assert best is not None
    assert found.best_progress is not None
    text = f"The best validation loss is {best.loss:#.4g}, at round {best.round}."
    if best.point_round == best.round:
        return f"{text} --to best is round {best.round} too."
    point = next(point for point in found.points if point.is_best)
    untrained = "" if point.progress else ", the untrained model"
    return (
        f"{text} --to best is round {point.round}{untrained}: {counted(best.round - point.round, 'round')} earlier, "
        f"at {percent(point.progress)} of the budget instead of {percent(found.best_progress)}.\nIf the best model "
        f"was kept, it stays in models/best for {advised('export', '--best')}."
    )
