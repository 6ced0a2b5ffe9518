"""Start the command after `--` in FLAGS, which runs in place of the built-in worker."""

import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NoReturn

from isles.ops.launcher.gpus import GPU_VARIABLE, visible_gpus
from isles.ops.processes.child_process import THREAD_VARIABLES
from isles.proto.config.loader import variable_name
from isles.proto.errors import ConfigError
from isles.proto.observability.disclosure import OTHER_SCRIPT_TEXT
from isles.proto.observability.logs import Logger
from isles.proto.runtime.atomic_files import atomic_write
from isles.workers.learner.comm.run_record import read_status
from isles.workers.learner.environment import worker_settings
from isles.workers.learner.settings import RANK_VARIABLE, WorkerSettings

POLL_SECONDS: Final = 1.0


def await_run(note: Path, start: str, logger: Logger) -> bool:
    """On a region's own machine, wait for home's run, and return whether it still needs the script.

    `start` names the last `docker compose up` here. Raises ConfigError if that was for an earlier run, whose arguments
    the script would bring into this one.
    """
    settings, is_logged = worker_settings(*WorkerSettings.model_fields), False
    while True:
        status = read_status(settings.route, settings.join_timeout_seconds, lambda: False)
        if status.run or not settings.await_run:
            break
        if not is_logged:
            logger.info("run.awaited", seconds=0.0)
        is_logged = True
        time.sleep(POLL_SECONDS)
    if status.run_state is not None and status.run_state.final_versions:
        return False
    last_start, _, store = (note.read_text() if note.exists() else "").partition(" ")
    if last_start == start and store != status.store_id and not settings.follow_any_run:
        raise ConfigError(OTHER_SCRIPT_TEXT)
    atomic_write(note, f"{start} {status.store_id}")
    return True


def execute(command: Sequence[str]) -> NoReturn:
    """Replace this process by the script, which sees only its own GPU. Raises ConfigError."""
    variables = dict(os.environ)
    rank, gpus = int(variables.pop(RANK_VARIABLE)), visible_gpus()
    if gpus:
        variables[GPU_VARIABLE] = gpus[rank % len(gpus)]
    if threads := variables.get(variable_name("worker.threads")):
        variables |= dict.fromkeys(THREAD_VARIABLES, threads)
    sys.stderr.flush()
    try:
        os.execvpe(command[0], list(command), variables)  # noqa: S606 - the user's own command
    except OSError as error:
        text = f"Cannot run {command[0]!r}: {error.strerror}. Write it as in `FLAGS=-- python train.py`."
        raise ConfigError(text) from error
