"""Run `isles up` on a device: through a kill, with a forking DataLoader, and with several ranks."""

import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import torch

from isles.ops.doctor.findings import Finding
from isles.ops.launcher.gpus import GPU_VARIABLE, visible_gpus
from isles.ops.monitor.logs import LogReader
from isles.ops.processes.child_process import THREAD_VARIABLES, ChildProcess, child_environment
from isles.ops.run_dir import RunFolder
from isles.proto.config.loader import flag_name
from isles.proto.run.record import Scalar

RUN_SECONDS: Final = 600.0
"""Limit of one run, which takes under a minute on an idle machine."""
STOP_SECONDS: Final = 30.0
POLL_SECONDS: Final = 0.1
WORKER: Final = "local-0"
REPORT: Final = "report this output"


class _Run:
    """One `isles up` with a single worker."""

    def __init__(self, folder: Path, variables: Mapping[str, str] | None = None) -> None:
        self._environment = {**child_environment(1), **dict.fromkeys(THREAD_VARIABLES, "1"), **(variables or {})}
        self.folder = RunFolder(folder)
        self.events: list[dict[str, Any]] = []
        """The events in the log of the worker."""
        self._output = folder.with_suffix(".txt")

    def complete(self, flags: Sequence[str], on_poll: Callable[[], None] = lambda: None) -> Mapping[str, Any]:
        """Return the run's summary. Raises RuntimeError or TimeoutError with the cause if it does not finish."""
        arguments = ["up", "--run-dir", str(self.folder.path), "--workers=1", "--json", *flags]
        process = ChildProcess(arguments, output=self._output, environment=self._environment)
        log, deadline = LogReader(self.folder.log(WORKER)), time.monotonic() + RUN_SECONDS
        try:
            while (code := process.poll()) is None:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"the run did not end within {RUN_SECONDS:g} s")
                self.events += log.read()
                on_poll()
                time.sleep(POLL_SECONDS)
        finally:
            process.terminate()
            process.wait(STOP_SECONDS)
            process.close()
        self.events += log.read()
        if code or (summary := self.folder.read_summary()) is None:
            raise RuntimeError(self._output.read_text(errors="replace").strip().rpartition("\n")[2])
        return summary

    def kill_worker(self) -> None:
        starts = [one for one in LogReader(self.folder.log("up")).read() if one.get("child") == WORKER and "pid" in one]
        os.kill(starts[-1]["pid"], signal.SIGKILL)


def check_restart(folder: Path, settings: Mapping[str, Scalar], device: torch.device) -> Finding:
    """Kill a worker after its first checkpoint, and see that it continues from there."""
    run = _Run(folder / "restart")
    killed_at: list[int] = []

    def kill_once() -> None:
        names = [one["event"] for one in run.events]
        if not killed_at and {"checkpoint.written", "learner.progressed"} <= set(names):
            run.kill_worker()
            killed_at.append(len(names))

    timing = ["--step-seconds=0.1", "--set=worker.checkpoint_seconds=1", "--set=worker.log_every_seconds=0.001"]
    summary = run.complete(
        [*_flags(settings), f"--device={device}", "--epochs=3", "--log-level=debug", *timing], kill_once
    )
    later = run.events[killed_at[0] :] if killed_at else []
    rejoined = next((at for at, one in enumerate(later) if one["event"] == "learner.joined"), len(later))
    step = next((one["steps"] for one in later[rejoined:] if one["event"] == "learner.progressed"), 0)
    if step <= 1 or summary["restarts"] != 1:
        text = f"after a kill, the worker went on at step {step}; the run had {summary['restarts']} restarts"
        return Finding("restart", "wrong", text, REPORT)
    return _judge_loss("restart", summary, f"a killed worker went on at step {step}")


def check_forked_loader(folder: Path, device: torch.device) -> Finding:
    """Run a loop whose DataLoader forks in every epoch."""
    run = _Run(folder / "loader", {GPU_VARIABLE: visible_gpus()[device.index or 0]} if device.type == "cuda" else {})
    script = [sys.executable, "-P", "-m", "isles.ops.doctor.forked_loader", device.type]
    summary = run.complete(["--tokens=480", "--", *script])
    if summary["restarts"]:
        advice = f"set worker.device_copies to blocking, and {REPORT}"
        return Finding("forked loader", "wrong", f"the loop failed {summary['restarts']} times", advice)
    return Finding("forked loader", "ok", "20 epochs, each with a newly forked DataLoader worker")


def check_ranks(folder: Path, settings: Mapping[str, Scalar], device: torch.device, parallel: str) -> Finding:
    """Train one worker of two ranks, with NCCL on GPUs and with Gloo on the CPU."""
    flags = [*_flags(settings), f"--device={device.type}", "--epochs=1", "--ranks=2", f"--parallel={parallel}"]
    summary = _Run(folder / parallel).complete([*flags, "--micro-batch-size=2"])
    if summary["restarts"]:
        return Finding(parallel, "wrong", f"the run needed {summary['restarts']} restarts", REPORT)
    return _judge_loss(parallel, summary, f"two ranks over {'NCCL' if device.type == 'cuda' else 'Gloo'}")


def _flags(settings: Mapping[str, Scalar]) -> list[str]:
    return [f"{flag_name(f'task.{name}', 'task')}={value}" for name, value in settings.items()]


def _judge_loss(name: str, summary: Mapping[str, Any], text: str) -> Finding:
    first, last = summary["val_loss_first"], summary["val_loss_last"]
    if first is None or last is None or not last < first:
        return Finding(name, "wrong", f"{text}, but the validation loss went from {first} to {last}", REPORT)
    return Finding(name, "ok", f"{text}; the validation loss fell from {first:.2f} to {last:.2f}")
