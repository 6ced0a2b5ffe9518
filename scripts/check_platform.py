"""Stop `make` at once if the pins of constraints.txt have no wheels for this Python and this system.

With the argument `announce`, also check the GPUs before the first installation, and say how much it downloads. With
`has-build`, exit with 0 only if torch is already the build of TORCH_SOURCE. With `gpus`, stop if no build of torch can
use the GPUs. Python 3.6 must be able to run this.
"""

import importlib.util
import os
import platform
import re
import struct
import subprocess
import sys
import sysconfig
from pathlib import Path

PYTHON = (3, 15)
# The oldest release of each system for which torch has wheels, and the processors.
SYSTEMS = {"glibc": ((2, 28), ("x86_64", "aarch64")), "macOS": ((14,), ("arm64",))}
SUPPORTED = (
    "isles supports 64-bit CPython 3.15, not free-threaded, on\n"
    "  - Linux with glibc 2.28 or newer, on x86-64 or Arm (on Windows, use WSL 2)\n"
    "  - macOS 14 or newer, on Apple silicon\n"
    "Install it, for example with `uv python install 3.15`, or name it with `make PYTHON=/path/to/python3 ...`.\n"
    "Or use Docker: see docs/guides/compose.md."
)
INDEXES = "https://download.pytorch.org/whl"
# What the CUDA builds of the pinned torch need. ops/hosts/bootstrap.py checks the same on SSH hosts.
DRIVER_MIN, CAPABILITY_MIN, ARM_CAPABILITY_MIN = 580, 7.5, 8.0
QUERY_SECONDS = 30.0


def unsupported_part() -> str:
    """Describe what has no wheels on this machine, or return an empty string."""
    python = f"{platform.python_implementation()} {platform.python_version()}"
    if not python.startswith("CPython") or sys.version_info[:2] != PYTHON:
        return python
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        return f"free-threaded {python}"
    if struct.calcsize("P") < 8:
        return f"32-bit {python}"
    system, release = ("macOS", platform.mac_ver()[0]) if platform.system() == "Darwin" else platform.libc_ver()
    if system not in SYSTEMS:
        return "Linux without glibc" if platform.system() == "Linux" else platform.system()
    oldest, processors = SYSTEMS[system]
    # A Python that was built for an old macOS reports every release from 11 as 10.16.
    is_old = release != "10.16" and tuple(map(int, release.split(".")[:2])) < oldest
    return f"{system} {release} on {platform.machine()}" if is_old or platform.machine() not in processors else ""


def query_gpus(field: str) -> "list[float]":
    """Return a version number for each NVIDIA GPU, or nothing if nvidia-smi cannot tell."""
    command = ["nvidia-smi", f"--query-gpu={field}", "--format=csv,noheader"]
    try:
        output = subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=QUERY_SECONDS)
    except (OSError, subprocess.SubprocessError):
        return []
    return [float(number) for number in re.findall(rb"(?m)^ *(\d+\.\d+)", output)]


def gpu_mismatch() -> str:
    """Return why no build of torch can use the GPUs and the remedy, or an empty string."""
    needed = ARM_CAPABILITY_MIN if platform.machine() == "aarch64" else CAPABILITY_MIN
    capability = max(query_gpus("compute_cap"), default=needed)
    if capability < needed:
        return f"A GPU of compute capability {capability} is too old for torch. Use one with {needed} or more."
    driver = int(min(query_gpus("driver_version"), default=DRIVER_MIN))
    if driver < DRIVER_MIN:
        return f"NVIDIA driver {driver} is too old for torch. Update it to {DRIVER_MIN} or newer."
    return ""


def has_build(source: str) -> bool:
    """Whether the installed torch is the build that ends this index's address, or has its wheel in this folder."""
    from importlib import metadata

    try:
        version = metadata.version("torch")
    except metadata.PackageNotFoundError:
        return False
    if "://" not in source:
        return any(Path(source).expanduser().glob(f"torch-{version}-*.whl"))
    build = "cpu" if platform.system() == "Darwin" else version.partition("+")[2]
    return source.rstrip("/").endswith(f"/{build}")


def download_notice(source: str) -> str:
    if source:
        return f"The first installation downloads torch from {source}, and up to 0.5 GB of other packages."
    if platform.system() != "Linux":
        return "The first installation downloads up to 0.7 GB."
    return (
        "The first installation downloads 3 to 4 GB and needs up to 8 GB of disk, mostly for torch's CUDA libraries.\n"
        "They serve only NVIDIA GPUs. For an AMD GPU, press Ctrl-C and see docs/guides/gpus.md.\n"
        "Without a GPU, the CPU build (0.2 GB) is enough:\n"
        f"  export TORCH_SOURCE={INDEXES}/cpu"
    )


def main() -> None:
    part = unsupported_part()
    if part:
        sys.exit(f"The packages that isles needs have no wheels for {part} ({sys.executable}).\n{SUPPORTED}")
    source = os.environ.get("TORCH_SOURCE", "")
    if sys.argv[1:] == ["has-build"]:
        sys.exit(0 if has_build(source) else 1)
    if sys.argv[1:] == ["gpus"]:
        sys.exit(gpu_mismatch() or 0)
    if sys.argv[1:] == ["announce"] and importlib.util.find_spec("torch") is None:
        failure = "" if source else gpu_mismatch()
        if failure:
            sys.exit(f"{failure}\nOr, to use the CPU, start again after\n  export TORCH_SOURCE={INDEXES}/cpu")
        sys.stdout.write(f"\n{download_notice(source)}\n\n")


if __name__ == "__main__":
    main()
