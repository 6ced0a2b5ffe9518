"""The privacy ledger: a file that lists at least every noisy step that a site has taken on its data.

A step is in the file before it changes the parameters, so no delta or checkpoint can be ahead of the ledger. Fast steps
are reserved in small blocks, since a durable write takes milliseconds. A crash forfeits the rest of its block.

A ledger may have copies, some of which miss a start of the learner. So it also lists the steps of each start, and
opening it joins the copies without dropping a step or counting one twice.
"""

import os
import secrets
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from isles.proto.errors import KEEP_LEDGER, ConfigError, UsageError
from isles.proto.run.ids import Token
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.file_locks import NO_LOCKS, try_lock

Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
Mechanism = tuple[float, float]
"""The noise multiplier and the sample rate of a step."""
History = list[tuple[Positive, Positive, Annotated[int, Field(ge=1)]]]
"""Runs of equal steps, as Opacus's accountants keep them: noise multiplier, sample rate and number of steps."""


def extended(history: History, mechanism: Mechanism, num_steps: int) -> History:
    """Return a copy of `history` with further steps."""
    if history and history[-1][:2] == mechanism:
        return [*history[:-1], (*mechanism, history[-1][2] + num_steps)]
    return [*history, (*mechanism, num_steps)]


def count_steps(history: History) -> int:
    return sum(num_steps for _, _, num_steps in history)


def _tally(*histories: History) -> Counter[Mechanism]:
    """Count the steps of each kind. Their order does not change epsilon."""
    tally: Counter[Mechanism] = Counter()
    for history in histories:
        for noise, sample_rate, num_steps in history:
            tally[noise, sample_rate] += num_steps
    return tally


def _as_history(tally: Counter[Mechanism]) -> History:
    return [(*mechanism, num_steps) for mechanism, num_steps in tally.items()]


class LedgerContent(BaseModel):
    """The content of the file."""

    model_config = ConfigDict(frozen=True)

    id: Token
    """Random. The broker accepts only one ledger for a site."""
    history: History
    used_up_epsilon: float = 0.0
    """A limit that the site has come so close to that it stopped. Only a higher one lets it train again."""
    starts: dict[Token, History] = {}
    """The steps of `history`, by a random ID of the start that took them. Ledgers from before 0.6.0 have none."""


def joined(contents: Sequence[LedgerContent]) -> LedgerContent:
    """Return a ledger with every step of `contents`, and the ID of the first."""
    starts: dict[str, Counter[Mechanism]] = {}
    for content in contents:
        own = {start: _tally(history) for start, history in content.starts.items()}
        if unlisted := _tally(content.history) - _tally(*content.starts.values()):
            own[content.id] = own.get(content.id, Counter()) + unlisted
        for start, tally in own.items():
            starts[start] = starts.get(start, Counter()) | tally
    histories = {start: _as_history(tally) for start, tally in starts.items()}
    total, first = _tally(*histories.values()), contents[0]
    return LedgerContent(
        id=first.id,
        history=first.history if total == _tally(first.history) else _as_history(total),
        used_up_epsilon=max(content.used_up_epsilon for content in contents),
        starts=histories,
    )


class Ledger:
    """An open ledger, locked against other processes until `close`. Creates the files that are missing.

    Args:
        path: The file.
        copies: Further files that are read, and written if their folders allow it.
        adopted: Files that are only read.

    Raises:
        ConfigError: If a file is damaged or in use, or `path` cannot be written.
    """

    def __init__(self, path: Path, copies: Sequence[Path] = (), adopted: Sequence[Path] = ()) -> None:
        self.path = path.resolve()  # a write must not replace a symbolic link
        self.paths = list(dict.fromkeys([self.path, *(copy.resolve() for copy in copies)]))
        self.unwritable: list[Path] = []
        self._locks: list[int] = []
        self._start, new_id = secrets.token_hex(8), secrets.token_hex(8)
        os.register_at_fork(after_in_child=self.close)  # a loader's worker may outlive this process
        try:
            self._prepare_each(self._take_lock)
            self.found = [one for one in (*self.paths, *adopted) if os.path.exists(one)]
            """The files that the content came from."""
            self.content = joined([_read(one) for one in self.found] or [LedgerContent(id=new_id, history=[])])
            self._prepare_each(lambda one: atomic_write(one, self.content.model_dump_json()))
        except BaseException:
            self.close()
            raise
        self._earlier = _tally(self.content.history)

    def write(self, content: LedgerContent) -> None:
        """Replace the content of all copies durably. Raises UsageError if that fails."""
        own = _as_history(_tally(content.history) - self._earlier)
        content = content.model_copy(update={"starts": content.starts | {self._start: own}})
        for path in self._writable():
            try:
                atomic_write(path, content.model_dump_json())
            except OSError as error:
                raise UsageError(
                    f"The privacy ledger {path} cannot be written ({error.strerror}), so no step may follow. Check "
                    "the disk and the permissions, and start again."
                ) from error
        self.content = content

    def close(self) -> None:
        """Release the locks. Idempotent."""
        while self._locks:
            os.close(self._locks.pop())

    def _writable(self) -> list[Path]:
        return [path for path in self.paths if path not in self.unwritable]

    def _prepare_each(self, prepare: Callable[[Path], None]) -> None:
        for path in self._writable():
            try:
                prepare(path)
            except OSError as error:
                if path == self.path:
                    raise _unusable(path, error) from error
                self.unwritable.append(path)

    def _take_lock(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._locks.append(os.open(f"{path}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666))
        try:
            is_free = try_lock(self._locks[-1])
        except OSError as error:
            if error.errno not in NO_LOCKS:
                raise
            return  # the broker still refuses a second worker of the site
        if not is_free:
            raise ConfigError(
                f"Another process uses the privacy ledger {path}. Run only one worker per site with a privacy budget. "
                "If that process trains on other data, give each site its own PrivacyBudget(ledger=...), which "
                f"continues the count. {KEEP_LEDGER}"
            )


def steps_in(paths: Sequence[Path]) -> int:
    """Count the distinct steps in those of the files that exist. Raises ConfigError if one is damaged."""
    contents = [_read(path) for path in paths if os.path.exists(path)]
    return count_steps(joined(contents).history) if contents else 0


def _read(path: Path) -> LedgerContent:
    try:
        return LedgerContent.model_validate_json(path.read_bytes())
    except (OSError, ValidationError) as error:
        raise _unusable(path, error) from error


def _unusable(path: Path, error: Exception) -> ConfigError:
    fault = f"cannot be used ({error.strerror})" if isinstance(error, OSError) else "is damaged"
    return ConfigError(
        f"The privacy ledger {path} {fault}. Repair or restore it: it records the epsilon that this site has spent."
    )
