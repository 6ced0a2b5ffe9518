"""Stop `make` at once if the pins of constraints.txt have no wheels for this Python and this system.

With the argument `announce`, also say how much the first installation downloads. Python 3.6 must be able to run this.
"""

import importlib.util
import os
import platform
import struct
import sys
import sysconfig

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


def download_notice() -> str:
    source = os.environ.get("TORCH_SOURCE")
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
    if sys.argv[1:] == ["announce"] and importlib.util.find_spec("torch") is None:
        sys.stdout.write(f"\n{download_notice()}\n\n")


if __name__ == "__main__":
    main()
