"""Start the processes of one case of `rounds.py`, and collect what they have recorded."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from benchmarks.wan.links import LinkTraffic, Sites, address
from benchmarks.wan.loss_sites import MTU_BYTES
from benchmarks.wan.rounds_cases import Case, worker_name
from benchmarks.wan.services import BROKER, START_SECONDS, read_answer
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.processes.child_process import THREAD_VARIABLES, child_environment

RELAY: Final = BROKER.replace(address(0), address(1))
SMALL_PACKETS_MEGABITS_MAX: Final = 20.0
"""A faster link keeps the emulator's large packets, which take less CPU time."""
POLL_SECONDS: Final = 0.05
LOG_TAIL_CHARACTERS: Final = 1500

Event = dict[str, Any]


@dataclass(frozen=True)
class Recording:
    """One run. Times are Unix seconds."""

    case: Case
    parameters: int
    fragments: int
    half_at: float
    end_at: float
    events: dict[str, list[Event]]
    """Each process's trace and log, in the order of time."""
    links: list[LinkTraffic]
    """Each site's traffic in the second half."""
    load: float
    """The host's load average at the end."""


class Processes:
    """The tapped processes of one run. `stack` kills them, since nothing after the measurement matters."""

    def __init__(self, stack: ExitStack, case: Case) -> None:
        self._stack, self._case = stack, case
        self.scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="isles-wan-")))
        self.sites = stack.enter_context(Sites(case.num_sites))
        self._started: dict[str, subprocess.Popen[str]] = {}

    def start_services(self) -> None:
        keys, now = KeyFolder(self.scratch / "keys"), int(time.time())
        keys.add("outer", "outer", now)
        keys.add("relay", "relay", now)
        for worker in range(self._case.workers):
            keys.add(worker_name(worker), "worker", now, relays=["relay"])
        self._start_broker("broker", 0, BROKER, "--keys", str(keys.path))
        own = ["--broker", BROKER, "--key", str(keys.path / "outer.key"), "--scratch-dir", str(self.scratch)]
        self._start("outer", 0, ["outer", *own])
        if self._case.has_relay:
            self._start_broker("relay", 1, RELAY, "--upstream", BROKER, "--key", str(keys.path / "relay.key"))

    def start_worker(self, worker: int) -> subprocess.Popen[str]:
        return self._start(worker_name(worker), self._case.site_of(worker), worker)

    def check(self) -> None:
        """Exit if a process has ended."""
        for name, process in self._started.items():
            if process.poll() is not None:
                raise SystemExit(f"process {name} ended early with code {process.returncode}")

    def events(self) -> dict[str, list[Event]]:
        return {name: sorted(self._read(name), key=lambda event: event["at"]) for name in self._started}

    def print_logs(self) -> None:
        for name in self._started:
            if text := (self.scratch / f"{name}.log").read_text():
                print(f"{name}: {text[-LOG_TAIL_CHARACTERS:]}", file=sys.stderr)

    def _read(self, name: str) -> Iterator[Event]:
        for line in (self.scratch / f"{name}.trace").read_text().split("\n")[:-1]:
            yield json.loads(line)
        for line in (self.scratch / f"{name}.log").read_text().splitlines():
            with suppress(json.JSONDecodeError):  # a library may print plain text
                event = json.loads(line)
                yield event | {"at": datetime.fromisoformat(event["timestamp"]).timestamp()}

    def _start_broker(self, name: str, site: int, endpoint: str, *own: str) -> None:
        host, _, port = endpoint.rpartition(":")
        self._start(name, site, ["broker", "--store", str(self.scratch / name), "--bind", host, "--port", port, *own])
        deadline = time.monotonic() + START_SECONDS
        while not (self.scratch / name / "address").exists():
            self.check()
            if time.monotonic() >= deadline:
                raise SystemExit(f"the {name} did not start within {START_SECONDS:g} s")
            time.sleep(POLL_SECONDS)

    def _start(self, name: str, site: int, task: int | list[str]) -> subprocess.Popen[str]:
        """Start a worker by its number, or a service by its arguments."""
        own = json.dumps([asdict(self._case), name, task, str(self.scratch)])
        command = [sys.executable, "-P", str(Path(__file__).with_name("rounds.py")), "--process", own]
        with (self.scratch / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                self.sites.command(site, command),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                env=child_environment(1) | dict.fromkeys(THREAD_VARIABLES, "1"),
                start_new_session=True,  # Linux shares a busy host's CPU time equally between sessions
            )
        self._started[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process


def record(case: Case) -> Recording:
    """Run a case. Exits if one of its processes ends."""
    with ExitStack() as stack:
        processes = Processes(stack, case)
        try:
            return _train(case, processes)
        except SystemExit:
            processes.print_logs()
            raise


def _train(case: Case, processes: Processes) -> Recording:
    sites = processes.sites
    if case.megabits <= SMALL_PACKETS_MEGABITS_MAX:
        sites.set_mtu(MTU_BYTES)
    sites.shape_each(case.shapes)  # from the start, because TCP would remember a faster link
    processes.start_services()
    workers = [processes.start_worker(worker) for worker in range(case.workers)]
    for worker in workers:
        read_answer(worker)
    # The worker beside the broker supplies version 0. The others have it from the seed.
    _release(workers[:1])
    facts = read_answer(workers[0])
    _release(workers[1:])
    for worker in workers[1:]:
        read_answer(worker)
    _release(workers)
    time.sleep(case.seconds / 2)
    processes.check()
    sites.shape_each()
    half_at = time.time()
    time.sleep(case.seconds / 2)
    links, end_at = sites.shape_each(), time.time()
    processes.check()
    events, load = processes.events(), os.getloadavg()[0]
    return Recording(case, **facts, half_at=half_at, end_at=end_at, events=events, links=links, load=load)


def _release(workers: Sequence[subprocess.Popen[str]]) -> None:
    for worker in workers:
        print(file=worker.stdin, flush=True)
