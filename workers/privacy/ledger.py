"""The privacy ledger: a file that lists at least every noisy step that a site has taken on its data.

A step is in the file before it changes the parameters, so no delta or checkpoint can be ahead of the ledger. Fast steps
are reserved in small blocks, since a durable write takes milliseconds. A crash forfeits the rest of its block.
"""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from isles.proto.errors import ConfigError, UsageError
from isles.proto.ids import Token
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


class LedgerContent(BaseModel):
    """The content of the file."""

    model_config = ConfigDict(frozen=True)

    id: Token
    """Random. The broker accepts only one ledger for a site."""
    history: History
    used_up_epsilon: float = 0.0
    """A limit that the site has come so close to that it stopped. Only a higher one lets it train again."""


class Ledger:
    """An open ledger, locked against other processes until `close`. Creates the file if there is none.

    Raises:
        ConfigError: If the file is damaged, cannot be written, or is in use.
    """

    def __init__(self, path: Path) -> None:
        self.path = path.resolve()  # a write must not replace a symbolic link
        self._lock: int | None = None
        try:
            self._take_lock()
            if not self.path.exists():
                self.write(LedgerContent(id=secrets.token_hex(8), history=[]))
            self.content = LedgerContent.model_validate_json(self.path.read_bytes())
        except (OSError, ValidationError) as error:
            self.close()
            fault = f"cannot be used ({error.strerror})" if isinstance(error, OSError) else "is damaged"
            raise ConfigError(
                f"The privacy ledger {self.path} {fault}. Repair or restore it: it is the only record of the epsilon "
                "that this site has spent."
            ) from error

    def write(self, content: LedgerContent) -> None:
        """Replace the content durably. Raises UsageError if that fails."""
        try:
            atomic_write(self.path, content.model_dump_json())
        except OSError as error:
            raise UsageError(
                f"The privacy ledger {self.path} cannot be written ({error.strerror}), so no step may follow. Check "
                "the disk and the permissions, and start again."
            ) from error
        self.content = content

    def close(self) -> None:
        """Release the lock. Idempotent."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _take_lock(self) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._lock = os.open(f"{self.path}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        os.register_at_fork(after_in_child=self.close)  # a loader's worker may outlive this process
        try:
            is_free = try_lock(self._lock)
        except OSError as error:
            if error.errno not in NO_LOCKS:
                raise
            return  # the broker still refuses a second worker of the site
        if not is_free:
            self.close()
            raise ConfigError(
                f"Another process uses the privacy ledger {self.path}. Run only one worker per site with a privacy "
                "budget."
            )
