"""Keep what another process of the run has written, when this one truncates a file or renames another over it.

Python's audit events show those calls from `import isles` on. A process may not know yet whether it is a worker, or of
which run. It then keeps the files of any run, and drops those of other runs when it joins. An error of the file system
never fails the script's own call.
"""

import atexit
import os
import secrets
import shutil
import sys
import tempfile
import threading
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

from isles.proto.runtime.staging import staged_file
from isles.workers.tracking.file_records import FileRecord, FileRecords
from isles.workers.tracking.observer import GENERATED, is_called_by_isles, is_installed, nearest_caller
from isles.workers.tracking.open_logs import append_from_now_on
from isles.workers.tracking.replaced_files import ReplacedFiles, continues, is_text
from isles.workers.tracking.used_files import JOURNAL_VARIABLE

if TYPE_CHECKING:
    from isles.proto.observability.logs import Logger

WORKER_VARIABLES: Final = ("ISLES_WORKER__BROKER", "ISLES_WORKER__INVITE")
FOLDER_FILES_MAX: Final = 1000
"""Files in one folder that a process records, besides those of models. More are a data set."""
WRITERS_MAX: Final = 64
"""Earlier writers in a file's record, by which a process finds that it has written the file before."""
COPIED_BYTES_MAX: Final = 64 << 20
"""A larger file is moved aside before it is truncated. A smaller one may be a lock, or a log that others hold open."""
NAMES_SHOWN_MAX: Final = 3
OPEN_STREAMS: Final = ("/dev/std", "/dev/fd/", "/proc/")
"""Links to what a process has open, such as the log to which its output is sent."""


@dataclass(frozen=True)
class _Kept:
    records: FileRecords
    record: FileRecord
    place: Path
    is_worse: bool
    """Whether the scores of `is_best` show that nobody needs it."""


class FileKeeper:
    """One process's part. Any thread may call it."""

    current: FileKeeper

    def __init__(self, run: str = "") -> None:
        self.run = run
        self.started_unix = time.time()
        self._writer = f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"
        self._lock = threading.RLock()
        self._log: Logger | None = None
        self._early: dict[Path, tuple[FileRecords, FileRecord]] = {}
        """What this process has written before it joined."""
        self._names = defaultdict[Path, set[str]](set)
        self._kept: dict[Path, _Kept] = {}
        self._truncated: set[Path] = set()
        """Both since the last `settle`."""
        self._prepared: tuple[Path, Path] | None = None
        """The rename of a model that is about to raise its audit event."""
        self._announced: set[bool] = set()

    # ---------------------------------------------------------------------------------------------------------- the run

    def join(self, run: str, log: Logger) -> None:
        """Become a process of the run with this store."""
        with self._lock:
            self.run, self._log = run, log
            for kept in self._kept.values():
                with suppress(OSError):
                    self._bring_back_ranked(kept)
            early, self._early = self._early, {}
            for records, own in early.values():
                with suppress(OSError):
                    found = records.read(own.name)
                    if found is None or not found.is_of(run):
                        found = own
                    records.write(replace(found, run=run, is_shared=found.is_shared or not self._is_writer(found)))
            FileRecords().forget_deleted()
            self.settle()

    def _bring_back_ranked(self, kept: _Kept) -> None:
        """Undo a save from before the join, such as of the initial weights, over the run's best or final model."""
        records, record = kept.records, kept.record
        path, found = (records.root / record.name).resolve(), records.read(record.name)
        is_latest = path in self._early and found is not None and (found == record or self._is_writer(found))
        if is_latest and record.ranks and record.is_of(self.run) and not is_text(kept.place):
            with staged_file(path) as new:
                shutil.copy2(kept.place, new)
            records.write(record)
            del self._early[path]

    def train_alone(self) -> None:
        """Drop what was kept in case that this process would join a run."""
        with self._lock, suppress(OSError):
            while self._kept and not self.run:
                _, kept = self._kept.popitem()
                ReplacedFiles(kept.records).discard(kept.place)

    def settle(self) -> None:
        """Drop what has not been lost after all, and say where the rest is. Call it between the script's writes."""
        if not (self._kept or self._truncated):
            return
        with self._lock:
            kept, truncated, self._kept, self._truncated = self._kept, self._truncated, {}, set()
            with suppress(OSError):
                append_from_now_on(truncated if self.run else ())
            for one in kept.values():
                with suppress(OSError):
                    if not one.record.is_of(self.run) or continues(one.records.root / one.record.name, one.place):
                        ReplacedFiles(one.records).discard(one.place)
            for records in {one.records.root: one.records for one in kept.values()}.values():
                with suppress(OSError):
                    ReplacedFiles(records).prune(self.run)
            self._announce([one for one in kept.values() if one.place.exists()])

    def _announce(self, kept: list[_Kept]) -> None:
        kept = [one for one in kept if not one.is_worse] or kept
        if not kept or kept[0].is_worse in self._announced:
            return
        self._announced.add(kept[0].is_worse)
        names = ", ".join(sorted({one.record.name for one in kept})[:NAMES_SHOWN_MAX])
        text = (
            f"Another worker, or an earlier start, has also written {names}. What is no longer in such a file is kept "
            f"in {kept[0].place.parent}."
        )
        if not kept[0].is_worse:
            text += (
                " To keep one whole log, open it with 'a'. A variable such as best_loss covers only one process, so a "
                "kept model may be the better one: save `if learner.is_best(loss):` instead."
            )
        if self._log is None:
            sys.stderr.write(f"{text}\n")
        elif kept[0].is_worse:
            self._log.info("file.kept", text=text)
        else:
            self._log.warning("file.kept", text=text)

    # ----------------------------------------------------------------------------------------------------------- writes

    def on_open(self, path: Path, flags: int) -> None:
        """Prepare for a call that opens a file for writing."""
        with self._lock:
            if not self._has_room(path) or (path.exists() and not (path.is_file() and os.access(path, os.W_OK))):
                return
            records = FileRecords()
            old = self._read(records, path)
            if flags & os.O_TRUNC or old is None or not path.exists():
                self._truncated.update([path] if flags & os.O_TRUNC else [])
                if flags & os.O_TRUNC and self._is_of_another(path, old):
                    self._keep_truncated(records, path, old)
                self._write(records, path, self._begun(records, path, old), old)
            elif not self._is_writer(old):
                self._write(records, path, replace(old, is_shared=True), old)

    def on_rename(
        self, source: Path, path: Path, ranks: dict[str, Any] | None = None, *, is_better: bool = False
    ) -> None:
        """Prepare for a rename of a file. `ranks` is given for a model, which `is_better` than the one there or not."""
        with self._lock:
            prepared, self._prepared = self._prepared, None if ranks is None else (source, path)
            if not source.is_file() or (ranks is None and (prepared == (source, path) or not self._has_room(path))):
                return
            records = FileRecords()
            old = self._read(records, path)
            if old is not None and self._is_of_another(path, old) and not continues(source, path):
                self._keep(records, path, old, is_copied=False, is_worse=is_better)
            self._write(records, path, replace(self._begun(records, path, old), ranks=ranks or {}), old)
            records.forget(records.name_of(source))
            self._early.pop(source, None)

    def keep_unplaced(self, source: Path, path: Path) -> None:
        """Keep what this process has written for `path`, where another one's file stays."""
        with self._lock:
            records = FileRecords()
            self._keep(records, source, self._begun(records, path, None), is_copied=False)

    def ranks_of(self, path: Path) -> dict[str, Any]:
        record = self._read(FileRecords(), path)
        return {} if record is None else record.ranks

    def set_ranks(self, path: Path, ranks: dict[str, Any]) -> None:
        """Note the rank of a file that this process has written, unless another has replaced it since."""
        with self._lock:
            records = FileRecords()
            if (old := self._read(records, path)) is not None and self._is_writer(old):
                self._write(records, path, replace(old, ranks=ranks), old)

    def _keep_truncated(self, records: FileRecords, path: Path, old: FileRecord | None) -> None:
        is_moved = path.stat().st_size > COPIED_BYTES_MAX
        if old is not None and self._keep(records, path, old, is_copied=not is_moved) and is_moved:
            path.unlink()

    def _keep(
        self, records: FileRecords, path: Path, record: FileRecord, *, is_copied: bool, is_worse: bool = False
    ) -> bool:
        run, writer, place = record.run or self.run, record.writers[-1] + "-shared" * record.is_shared, None
        with suppress(OSError):
            place = ReplacedFiles(records).keep(path, record.name, run, writer, is_copied=is_copied)
        if place is not None:
            self._kept[place] = _Kept(records, record, place, is_worse)
        return place is not None

    # ---------------------------------------------------------------------------------------------------------- records

    def _read(self, records: FileRecords, path: Path) -> FileRecord | None:
        record = records.read(records.name_of(path))
        return record if record is not None and record.is_of(self.run) else None

    def _write(self, records: FileRecords, path: Path, record: FileRecord, old: FileRecord | None) -> None:
        if not self.run:
            self._early[path] = records, record
        if record != old and (self.run or _is_started_as_worker()):
            records.write(record)

    def _begun(self, records: FileRecords, path: Path, old: FileRecord | None) -> FileRecord:
        """Return the record of a file that this process begins anew."""
        earlier = [] if old is None else old.writers
        writers = [*(one for one in earlier[-WRITERS_MAX:] if one != self._writer), self._writer]
        is_rewritten = old is not None and (old.is_rewritten or self._writer in earlier)
        return FileRecord(records.name_of(path), self.run, writers, is_rewritten=is_rewritten)

    def _is_writer(self, record: FileRecord) -> bool:
        return record.writers[-1] == self._writer

    def _is_of_another(self, path: Path, record: FileRecord | None) -> bool:
        has_content = path.is_file() and path.stat().st_size > 0
        return has_content and record is not None and (record.is_shared or not self._is_writer(record))

    def _has_room(self, path: Path) -> bool:
        names = self._names[path.parent]
        if len(names) < FOLDER_FILES_MAX:
            names.add(path.name)
        return path.name in names


def script_file(given: Any, frame: FrameType | None) -> Path | None:
    """Return the real path of a regular file that `frame` writes, unless it is one of isles or in a cache."""
    if isinstance(given, int) or is_called_by_isles(frame):
        return None
    path = Path(os.fsdecode(given)).resolve()
    if os.path.abspath(os.fsdecode(given)).startswith(OPEN_STREAMS) or (path.exists() and not path.is_file()):
        return None
    folders = Path(os.path.relpath(path.parent)).parts
    if is_installed(str(path)) or any(one.endswith(GENERATED) or (one[0] == "." and one != "..") for one in folders):
        return None
    if folders[:1] == ("..",) and path.is_relative_to(os.path.realpath(tempfile.tempdir or "/tmp")):  # noqa: S108
        caller = nearest_caller(frame)
        return None if caller is not None and is_installed(caller.f_code.co_filename) else path
    return path


def _is_started_as_worker() -> bool:
    """Return whether a launcher has started this script, or its variables name a run. `isles.ops` is no script."""
    has_variables = any(map(os.environ.get, WORKER_VARIABLES)) and "isles.ops" not in sys.modules
    return JOURNAL_VARIABLE in os.environ or has_variables


def before_write(event: str, arguments: tuple[Any, ...], frame: FrameType) -> None:
    """Handle the audit event of a rename, or of a file that `frame` opens for writing. Raises what that call will."""
    if event == "open":
        if path := script_file(arguments[0], frame):
            FileKeeper.current.on_open(path, arguments[2])
    elif not os.path.islink(arguments[1]) and (path := script_file(arguments[1], frame)):
        FileKeeper.current.on_rename(Path(os.fsdecode(arguments[0])).resolve(), path)


def _renew_after_fork() -> None:
    FileKeeper.current = FileKeeper(FileKeeper.current.run)


FileKeeper.current = FileKeeper()
os.register_at_fork(after_in_child=_renew_after_fork)
atexit.register(lambda: FileKeeper.current.settle())  # noqa: PLW0108 - a fork has another
