"""Copy the files that a script writes in its working directory to the host's result folder, apart for each run.

They are copied, and not written there, because the working directory also holds the project, and because a script may
give its files permissions with which the host's user could neither read nor delete them.
"""

import os
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from isles.ops.follow.result_folder import FILES_NAME, RUN_MARK, RUNS, ResultFolder, RunMark
from isles.proto.errors import UsageError
from isles.proto.observability.logs import Logger
from isles.proto.runtime.atomic_files import atomic_write, sync_path
from isles.proto.runtime.file_locks import open_folder, try_lock, wait_for_lock
from isles.workers.tracking.journal import append_journal, read_journal
from isles.workers.tracking.working_directory import WorkingDirectory, make_room, version_of
lazy from isles.workers.learner.privacy.ledger import LedgerContent

COPY_SECONDS: Final = 10.0
"""Shortest time between two rounds of copying while a script runs."""
PAUSE_FACTOR: Final = 20
"""A round is followed by a pause of this many times its length, so that large files leave the disk to the script."""
QUIET_SECONDS: Final = 5.0
"""A file that has changed more recently may be half written, and must not replace a whole copy."""
LEDGER_BYTES_MAX: Final = 1 << 24
"""A larger file is no privacy ledger."""


@dataclass(frozen=True)
class ScriptFiles:
    """The files of all scripts on one machine. Its methods raise UsageError."""

    work: WorkingDirectory
    results: Path

    @contextmanager
    def running(self, run: RunMark) -> Iterator[None]:
        """Remove the files of an earlier run, and count a script as running until it, or this block, ends."""
        with self._locked():
            if (last := RunMark.read(self.work.parent)) != run:
                if last is None:  # any files are those of a run of 0.13.0, which goes on
                    self.work.recognise_project()
                else:
                    self._end(last)
                atomic_write(self.work.parent / RUN_MARK, run.model_dump_json())
            if self._folder_of(run) is None:
                self._create(run)
            lock = self._running_file.open("a")
            wait_for_lock(lock, is_shared=True)
        with lock:
            os.set_inheritable(lock.fileno(), True)
            yield

    @contextmanager
    def copying(self, logger: Logger) -> Iterator[None]:
        """Copy in the background, and once more at the end of the block. A failure is only logged."""
        is_over, reported = threading.Event(), set[str]()

        def attempt() -> None:
            try:
                self.copy()
            except UsageError as error:
                if str(error) not in reported:
                    logger.warning("files.uncopied", text=str(error))
                reported.add(str(error))

        def repeat() -> None:
            seconds = 0.0
            while not is_over.wait(max(COPY_SECONDS, PAUSE_FACTOR * seconds)):
                began_at = time.monotonic()
                attempt()
                seconds = time.monotonic() - began_at

        (thread := threading.Thread(target=repeat, name="script files", daemon=True)).start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()
            attempt()

    @property
    def is_running(self) -> bool:
        with suppress(FileNotFoundError), self._running_file.open() as lock:
            return not try_lock(lock)
        return False

    def await_scripts(self) -> None:
        """Wait until no script runs. Its supervisor limits how long one works on after its run."""
        with suppress(FileNotFoundError), self._running_file.open() as lock:
            wait_for_lock(lock)

    def copy(self) -> Path | None:
        """Bring the copies up to date. Return their folder, unless it is empty or belongs to an earlier run."""
        if RunMark.read(self.work.parent) is None:
            return None
        with self._locked():
            run, is_running = RunMark.read(self.work.parent), self.is_running
            assert run is not None
            folder = self._folder_of(run) or (self._create(run) if is_running and run.store else None)
            if folder is not None:
                self._update(folder, self._changed(QUIET_SECONDS if is_running else None))
            return folder if folder == self.results / FILES_NAME and os.listdir(folder) != [RUN_MARK] else None

    @property
    def _running_file(self) -> Path:
        return self.work.parent / "running.lock"

    @property
    def _journal(self) -> Path:
        """The version of each file that has been copied. A copy that the user deletes is thus not made again."""
        return self.work.parent / "copied.jsonl"

    @contextmanager
    def _locked(self) -> Iterator[None]:
        self.work.parent.mkdir(exist_ok=True)
        try:
            with open_folder(self.work.parent) as lock:
                wait_for_lock(lock)
                yield
        except OSError as error:
            raise UsageError(
                f"The script's files cannot be copied to RESULT_DIR: {error}. Check its disk and permissions. They "
                "are kept in the volume `checkpoints` until then."
            ) from error

    def _folder_of(self, run: RunMark) -> Path | None:
        """Find a run's folder, which moves with its other results."""
        places = (self.results, *self.results.glob(f"{RUNS}/*/"), *self.results.glob("earlier-*/"))
        return next((place / FILES_NAME for place in places if RunMark.read(place / FILES_NAME) == run), None)

    def _create(self, run: RunMark) -> Path:
        folder = self.results / FILES_NAME
        if (other := RunMark.read(folder)) is not None:  # on a region's machine, which has no follower to move it
            named = self.results / RUNS / other.name
            is_free = other.name not in ("", run.name) and not named.exists()
            ResultFolder(self.results).set_results_aside(named if is_free else None)
        self._journal.unlink(missing_ok=True)
        folder.mkdir(exist_ok=True)
        atomic_write(folder / RUN_MARK, run.model_dump_json())
        return folder

    def _changed(self, quiet_seconds: float | None) -> dict[str, str]:
        """Return the version of each file that differs from its copy, which is empty if the file has gone."""
        copied, own = dict(read_journal(self._journal)), self.work.own_files()
        changed = {name: version for name, version in own.items() if copied.get(name) != version}
        gone = {name: "" for name, version in copied.items() if version and name not in own}
        if quiet_seconds is None:
            return changed | gone
        quiet = {name: one for name, one in changed.items() if _age(self.work.path / name) >= quiet_seconds}
        return quiet | gone

    def _update(self, folder: Path, changed: dict[str, str]) -> None:
        for name, version in changed.items():
            if version and not _copy_file(self.work.path / name, version, folder / name, folder / ".partial"):
                continue
            # A script may keep only its last checkpoints. A file that the project has replaced keeps its copy.
            if not version and not version_of(self.work.path / name):
                _delete(folder, name)
            append_journal(self._journal, [(name, version)])

    def _end(self, run: RunMark) -> None:
        """Complete a run's copies, and then remove its files."""
        self.await_scripts()
        if run.store and self._changed(None):
            self._update(self._folder_of(run) or self._create(run), self._changed(None))
        # After a kill from here on, no copy is taken for that of a file that the script has deleted.
        atomic_write(self.work.parent / RUN_MARK, RunMark(store="").model_dump_json())
        self._journal.unlink(missing_ok=True)
        self.work.remove([name for name in self.work.own_files() if not _is_ledger(self.work.path / name)])


def _copy_file(source: Path, version: str, target: Path, partial: Path) -> bool:
    """Copy a file or a link with the permissions of the umask. Return False if it has changed meanwhile."""
    partial.unlink(missing_ok=True)
    try:
        if source.is_symlink():
            partial.symlink_to(os.path.relpath(source.parent / source.readlink(), source.parent))
        else:
            shutil.copyfile(source, partial)
            os.utime(partial, (time.time(), source.stat().st_mtime))
            sync_path(partial)
    except FileNotFoundError:
        if os.path.lexists(source):
            raise
    if version_of(source) != version:
        partial.unlink(missing_ok=True)
        return False
    make_room(target)
    partial.replace(target)
    return True


def _delete(folder: Path, name: str) -> None:
    with suppress(OSError):  # a folder may have taken its place, and its parents may have other files
        (folder / name).unlink()
        for parent in Path(name).parents[:-1]:
            (folder / parent).rmdir()


def _age(path: Path) -> float:
    with suppress(FileNotFoundError):
        return abs(time.time() - path.lstat().st_mtime)
    return 0.0


def _is_ledger(path: Path) -> bool:
    """Return whether a file is a privacy ledger or a note on one. Without it, the next run would count from zero."""
    with suppress(OSError, ValueError):
        is_small = path.stat().st_size <= LEDGER_BYTES_MAX
        return path.match("privacy*.json") or (is_small and bool(LedgerContent.model_validate_json(path.read_bytes())))
    return False
