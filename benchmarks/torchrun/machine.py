"""One machine: a process that starts and kills the machine's command when `run.py` says so.

It loads the libraries once, and forks the command. Otherwise the ranks of a restarting group would queue for this
host's few cores, which separate machines do not. Each start is padded with sleep instead.
"""

import contextlib
import multiprocessing
import os
import select
import signal
import sys
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Final

import torch
from torch.distributed.run import main as torchrun

from benchmarks.torchrun import training
from benchmarks.torchrun.plan import Plan
from benchmarks.torchrun.training import Job, task_of, train_with_isles
from benchmarks.wan.links import DEVICE, address

POLL_SECONDS: Final = 0.1
RENDEZVOUS_PORT: Final = 29400


def launch_torchrun(job: Job) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = DEVICE
    # With the shared store of torch 2.13, the first node publishes the store's address only in its first rendezvous,
    # so a node that returns later never learns it.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    options = {
        "nnodes": f"1:{job.plan.machines}",
        "nproc-per-node": 1,
        "max-restarts": 10_000,
        "monitor-interval": POLL_SECONDS,
        "rdzv-backend": "c10d",
        "rdzv-id": "benchmark",
        "rdzv-endpoint": f"{address(0)}:{RENDEZVOUS_PORT}",
        "rdzv-conf": f"is_host={job.machine == 0},{job.plan.rendezvous}",
        "local-addr": address(job.machine),
        "log-dir": Path(job.folder) / f"torchrun-{job.machine}",
        "start-method": "fork",
    }
    torchrun([*(f"--{name}={value}" for name, value in options.items()), "--run-path", training.__file__, job.text()])


def _run(job: Job) -> None:
    with job.log.open("ab") as log:
        os.dup2(log.fileno(), sys.stderr.fileno())
    if job.plan.system == "isles":
        train_with_isles(job)
    else:
        launch_torchrun(job)


def _start(job: Job) -> BaseProcess:
    """Start the machine's command in a process group of its own."""
    process = multiprocessing.get_context("fork").Process(target=_run, args=(job,))
    process.start()
    assert process.pid is not None
    os.setpgid(process.pid, process.pid)
    return process


def _kill(process: BaseProcess | None) -> None:
    if process is not None:
        assert process.pid is not None
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.join()


def serve(plan: Plan) -> None:
    """Obey standard input until it closes: a line with a job starts it, and an empty line kills it.

    Each line is acknowledged on standard output. A command that fails is relaunched, as a scheduler would do.
    """
    torch.set_num_threads(1)
    task = task_of(plan)
    task.make_optimizer(task.build_model(plan.seed))  # the first optimizer imports much of torch
    job: Job | None = None
    process: BaseProcess | None = None
    try:
        while True:
            if select.select([sys.stdin], [], [], POLL_SECONDS)[0]:
                line = sys.stdin.readline()
                if not line:
                    return
                _kill(process)
                job = Job.from_text(line) if line.strip() else None
                process = _start(job) if job else None
                print("{}", flush=True)
            elif job and process and process.exitcode:
                job.journal.add("relaunch")
                _kill(process)
                process = _start(job)
    finally:
        _kill(process)
