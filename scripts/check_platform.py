"""Stop `make` at once if the pins of constraints.txt have no wheels for this Python and this system.

With the argument `announce`, also check the GPUs before the first installation, and say how much it downloads. With
`has-build`, exit with 0 only if torch is already the build of TORCH_SOURCE. Python 3.6 must be able to run this.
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

PYTHON_MIN, PYTHON_MAX = (3, 11), (3, 15)
# The oldest release of each system for which torch has wheels, and the processors.
SYSTEMS = {"glibc": ((2, 28), ("x86_64", "aarch64")), "macOS": ((14,), ("arm64",))}
SUPPORTED = (
    "isles supports 64-bit CPython 3.11 to 3.15, not free-threaded, on\n"
    "  - Linux with glibc 2.28 or newer, on x86-64 or Arm (on Windows, use WSL 2)\n"
    "  - macOS 14 or newer, on Apple silicon\n"
    "Name another Python with `make PYTHON=/path/to/python3 ...`, or use Docker: see docs/guides/compose.md."
)
CPU_BUILD = "https://download.pytorch.org/whl/cpu"
LEGACY_BUILD = "https://download.pytorch.org/whl/cu126"
# What the default build of torch and the legacy one support. ops/hosts/bootstrap.py chooses for SSH hosts.
DRIVER_MIN, CAPABILITY_MIN = 580, 7.5
LEGACY_DRIVER_MIN, LEGACY_CAPABILITY_MAX, LEGACY_PYTHON_MAX = 525, 9.0, (3, 14)
QUERY_SECONDS = 30.0


def unsupported_part() -> str:
    """Describe what has no wheels on this machine, or return an empty string."""
    python = f"{platform.python_implementation()} {platform.python_version()}"
    if not python.startswith("CPython") or not PYTHON_MIN <= sys.version_info[:2] <= PYTHON_MAX:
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
    """Say why the default build of torch cannot use the GPUs and what to do, or return an empty string."""
    driver = int(min(query_gpus("driver_version"), default=DRIVER_MIN))
    capabilities = query_gpus("compute_cap") or [CAPABILITY_MIN]
    suits_legacy = driver >= LEGACY_DRIVER_MIN and max(capabilities) <= LEGACY_CAPABILITY_MAX
    if driver < DRIVER_MIN:
        failure = f"NVIDIA driver {driver} is too old for the default build of torch, which needs {DRIVER_MIN}."
    elif min(capabilities) < CAPABILITY_MIN and suits_legacy:
        failure = f"A GPU of compute capability {min(capabilities)} is too old for the default build of torch."
    else:
        return ""
    if not suits_legacy:
        return f"{failure}\nUpdate the driver. Or, to use the CPU, start again after\n  export TORCH_SOURCE={CPU_BUILD}"
    older_python = "\n  make clean; export PYTHON=python3.14  # or older" * (sys.version_info[:2] > LEGACY_PYTHON_MAX)
    return f"{failure}\nTo use CUDA 12.6, start again after{older_python}\n  export TORCH_SOURCE={LEGACY_BUILD}"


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
        "Without an NVIDIA GPU, the CPU build (0.2 GB) is enough. To get it, press Ctrl-C and start again after\n"
        f"  export TORCH_SOURCE={CPU_BUILD}"
    )


def main() -> None:
    part = unsupported_part()
    if part:
        sys.exit(f"The packages that isles needs have no wheels for {part} ({sys.executable}).\n{SUPPORTED}")
    source = os.environ.get("TORCH_SOURCE", "")
    if sys.argv[1:] == ["has-build"]:
        sys.exit(0 if has_build(source) else 1)
    if sys.argv[1:] == ["announce"] and importlib.util.find_spec("torch") is None:
        mismatch = "" if source else gpu_mismatch()
        if mismatch:
            sys.exit(mismatch)
        sys.stdout.write(f"\n{download_notice(source)}\n\n")


if __name__ == "__main__":
    main()
