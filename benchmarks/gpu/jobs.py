"""Start a script, alone or under `isles up`, wait for it, and read what it leaves."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, Self

from benchmarks.gpu.exchange import POLL_SECONDS, collect, post
from benchmarks.gpu.sizes import Shape, Sizes
from isles.ops.processes.child_process import ScriptProcess, isles_command

TAIL_LINES: Final = 30
HISTORY_SECONDS: Final = 60.0
STALL_SECONDS: Final = 86_400
"""A worker may wait long for its turn. The part's time limit ends a run that hangs."""


class JobError(Exception):
    """A job has failed. The first line says how, and the others are the end of its log."""


@dataclass(frozen=True)
class Setup:
    """The sizes and folders that all jobs use."""

    sizes: Sizes
    scratch: Path
    logs: Path | None
    """Where to keep the logs."""


class Job:
    """A script of this folder, whose arguments may name `folder`. Leaving the `with` block ends all its processes.

    With `workers`, it runs under `isles up` with `flags`. It fails once more than `deaths` of its processes have died.
    """

    def __init__(self, setup: Setup, name: str, workers: int = 0, flags: Sequence[str] = (), deaths: int = 0) -> None:
        self.name, self.folder, self.workers = name, setup.scratch / name, workers
        self.run, self.output = self.folder / "run", self.folder / "output.txt"
        self._setup, self._flags, self._deaths = setup, flags, deaths
        self.folder.mkdir()

    def start(self, script: str, *arguments: object, **variables: str) -> Self:
        command = [sys.executable, "-P", str(Path(__file__).with_name(script)), *map(str, arguments)]
        if self.workers:
            flags = [f"--workers=local={self.workers}", f"--stall-seconds={STALL_SECONDS}", *self._flags]
            command = isles_command("up", str(self.run), *flags, "--", *command)
        self._process = ScriptProcess(command, output=self.output, environment=os.environ | variables)
        return self

    def start_gpt(self, shape: Shape, **plan: object) -> Self:
        """Start `train_gpt.py` with these further fields of its plan."""
        plan |= {"folder": str(self.folder), "corpus": str(self._setup.scratch), "workers": self.workers or 1}
        plan |= {"shape": asdict(shape), "is_small": self._setup.sizes.is_small}
        return self.start("train_gpt.py", json.dumps(plan))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.stop()
        if self._setup.logs is not None:
            unwanted = shutil.ignore_patterns("keys", "store", "workers", "*.safetensors")
            with suppress(shutil.Error):  # the processes of a failed run may still remove files
                shutil.copytree(self.folder, self._setup.logs / self.name, ignore=unwanted, dirs_exist_ok=True)
        shutil.rmtree(self.folder, ignore_errors=True)

    def stop(self) -> None:
        self._process.close()
        self._process.wait(0)

    def wait_for(self, topic: str, deadline: float) -> dict[str, Any]:
        """Return what the processes have posted on a topic, once all have."""
        self._wait(lambda: len(collect(self.folder, topic)) >= (self.workers or 1), deadline)
        return collect(self.folder, topic)

    def release(self, brokers: dict[str, str] | None = None) -> None:
        """Let a GPT begin once it is ready. `brokers` has another address for each worker."""
        post(self.folder, "run.ready", brokers)

    def finish(self, deadline: float) -> None:
        self._wait(lambda: self._process.poll() == 0, deadline)

    def summary(self) -> dict[str, Any]:
        return dict(json.loads((self.run / "summary.json").read_bytes()))

    def history(self) -> dict[str, Any]:
        text = subprocess.check_output(isles_command("history", str(self.run), "--json"), timeout=HISTORY_SECONDS)
        (self.folder / "history.json").write_bytes(text)
        return dict(json.loads(text))

    def _wait(self, is_done: Callable[[], bool], deadline: float) -> None:
        """Raise JobError, and stop the job, if it fails or `time.monotonic` passes the deadline first."""
        while True:
            code, died = self._process.poll(), self._died()
            if len(died) > self._deaths:
                raise self._failure(died[-1].get("text") or f"{died[-1]['child']} died with code {died[-1]['code']}")
            if is_done():
                return
            if code is not None:
                raise self._failure(f"{self.name} ended with code {code}")
            if time.monotonic() > deadline:
                raise self._failure(f"{self.name} ran out of time; raise --time-limit")
            time.sleep(POLL_SECONDS)

    def _died(self) -> list[dict[str, Any]]:
        log = self.run / "logs/up.jsonl"
        lines = log.read_text(encoding="utf-8").split("\n")[:-1] if log.exists() else []
        return [json.loads(line) for line in lines if '"child.died"' in line]

    def _failure(self, reason: str) -> JobError:
        self.stop()
        lines = [reason]
        for path in (self.output, *sorted(self.run.glob("logs/*.err"))):
            if tail := path.read_text(errors="replace").splitlines()[-TAIL_LINES:]:
                lines += [f"--- {path.name}", *tail]
        return JobError("\n".join(lines))
