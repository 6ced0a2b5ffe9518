"""Refuse a start at which a learner's local tensors have lost their training, or would lose it in a restart."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.messages import Row
from isles.proto.observability.logs import Logger
from isles.workers.learner.checkpoint import Checkpoint
from isles.workers.learner.sync.fragment_state import compare_at_restart

START_OVER: Final = "start-over"
"""A file in the checkpoint folder, with which the user gives up lost local tensors for one start."""


def missing_folder(patterns: Sequence[str]) -> ConfigError:
    """Return the error for local tensors that nothing would save."""
    return ConfigError(
        f"local_tensors = {list(patterns)} are saved only in the worker's checkpoint, and it has no folder, so a "
        "restart would lose them. Pass checkpoint_dir='checkpoints'. If the script saves and loads them itself, along "
        "with learner.state_dict(), pass checkpoint_dir=None."
    )


def check_training_is_kept(
    learner: str, checkpoint: Checkpoint | None, rows: Sequence[Row], folder: Path | None, log: Logger
) -> None:
    """Compare a learner's checkpoint with `rows`, its last contributions in the broker's ledger. Raises ConfigError."""
    if checkpoint is None and rows and not (folder is not None and (folder / START_OVER).exists()):
        raise ConfigError(
            f"Worker {learner} has trained in this run before, but has no checkpoint, so its local tensors would lose "
            f"what they have learned. Restore {folder or 'its checkpoint folder'}, or load them in the script and call "
            "learner.load_state_dict. To go on with the model's present values instead, "
            + (f"create the empty file {folder / START_OVER}." if folder else "use another worker ID.")
        )
    if checkpoint is not None and _is_behind(checkpoint, rows):
        text = (
            f"The local tensors of worker {learner} resume from its checkpoint at step {checkpoint.num_steps}. The "
            "run has later work of this worker, and what they learned in those steps is lost."
        )
        log.warning("checkpoint.behind", learner=learner, steps=checkpoint.num_steps, text=text)


def _is_behind(checkpoint: Checkpoint, rows: Sequence[Row]) -> bool:
    states = {state.fragment: state for state in checkpoint.books}
    return any(compare_at_restart(states[row.id.fragment], row) == "start over" for row in rows)
