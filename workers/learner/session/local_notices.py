"""Warn at the start if a learner's local tensors have lost training, or would lose it in a restart."""

from __future__ import annotations

from collections.abc import Sequence

from isles.proto.messages import Row
from isles.proto.observability.logs import Logger
from isles.workers.learner.checkpoint import Checkpoint
from isles.workers.learner.sync.fragment_state import compare_at_restart


def warn_of_lost_training(
    learner: str, checkpoint: Checkpoint | None, rows: Sequence[Row], log: Logger, *, has_folder: bool
) -> None:
    """Compare a learner's checkpoint with `rows`, its last contributions in the broker's ledger."""
    if checkpoint is None and rows:
        text = (
            f"Learner {learner} has trained in this run before, but has no checkpoint. Its local tensors start from "
            "the model's present values, so what they had learned is lost unless the script has loaded them."
        )
        log.warning("checkpoint.missing", learner=learner, text=text)
    elif checkpoint is not None and _is_behind(checkpoint, rows):
        text = (
            f"The local tensors of learner {learner} resume from its checkpoint at step {checkpoint.num_steps}. The "
            "run has later work of this learner, and what they learned in those steps is lost."
        )
        log.warning("checkpoint.behind", learner=learner, steps=checkpoint.num_steps, text=text)
    if not has_folder:
        text = (
            f"Learner {learner} has local tensors but no checkpoint folder, so a restart loses them. Pass "
            "checkpoint_dir, or save and load them in the script."
        )
        log.warning("checkpoint.disabled", learner=learner, text=text)


def _is_behind(checkpoint: Checkpoint, rows: Sequence[Row]) -> bool:
    states = {state.fragment: state for state in checkpoint.books}
    return any(compare_at_restart(states[row.id.fragment], row) == "start over" for row in rows)
