"""Build a custom task with the same random numbers in every process, so that a split without a seed is the same."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import numpy as np
import torch
from numpy.random.mtrand import get_bit_generator, set_bit_generator

SEED: Final = 0x15_1E5
"""Unusual, so that a task's own seed is told from it."""


class Draws:
    """The states of the global generators of `random`, NumPy and torch, as they are when this is created."""

    def __init__(self) -> None:
        self.python, self.numpy, self.torch = random.getstate(), np.random.get_state(False), torch.get_rng_state()
        self.numpy_generator = get_bit_generator()
        self.were_used = False
        """Whether numbers were drawn in `repeated`."""

    def restore(self) -> None:
        """Continue from these states."""
        random.setstate(self.python)
        self.restore_numpy()
        torch.set_rng_state(self.torch)

    def restore_numpy(self) -> None:
        set_bit_generator(self.numpy_generator)
        np.random.set_state(self.numpy)

    @contextmanager
    def repeated(self) -> Iterator[None]:
        """Continue from these states only in this context."""
        before = Draws()
        self.restore()
        try:
            yield
        finally:
            after = Draws()
            self.were_used = (after.python, str(after.numpy)) != (self.python, str(self.numpy))
            self.were_used |= not torch.equal(after.torch, self.torch)
            before.restore()

    def branched(self) -> Draws:
        """Return states that follow from these, but give other numbers."""
        with self.repeated():
            random.seed(random.getrandbits(64))
            set_bit_generator(np.random.MT19937(np.random.randint(1 << 31)))
            torch.default_generator.manual_seed(int(torch.randint(1 << 31, ())))
            return Draws()


@contextmanager
def fixed_draws() -> Iterator[None]:
    """Seed the global generators for this context.

    Afterwards each continues where it was, so that workers still draw different numbers while they train. One that
    the task has seeded itself stays as the task left it.
    """
    before, numpy_generator = Draws(), np.random.MT19937(SEED)
    random.seed(SEED)
    random.gauss(0, 1)  # leaves a spare value in the state, which seeding discards
    spare = random.getstate()[-1]
    set_bit_generator(numpy_generator)
    torch.default_generator.manual_seed(SEED)
    try:
        yield
    finally:
        if random.getstate()[-1] == spare:
            random.setstate(before.python)
        if get_bit_generator() is numpy_generator and numpy_generator.seed_seq is not None:
            before.restore_numpy()
        if torch.initial_seed() == SEED:
            torch.set_rng_state(before.torch)
