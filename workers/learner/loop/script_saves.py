"""Make a script's saves in turn and whole, and let no worse model replace a better one.

A turn begins before a model is saved or a score is judged, and in code that all workers run, also at `state_dict`. It
lasts until the worker trains, waits or closes, which covers what a script renames or deletes after saving. The scores
of a turn rank the files that it writes, and count for the run when it ends.
"""

import atexit
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

from isles.proto.errors import IslesError
from isles.workers.learner.checks.module_hook import uncopied
from isles.workers.learner.engine import Engine
from isles.workers.learner.loop import write_hooks
from isles.workers.learner.loop.ranked_files import RankedFiles
from isles.workers.learner.loop.restored_weights import RestoredWeights, first_holder
from isles.workers.learner.loop.save_ranks import SaveRank
from isles.workers.learner.loop.save_turns import SaveTurns
from isles.workers.learner.session.best_scores import Moment
from isles.workers.tracking.file_keeper import FileKeeper
from isles.workers.tracking.file_records import FileRecords
from isles.workers.tracking.replaced_files import is_text


class ScriptSaves:
    """The saves of the calling thread. `describe` returns the worker's state, without its scores."""

    def __init__(self, turns: SaveTurns, describe: Callable[[], SaveRank]) -> None:
        self._turns, self._files, self._describe = turns, RankedFiles(turns), describe
        self._scores: dict[str, float] = {}
        self._own_scores: dict[str, float] = {}
        self._confirmations: dict[str, Callable[[], None]] = {}
        """The calls that make each metric's score count for the run."""
        self._open_files: dict[Path, ExitStack] = {}
        self._is_shared_code = self._has_copied = self._has_saved = self._is_closed = False
        self.pid = os.getpid()
        _install()
        _end_last()
        write_hooks.thread.saves = self

    # ------------------------------------------------------------------------------------------------------------ turns

    def begin(self) -> None:
        """Begin code that all workers run. Idempotent."""
        self._is_shared_code = True

    def on_state_dict(self, *_: object) -> None:
        self._has_copied = True
        if self._is_shared_code:
            self._turns.take()

    def on_best(self, metric: str, score: float, confirm: Callable[[], None]) -> None:
        """Note a score for which `is_best` is true."""
        if not self._scores:
            self._has_copied = self._has_saved = False
        self._scores.pop(metric, None)
        self._scores[metric] = self._own_scores[metric] = score
        self._confirmations[metric] = confirm

    def end(self) -> None:
        """Let the other workers save. Idempotent."""
        self._end_writes()
        self._scores, self._is_shared_code = {}, False

    def close(self) -> None:
        """End the turn, and let go of the worker."""
        if sys.exception() is not None and not self._has_saved:
            self._confirmations.clear()
        atexit.unregister(self.end)
        last = self._describe()
        self._describe, self._is_closed = lambda: last, True
        self._end_writes()

    def _end_writes(self) -> None:
        if self.pid != os.getpid():
            return
        try:
            for until_closed in list(self._open_files.values()):
                until_closed.close()
            self._note_end()
            self._confirm()
        finally:
            self._turns.end()

    def _note_end(self) -> None:
        """Count the files of this turn as the worker's last, if it has called `finish` after writing them."""
        if self._files.written and (end := self._describe().end):
            for path, rank in list(self._files.written.items()):
                if not rank.end:
                    self._files.note(path, rank.model_copy(update={"end": end}))
        self._files.written.clear()

    def _confirm(self) -> None:
        """Make the scores count, except for a model that is only in this process's memory, and would die with it."""
        is_saved = bool(self._scores) and (self._has_saved or not self._has_copied)
        while self._confirmations and (is_saved or write_hooks.saved_elsewhere.is_set()):
            with suppress(IslesError):  # the worker's next call raises it
                self._confirmations.popitem()[1]()

    # ----------------------------------------------------------------------------------------------------------- writes

    @contextmanager
    def saving(self, target: Any) -> Iterator[Any]:
        """Surround a model's write to a path or to an open file, and yield where it is to go."""
        is_path = isinstance(target, str | os.PathLike)
        if self._is_shared_code or is_path:
            self._turns.take()
        try:
            if is_path:
                with self._files.staged(path := Path(target).resolve(), self._rank()) as place:
                    yield target if place == path else str(place)
            else:
                yield target
            self._has_saved = True
        except BaseException:
            self._confirmations.clear()
            raise
        finally:
            if is_path and self._is_closed:
                self._end_writes()
                FileKeeper.current.settle()

    def opening(self, path: Path, until_closed: ExitStack, *, is_binary: bool) -> Path | None:
        """Return which file to open instead of emptying `path`, or None if the write has no rank.

        Others may read a file while it is open, so only a best model, or what is not to stay, is written out of sight.
        """
        if path in self._open_files:
            self._open_files[path].close()
        if is_binary:
            self._before_binary(path)
        if (rank := self._rank()).is_plain and not self._files.is_outranked(path, rank):
            return None
        self._open_files[path] = until_closed
        until_closed.callback(self._open_files.pop, path)
        if (is_binary and rank.own_scores) or self._files.is_outranked(path, rank):
            return until_closed.enter_context(self._files.staged(path, rank))
        until_closed.callback(self._files.note, path, rank)
        return path

    def admit(self, source: Path, path: Path) -> bool:
        """Prepare a rename. If a better file is at `path`, remove `source` and return False."""
        if not is_text(source):
            self._before_binary(path)
        rank = self._rank()
        return (rank.is_plain and not self._files.is_outranked(path, rank)) or self._files.admit(source, path, rank)

    def _before_binary(self, path: Path) -> None:
        self._has_saved = True
        with suppress(OSError):
            if path.is_file() and not is_text(path):
                self._turns.take()

    def _rank(self) -> SaveRank:
        return self._describe().model_copy(update={"scores": {**self._scores}, "own_scores": {**self._own_scores}})


def guard_saves(engine: Engine, restored: RestoredWeights | None = None) -> ScriptSaves | None:
    """Follow the saves of a started worker. Returns None except on its first rank, so no other rank ever waits."""
    if engine.session is not engine.local:
        return None
    loads = restored or RestoredWeights(engine)
    if not engine.is_leader:
        return None
    worker, scores = f"{engine.view.name}-{engine.options.hello.incarnation}", engine.parts.best_scores
    first_steps = engine.view.num_steps

    def describe() -> SaveRank:
        record, is_over = engine.record, engine.session.has_left or engine.has_called_finish
        return SaveRank(
            worker=worker,
            num_steps=engine.view.num_steps,
            end=f"{record.budget.amount} {len(record.rollbacks)}" if is_over else "",
            is_starting=engine.view.num_steps == first_steps,
            is_final=bool(engine.session.holds_final),
            is_restored=loads.has_loaded,
        )

    def before_best() -> None:
        scores.moment = Moment(engine.loop_number, engine.view.num_steps, dict(engine.view.versions))
        turns.take()  # after which the scores of all earlier turns count

    turns = SaveTurns(FileRecords().root, engine.parts.store)
    saves = ScriptSaves(turns, describe)
    scores.on_best = saves.on_best
    engine.before_best.append(before_best)
    engine.before_step.append(saves.end)
    engine.after_sync.append(saves.end)
    engine.hooks.callback(saves.end)
    engine.after_drain.append(partial(_end_at_exit, saves))
    hook = first_holder(engine.options.model).register_state_dict_pre_hook(saves.on_state_dict)  # type: ignore[no-untyped-call]
    engine.resources.enter_context(uncopied(hook))
    engine.resources.callback(saves.close)
    return saves


def _end_at_exit(saves: ScriptSaves) -> None:
    """Report the last scores while the worker is still connected. Python calls the latest exit handler first."""
    atexit.register(saves.end)


def _end_last() -> None:
    if saves := write_hooks.current_saves():
        saves.end()


@cache
def _install() -> None:
    write_hooks.install()
    atexit.register(_end_last)
