"""The host folder in which Compose's follower leaves the results, and the commands that its summary suggests."""

import os
import stat
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Final

from isles.ops.admin.best_model import KeptBest
from isles.ops.compose.owner import DEFAULT_PROJECT, compose_command, next_run_command
from isles.ops.follow.hints import BrokerHints, Step
from isles.ops.follow.result_folder import LOCK_FILE
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
from isles.proto.run.record import Budget

SHARED_MODE: Final = stat.S_ISGID | 0o775
"""With the setgid bit, new files inherit the folder's group, so that the host's user can read and delete them."""
SHARED_UMASK: Final = 0o002


def share_folder(folder: Path, project: Path, user: int, shown: str) -> None:
    """Give `folder` to the containers' `user`, and to the host user's group. Needs root, and raises UsageError.

    Docker creates a missing folder as root. The group is then that of `project`, the folder with the compose files.
    """
    found = folder.stat()
    if found.st_uid == user or (folder / LOCK_FILE).exists():
        return
    if any(folder.iterdir()):
        raise UsageError(f"{shown} has files that are no results of isles. Set RESULT_DIR to an empty or new folder.")
    try:
        os.chown(folder, 0, 0)  # Linux drops the setgid bit unless the caller is in the folder's group
        folder.chmod(SHARED_MODE)
        os.chown(folder, user, found.st_gid if found.st_uid else project.stat().st_gid)
    except OSError as error:
        raise UsageError(
            f"{shown} cannot be given to user {user}: {error.strerror}. Set RESULT_DIR to a folder on a local disk."
        ) from error


@dataclass
class ComposeHints(BrokerHints):
    """Commands for the host's shell. They use the running containers, and so need no variable."""

    mount: Path
    host_folder: Path
    models: Path
    """The evaluator's models, in the follower's container."""
    project: str = DEFAULT_PROJECT

    follower_remedy = (
        "With the variables of the last start, such as RESULT_DIR, run "
        "`docker compose up --detach --no-deps --force-recreate follower`."
    )

    @property
    def evaluator_folder(self) -> Path:
        return self.models

    def shown(self, path: Path) -> Path:
        return self.host_folder / path.relative_to(self.mount) if path.is_relative_to(self.mount) else path

    def next_steps(
        self, folder: RunFolder, status: str, task: str, budget: Budget | None, best: KeptBest | None = None
    ) -> list[Step]:
        steps = super().next_steps(folder, status, task, budget, best)
        return steps if task or status != "finished" else [*steps, *self._start_over(folder, task)]

    @property
    def _compose(self) -> str:
        return compose_command(self.project)

    @property
    def _isles(self) -> str:
        return f"{self._compose} exec follower isles"

    def _source(self, folder: RunFolder) -> str:
        return f"--broker {quote(self.endpoint.address)}"

    def _unfinished(self, folder: RunFolder, task: str) -> list[Step]:
        logs = f"{self._compose} logs | {self._compose} run --rm -T tail --level warning"
        return [
            ("logs", logs),
            ("resume", f"{self._compose} up --detach  # with your -f files, variables and --scale, after the fix"),
        ]

    def _longer(self, folder: RunFolder, task: str, flag: str) -> str:
        return f"{self._isles} change {self._source(folder)} {flag}"

    def _more_patience(self, folder: RunFolder, task: str, flag: str) -> str:
        return f"{self._compose} up --detach  # with your -f files, variables and --scale, and {flag} in FLAGS"

    def _start_over(self, folder: RunFolder, task: str) -> list[Step]:
        return [
            ("compare", f"{self._isles} compare {quote(str(folder.path))}"),
            ("start over", f"{next_run_command(self.project)}  # with new FLAGS; this run is kept"),
            ("stop", f"{self._compose} stop  # or Ctrl-C, which is safe now"),
        ]
