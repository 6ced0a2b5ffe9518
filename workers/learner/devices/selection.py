"""Select the torch device of a process and log the choice."""

import os
import platform
import subprocess
from pathlib import Path
from typing import Final

import torch

from isles.proto.errors import ConfigError, GpuUnavailableError
from isles.proto.observability.logs import Logger
from isles.workers.learner.devices.allocator import drop_expandable_segments
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.learner.settings import RANK_VARIABLE, parse_device

DEVICE_FILES: Final = Path("/dev")
GPU_FILE_PATTERNS: Final = (("cuda", "nvidia[0-9]*"), ("rocm", "kfd"))
"""Device files of the NVIDIA and AMD drivers. They exist whichever build of torch is installed."""
WSL_LIBRARIES: Final = (
    ("cuda", "usr/lib/wsl/lib/libcuda.so*"),
    ("cuda", "usr/lib/*/libcuda.so*"),  # in a container
    ("rocm", "opt/rocm*/lib/libhsa-runtime64.so*"),
)
"""WSL has one device file, `dxg`, for graphics of any vendor, so only these libraries tell which it is."""
NO_KERNEL_MARKERS: Final = ("no kernel image", "invalid device function")
"""How CUDA and ROCm say that a program was built for other cards."""
BUSY_MARKER: Final = "busy or unavailable"
"""How CUDA refuses a second process on a GPU that admits one."""
OLD_DRIVER_MARKER: Final = "too old"
"""How torch says that it needs a newer driver."""
QUERY_SECONDS: Final = 30.0
"""nvidia-smi takes seconds on a machine with many idle GPUs."""


def choose_device(name: str) -> torch.device:
    """Resolve a device name, as `find_device` does, and make a GPU the current device of the calling thread.

    cuDNN's attention is turned off. It builds a plan for each new shape, which can take longer than a training step.
    """
    device = find_device(name)
    if device.type == "cuda":
        torch.cuda.set_device(device.index)
        torch.backends.cuda.enable_cudnn_sdp(False)
        check_kernels(device)
    return device


def find_device(name: str) -> torch.device:
    """Resolve a device name, without creating a CUDA context.

    Args:
        name: `auto`, `cpu`, `mps`, `cuda` or `cuda:N`, in any case. `auto` is cuda if available, else cpu: MPS is
            untested. Without an index, the GPU is `LOCAL_RANK` (or `SLURM_LOCALID`) modulo the number of GPUs.

    Raises:
        ConfigError: If the name is invalid or torch cannot use the device; GpuUnavailableError if that may pass.
    """
    try:
        kind, _, given_index = parse_device(name).partition(":")
    except ValueError as error:
        raise ConfigError(f"device = {name}: {error}") from error
    if kind == "auto":
        kind = "cuda" if torch.cuda.is_available() else "cpu"
    if kind == "cuda" and (fault := _gpu_fault()):
        raise fault
    if not _is_available(kind):
        others = ", ".join(one for one in ("cpu", "cuda", "mps") if _is_available(one))
        raise ConfigError(
            f"device = {name}: torch {torch.__version__} finds none on this machine, only {others}: "
            "choose one of these or auto, or install a build of torch for the device"
        )
    if kind != "cuda":
        return torch.device(kind)
    num_gpus = torch.cuda.device_count()
    index = int(given_index) if given_index else _local_rank() % num_gpus
    if index >= num_gpus:
        raise ConfigError(
            f"device = {name}: the last visible GPU is cuda:{num_gpus - 1}. Choose a lower index or check "
            "CUDA_VISIBLE_DEVICES."
        )
    return torch.device(kind, index)


def has_native_bf16(device: torch.device) -> bool:
    """Return whether the device is a GPU with bf16 arithmetic."""
    if device.type != "cuda":
        return False
    with torch.cuda.device(device):  # torch answers for the current GPU
        return bool(torch.cuda.is_bf16_supported(including_emulation=False))


def admits_one_process(device: torch.device) -> bool:
    """Ask nvidia-smi whether a GPU is in the compute mode EXCLUSIVE_PROCESS. This creates no CUDA context."""
    return device.type == "cuda" and _query_gpu(device, "compute_mode") == "Exclusive_Process"


def free_gpu_bytes(device: torch.device) -> int:
    """Return a GPU's free memory, or its size if nvidia-smi cannot tell. This creates no CUDA context."""
    free = _query_gpu(device, "memory.free").removesuffix(" MiB")
    return int(free) << 20 if free.isdecimal() else int(torch.cuda.get_device_properties(device).total_memory)


def _query_gpu(device: torch.device, field: str) -> str:
    command = ("nvidia-smi", f"--query-gpu=uuid,{field}", "--format=csv,noheader")
    try:
        rows = subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL, timeout=QUERY_SECONDS)
    except OSError, subprocess.SubprocessError:
        return ""
    # Its numbers for the GPUs may differ from CUDA's.
    return rows.partition(f"{torch.cuda.get_device_properties(device).uuid}, ")[2].partition("\n")[0].strip()


def check_kernels(device: torch.device) -> None:
    """Run one kernel. Raises ConfigError if this build of torch has none for the GPU, which it still counts.

    If the allocation fails with expandable segments, which many virtual GPUs refuse, they are turned off.
    """
    try:
        torch.ones(1, device=device).item()
    except RuntimeError as error:
        if BUSY_MARKER in str(error):
            raise
        if not any(marker in str(error) for marker in NO_KERNEL_MARKERS):
            if not is_out_of_memory(error) and drop_expandable_segments():
                check_kernels(device)
            return  # such as a full GPU, which the caller meets and handles by itself
        major, minor = torch.cuda.get_device_capability(device)
        raise ConfigError(
            f"torch {torch.__version__} has no kernels for {device}, a {torch.cuda.get_device_name(device)} of compute "
            f"capability {major}.{minor}. Use a newer card, or install a build of torch for this one."
        ) from error


def choose_rank_device(name: str) -> torch.device:
    """Like `choose_device`, for one of several ranks. NCCL needs a GPU for each, and MPS has no collectives."""
    if ":" in name or name == "mps":
        raise ConfigError(
            f"device = {name} cannot serve several ranks. Use cpu or cuda, and select GPUs with CUDA_VISIBLE_DEVICES."
        )
    device = choose_device(name)
    if device.type != "cuda":
        return torch.device("cpu")
    num_ranks, num_gpus = int(os.environ.get("LOCAL_WORLD_SIZE") or 1), torch.cuda.device_count()
    if num_ranks > num_gpus:
        raise ConfigError(f"{num_ranks} ranks need a GPU each, but torch sees {num_gpus}. Start fewer ranks.")
    return device


def log_device(device: torch.device, logger: Logger, **fields: object) -> None:
    """Log `device.selected` with `fields`, and `gpu.unusable` if the machine has a GPU that torch cannot use.

    Call it after setting the number of threads.
    """
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else platform.machine()
    logger.info("device.selected", device=str(device), name=name, threads=torch.get_num_threads(), **fields)
    if fault := _gpu_fault():
        advice = " With --device cuda, a supervised process waits for the GPU instead of using the CPU."
        logger.warning("gpu.unusable", text=f"{fault}{advice if isinstance(fault, GpuUnavailableError) else ''}")


def _local_rank() -> int:
    ranks = (os.environ.get(variable, "") for variable in (RANK_VARIABLE, "SLURM_LOCALID"))
    return next((int(rank) for rank in ranks if rank.isdecimal()), 0)


def _gpu_fault() -> ConfigError | None:
    """Return why torch cannot use a GPU that the machine has, unless the user has hidden it on purpose."""
    is_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
    drivers = [name for name, pattern in GPU_FILE_PATTERNS if any(DEVICE_FILES.glob(pattern))]
    if (DEVICE_FILES / "dxg").exists():
        drivers += [name for name, pattern in WSL_LIBRARIES if any(DEVICE_FILES.parent.glob(pattern))]
    if is_hidden or not drivers or torch.cuda.is_available():
        return None
    failure = f"A GPU is present, but torch {torch.__version__} cannot use it"
    is_built = torch.backends.cuda.is_built()  # type: ignore[no-untyped-call]
    if not is_built or ("rocm" if torch.version.hip else "cuda") not in drivers:
        return ConfigError(f"{failure}. Install a build of torch for it, with CUDA or ROCm.")
    try:  # torch warns of the reason only once in a process, but raises it here every time
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except (RuntimeError, torch.cuda.DeferredCudaCallError) as error:
        failure += f" ({' '.join(str(error).split()):.300})"
    if OLD_DRIVER_MARKER in failure:
        return ConfigError(f"{failure}. Update the driver, or install a build of torch for it.")
    return GpuUnavailableError(f"{failure}. If this lasts, check the driver and CUDA_VISIBLE_DEVICES.")


def _is_available(kind: str) -> bool:
    if kind == "cuda":
        return torch.cuda.is_available()
    return kind == "cpu" or torch.backends.mps.is_available()
