"""Run the user's code without using up their random numbers."""

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch


@contextmanager
def generators_restored(device: torch.device | None = None) -> Iterator[None]:
    """Keep a block from changing the global random numbers of a seeded script, on the host and on `device`."""
    python_state, numpy_state = random.getstate(), np.random.get_state()
    devices = [] if device is None or device.type == "cpu" else [device]
    try:
        with torch.random.fork_rng(devices, device_type=devices[0].type if devices else "cuda"):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
