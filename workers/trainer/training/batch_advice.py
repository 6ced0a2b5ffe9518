"""Suggest a larger batch if a run's steps are too small to keep a GPU busy. Pure."""

import math
from collections.abc import Callable
from typing import Final, NamedTuple

from isles.workers.trainer.tasks.micro_batches import PACKED_TOKENS_MAX

FULL_PASS_IMAGES: Final = 64
"""A forward pass of more images is no faster for each."""
STEPS_MIN: Final = 500
"""Steps that each worker keeps. With fewer, the same tokens give a worse model, and there are few rounds."""


class BatchShape(NamedTuple):
    """A task's batches. An image counts as one token."""

    size: int
    mean_tokens: int
    example_tokens_max: int


def batch_size_advice(batch: BatchShape, num_steps: int, fits: Callable[[int], bool]) -> str:
    """Return a sentence that suggests at least twice the batch size, or an empty string.

    Args:
        batch: The present batches.
        num_steps: Each worker's steps in the whole run.
        fits: Returns whether a forward pass with this many of the longest examples fits into memory.
    """
    is_classifier = batch.example_tokens_max == 1
    unit = "examples" if is_classifier else "tokens"
    full_pass = FULL_PASS_IMAGES if is_classifier else PACKED_TOKENS_MAX
    factor_max = max(1, min(full_pass // batch.mean_tokens, num_steps // STEPS_MIN))
    factor = 1 << (factor_max.bit_length() - 1)
    while factor > 1 and not fits(math.ceil(factor * batch.mean_tokens / batch.example_tokens_max)):
        factor //= 2
    if factor == 1:
        return ""
    return (
        f"A batch of about {batch.mean_tokens:,} {unit} leaves most of the GPU unused. --batch-size "
        f"{factor * batch.size} should be faster, and leaves each worker {num_steps // factor:,} of its {num_steps:,} "
        "steps."
    )
