"""Give torch `cuda` devices that compute real values on the CPU.

To use it in a test, put the test in `tests/gpu/` and run `pytest tests/gpu`. That process, and every Python process
that it starts, sees two GPUs. The fixture `emulator` is this module, for tests that count or need a certain card:

    def test_a_step_waits_once(emulator):
        emulator.configure(capability="7.5", memory_bytes=12 << 30)  # until the end of the test
        with emulator.counting() as counts:
            torch.ones(4, device="cuda").sum().item()
        assert counts["sync"] == 1

Any other program calls `start()` before it imports torch. The first call compiles `backend.cpp` with g++.

Tensors are plain tensors whose device type is `cuda`, so all `device.type == "cuda"` branches run, in libraries too.
These are torch's own: CUDA's autocast rules, GradScaler, the backward thread of each device, DDP and FSDP2. Mixing the
host with a GPU, or two GPUs, is an error, as are `.numpy()` and unequal strides in a fused optimizer. New memory holds
NaN, and exceeding the size raises torch.OutOfMemoryError. Each thread has its own current device.
CUDA_VISIBLE_DEVICES is honoured. `touching` tells which GPUs a block has addressed.

Limits: values and type checks are those of CPU kernels. Streams and events do nothing, except within
`races.finding_races`. There is no caching allocator, so no fragmentation, and each process has the whole GPU.
Kernels' workspaces are not counted. The random generator is the CPU's. Gloo stands in for NCCL, and bitsandbytes runs
its CPU code. Triton, CUDA graphs and sparse tensors are missing. It needs Linux and the pinned torch, built for the CPU
or for CUDA.
"""

import os
import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

from support.emulated_gpu import card, imports, library
from support.emulated_gpu.card import cudnn_plans

__all__ = ["configure", "counting", "cudnn_plans", "on_sync", "start", "touching"]

STARTUP = Path(__file__).with_name("startup")


def start(num_gpus=2):
    """Emulate GPUs in this process and in the Python processes that it starts. Call it before torch is imported."""
    if imports.is_installed():
        return
    if "torch" in sys.modules:
        raise RuntimeError("The emulated GPU must start before torch is imported. Run `pytest tests/gpu` on its own.")
    paths = [str(STARTUP), str(STARTUP.parents[2]), os.environ.get("PYTHONPATH")]
    os.environ[library.PATH_VARIABLE] = str(library.build())
    os.environ[card.COUNT_VARIABLE] = str(num_gpus)
    os.environ.setdefault(card.MEMORY_VARIABLE, str(card.MEMORY_BYTES))  # the fork server compares it as text
    os.environ.setdefault(card.CAPABILITY_VARIABLE, card.CAPABILITY)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    imports.install()


def configure(capability=card.CAPABILITY, memory_bytes=card.MEMORY_BYTES):
    """Choose the card, for this process and those that it starts from now on. The default has 8.0 and 24 GiB."""
    os.environ[card.CAPABILITY_VARIABLE] = capability
    os.environ[card.MEMORY_VARIABLE] = str(int(memory_bytes))
    card.reset_limits()


@contextmanager
def counting():
    """Yield a Counter that holds, after the block, what this process did in it.

    - `sync`: waits of the host for a device, and `sync CAUSE`, such as `sync upload` or `sync nonzero`.
    - `bytes upload` and `bytes download`.
    - `kernel aten::NAME`, and `grouped products`.
    - `attention KERNEL`: calls for which CUDA would choose `cudnn`, `flash`, `efficient` or `math`.
    """
    counts, before = Counter(), Counter(library.load().counts())
    yield counts
    counts.update(Counter(library.load().counts()) - before)
    counts["sync"] = sum(number for name, number in counts.items() if name.startswith("sync "))


@contextmanager
def touching():
    """Yield a dict that holds, after the block, each GPU that this process addressed in it, with the kinds of calls.

    Kernels, allocations, streams, events, waits, `empty_cache`, `mem_get_info` and the selection of a GPU count, since
    each can create a context there. So do questions about a GPU's properties, memory or generator, whose answer
    would be that of the wrong card. A call that names no GPU addresses the current one of its thread.

    The block begins as if no GPU had a context, so pinning memory before any other call addresses the current GPU.
    Blocks cannot be nested.
    """
    library.load().take_touches()
    yield (touched := {})
    touched.update(library.load().take_touches())


def on_sync(function):
    """Call `function(cause)` whenever the host waits for a device, for example to print a stack. None ends that."""
    library.load().on_sync(function)
