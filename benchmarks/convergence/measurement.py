"""Prepare a process that trains on the virtual clock."""

import os
from typing import Final

import torch

NICENESS: Final = 10
"""Minimum niceness. The benchmark takes hours and should yield to other work."""


def configure_process() -> None:
    """Configure a process that is dedicated to measurements."""
    os.nice(max(0, NICENESS - os.nice(0)))
    torch.set_num_threads(1)
