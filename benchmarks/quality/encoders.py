"""Pretrained text encoders with a new head, and the lines that they learn to classify."""

import argparse
import pydoc_data.topics
import random
import tarfile
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import torch
import transformers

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
