"""Set a worker's container up for the user's project: its working directory, packages and variables."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from isles.ops.compose.requirements import install, remove_unused
from isles.ops.compose.script_edits import journal_of
from isles.ops.compose.script_files import ScriptFiles
from isles.ops.compose.share import Script
from isles.ops.follow.result_folder import RunMark
from isles.proto.observability.logs import Logger
from isles.workers.learner.comm.run_record import read_status
from isles.workers.learner.environment import worker_settings
from isles.workers.learner.settings import WorkerSettings
from isles.workers.tracking.edits import forget_edits
from isles.workers.tracking.used_files import observing_variables


@contextmanager
def entered(script: Script, files: ScriptFiles, environments: Path, logger: Logger) -> Iterator[None]:
    """Give this process the working directory and the variables of the script that it is about to become."""
    settings = worker_settings(*WorkerSettings.model_fields)
    status = read_status(settings.route, settings.join_timeout_seconds, lambda: False)
    with files.running(RunMark(store=status.store_id, name=status.name)):
        if script.requirements:
            programs = install(script.requirements, environments, files.work, logger) / "bin"
            os.environ["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"
        remove_unused(environments)
        os.chdir(files.work.update())
        os.environ.update(script.variables, PWD=os.getcwd())
        journal = journal_of(files.work.parent.parent, status.store_id)
        journal.parent.mkdir(exist_ok=True)
        forget_edits(journal)
        os.environ.update(observing_variables(journal, os.environ))
        yield
