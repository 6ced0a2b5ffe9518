"""Keep workers from saving their frameworks' checkpoints to one folder, where they would replace each other."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.runtime.file_locks import try_lock
from isles.workers.learner import Learner
from isles.workers.learner.checks.check import Check
from isles.workers.learner.environment import worker_settings
from isles.workers.learner.identity import IdentityLock

OWNER_FILE: Final = ".isles-worker"
"""Locked while a worker trains. It names the run's store and the worker, unless the next start may get another ID."""


def own_folder(folder: str) -> str:
    """Append the environment's learner ID, if any, so that copies of one command do not save to one folder."""
    name = worker_settings("id").id
    return f"{folder.rstrip('/')}/{name}" if name and Path(folder).name != name else folder


class FolderClaim(Check):
    """Holds a learner's output folders while it trains. `is_named` says whether the user has chosen its ID."""

    def __init__(self, learner: Learner, folders: Sequence[str], *, is_named: bool) -> None:
        super().__init__()
        self._name, self._store = learner.name, learner.state_dict()["store"]
        self._owner = f"{self._store} {self._name}" if is_named else ""
        self._folders = [Path(one) for one in dict.fromkeys(folders) if "://" not in one]
        self.refusal = ""
        """Set if another worker has one of the folders."""

    def start(self) -> None:
        for folder in self._folders:
            if folder.name != self._name and not self._claim(folder):
                self.refusal = (
                    f"Another worker of this run saves its checkpoints in {folder}, and worker {self._name} would "
                    "overwrite them. Give each worker its own output folder, or set ISLES_WORKER__ID, which is "
                    f"appended to it. If that worker is gone for good, delete {folder / OWNER_FILE}."
                )

    def _claim(self, folder: Path) -> bool:
        with suppress(OSError):  # the framework reports a folder that it cannot write, and some have no locks
            folder.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(folder / OWNER_FILE, os.O_RDWR | os.O_CREAT, 0o666)
            self._hooks.enter_context(IdentityLock(self._name, folder, descriptor))  # a loader's workers close it
            is_free, before = try_lock(descriptor), (folder / OWNER_FILE).read_text(errors="replace")
            if before.startswith(f"{self._store} "):
                return before == self._owner
            if not is_free:
                return False
            os.truncate(descriptor, 0)
            os.write(descriptor, self._owner.encode())
        return True
