"""Compare the results of several runs."""

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from isles.ops.admin.export import read_description
from isles.ops.admin.run_settings import described_settings
from isles.ops.follow.result_folder import LOCK_FILE, ResultFolder
from isles.ops.follow.same_loss import Arrival, SameLoss, same_loss
from isles.ops.follow.summary import Summary, is_of_script
from isles.ops.format import amount, bytes_text, hours_text, metric_text, percent, seconds_text
from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.proto.runtime.advice import advised
from isles.workers.learner.comm.file_settings import FILE_PREFIX
from isles.workers.trainer.tasks.sharing import INPUT_PATHS
from isles.workers.trainer.training.saved_models import is_result

BILL_COLUMNS: Final = ("run", "whole time", "training", "worker time", "payload that left")
IMPLIED_PREFIX: Final = re.compile(r"^(task|run|command|file)\.")
LOOP_PREFIX: Final = "task.script_loop"
"""Begins the keys with which isles records a script's loop. The budget shows its length."""


class Result(NamedTuple):
    summary: Summary
    settings: Mapping[str, Scalar]
    validation_digest: str | None

    @property
    def is_undecayed(self) -> bool:
        return self.summary.progress < 1 and self.settings.get("task.lr_scheduler_type") != "constant"

    @property
    def validation_set(self) -> str | None:
        """Name the examples behind its losses. isles cannot see a script's, and assumes that its runs share them."""
        script = self.settings.get("command")
        return self.validation_digest or (f"of {script}" if script else None)

    def knows(self, key: str) -> bool:
        """Whether a missing key means the default. Before 0.9.0, only the model kept some of the settings."""
        if key.startswith(FILE_PREFIX):  # that a file was not used follows from another difference
            return key in self.settings
        if is_of_script(key):  # private sites send no command, and releases before 0.13.0 sent nothing
            return key.partition(".")[0] in self.settings
        is_described = key.startswith("task.") and key.removeprefix("task.") not in INPUT_PATHS
        return key in self.settings or bool(self.summary.settings or (self.settings and is_described))


def read_results(paths: Sequence[Path], warn: Callable[[str], None]) -> dict[str, Result]:
    """Read the runs in and below these folders by name, oldest first. Raises UsageError if there is none."""
    if missing := [path for path in paths if not os.path.exists(path)]:
        raise UsageError(f"There is no folder {missing[0]}. Give run folders, or /results under Compose.")
    found = []
    below = {one.resolve(): one for top in paths for one in (top, *top.glob("[!.]*/"), *top.glob("runs/[!.]*/"))}
    for resolved, path in below.items():
        folder, is_followed = ResultFolder(path), os.path.exists(path / LOCK_FILE)
        if (summary := folder.summary_model()) is not None:
            settings = summary.settings
            with suppress(UsageError):
                settings = settings or described_settings(read_description(folder.model))
            result = Result(summary, settings, (folder.read_summary() or {}).get("validation_digest"))
            name = str(path) if is_result(path.name) else (is_followed and summary.name) or resolved.name
            found.append((folder.summary.stat().st_mtime, str(path), name, result))
        elif is_followed or any(map(os.path.exists, (folder.config, folder.summary))):
            warn(f"{path} is left out: its run has not ended, or its summary.json cannot be read.")
    if not found:
        raise UsageError(f"No summary.json is in {', '.join(map(str, paths))}. Give the folders of ended runs.")
    names = [name for _, _, name, _ in found]
    return {name if names.count(name) == 1 else path: result for _, path, name, result in sorted(found)}


def render(results: Mapping[str, Result]) -> Iterator[str]:
    """Yield the lines of the tables of losses, bills and times to the same loss, each with its notes."""
    yield from _losses(results)
    yield ""
    yield from _table([BILL_COLUMNS, *([name, *_bill_cells(one.summary)] for name, one in results.items())])
    if not all(one.summary.whole_bill for one in results.values()):
        yield "A run that began before release 0.14.0 has only its whole time, and its traffic in all."
    for examples in dict.fromkeys(filter(None, (one.validation_set for one in results.values()))):
        peers = {name: one.summary for name, one in results.items() if one.validation_set == examples}
        if (found := same_loss(peers)) is not None:
            yield ""
            yield from _time_to_loss(found)


def _table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows)


def _losses(results: Mapping[str, Result]) -> Iterator[str]:
    """Give each further metric a column with its last value. It has no best one, since higher may be better."""
    runs = list(results.values())
    metrics = list(dict.fromkeys(metric for one in runs for metric in one.summary.final_metrics))
    units = {one.summary.token_unit for one in runs}
    header = ["run", "ended", "workers", min(units) if len(units) == 1 else "trained on", "best loss", "last loss"]
    rows = [[*header, *metrics, "validation", "settings that differ"]]
    sets = list(dict.fromkeys(one.validation_digest for one in runs if one.validation_digest))
    for name, run in results.items():
        summary = run.summary
        ended: str = "early stop" if summary.early_stop and summary.status == "finished" else summary.status
        ended += (f" at {percent(summary.progress)}" if summary.progress < 1 else "") + " *" * run.is_undecayed
        best = summary.best.loss if summary.best else min((one.value for one in summary.losses), default=None)
        last = summary.val_loss_last if summary.is_validated else None
        last = last if summary.site_loss is None else summary.site_loss
        work = amount(summary.tokens_merged - summary.tokens_undone)
        cells = [name, ended, _workers(summary), work if len(units) == 1 else f"{work} {summary.token_unit}"]
        cells += ["-" if loss is None else metric_text(loss) for loss in (best, last)]
        cells += [metric_text(summary.final_metrics[one]) if one in summary.final_metrics else "-" for one in metrics]
        cells.append(f"set {sets.index(run.validation_digest) + 1}" if run.validation_digest else "unknown")
        first, *more = list(_differences(run, runs)) or ["" if run.settings else "unknown"]
        rows += [[*cells, first], *([""] * len(cells) + [one] for one in more)]
    yield from _table(rows)
    if len(sets) > 1:
        yield "Losses on different validation sets do not compare."
    if not all(one.validation_digest for one in runs):
        yield "Losses on an unknown validation set may not compare."
    if any(one.is_undecayed for one in runs):
        yield "* Ended before its learning rate had decayed, which usually leaves a higher loss."
        yield f"  {advised('finish')} skips the decay, unless you add `--cooldown 10%`."


def _bill_cells(summary: Summary) -> list[str]:
    whole = seconds_text(summary.wall_seconds)
    if (bill := summary.whole_bill) is None:
        return [whole, "-", "-", f"broker {bytes_text(summary.bytes_down)}, all regions {bytes_text(summary.bytes_up)}"]
    sent = [("broker", bill.bytes_down), *((one.region, one.bytes_up) for one in bill.regions)]
    traffic = ", ".join(f"{place} {bytes_text(num_bytes)}" for place, num_bytes in sent)
    return [whole, seconds_text(bill.training_seconds), hours_text(bill.worker_seconds), traffic]


def _time_to_loss(found: SameLoss) -> Iterator[str]:
    loss, arrivals = metric_text(found.loss), found.arrivals
    if untrained := [name for name, one in arrivals.items() if not one.budget_share]:
        yield f"There is no time to the same loss: {', '.join(untrained)} had {loss} or less before training."
        return
    header = ["run", f"time to loss {loss}", "loss then", "validated before at", "budget used"]
    yield from _table([header, *([name, *_arrival_cells(one)] for name, one in arrivals.items())])
    text = f"{loss} is the worst of their best losses. These times of training"
    if len(favoured := found.favoured) == len(arrivals):
        yield f"{text} favour no run."
    else:
        yield f"{text} favour {', '.join(favoured)}:" if favoured else f"{text} are all too long:"
    if late := found.seen_late:
        yield f"- {', '.join(late)} passed that loss between two distant validations, perhaps much sooner."
    if undecayed := found.undecayed:
        names = ", ".join(undecayed)
        yield f"- {names} got there in mid-run. If the learning rate decays, a shorter run would get there sooner."


def _arrival_cells(arrival: Arrival) -> list[str]:
    missed = "-" if arrival.missed_seconds is None else seconds_text(arrival.missed_seconds)
    return [seconds_text(arrival.training_seconds), metric_text(arrival.loss), missed, percent(arrival.budget_share)]


def _workers(summary: Summary) -> str:
    """Give the most that trained at once, and the total if some were replaced."""
    peak, total = summary.num_learners_peak, max(len(summary.workers), summary.num_learners)
    if not peak:
        return f"{total} in all" if total else "-"
    return f"{peak} ({total} in all)" if total > peak else str(peak)


def _differences(run: Result, runs: Sequence[Result]) -> Iterator[str]:
    """Compare a run with those of its task, since two tasks differ in nearly everything."""
    peers = [one for one in runs if one.summary.task == run.summary.task]
    if len(peers) < len(runs):
        yield f"task={run.summary.task or 'script'}"
    keys = {key for one in peers for key in one.settings if not key.startswith(LOOP_PREFIX)}
    for key in filter(run.knows, sorted(keys)):
        if len({one.settings.get(key) for one in peers if one.knows(key)}) > 1:
            value = str(run.settings.get(key, "default"))[: 8 if key.endswith("_digest") else None].replace("\n", ",")
            yield f"{IMPLIED_PREFIX.sub('', key)}={value}"
