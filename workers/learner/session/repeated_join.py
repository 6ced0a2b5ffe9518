"""Refuse a second `Learner` of one process in a finished run, as for the next fold or seed.

It would get the first one's weights, and train nothing. A process that starts again, or tries again after an error,
is meant to get them.
"""

from isles.proto.errors import ScriptError
from isles.proto.messages import Welcome
from isles.proto.run.record import RunRecord
from isles.proto.run.strictness import CHECKS_0_16
from isles.workers.learner.session.options import Options
from isles.workers.learner.task_names import BUILT_IN_TASKS

_LEFT: set[tuple[str, str]] = set()
"""The store and the stated worker ID of each `Learner` of this process that has ended its training."""


def note_leaving(store: str, options: Options) -> None:
    _LEFT.add((store, options.hello.id))


def check_not_repeated(welcome: Welcome, record: RunRecord, options: Options) -> None:
    is_checked = record.strictness >= CHECKS_0_16 and record.task not in BUILT_IN_TASKS
    if is_checked and welcome.is_finished and (welcome.store, options.hello.id) in _LEFT:
        raise ScriptError(
            f"An earlier Learner of this process has finished run {record.run}, so this one would get that model's "
            "weights, and train nothing. A run trains one model. Let the script take the fold, seed or stage as an "
            "argument, and give each its own run, as in `isles up runs/fold-1 -- python train.py --fold 1`."
        )
