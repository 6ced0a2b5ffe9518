"""A small convolutional classifier on Fashion-MNIST (Xiao, Rasul and Vollgraf, arXiv 1708.07747), as a custom loop."""

import gzip
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule

SIDE: Final = 28
BATCH_SIZE: Final = 16
SKEW: Final = 0.9
"""Fraction of the images that a skewed split deals out in label order. The rest is dealt at random."""


@cache
def read_split(folder: Path, split: str) -> tuple[Tensor, Tensor]:
    """Return the uint8 images (N, 1, 28, 28) and the int64 labels of `train` or `t10k`, from their IDX files."""

    def read(kind: str, header_bytes: int) -> Tensor:
        content = gzip.decompress((folder / f"{split}-{kind}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(content), dtype=torch.uint8, offset=header_bytes)

    return read("images-idx3", 16).view(-1, 1, SIDE, SIDE), read("labels-idx1", 8).long()


def partition(labels: Tensor, num_learners: int, skew: float, seed: int) -> list[Tensor]:
    """Return each learner's indices, shuffled. Every image belongs to exactly one learner."""
    generator = torch.Generator().manual_seed(seed)
    ordered, mixed = torch.randperm(len(labels), generator=generator).tensor_split([round(skew * len(labels))])
    ordered = ordered[labels[ordered].argsort(stable=True)]
    pairs = zip(ordered.tensor_split(num_learners), mixed.tensor_split(num_learners), strict=True)
    return [own[torch.randperm(len(own), generator=generator)] for own in map(torch.cat, pairs)]


@dataclass
class ImageBatches:
    """Cycles through one learner's images."""

    images: Tensor
    labels: Tensor
    position: int = 0

    def next_batch(self) -> tuple[Tensor, Tensor]:
        rows = torch.arange(self.position, self.position + BATCH_SIZE) % len(self.labels)
        self.position += BATCH_SIZE
        return self.images[rows], self.labels[rows]


@dataclass
class ImageTask:
    """The members of `Task` that the simulated learners use."""

    folder: Path
    schedule: LearningRateSchedule
    num_learners: int
    skew: float = 0.0
    tokens_per_batch: int = BATCH_SIZE
    gradient_norm_max: float = 1.0

    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Sequential(
            *(nn.Conv2d(1, 16, 3, stride=2, padding=1), nn.GroupNorm(4, 16), nn.ReLU()),
            *(nn.Conv2d(16, 32, 3, stride=2, padding=1), nn.GroupNorm(4, 32), nn.ReLU()),
            *(nn.Conv2d(32, 64, 3, stride=2, padding=1), nn.GroupNorm(4, 64), nn.ReLU()),
            *(nn.Flatten(), nn.Linear(1024, 64), nn.ReLU(), nn.Linear(64, 10)),
        )

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=self.schedule.peak, fused=True)

    def batches(self, shards: Mapping[int, int], seed: int) -> ImageBatches:
        images, labels = read_split(self.folder, "train")
        own = partition(labels, self.num_learners, self.skew, seed)[min(shards) // len(shards)]
        return ImageBatches(images[own], labels[own])

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        images, labels = batch
        return functional.cross_entropy(model(images / 127.5 - 1), labels)

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        images, labels = read_split(self.folder, "t10k")
        parts = zip(images.split(250), labels.split(250), strict=True)
        return sum(float(self.loss(model, part)) * len(part[1]) for part in parts) / len(labels)


@dataclass
class PerceptronTask(ImageTask):
    """The same images for an MLP with two hidden layers."""

    width: int = 128

    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        hidden = (nn.Linear(SIDE**2, self.width), nn.ReLU(), nn.Linear(self.width, self.width), nn.ReLU())
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(self.width, 10))


class ResidualBlock(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(width, width, bias=False), nn.Linear(width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        change: Tensor = self.second(self.first(x).relu())
        return x + change


@dataclass
class DeepPerceptronTask(ImageTask):
    """The same images at 7 x 7 pixels, for a residual MLP with 16 hidden matrices."""

    width: int = 48

    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        stem = (nn.AvgPool2d(4), nn.Flatten(), nn.Linear((SIDE // 4) ** 2, self.width))
        return nn.Sequential(*stem, *(ResidualBlock(self.width) for _ in range(8)), nn.Linear(self.width, 10))
