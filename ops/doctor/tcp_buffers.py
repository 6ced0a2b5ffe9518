"""Read the kernel's TCP buffer limits and congestion control, which bound what one connection keeps in flight."""

from pathlib import Path
from typing import Final

SYSCTL_FOLDER: Final = Path("/proc/sys/net/ipv4")
BUFFER_BYTES_PER_BYTE: Final = 2
"""Linux counts its own bookkeeping against a buffer, so only about half is sure to hold data."""

TcpBuffers = dict[str, tuple[int, int, int]]
"""Name of a sysctl -> its minimum, initial and maximum size in bytes."""


def read_tcp_buffers(folder: Path = SYSCTL_FOLDER) -> TcpBuffers:
    """Return the limits of this network namespace, or none if the system does not show them."""
    buffers: TcpBuffers = {}
    for name in ("tcp_rmem", "tcp_wmem"):
        try:
            least, initial, most = map(int, (folder / name).read_text().split())
        except OSError, ValueError:
            return {}
        buffers[f"net.ipv4.{name}"] = least, initial, most
    return buffers


def read_congestion_control(folder: Path = SYSCTL_FOLDER) -> str | None:
    """Return the default of this network namespace, or None if the system does not show it."""
    try:
        return (folder / "tcp_congestion_control").read_text().strip()
    except OSError:
        return None


def window_bytes(buffers: TcpBuffers) -> int:
    """Estimate the bytes that one connection can keep in flight in the more limited direction."""
    return min(most for _, _, most in buffers.values()) // BUFFER_BYTES_PER_BYTE


def sysctl_command(buffers: TcpBuffers, flight_bytes: int) -> str:
    """Return the command that makes room for `flight_bytes`, and lowers no limit."""
    wanted = BUFFER_BYTES_PER_BYTE * flight_bytes
    values = [f'{name}="{least} {initial} {max(most, wanted)}"' for name, (least, initial, most) in buffers.items()]
    return f"sysctl -w {' '.join(values)}"
