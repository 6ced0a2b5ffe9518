"""Run one system through one schedule of kills."""

import json
import os
import statistics
import subprocess
import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import torch

from benchmarks.measure.host import commit
from benchmarks.torchrun.accounting import account
from benchmarks.torchrun.plan import RUN_SECONDS_MAX, Outage, Plan, checkpoint_interval, outages_of
from benchmarks.torchrun.training import GLOO_SECONDS, Job, checkpoint_cost, loss_curve, task_of
from benchmarks.wan.links import Shape, Sites
from benchmarks.wan.run import broker_and_outer, end, read_answer
from isles.ops.processes.child_process import child_environment
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.record import SyncSettings

PROGRAM: Final = Path(__file__).with_name("run.py")
POLL_SECONDS: Final = 0.25
READY_SECONDS: Final = 180.0
RELAUNCHES_MAX: Final = 100
"""A command that fails this often is broken."""


def settings_of(plan: Plan) -> dict[str, Any]:
    """Describe all that a result depends on. The text counts by its digest, not its path."""
    task: Any = task_of(plan)
    settings = asdict(plan) | {"text": task.corpus_digest, "task": task.shared_settings, "torch": torch.__version__}
    if plan.system == "torchrun":
        return settings | {"gloo_seconds": GLOO_SECONDS}
    del settings["rendezvous"]
    return settings | {"sync": SyncSettings().model_dump(mode="json"), "features": sorted(AUTOMATIC)}


class Machines:
    """The sites and their machines, for all runs of one command. They stop when `stack` closes."""

    def __init__(self, stack: ExitStack, plan: Plan) -> None:
        self.sites = stack.enter_context(Sites(plan.machines))
        self.sites.shape(Shape(1e6 * plan.megabits, plan.milliseconds / 1000))
        self._processes: list[subprocess.Popen[str]] = []
        for site in range(plan.machines):
            process = subprocess.Popen(
                self.sites.command(site, [sys.executable, "-P", str(PROGRAM), "--serve", json.dumps(asdict(plan))]),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=child_environment(plan.machines),
                start_new_session=True,  # Linux shares a busy host's CPU time equally between sessions
            )
            assert process.stdin is not None
            stack.callback(end, process)
            stack.callback(process.stdin.close)
            self._processes.append(process)

    def start(self, job: Job) -> None:
        self._order(job, job.text())

    def kill(self, job: Job) -> None:
        self._order(job, "")

    def _order(self, job: Job, line: str) -> None:
        process = self._processes[job.machine]
        print(line, file=process.stdin, flush=True)
        read_answer(process)


def measure(machines: Machines, plan: Plan, folder: Path) -> dict[str, Any]:
    """Train in an empty folder, and return the result with its settings."""
    outages = outages_of(plan)
    cost_seconds = checkpoint_cost(plan, folder) if plan.system == "torchrun" else 0.0
    checkpoint_steps = checkpoint_interval(plan, cost_seconds) if plan.system == "torchrun" else 0
    with ExitStack() as stack:
        broker = stack.enter_context(broker_and_outer(machines.sites, folder)) if plan.system == "isles" else ""
        jobs = [Job(plan, str(folder), machine, broker, checkpoint_steps) for machine in range(plan.machines)]
        for job in jobs:
            machines.start(job)
            stack.callback(machines.kill, job)
        begun = _begin(jobs)
        load = _follow(machines, jobs, outages, begun)
    return {
        "settings": settings_of(plan),
        "commit": commit(),
        "load": load,
        "checkpoint_steps": checkpoint_steps,
        "checkpoint_seconds": cost_seconds,
        "account": asdict(account(plan, outages, [job.journal.events(begun) for job in jobs])),
        "curve": loss_curve(plan, folder, begun),
    }


def _begin(jobs: Sequence[Job]) -> float:
    """Wait until all machines have joined, let them train, and return the time."""
    deadline = time.monotonic() + READY_SECONDS
    while not all(job.journal.count("ready") for job in jobs):
        _check(jobs, deadline)
        time.sleep(POLL_SECONDS)
    begun = time.monotonic()
    (Path(jobs[0].folder) / "begun").touch()
    return begun


def _follow(machines: Machines, jobs: Sequence[Job], outages: Sequence[Outage], begun: float) -> float:
    """Kill and start machines on schedule until the model is finished. Return the host's mean load average."""
    kills = [(begun + outage.killed_at, outage.machine, machines.kill) for outage in outages]
    returns = [(begun + outage.returns_at, outage.machine, machines.start) for outage in outages]
    orders = deque(sorted(returns + kills, key=lambda order: order[0]))
    loads = [os.getloadavg()[0]]
    while not jobs[0].journal.count("finished"):
        _check(jobs, begun + RUN_SECONDS_MAX)
        loads.append(os.getloadavg()[0])
        time.sleep(min(POLL_SECONDS, max(0.0, orders[0][0] - time.monotonic())) if orders else POLL_SECONDS)
        while orders and orders[0][0] <= time.monotonic():
            _, machine, act = orders.popleft()
            act(jobs[machine])
    return statistics.fmean(loads)


def _check(jobs: Sequence[Job], deadline: float) -> None:
    for job in jobs:
        if job.journal.count("relaunch") > RELAUNCHES_MAX or time.monotonic() > deadline:
            log = job.log.read_text(encoding="utf-8", errors="replace")[-2000:]
            raise SystemExit(f"The run failed or timed out. The log of machine {job.machine} ends with:\n{log}")
