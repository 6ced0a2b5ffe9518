"""A residual MLP that predicts the next byte of a text. It is quick enough for long runs, also with 16-bit weights."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer

from benchmarks.convergence.fleet import NORM_FLOOR, Fleet
from isles.proto.run.manifest import Manifest
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.base import Task

CONTEXT: Final = 8
EMBEDDING_WIDTH: Final = 16
WIDTH: Final = 48
BLOCKS: Final = 2
BYTES: Final = 256
CHARACTERS: Final = 128
"""The text must be ASCII. Half of the embedding's rows then get no gradient, like those of reserved tokens."""
ROWS: Final = 64
VALIDATION_SHARE: Final = 0.1
DTYPES: Final = {"float32": torch.float32, "bfloat16": torch.bfloat16}


def _losses(weights: Mapping[str, Tensor], windows: Tensor) -> Tensor:
    """Return the sum of M models' losses. The first dimension of each weight and of the windows is M."""

    def normalised(name: str, x: Tensor) -> Tensor:
        return functional.rms_norm(x, [WIDTH]) * weights[name].unsqueeze(1)

    count, rows, _ = windows.shape
    indices = windows[..., :-1] + BYTES * torch.arange(count).view(-1, 1, 1)
    x = functional.embedding(indices, weights["embedding"].flatten(0, 1)).flatten(2).bmm(weights["input"].mT)
    for block in range(BLOCKS):
        gate, values = normalised(f"norm{block}", x).bmm(weights[f"up{block}"].mT).chunk(2, -1)
        x = x.baddbmm(functional.silu(gate) * values, weights[f"down{block}"].mT)
    logits = normalised("norm", x).bmm(weights["head"].mT) + weights["bias"].unsqueeze(1)
    return functional.cross_entropy(logits.flatten(0, 1), windows[..., -1].flatten(), reduction="sum") / rows


class NextByteTask:
    """Only the matrices decay. The model computes in float32, whatever the type of its weights."""

    tokens_per_batch = ROWS
    gradient_norm_max = 1.0

    def __init__(
        self, text: Path, make: Callable[..., Optimizer], rate: float, decay: float, dtype: torch.dtype
    ) -> None:
        self.schedule = LearningRateSchedule(rate)
        self._make, self._decay, self._dtype = partial(make, lr=rate), decay, dtype
        windows = torch.tensor(list(text.read_bytes())).unfold(0, CONTEXT + 1, 1)
        split = round(len(windows) * (1 - VALIDATION_SHARE))
        self._training, self._validation = windows[:split], windows[split + CONTEXT :: 3]

    def build_model(self, seed: int) -> nn.Module:
        source = torch.Generator().manual_seed(seed)
        shapes = {"input": (WIDTH, CONTEXT * EMBEDDING_WIDTH), "head": (CHARACTERS, WIDTH)}
        weights = {"embedding": 0.1 * torch.randn(BYTES, EMBEDDING_WIDTH, generator=source)}
        weights |= {"norm": torch.ones(WIDTH), "bias": torch.zeros(CHARACTERS)}
        for block in range(BLOCKS):
            shapes |= {f"up{block}": (4 * WIDTH, WIDTH), f"down{block}": (WIDTH, 2 * WIDTH)}
            weights[f"norm{block}"] = torch.ones(WIDTH)
        weights |= {name: torch.randn(one, generator=source) / (3 * one[1]) ** 0.5 for name, one in shapes.items()}
        return nn.ParameterDict(weights).to(self._dtype)

    def make_optimizer(self, model: nn.Module) -> Optimizer:
        matrices, vectors = ([one for one in model.parameters() if one.dim() == count] for count in (2, 1))
        return self._make([{"params": matrices, "weight_decay": self._decay}, {"params": vectors, "weight_decay": 0.0}])

    def batches(self, shards: Mapping[int, int], seed: int) -> _Batches:
        return _Batches(self._training, torch.Generator().manual_seed(seed << 16 | min(shards)))

    def loss(self, model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
        return _losses({name: one.float().unsqueeze(0) for name, one in model.named_parameters()}, batch[0][None])

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        return self.loss(model, [self._validation]).item()


class _Batches:
    def __init__(self, windows: Tensor, source: torch.Generator) -> None:
        self._windows, self._source = windows, source

    def next_batch(self) -> tuple[Tensor]:
        return (self._windows[torch.randint(len(self._windows), (ROWS,), generator=self._source)],)


class NextByteFleet(Fleet):
    """Computes all gradients in one pass. As in a worker, `values` are exact, and the models hold them rounded."""

    def __init__(self, task: Task, manifest: Manifest, *, seed: int, num_members: int) -> None:
        super().__init__(task, manifest, seed=seed, num_members=num_members)
        dtype = DTYPES[manifest.tensors[0].dtype]
        self._live, self.gradients = self.values.to(dtype), self.gradients.to(dtype)
        for model, live, gradients in zip(self.models, self._live, self.gradients, strict=True):
            self._move_into_row(model, live, gradients)

    def _move_into_row(self, model: nn.Module, values: Tensor, gradients: Tensor) -> None:
        model.zero_grad()
        super()._move_into_row(model, values, gradients)

    def begin(self, member: int, batch: Sequence[Tensor]) -> None:
        self._live[member] = self.values[member]
        super().begin(member, batch)

    def end(self, member: int) -> None:
        if member not in self.begun:
            return
        members = sorted(self.begun)
        windows = torch.stack([self.begun.pop(one)[0] for one in members])
        rows = self._live[members].float()
        weights = {
            name: rows[:, span].unflatten(1, shape).requires_grad_() for name, (span, shape) in self.places.items()
        }
        found = torch.autograd.grad(_losses(weights, windows), list(weights.values()))
        gradients = torch.cat([one.flatten(1) for one in found], 1)
        gradients *= (self.task.gradient_norm_max / (gradients.norm(dim=1, keepdim=True) + NORM_FLOOR)).clamp(max=1)
        self.gradients[members] = gradients.to(self.gradients)

    def step(self, member: int, optimizer: Optimizer) -> None:
        residual = self.values[member] - self._live[member]
        optimizer.step()
        self.values[member] = self._live[member] + residual
