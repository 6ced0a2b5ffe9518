"""The results beside a run's last model: its best one, and those with which it finished before it trained on."""

import json
import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from isles.ops.admin.best_model import KeptBest
from isles.ops.follow.summary import Summary
from isles.ops.format import loss_text
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
from isles.proto.run.record import RunRecord
from isles.proto.runtime.staging import staged_folder
from isles.workers.trainer.training.saved_models import (
    BEST_FOLDER,
    FINISHED_PREFIX,
    FOLDER_DESCRIPTION,
    earlier_bests,
    read_best,
    write_record_file,
)

NOISE_FRACTION: Final = 0.02
"""A loss is clearly worse than the best if it exceeds it by this fraction."""
NOISE_GAIN_FRACTION: Final = 0.01
"""It must also give back this fraction of the gain since the first loss, because a loss near 0 varies widely."""


def keep_finished(folder: RunFolder, record: RunRecord | None = None) -> None:
    """Keep the result of a finished run that is about to train on, and its record for exports. Raises UsageError."""
    summary = _read_summary(folder)
    if summary is None or summary.status != "finished" or not folder.result.exists():
        return
    target = folder.path / f"{FINISHED_PREFIX}{summary.rounds_committed}"
    if not target.exists():
        with _replacing(target) as partial:
            _copy((folder.model_dir, folder.model, folder.summary), partial)
            if record is not None:
                write_record_file(record, partial)


def earlier_results(folder: RunFolder, present: Summary) -> list[tuple[RunFolder, Summary]]:
    """Return what `keep_finished` has kept of other rounds than the present one, oldest first."""
    folders = map(RunFolder, folder.path.glob(f"{FINISHED_PREFIX}*/"))
    found = [(one, summary) for one in folders if (summary := _read_summary(one)) is not None]
    earlier = (pair for pair in found if pair[1].rounds_committed != present.rounds_committed)
    return sorted(earlier, key=lambda pair: pair[1].rounds_committed)


def collect_best(models: Path, folder: RunFolder) -> None:
    """Copy the best models from the evaluator's folder to the results, unless they are there. Raises UsageError."""
    for source in (*earlier_bests(models), models / BEST_FOLDER):
        _collect(source, folder.intermediate_models / source.name)


def displaced_best_warnings(folder: RunFolder, run: str) -> list[str]:
    """Name the best models of this run that a new site has displaced."""
    return [
        f"{path.relative_to(folder.path)} (loss {loss_text(best.validation_loss)}) was the best model until a "
        "further site validated. It may suit the earlier sites better than models/best."
        for path, best in earlier_bests(folder.intermediate_models).items()
        if best.run == run
    ]


def _collect(source: Path, target: Path) -> None:
    while (best := read_best(source)) is not None and best != read_best(target):
        try:
            with _replacing(target) as partial:
                _copy(source.iterdir(), partial)
                if read_best(source) != best:  # the copy may mix two models
                    raise UsageError(f"The evaluator has replaced {source}.")
            return
        except UsageError:
            if read_best(source) == best:
                raise


def better_than_last(folder: RunFolder, summary: Summary) -> KeptBest | None:
    """Return the kept best model if the last one is known to be clearly worse, or at all after an early stop."""
    kept = KeptBest.find(folder.intermediate_models)
    if kept is None or (best := kept.description).run != summary.run or best.round >= summary.rounds_committed:
        return None
    lowest, first = best.validation_loss, summary.val_loss_first
    if best.site_losses is not None:
        last, first = summary.site_loss, None
    elif not summary.is_validated:
        return kept if summary.is_val_loss_not_finite else None
    else:  # a final classifier is validated twice, and first on the same examples as the best
        last = next(one.value for one in summary.losses if one.tokens == summary.losses[-1].tokens)
    noise = max(NOISE_FRACTION * abs(lowest), NOISE_GAIN_FRACTION * ((first or lowest) - lowest))
    return kept if last is None or last - lowest > (0 if summary.early_stop else noise) else None


def _read_summary(folder: RunFolder) -> Summary | None:
    try:
        return Summary.model_validate(folder.read_summary())
    except ValueError:
        return None


@contextmanager
def _replacing(target: Path) -> Iterator[Path]:
    """Yield a folder that replaces the model in `target` in one step. Files that the user has added there stay."""
    try:
        outdated = json.loads((target / FOLDER_DESCRIPTION).read_bytes())["files"]
    except OSError, ValueError, KeyError, TypeError:
        outdated = []
    try:
        with staged_folder(target, [path.name for path in target.glob("*") if path.name in outdated]) as partial:
            yield partial
    except OSError as error:
        raise UsageError(
            f"Cannot keep a model in {target}: {error.strerror or error}. Check its owner and disk."
        ) from error


def _copy(entries: Iterable[Path], folder: Path) -> None:
    """Copy those of the files and folders that exist."""
    for entry in entries:
        for file in filter(Path.is_file, (entry, *entry.rglob("*"))):
            (copy := folder / file.relative_to(entry.parent)).parent.mkdir(parents=True, exist_ok=True)
            try:
                os.link(file, copy)  # isles replaces a saved file, and never changes it
            except OSError:
                shutil.copyfile(file, copy)
