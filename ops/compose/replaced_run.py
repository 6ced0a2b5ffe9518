"""Write the results of a run that NEXT_RUN replaces before its follower has written them."""

import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from isles.brokers.core.ledger import run_record
from isles.brokers.core.status import all_reports
from isles.brokers.store.index import Index
from isles.ops.admin.run_settings import settings_of
from isles.ops.follow.ending import early_end_text
from isles.ops.follow.kept_results import collect_best, keep_finished
from isles.ops.follow.result_folder import ResultFolder
from isles.ops.follow.standalone import wall_seconds
from isles.ops.follow.summary import summarise
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.monitor.stored_run import view_of_index
from isles.ops.processes.child_process import child_environment, isles_command
from isles.ops.run_dir import atomic_write
from isles.proto.config.loader import variable_name
from isles.proto.errors import UsageError
from isles.proto.messages import LOSS_METRIC
from isles.proto.observability.printed_errors import last_words
from isles.workers.trainer.tasks.base import BUILT_IN
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.training.saved_models import saved_round

EXPORT_SECONDS: Final = 3600.0
"""Enough for a large model on a slow disk. The next run starts even if the export hangs."""


def write_results(
    index: Index, store: Path, folder: ResultFolder, *, models: Path, name: str, given: Mapping[str, str]
) -> None:
    """Write what the follower would have, with the settings `given` at the run's last start.

    Raises UsageError, OSError or TimeoutExpired.
    """
    view, record = view_of_index(index, ""), run_record(index)
    if record is None or view.status is None or not (rounds := view.totals.rounds_committed):
        return
    if folder.read_memory().store not in ("", view.store):  # the results are those of another run
        folder.set_results_aside()
    old = folder.summary_model()
    if old is None or old.rounds_committed != rounds:
        keep_finished(folder, record)
        is_over = view.status.has_ended
        summary = summarise(
            view.status.changed(name=name),
            LossCurve.of(one for one in all_reports(index, record) if not one.is_undone),
            ended="finished" if is_over else "interrupted",
            text=early_end_text(view.status, record)
            or ("the budget is reached" if is_over else "NEXT_RUN has replaced it"),
            wall_seconds=wall_seconds(view, view.status),
            restarts={},
            task=record.task,
            num_fragments=record.sync.num_fragments,
            corpus_digest=record.corpus_digest,
            has_lost_evaluator=True,
            record=record,
            train_loss=view.train_loss,
            is_train_loss_not_finite=LOSS_METRIC in view.not_finite,
            num_learners_peak=view.num_learners_peak,
            settings=settings_of(record, given),
            training_seconds=view.history.training_seconds,
        )
        atomic_write(folder.summary, summary.model_dump_json(indent=2) + "\n")
    has_folder = kind_of(record.task).exports_folder(record.task_settings)
    try:
        if saved_round(folder.model_dir if has_folder else folder.model, record) != rounds:
            _export(store, folder, given)
    finally:
        collect_best(models, folder)


def _export(store: Path, folder: ResultFolder, given: Mapping[str, str]) -> None:
    """Export in a child, which has none of the next run's variables, and may run out of memory."""
    command = isles_command("export", str(store), f"--output={folder.model}", f"--model-output={folder.model_dir}")
    if not kind_of(task := given.get("run.task", BUILT_IN)).is_built_in:
        command += [f"--task={task}", f"--data={given.get('task.data', '')}"]
    variables = child_environment(1) | {variable_name(key): value for key, value in given.items()}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=EXPORT_SECONDS, check=False)
    if done.returncode:
        raise UsageError(last_words(done.stderr.splitlines()) or f"The export ended with code {done.returncode}")
