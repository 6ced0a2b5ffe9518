"""Fixtures for complete runs of a small model through the command line."""

import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from isles.ops.chaos.targets import birth_of
from support.start_barrier import contributors
from support.wait import WAIT_SECONDS, until

ISLES = Path(sys.executable).with_name("isles")
TASK = (
    "--task.layers=1", "--task.width=32", "--task.heads=1", "--context=32", "--batch-size=4",
    "--task.validation-windows=8",
)  # fmt: skip
SYNC_FLAGS = ("--sync.num-fragments=2", "--sync.interval-steps=6", "--set=evaluator.every_seconds_min=0.5")


class SmallRun:
    """A run folder and its corpus; its processes are killed when the test ends."""

    def __init__(self, run_dir: Path, corpus: Path) -> None:
        self.run_dir = run_dir
        self.store = run_dir / "store"
        self.task = (*TASK, f"--task.corpus={corpus}")
        self._started: list[subprocess.Popen[str]] = []

    def isles(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run a command to completion."""
        return subprocess.run(
            [str(part) for part in (ISLES, *arguments)],
            cwd=self.run_dir.parent,
            env=_environment(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )

    def ask(self, *arguments: object) -> Any:
        """Run a command with `--json`, require exit code 0 and return the parsed output."""
        result = self.isles(*arguments, "--json")
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start `isles up` in the run folder."""
        return self.spawn("up", "--run-dir", self.run_dir, "--step-seconds=0.02", *arguments)

    def spawn(self, *arguments: object) -> subprocess.Popen[str]:
        """Start a command in the background."""
        process = subprocess.Popen(
            [str(part) for part in (ISLES, *arguments)],
            cwd=self.run_dir.parent,
            env=_environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self._started.append(process)
        return process

    def begin(self, *arguments: str) -> subprocess.Popen[str]:
        """Start a new run with the small task and its sync settings."""
        return self.start(*self.task, *SYNC_FLAGS, *arguments)

    def finish(self, process: subprocess.Popen[str]) -> dict[str, Any]:
        """Wait for exit code 0 and return the run summary."""
        _, err = process.communicate(timeout=WAIT_SECONDS)
        assert process.returncode == 0, err
        summary: dict[str, Any] = json.loads((self.run_dir / "summary.json").read_text(encoding="utf-8"))
        return summary

    def events(self, process: str) -> list[dict[str, Any]]:
        """Return a process's log events, ignoring an incomplete last line."""
        path = self.run_dir / "logs" / f"{process}.jsonl"
        if not path.exists():
            return []
        text = path.read_text(encoding="utf-8")
        return [json.loads(line) for line in text[: text.rfind("\n") + 1].splitlines()]

    def count(self, process: str, event: str) -> int:
        return sum(one["event"] == event for one in self.events(process))

    def contributors(self) -> set[str]:
        return contributors(self.run_dir / "logs" / "broker.jsonl")

    def wait_for_rounds(self, process: subprocess.Popen[str], *learners: str) -> None:
        """Wait for new work of each of these learners, and for four more rounds."""
        seen = len(self.events("broker"))

        def has_trained() -> bool:
            later = self.events("broker")[seen:]
            accepted = {one["learner"] for one in later if one["event"] == "contribution.accepted"}
            return accepted >= set(learners) and sum(one["event"] == "round.committed" for one in later) >= 4

        self.wait_for(process, has_trained, f"rounds with {', '.join(learners)}")

    def wait_for(self, process: subprocess.Popen[str], condition: Callable[[], bool], description: str) -> None:
        """Poll until `condition` holds. Fail if the process exits or the timeout expires first."""
        until(condition, description, [process])

    def read_until(self, process: subprocess.Popen[str], text: str) -> str:
        """Read standard output until it has `text`, and return it. `communicate` gives only the rest."""
        output = bytearray()

        def has_text() -> bool:
            if select.select([process.stdout], [], [], 0)[0]:
                output.extend(os.read(process.stdout.fileno(), 1 << 16))
            return text.encode() in output

        until(has_text, repr(text), [process], details=output.decode)
        return output.decode()

    def pid(self, child: str) -> int:
        """Return the PID of a child's latest start."""
        return next(one["pid"] for one in reversed(self.events("up")) if one.get("child") == child and "pid" in one)

    def kill_and_await_restart(self, process: subprocess.Popen[str], *children: str) -> None:
        killed = set(map(self.pid, children))
        for pid in killed:
            os.kill(pid, signal.SIGKILL)
        self.wait_for(process, lambda: killed.isdisjoint(map(self.pid, children)), f"a restart of {children}")

    def kill_everything(self, process: subprocess.Popen[str]) -> None:
        """Kill all processes, the supervisor first so that it restarts none."""
        process.kill()
        process.communicate()
        pids = {self.pid(one["child"]) for one in self.events("up") if one["event"] == "child.started"}
        for pid in pids:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        until(lambda: not any(map(birth_of, pids)), "the killed processes to release their locks")

    def close(self) -> None:
        for process in self._started:
            process.kill()
            process.communicate()


def _environment() -> dict[str, str]:
    clean = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
    return clean | {"OMP_NUM_THREADS": "1", "COLUMNS": "100"}


@pytest.fixture
def small_runs(tmp_path: Path) -> Iterator[Callable[[str], SmallRun]]:
    """Return a factory of named runs that share one small, easily learned corpus."""
    corpus = tmp_path / "corpus"
    corpus.mkdir()
    for n in range(40):
        lines = [f"line {k} of file {n}: the quick brown fox jumps over the lazy dog\n" for k in range(120)]
        (corpus / f"{n}.txt").write_text("".join(lines), encoding="utf-8")
    runs: list[SmallRun] = []

    def make(name: str) -> SmallRun:
        runs.append(SmallRun(tmp_path / name, corpus))
        return runs[-1]

    yield make
    for run in runs:
        run.close()


@pytest.fixture
def small_run(small_runs: Callable[[str], SmallRun]) -> SmallRun:
    return small_runs("run")
