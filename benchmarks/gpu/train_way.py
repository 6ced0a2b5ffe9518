"""One small regression, in each of the ways in which GPU scripts are commonly written.

    train_way.py FOLDER WAY STEPS WORKERS

Under `isles up` it runs with the README's lines.
"""

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import torch
from torch import distributed, nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.gpu.exchange import ALONE, digest, meet, own_name, post
from isles import Learner

FEATURES, WIDTH, BATCH_SIZE, RATE, EPOCHS = 32, 128, 64, 3e-3, 2
NOISE: Final = 0.05
"""Standard deviation of the noise in the targets. It keeps the loss above zero, so that losses can be compared."""
PAUSE_SECONDS: Final = 0.005
"""After a worker's step, so that rounds fit between the steps of so small a model."""
LATE_STEP: Final = 20
"""Frameworks capture their graph after some steps."""


class Training:
    def __init__(self, way: str) -> None:
        self.way, self.device = way, "cuda" if torch.cuda.is_available() else "cpu"
        self.dtype = torch.bfloat16 if way == "bf16" else torch.float32
        torch.manual_seed(0)
        self.teacher = nn.Sequential(nn.Linear(FEATURES, WIDTH), nn.GELU(), nn.Linear(WIDTH, FEATURES))
        self.teacher.to(self.device).requires_grad_(False)
        self.held_out = torch.randn(4096, FEATURES).to(self.device)
        self.x = self.held_out[:BATCH_SIZE].clone()
        self.model = self._make_model()
        is_captured = way in ("graph", "late-graph", "compiled-step")
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(),
            lr=torch.tensor(RATE, device=self.device) if is_captured else RATE,
            weight_decay=0.05,
            fused=way != "compiled-step",
            capturable=is_captured,
        )
        self.backward: Callable[[torch.Tensor], object] = torch.Tensor.backward
        if way == "accelerate":
            from accelerate import Accelerator

            accelerator = Accelerator(mixed_precision="bf16")
            self.model, self.optimizer = accelerator.prepare(self.model, self.optimizer)
            self.backward = accelerator.backward
        self.forward = torch.compile(self.model, mode="reduce-overhead") if way == "reduce-overhead" else self.model
        self.scaler = torch.amp.GradScaler(self.device, enabled=way == "fp16")
        self.compiled_step = torch.compile(self.optimizer.step) if way == "compiled-step" else None
        self.graph: torch.cuda.CUDAGraph | None = None

    def _make_model(self) -> nn.Module:
        norm = nn.BatchNorm1d(WIDTH) if self.way == "loader" else nn.LayerNorm(WIDTH)
        hidden = (nn.Linear(FEATURES, WIDTH), norm, nn.GELU(), nn.Linear(WIDTH, WIDTH), nn.GELU())
        model = nn.Sequential(*hidden, nn.Linear(WIDTH, FEATURES)).to(self.device, self.dtype)
        if self.way in ("ddp", "fsdp"):
            backend = "nccl" if self.device == "cuda" else "gloo"
            store = distributed.HashStore()  # type: ignore[attr-defined]
            distributed.init_process_group(backend, store=store, rank=0, world_size=1)
        if self.way == "fsdp":
            fully_shard(model)
        return nn.parallel.DistributedDataParallel(model) if self.way == "ddp" else model

    def _compute(self) -> None:
        targets = self.teacher(self.x) + NOISE * torch.randn_like(self.x)
        with torch.autocast(self.device, torch.float16, enabled=self.way == "fp16"):
            loss = functional.mse_loss(self.forward(self.x.to(self.dtype)).float(), targets)
        self.backward(self.scaler.scale(loss))
        if self.compiled_step is None:
            self.scaler.step(self.optimizer)
        else:
            self.compiled_step()
        self.scaler.update()
        self.optimizer.zero_grad()

    def capture(self) -> None:
        """Capture the whole step, as torch's manual does."""
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            for _ in range(3):
                self._compute()
        torch.cuda.current_stream().wait_stream(stream)
        self.graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(self.graph):
            self._compute()

    def step(self, rate: float, batch: torch.Tensor) -> None:
        group = self.optimizer.param_groups[0]
        group["lr"] = group["lr"].fill_(rate) if torch.is_tensor(group["lr"]) else rate
        if self.graph is None:
            self.x = batch.to(self.device, non_blocking=True)
            self._compute()
        else:
            self.x.copy_(batch)
            self.graph.replay()

    @torch.no_grad()
    def validate(self) -> float:
        """Return the expected loss on noisy targets."""
        outputs = self.model.eval()(self.held_out.to(self.dtype)).float()
        return functional.mse_loss(outputs, self.teacher(self.held_out)).item() + NOISE**2


def by_steps(learner: Learner | None, num_steps: int, device: str) -> Iterator[tuple[int, torch.Tensor]]:
    steps = range(num_steps) if learner is None else learner.steps(num_steps)
    return ((step, torch.randn(BATCH_SIZE, FEATURES, device=device)) for step in steps)


def by_epochs(learner: Learner | None, num_steps: int, device: str) -> Iterator[tuple[int, torch.Tensor]]:
    rows = TensorDataset(torch.randn(num_steps // EPOCHS * BATCH_SIZE, FEATURES))
    loader: Iterable[Any] = DataLoader(
        rows,
        BATCH_SIZE,
        shuffle=True,
        drop_last=True,
        num_workers=2,
        pin_memory=device == "cuda",
        multiprocessing_context="fork",
    )
    if learner is None:
        return enumerate(batch for _ in range(EPOCHS) for (batch,) in loader)
    loader = learner.share(loader)
    return ((learner.step_number, batch) for _ in learner.epochs(EPOCHS) for (batch,) in loader)


def main() -> None:
    folder, way, num_steps, num_workers = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
    torch.set_num_threads(1)
    training = Training(way)
    if way == "graph":
        training.capture()
    learner = None if own_name() == ALONE else Learner(training.model, training.optimizer)
    batches = (by_epochs if way == "loader" else by_steps)(learner, num_steps, training.device)
    for taken, (step, batch) in enumerate(batches):
        if way == "late-graph" and taken == LATE_STEP:
            training.capture()
        training.step(RATE * max(0.0, 1 - step / num_steps), batch)
        if not taken:  # the first step compiles, and meanwhile the other worker could finish the run
            meet(folder, "joined", num_workers)
        time.sleep(0.0 if learner is None else PAUSE_SECONDS)
    result = {"digest": digest(training.model.state_dict()), "loss": training.validate()}
    post(folder, f"{own_name()}.result", result)
    if distributed.is_initialized():
        distributed.destroy_process_group()


if __name__ == "__main__":
    main()
