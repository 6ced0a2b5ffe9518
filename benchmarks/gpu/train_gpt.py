"""A user's GPT script. Under `isles up` it runs with the README's lines. Its only argument is a `Plan`, as JSON."""

import json
import os
import resource
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import numpy as np
import psutil
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.gpu.exchange import ALONE, digest, meet, own_name, post
from benchmarks.gpu.model import Gpt
from benchmarks.gpu.sizes import Shape
from isles import Learner

RATE, WARM_UP = 1e-3, 0.05
VALIDATION_BATCHES, VALIDATION_ROWS = 64, 4
KILL_AT: Final = 0.15
"""The share of the run after which a worker is killed. Its restart must fit into the rest."""


@dataclass(frozen=True)
class Plan:
    folder: str
    corpus: str
    shape: dict[str, int]
    is_small: bool
    steps: int = 0
    """Total steps of all workers. With 0, the script only fills torch's compile cache."""
    plain_steps: int = 0
    """Steps without isles that come first, as the baseline for speed and memory. Such a run is not validated."""
    accumulation: int = 1
    reads_loss: bool = True
    workers: int = 1
    victim: str = ""
    """The worker that is killed once."""


class Training:
    """The model, its optimizer and its data. The constructor compiles, and leaves the weights as they began."""

    def __init__(self, plan: Plan) -> None:
        self.plan, self.shape = plan, Shape(**plan.shape)
        self.device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        torch.manual_seed(0)
        self.model = Gpt(self.shape, is_compiled=not plan.is_small).to(self.device)
        matrices = [one for one in self.model.parameters() if one.ndim == 2]
        norms = [one for one in self.model.parameters() if one.ndim < 2]
        groups: list[dict[str, Any]] = [{"params": matrices}, {"params": norms, "weight_decay": 0.0}]
        self.optimizer = torch.optim.AdamW(groups, lr=RATE, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
        self.window = torch.arange(self.shape.context + 1, device=self.device)
        self.model(self.window.repeat(self.shape.batch_size, 1) % self.shape.vocabulary).backward()
        self.model.zero_grad()
        if self.device.type == "cuda":
            torch.cuda.reset_peak_memory_stats()  # the compiler's trials could hide what isles adds

    def read(self, name: str) -> torch.Tensor:
        tokens = np.frombuffer(Path(self.plan.corpus, f"{name}.bin").read_bytes(), np.uint16)
        return torch.from_numpy(tokens.astype(np.int32)).to(self.device)

    def train(self, tokens: torch.Tensor, steps: Iterable[int], num_steps: int) -> list[float]:
        """Return the seconds between the ends of the steps, on the device's clock."""
        plan, size = self.plan, (self.shape.batch_size, 1)
        events, times = [], []
        for step in steps:
            for group in self.optimizer.param_groups:
                group["lr"] = RATE * min((step + 1) / (WARM_UP * num_steps), 1 - step / num_steps)
            for _ in range(plan.accumulation):
                starts = torch.randint(len(tokens) - len(self.window), size, device=self.device)
                loss = self.model(tokens[starts + self.window].long()) / plan.accumulation
                loss.backward()
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.optimizer.step()
            self.model.zero_grad()
            if plan.is_small:
                times.append(time.perf_counter())
            else:
                events.append(torch.cuda.Event(enable_timing=True))
                events[-1].record()
            if plan.reads_loss:
                loss.item()  # type: ignore[possibly-undefined]
        if events:
            torch.cuda.synchronize()
            times = [events[0].elapsed_time(event) / 1000 for event in events]
        return [end - begin for begin, end in pairwise(times)]

    @torch.no_grad()
    def validate(self) -> float:
        tokens, num_rows = self.read("validation"), 8 if self.plan.is_small else VALIDATION_BATCHES * VALIDATION_ROWS
        starts = torch.arange(num_rows, device=self.device)[:, None] * ((len(tokens) - len(self.window)) // num_rows)
        with torch.compiler.set_stance("force_eager"):
            losses = [self.model(tokens[part + self.window].long()).item() for part in starts.split(VALIDATION_ROWS)]
        return float(np.mean(losses))

    def peak_gpu_bytes(self) -> int:
        return torch.cuda.max_memory_allocated() if self.device.type == "cuda" else 0


def killed_once(steps: Iterable[int], plan: Plan, learner: Learner) -> Iterator[int]:
    """Yield the steps, and die once, but not before every fragment has had a round."""
    mark = Path(plan.folder, "killed")
    for step in steps:
        if step >= KILL_AT * plan.steps and all(learner.versions.values()) and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        yield step


def main() -> None:
    plan, name = Plan(**json.loads(sys.argv[1])), own_name()
    training, folder = Training(plan), Path(plan.folder)
    if not plan.steps:
        return
    tokens, result = training.read("train"), dict[str, Any]()
    brokers = meet(folder, "ready", plan.workers + 1)["run"]
    if plan.plain_steps:
        result["plain_seconds"] = training.train(tokens, range(plan.plain_steps), plan.plain_steps)
        result["plain_gpu_bytes"] = training.peak_gpu_bytes()
        result["plain_host_bytes"] = psutil.Process().memory_info().rss

    begun = time.perf_counter()
    steps: Iterable[int] = range(plan.steps)
    if name != ALONE:
        learner = Learner(training.model, training.optimizer, **({"broker": brokers[name]} if brokers else {}))
        steps = learner.steps(plan.steps)
        steps = killed_once(steps, plan, learner) if name == plan.victim else steps
    result["join_seconds"] = time.perf_counter() - begun
    meet(folder, "joined", plan.workers)
    result["step_seconds"] = training.train(tokens, steps, plan.steps)

    result["gpu_bytes"] = training.peak_gpu_bytes()
    result["host_bytes"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    result["parameters"] = sum(one.numel() for one in training.model.parameters())
    if not plan.plain_steps:
        result |= {"loss": training.validate(), "digest": digest(training.model.state_dict())}
    post(folder, f"{name}.result", result)


if __name__ == "__main__":
    main()
