"""Write the examples of all splits into a cache entry, with checkpoints from which an interrupted build resumes."""

import json
import sys
import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, Protocol, runtime_checkable

from isles.proto.runtime.atomic_files import atomic_write
from isles.workers.trainer.data.storage.cache import CHECKPOINT_NAME
from isles.workers.trainer.data.storage.progress import ReadProgress
from isles.workers.trainer.data.storage.store import ExampleWriter, holds_examples

CHECKPOINT_SECONDS: Final = 10.0
"""Most work that an interruption loses. Data that is prepared sooner never waits for the disk in between."""
CHECKPOINT_FORMAT: Final = 4
"""Increase this when a checkpoint's fields or positions change their meaning."""


class Builder(Protocol):
    """Converts the files of a split to stored examples."""

    def examples(self, files: list[Path], progress: ReadProgress) -> Iterator[bytes]: ...

    def describe(self) -> dict[str, Any]: ...


@runtime_checkable
class Resumable(Protocol):
    """A builder whose state can be saved between two groups of examples."""

    def groups(self, files: list[Path], progress: ReadProgress) -> Iterator[list[bytes]]: ...

    def state(self) -> dict[str, Any]: ...

    def restore(self, state: dict[str, Any]) -> None: ...


def write_splits(folder: Path, splits: Mapping[str, list[Path]], builder: Builder) -> Generator[tuple[int, str]]:
    """Store the examples of each split under its name, and yield their number and content digest."""
    resumable = builder if isinstance(builder, Resumable) else None
    written: dict[str, tuple[int, int]] = {}
    if resumable and (saved := _read_checkpoint(folder)):
        sys.stderr.write("Resuming the interrupted preparation of the data.\n")
        written = saved["written"]
        resumable.restore(saved["builder"])
    finished, saved_at = list(written)[:-1], time.monotonic()
    with ReadProgress("Preparing data", [path for files in splits.values() for path in files]) as progress:
        for name, files in splits.items():
            groups: Iterable[Iterable[bytes]]
            if name in finished:
                groups = []
                progress.skip(files)
            else:
                groups = resumable.groups(files, progress) if resumable else [builder.examples(files, progress)]
            with ExampleWriter(folder / name, *written.get(name, (0, 0))) as writer:
                for group in groups:
                    writer.write(group)
                    if resumable and time.monotonic() - saved_at >= CHECKPOINT_SECONDS:
                        written[name] = writer.sync()
                        state = {"format": CHECKPOINT_FORMAT, "written": written, "builder": resumable.state()}
                        atomic_write(folder / CHECKPOINT_NAME, json.dumps(state))
                        saved_at = time.monotonic()
                written[name] = writer.sync()
            yield writer.count, writer.digest


def _read_checkpoint(folder: Path) -> dict[str, Any] | None:
    """Return the last checkpoint. One whose examples are missing is removed, since their files will be overwritten."""
    try:
        saved = dict(json.loads((folder / CHECKPOINT_NAME).read_bytes()))
        is_whole = all(holds_examples(folder / name, *sizes) for name, sizes in saved["written"].items())
        if saved["format"] == CHECKPOINT_FORMAT and is_whole:
            return saved
    except FileNotFoundError, ValueError, KeyError, TypeError:
        pass
    (folder / CHECKPOINT_NAME).unlink(missing_ok=True)
    return None
