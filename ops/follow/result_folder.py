"""The folder of `isles follow`: a run's model and summary, and what the follower must remember across a restart."""

import itertools
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel, ValidationError

from isles.ops.follow.event_command import Backlog
from isles.ops.follow.summary import Summary
from isles.ops.run_dir import RunFolder, atomic_write
from isles.proto.errors import UsageError
from isles.proto.runtime.file_locks import is_locked, try_lock
from isles.workers.trainer.training.saved_models import is_result

MEMORY_FILE: Final = ".follower.json"
LOCK_FILE: Final = ".follower.lock"
PROBE_SECONDS: Final = 1.0
"""`isles wait` holds the lock for less than this when it looks for a follower."""
RUNS: Final = "runs"
"""Under Compose, in the result folder and in each volume: one subfolder for each earlier run."""
FILES_NAME: Final = "files"
"""Under Compose, the folder with the files that a script has written."""
RUN_MARK: Final = ".run.json"


class RunMark(BaseModel):
    """Says which run the files in a folder belong to."""

    store: str
    name: str = ""

    @classmethod
    def read(cls, folder: Path) -> RunMark | None:
        try:
            return cls.model_validate_json((folder / RUN_MARK).read_bytes())
        except OSError, ValidationError:
            return None


class Memory(BaseModel):
    """The follower's durable state."""

    store: str = ""
    """The store of the run that the folder's results belong to."""
    ending: str = ""
    """The key of the ending that `summary.json` describes."""
    end_event: dict[str, Any] | None = None
    """The fields of a `run.finished` that waits for the other events."""
    backlog: Backlog = Backlog()
    incarnations: dict[str, str] = {}
    restarts: dict[str, int] = {}
    """Restarts of the broker and each relay. They have no supervisor, so a new incarnation counts as one."""


class ResultFolder(RunFolder):
    """Has the layout of a run folder, with only the results and the logs of the export and the event command."""

    @contextmanager
    def following(self) -> Iterator[None]:
        """Create and lock the folder. Raises UsageError if it cannot be written, or is in use."""
        if self.config.exists():
            raise UsageError(f"{self.path} is a run folder, whose results `isles up` writes. Choose another --output.")
        try:
            self.logs.mkdir(parents=True, exist_ok=True)
            lock = (self.path / LOCK_FILE).open("a", encoding="utf-8")
        except OSError as error:
            raise UsageError(f"The folder {self.path} cannot be written: {error.strerror or error}.") from error
        with lock:
            deadline = time.monotonic() + PROBE_SECONDS
            while not try_lock(lock):
                if time.monotonic() >= deadline:
                    raise UsageError(f"Another `isles follow` writes into {self.path}. Choose another --output.")
                time.sleep(PROBE_SECONDS / 20)
            yield

    @property
    def is_deleted(self) -> bool:
        return not (self.path / LOCK_FILE).exists()

    @property
    def is_followed(self) -> bool:
        return is_locked(self.path / LOCK_FILE)

    def summary_model(self) -> Summary | None:
        """Read the summary. Return None if it is missing or damaged."""
        try:
            return Summary.model_validate(self.read_summary())
        except ValidationError:
            return None

    def read_memory(self) -> Memory:
        try:
            return Memory.model_validate_json((self.path / MEMORY_FILE).read_bytes())
        except OSError, ValidationError:
            return Memory()

    def write_memory(self, memory: Memory) -> None:
        atomic_write(self.path / MEMORY_FILE, memory.model_dump_json())

    def results(self) -> list[Path]:
        """Return the entries that belong to the present run."""
        return [path for path in self.path.glob("*") if self.is_of_run(path.name)]

    def is_of_run(self, name: str) -> bool:
        has_script_files = name == FILES_NAME and RunMark.read(self.path / name) is not None
        return is_result(name) or name == self.intermediate_models.name or has_script_files

    def set_results_aside(self, folder: Path | None = None, *, store: str = "") -> Path | None:
        """Move another run's results into `folder` or else a new subfolder, and return it. Raises UsageError.

        The files stay that a script has already written for the run in `store`.
        """
        marks = {path: RunMark.read(path) for path in self.results()}
        if not (results := [path for path, mark in marks.items() if mark is None or mark.store != store]):
            return None
        numbered = (self.path / f"earlier-{number}" for number in itertools.count(1))
        folder = folder or next(path for path in numbered if not path.exists())
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for path in results:
                try:
                    path.rename(folder / path.name)
                except PermissionError:  # another user's folder, as from `docker compose cp`, cannot change its parent
                    path.rename(path.with_name(f"{folder.name}-{path.name}"))
        except OSError as error:
            raise UsageError(f"Cannot move another run's results to {folder}: {error.strerror or error}.") from error
        return folder
