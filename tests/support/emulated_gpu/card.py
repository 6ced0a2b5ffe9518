"""The emulated cards. Their description is in the environment, so that child processes have the same."""

import os

from support.emulated_gpu import library

COUNT_VARIABLE = "EMULATED_GPUS"
CAPABILITY_VARIABLE = "EMULATED_GPU_CAPABILITY"
MEMORY_VARIABLE = "EMULATED_GPU_BYTES"
CAPABILITY = "8.0"
MEMORY_BYTES = 24 << 30
CONTEXT_BYTES = 500_000_000
"""Memory that the CUDA context uses on each GPU."""

cudnn_plans = set()
"""Each distinct attention problem that went to cuDNN, which builds a plan for each."""
fractions = {}
"""GPU -> the share of its memory to which this process has limited itself."""


def num_visible():
    num_gpus = int(os.environ[COUNT_VARIABLE])
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is None:
        return num_gpus
    return sum(entry.isdecimal() and int(entry) < num_gpus for entry in visible.split(","))


def capability():
    major, minor = os.environ.get(CAPABILITY_VARIABLE, CAPABILITY).split(".")
    return int(major), int(minor)


def total_bytes():
    return int(os.environ.get(MEMORY_VARIABLE, MEMORY_BYTES))


def usable_bytes():
    return total_bytes() - CONTEXT_BYTES


def reset_limits():
    """Let this process use each GPU whole."""
    fractions.clear()
    for index in range(num_visible()):
        library.load().set_limit(index, usable_bytes())
