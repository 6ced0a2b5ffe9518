"""Put a script's finished file in its place, unless a better one is there."""

import errno
import hashlib
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from isles.proto.runtime.staging import staged_file
from isles.workers.learner.loop.save_ranks import SaveRank
from isles.workers.learner.loop.save_turns import SaveTurns
from isles.workers.tracking.file_keeper import FileKeeper
from isles.workers.tracking.replaced_files import is_text

FINGERPRINT_BYTES: Final = 4096
"""Bytes at each end of a file that identify it. Copies change its times, and some file systems its inode number."""


class RankedFiles:
    """One worker's writes. The rank of each file is in its record, for the content that it was noted for."""

    def __init__(self, turns: SaveTurns) -> None:
        self._turns = turns
        self.written: dict[Path, SaveRank] = {}
        """The files that this worker has put in place, until the caller clears them."""

    def is_outranked(self, path: Path, rank: SaveRank) -> bool:
        """Return whether the file at `path` stays."""
        with suppress(OSError):
            if (old := _rank_of(path)) is not None and old.outranks(rank):
                # A finished run's script may be started again, to report something else.
                is_earlier_report = is_text(path) and path.stat().st_mtime < FileKeeper.current.started_unix
                return old.has_better_score(rank) or not is_earlier_report
        return False

    @contextmanager
    def staged(self, path: Path, rank: SaveRank) -> Iterator[Path]:
        """Yield where to write the file for `path`, and then `place` it. That is `path` if nothing can be beside it."""
        with ExitStack() as stack:
            source = path
            with suppress(OSError):  # the script's own write raises it, or goes to a device
                if not path.exists() or os.access(path, os.W_OK):
                    source = stack.enter_context(staged_file(path, lambda new, _: self._land(new, path, rank)))
            yield source

    def admit(self, source: Path, path: Path, rank: SaveRank) -> bool:
        """Prepare the rename of `source` to `path`. If that is not to happen, remove `source` and return False."""
        keeper = FileKeeper.current
        if not is_text(source):
            self._turns.take()
        if self.is_outranked(path, rank):
            if is_text(source):
                keeper.keep_unplaced(source, path)
            source.unlink()
            return False
        with suppress(OSError):
            old = _rank_of(path)
            ranks = {} if old is None else _noted(path, old)  # which a kill before the rename leaves there
            ranks = {} if rank.is_plain else ranks | _noted(source, rank)
            is_better = old is not None and rank.has_better_score(old)
            keeper.on_rename(source, path, ranks, is_better=is_better)
            self.written[path] = rank
        return True

    def note(self, path: Path, rank: SaveRank) -> None:
        """Note the rank of a file that this worker has written in place."""
        with suppress(OSError):
            FileKeeper.current.set_ranks(path, {} if rank.is_plain else _noted(path, rank))
            self.written[path] = rank

    def _land(self, source: Path, path: Path, rank: SaveRank) -> None:
        with suppress(OSError):
            shutil.copymode(path, source)
        if self.admit(source, path, rank):
            try:
                source.replace(path)
            except OSError as error:
                if error.errno not in (errno.EBUSY, errno.EXDEV, errno.EPERM):  # a mounted file, or another user's
                    raise
                shutil.copyfile(source, path)


def _rank_of(path: Path) -> SaveRank | None:
    with suppress(OSError, KeyError, ValidationError):
        if (ranks := FileKeeper.current.ranks_of(path)) and path.is_file() and path.stat().st_size:
            return SaveRank.model_validate(ranks[_fingerprint(path)])
    return None


def _noted(path: Path, rank: SaveRank) -> dict[str, Any]:
    return {_fingerprint(path): rank.model_dump()}


def _fingerprint(path: Path) -> str:
    with path.open("rb") as file:
        start, size = file.read(FINGERPRINT_BYTES), file.seek(0, os.SEEK_END)
        file.seek(max(0, size - FINGERPRINT_BYTES))
        return f"{size}-{hashlib.sha256(start + file.read()).hexdigest()[:16]}"
