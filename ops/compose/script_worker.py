"""A worker's container that runs the user's script."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache

from isles.ops.compose import mounts
from isles.ops.compose.script_edits import journal_of
from isles.ops.compose.script_files import ScriptFiles
from isles.ops.compose.share import FILE_NAME, Script, Share
from isles.ops.compose.slots import worker_slot
from isles.ops.follow.result_folder import RunMark
from isles.proto.observability.logs import Logger
from isles.proto.runtime.digests import digest_of
from isles.workers.tracking.edits import forget_edits, last_edit
from isles.workers.tracking.used_files import observing_variables
from isles.workers.tracking.working_directory import WorkingDirectory
lazy from isles.ops.compose.requirements import install, remove_unused
lazy from isles.ops.compose.script import await_run, execute
lazy from isles.workers.learner.comm.run_record import read_status
lazy from isles.workers.learner.environment import worker_settings
lazy from isles.workers.learner.settings import WorkerSettings


def script_files() -> ScriptFiles:
    """Return the files of this machine's scripts."""
    return ScriptFiles(WorkingDirectory(mounts.INPUT_DIR, mounts.SCRIPT_DIR, mounts.input_folder()), mounts.RESULT_DIR)


def run_script(share: Share, script: Script, logger: Logger) -> None:
    """Wait for a run, and replace this process by the script."""
    with worker_slot(share):
        files = script_files()
        if script.requirements:  # while a region waits for home
            install(script.requirements, mounts.ENVIRONMENTS_DIR, files.work, logger)
        if mounts.DATA_DIR.is_dir():
            os.environ["DATA_DIR"] = str(mounts.DATA_DIR)
        mounts.SCRIPT_DIR.mkdir(exist_ok=True)
        start = str((mounts.KEYS_DIR / FILE_NAME).stat().st_mtime_ns)
        if share.is_home or await_run(mounts.SCRIPT_DIR / "last-run", start, logger):
            with _entered(script, files, logger):
                execute(script.command)


@contextmanager
def _entered(script: Script, files: ScriptFiles, logger: Logger) -> Iterator[None]:
    """Give this process the working directory and the variables of the script that it is about to become."""
    settings = worker_settings(*WorkerSettings.model_fields)
    status = read_status(settings.route, settings.join_timeout_seconds, lambda: False)
    with files.running(RunMark(store=status.store_id, name=status.name)):
        if script.requirements:
            programs = install(script.requirements, mounts.ENVIRONMENTS_DIR, files.work, logger) / "bin"
            os.environ["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"
        remove_unused(mounts.ENVIRONMENTS_DIR)
        os.chdir(files.work.update())
        os.environ.update(script.variables, PWD=os.getcwd())
        journal = journal_of(files.work.parent.parent, status.store_id)
        journal.parent.mkdir(exist_ok=True)
        forget_edits(journal)
        os.environ.update(observing_variables(journal, os.environ))
        yield


def script_version(store: str) -> str:
    """Return a digest that changes with the command and with each edit, for the run with this store ID."""
    return _script_version_at((mounts.KEYS_DIR / FILE_NAME).stat().st_mtime_ns, store)


@lru_cache(maxsize=1)
def _script_version_at(_share_time: int, store: str) -> str:
    """Look for edits once for each `docker compose up`, so that saving a file starts no script."""
    script, edit = Share.read(mounts.KEYS_DIR).script, last_edit(journal_of(mounts.SCRIPT_DIR.parent, store))
    return digest_of((script.model_dump_json() + edit).encode()) if script else ""
