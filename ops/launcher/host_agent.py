"""Entry point of the agent on a host. It starts a worker there as `isles up` starts a local one."""

import atexit
import re
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from isles.ops.hosts.agent import Worker, attach
from isles.ops.hosts.messages import Job
from isles.ops.hosts.private_logs import Declarations
from isles.ops.launcher.rank_group import RankProcesses
from isles.ops.launcher.sandbox import Sandbox
from isles.ops.processes.child_process import ChildProcess, child_environment
from isles.ops.processes.worker_script import WorkerScriptProcess
from isles.ops.run_dir import RunFolder
from isles.proto.config.loader import variable_name
from isles.proto.observability.declaration import FILE_VARIABLE
from isles.proto.transport.address import Address
from isles.workers.tracking.used_files import journal_in, observing_variables


def start_worker(job: Job, folder: RunFolder, key: Path, broker: Address) -> Worker:
    own = {"worker.broker": broker, "worker.key": key, "worker.checkpoint_dir": folder.workers}
    if job.is_script:
        own["log.file"] = folder.log(job.name)
    shared = child_environment(job.num_ranks) | job.variables | {variable_name(k): str(v) for k, v in own.items()}
    shared[FILE_VARIABLE] = str(Declarations(folder.path).path)
    if job.allowed_writes is None:
        return _start_ranks(job, folder, shared)
    sandbox = Sandbox(folder.path, job.allowed_writes)
    atexit.register(sandbox.close)
    return sandbox.call(partial(_start_ranks, job, folder, shared | sandbox.variables), shared)


def _start_ranks(job: Job, folder: RunFolder, shared: Mapping[str, str]) -> Worker:
    def start(output: Path, variables: Mapping[str, str]) -> ChildProcess:
        environment, (program, *arguments) = {**shared, **variables}, job.command
        if job.is_script:
            program = sys.executable if re.fullmatch(r"python[\d.]*", Path(program).name) else program
            environment |= observing_variables(journal_in(folder.logs), environment)
            return WorkerScriptProcess([program, *arguments], output=output, environment=environment)
        files = ["--config", str(folder.config), "--log-file", str(folder.log(job.name))]
        return ChildProcess([*job.command, *files, "--exit-with-parent"], output=output, environment=environment)

    if job.num_ranks > 1:
        return RankProcesses(job.name, job.num_ranks, start, folder)
    return start(folder.errors(job.name), {})


if __name__ == "__main__":
    attach(Path(sys.argv[1]), sys.argv[2], start_worker)
