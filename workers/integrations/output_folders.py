"""Keep workers from saving their frameworks' checkpoints to one folder, where they would replace each other."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.run.strictness import CHECKS_0_14
from isles.proto.runtime.file_locks import try_lock
from isles.workers.learner.engine import Engine
from isles.workers.learner.environment import worker_settings
from isles.workers.learner.identity import IdentityLock

OWNER_FILE: Final = ".isles-worker"
"""Locked while a worker trains. It names the run's store and the worker, unless the next start may get another ID."""


def own_folder(folder: str) -> str:
    """Append the environment's learner ID, if any, so that copies of one command do not save to one folder."""
    name = worker_settings("id").id
    return f"{folder.rstrip('/')}/{name}" if name and Path(folder).name != name else folder


def claim_folders(engine: Engine, folders: Sequence[str]) -> None:
    """Hold the first rank's folders while it trains. Raises ConfigError if another worker has one. Collective."""
    name, refusal = engine.view.name, ""
    paths = [Path(one) for one in dict.fromkeys(folders) if "://" not in one]
    for folder in paths if engine.is_leader and engine.record.strictness >= CHECKS_0_14 else ():
        if folder.name != name and not _claim(engine, folder):
            refusal = (
                f"Another worker of this run saves its checkpoints in {folder}, and worker {name} would overwrite "
                "them. Give each worker its own output folder, or set ISLES_WORKER__ID, which is appended to it. If "
                f"that worker is gone for good, delete {folder / OWNER_FILE}."
            )
    if refusal := engine.broadcast(refusal):
        raise ConfigError(refusal)


def _claim(engine: Engine, folder: Path) -> bool:
    name, store = engine.view.name, engine.parts.store
    owner = f"{store} {name}" if engine.options.hello.id else ""
    with suppress(OSError):  # the framework reports a folder that it cannot write, and some have no locks
        folder.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(folder / OWNER_FILE, os.O_RDWR | os.O_CREAT, 0o666)
        engine.hooks.enter_context(IdentityLock(name, folder, descriptor))  # a loader's workers close it
        is_free, before = try_lock(descriptor), (folder / OWNER_FILE).read_text(errors="replace")
        if before.startswith(f"{store} "):
            return before == owner
        if not is_free:
            return False
        os.truncate(descriptor, 0)
        os.write(descriptor, owner.encode())
    return True
