"""Fork the processes of a run, start its sites together, pace them, and kill one.

Forking saves an import of torch in each process. They share plain memory, since a killed one would never free a lock.
"""

import json
import mmap
import multiprocessing
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final

import numpy as np
from torch import Tensor

from benchmarks.hospitals.data import Hospital
from benchmarks.hospitals.training import Settings, batches

POLL_SECONDS: Final = 0.005
SPARE_SECONDS: Final = 60.0
"""Longest wait for anything, beyond three times the run's padded steps."""
CATCH_UP_SECONDS: Final = 0.1
"""Lateness that a site makes up for, because a short sleep often lasts too long. Longer stalls cost wall time."""


class RunFailedError(Exception):
    """A process failed or hung."""


def shared_counters(count: int) -> np.ndarray[Any, np.dtype[np.int64]]:
    return np.frombuffer(mmap.mmap(-1, 8 * count), dtype=np.int64)


def exit_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


class Run:
    """The processes of one run, and the state that they share. Call `close` to kill those that are left."""

    def __init__(self, settings: Settings, hospitals: Sequence[Hospital], folder: Path) -> None:
        self.settings, self.hospitals, self.folder = settings, hospitals, folder
        self.steps = shared_counters(len(hospitals))
        self.is_ready = shared_counters(len(hospitals))
        self._site_seconds = settings.site_steps * settings.step_seconds
        self._processes: list[BaseProcess] = []

    def fork(self, name: str, function: Callable[[], object]) -> None:
        """Call `function` in a new process, which has a session of its own and prints to a file."""

        def main() -> None:
            os.setsid()
            threading.Thread(target=exit_with_parent, daemon=True).start()
            output = os.open(self.folder / f"{name}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            os.dup2(output, 1)
            os.dup2(output, 2)
            function()

        process = multiprocessing.get_context("fork").Process(target=main, name=name)
        process.start()
        self._processes.append(process)

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Wait in the parent process. Raises RunFailedError on a timeout, or as soon as a process fails."""
        deadline = time.monotonic() + SPARE_SECONDS + 3 * self._site_seconds
        while not condition():
            for process in self._processes:
                if process.exitcode:
                    output = (self.folder / f"{process.name}.log").read_text(encoding="utf-8")
                    raise RunFailedError(f"{process.name} ended with code {process.exitcode}:\n{output[-2000:]}")
            if time.monotonic() > deadline:
                raise RunFailedError(f"Timed out waiting for {what}. Steps so far: {self.steps.tolist()}.")
            time.sleep(POLL_SECONDS)

    def report(self, name: str, **fields: object) -> None:
        """Hand a child's result to the parent, with the present time and the child's CPU time."""
        draft = self.folder / f"{name}.draft"
        draft.write_text(
            json.dumps({"at": time.monotonic(), "cpu_seconds": time.process_time(), **fields}), encoding="utf-8"
        )
        draft.replace(draft.with_suffix(".json"))

    def train(self, site_main: Callable[[Site], None], reporters: Sequence[str]) -> dict[str, Any]:
        """Run the sites through the scenario until all `reporters` have a final model, and return the outcome."""
        sizes = [len(hospital.training) for hospital in self.hospitals]
        is_uneven = self.settings.scenario == "uneven"

        def start(index: int, *, is_restart: bool = False) -> BaseProcess:
            speed = self.settings.fast_factor if is_uneven and index == sizes.index(min(sizes)) else 1
            site = Site(self, index, self.settings.step_seconds / speed, is_restart)
            self.fork(site.name, lambda: site_main(site))
            return self._processes[-1]

        sites = [start(index) for index in range(len(sizes))]
        self.wait(self.is_ready.all, "the sites to join")
        started_at = time.monotonic()
        if is_uneven:
            largest = sizes.index(max(sizes))
            time.sleep(self.settings.kill_share * self._site_seconds)
            self.wait(lambda: self.steps[largest], "a step of the site to be killed")
            sites[largest].kill()
            sites[largest].join()
            self._processes.remove(sites[largest])
            steps_at_kill = int(self.steps[largest])
            time.sleep(self.settings.kill_share * self._site_seconds)
            start(largest, is_restart=True)
        else:
            steps_at_kill = None
        paths = [self.folder / f"{name}.json" for name in reporters]
        self.wait(lambda: all(map(Path.exists, paths)), "the final model")
        reports = [json.loads(path.read_text(encoding="utf-8")) for path in paths]
        weights = [report.pop("weights") for report in reports]
        if any(other != weights[0] for other in weights):
            raise RunFailedError(f"The final models differ: {weights}")
        return {
            "weights": weights[0],
            "seconds": max(report.pop("at") for report in reports) - started_at,
            "steps": self.steps.tolist(),
            "steps_at_kill": steps_at_kill,
            "reports": dict(zip(reporters, reports, strict=True)),
        }


@dataclass
class Site:
    """One start of a hospital's process."""

    run: Run
    index: int
    step_seconds: float
    is_restart: bool
    _due_at: float = 0.0

    @property
    def hospital(self) -> Hospital:
        return self.run.hospitals[self.index]

    @property
    def name(self) -> str:
        return self.hospital.name

    def batches(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Return this site's batches, which are the same in all systems."""
        settings = self.run.settings
        seed = 100 * settings.seed + 2 * self.index + self.is_restart
        return batches(self.hospital.training, settings.batch_size, seed)

    def wait_for_all(self) -> None:
        """Declare this site ready for its next step, and wait until every site has been ready once."""
        self.run.is_ready[self.index] = 1
        deadline = time.monotonic() + SPARE_SECONDS
        while not self.run.is_ready.all():
            if time.monotonic() > deadline:
                raise RunFailedError("Timed out waiting for the other sites.")
            time.sleep(POLL_SECONDS)
        self._due_at = time.monotonic()

    def pad_step(self) -> None:
        """Count a step, and sleep for the rest of its time."""
        self.run.steps[self.index] += 1
        now = time.monotonic()
        self._due_at = max(self._due_at + self.step_seconds, now - CATCH_UP_SECONDS)
        if self._due_at > now:
            time.sleep(self._due_at - now)

    @contextmanager
    def between_steps(self) -> Iterator[None]:
        """Keep this time out of the padding, which would otherwise shorten the next steps to make up for it."""
        begun = time.monotonic()
        yield
        self._due_at += time.monotonic() - begun
