"""Pretrained text encoders with a new head, trained as `transformers.Trainer` does by default."""

from __future__ import annotations

import argparse
import pydoc_data.topics
import random
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import torch
import transformers
from torch import Tensor, nn

from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule

BATCH_SIZE: Final = 4
NUM_HELD_OUT: Final = 512
NUM_TRAINED: Final = 768
PARAMETERS_MAX: Final = 15_000_000
"""Trained parameters, so that eight workers fit on a small machine."""

Row = tuple[str, int]


def lines_of(*modules: ModuleType) -> list[str]:
    """Return the distinct beginnings of the modules' lines, shuffled."""
    text = "".join(Path(str(module.__file__)).read_text(encoding="utf-8") for module in modules)
    beginnings = {" ".join(line.split()[:6])[:32] for line in text.splitlines()}
    lines = sorted(line for line in beginnings if len(line) > 15)
    return random.Random(0).sample(lines, len(lines))


@cache
def labelled_lines() -> tuple[list[Row], list[Row]]:
    """Return the training and validation rows. Label 0 is code of the standard library, and 1 is Python's manual."""
    pairs = zip(lines_of(argparse, tarfile), lines_of(pydoc_data.topics), strict=False)
    rows = [(line, label) for pair in pairs for label, line in enumerate(pair)]
    return rows[NUM_HELD_OUT : NUM_HELD_OUT + NUM_TRAINED], rows[:NUM_HELD_OUT]


@cache
def tokenizer_of(name: str) -> Any:
    return transformers.AutoTokenizer.from_pretrained(name)


def load_classifier(name: str, seed: int) -> Any:
    """Load the encoder with a new head. Its embeddings are frozen, which halves the cost.

    It keeps as many layers as fit `PARAMETERS_MAX`.
    """
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.manual_seed(seed)
    config = transformers.AutoConfig.from_pretrained(name)
    config.num_hidden_layers = min(config.num_hidden_layers, PARAMETERS_MAX // (12 * config.hidden_size**2))
    model = transformers.AutoModelForSequenceClassification.from_pretrained(name, config=config)
    model.base_model.embeddings.requires_grad_(False)
    return model.train()


@dataclass
class RowBatches:
    """Cycles through one learner's rows."""

    rows: list[Row]

    def next_batch(self) -> list[Row]:
        batch = self.rows[:BATCH_SIZE]
        self.rows = self.rows[BATCH_SIZE:] + batch
        return batch


@dataclass
class EncoderTask:
    """The members of `Task` that the simulated learners use."""

    name: str
    rate: float
    num_learners: int
    tokens_per_batch: int = BATCH_SIZE
    gradient_norm_max: float = 1.0

    @property
    def schedule(self) -> LearningRateSchedule:
        return LearningRateSchedule(self.rate, warmup_fraction=0, floor_fraction=0, kind="linear")

    def build_model(self, seed: int) -> nn.Module:
        model: nn.Module = load_classifier(self.name, seed)
        return model

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        trained = [tensor for tensor in model.parameters() if tensor.requires_grad]
        return torch.optim.AdamW(trained, lr=self.rate, weight_decay=0, fused=True)

    def batches(self, shards: Mapping[int, int], seed: int) -> RowBatches:
        rows = random.Random(seed).sample(labelled_lines()[0], NUM_TRAINED)
        return RowBatches(rows[min(shards) // len(shards) :: self.num_learners])

    def loss(self, model: nn.Module, batch: list[Row]) -> Tensor:
        texts, labels = zip(*batch, strict=True)
        inputs = tokenizer_of(self.name)(list(texts), padding=True, return_tensors="pt")
        loss: Tensor = model(**inputs, labels=torch.tensor(labels)).loss
        return loss

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        rows = sorted(labelled_lines()[1], key=lambda row: len(tokenizer_of(self.name).tokenize(row[0])))
        parts = [rows[start : start + 64] for start in range(0, len(rows), 64)]
        return sum(float(self.loss(model.eval(), part)) * len(part) for part in parts) / len(rows)
