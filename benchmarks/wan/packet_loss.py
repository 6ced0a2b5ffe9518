"""Compare uploads and downloads with one plain TCP connection, on an emulated link that loses packets.

    sudo .venv/bin/python -P benchmarks/wan/packet_loss.py [--percent-lost 0 0.1 1] [--congestion bbr] [--short]

The link has an MTU of 1500, and loses packets at random in both directions. The broker has default settings and keys.
Each transfer has a new connection, and its rate counts the bytes delivered after a warm-up. Exits with 0 if every
transfer gets half of plain TCP's rate, otherwise 1. A short run is not judged. Requires Linux and root.
"""

import argparse
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

from benchmarks.broker import MIB, Learner, RunningBroker, manifest_of
from benchmarks.measure.host import announce
from benchmarks.wan.links import DEVICE, Shape, Sites, address, unsupported_reason
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.processes.child_process import isles_command
from isles.proto.messages import BlobRef, Stored, Upload
from isles.proto.runtime.digests import digest_of

RATIO_MIN: Final = 0.5
MTU_BYTES: Final = 1500
WARM_UP_SHARE: Final = 0.25
"""Length of the warm-up, relative to the measurement."""
POLL_SECONDS: Final = 0.05
BROKER_PORT: Final = 7700
PLAIN_PORT: Final = 7600


def megabits(advance: Callable[[], int], seconds: float) -> float:
    """Return the Mbit/s after the warm-up. `advance` waits briefly, and returns the bytes delivered meanwhile."""
    start, total = time.monotonic() + WARM_UP_SHARE * seconds, 0
    while time.monotonic() < start:
        advance()
    start = time.monotonic()
    while time.monotonic() < start + seconds:
        total += advance()
    return 8e-6 * total / (time.monotonic() - start)


class Probe(Learner):
    """A client that makes one transfer."""

    def run(self, role: str, size: int, seconds: float) -> float:
        """Return the Mbit/s of an upload or a download, or store the payload of the downloads."""
        payload = os.urandom(8) + bytes(size) if role == "upload" else bytes(size)
        blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
        if role == "store":
            self.start_run()
            self._ask(Upload(blob=blob), Stored, payload)
            return 0.0
        if role == "upload":
            self._connection.ask(Upload(blob=blob), payload)
        else:
            self._connection.fetch(blob, bytes_max=size)
        return megabits(self._advance, seconds)

    def _advance(self) -> int:
        before = self._connection.client.traffic.moved()
        self._connection.poll(POLL_SECONDS)
        return self._connection.client.traffic.moved() - before


def run_role(given: argparse.Namespace) -> float:
    """Run one end of a transfer, and return its Mbit/s."""
    if given.role == "source":
        listener = socket.create_server((address(0), PLAIN_PORT))
        while True:
            with listener.accept()[0] as peer, suppress(OSError):
                while True:
                    peer.sendall(bytes(MIB))
    if given.role == "plain":
        with socket.create_connection((address(0), PLAIN_PORT)) as peer:
            return megabits(lambda: len(peer.recv(MIB)), given.seconds)
    running = RunningBroker(f"tcp://{address(0)}:{BROKER_PORT}", KeyFolder(given.folder / "keys"), 0, given.folder)
    size = round(given.megabits / 8e-6 * given.seconds * (1 + WARM_UP_SHARE))
    with closing(Probe(running, f"probe-{os.getpid()}", manifest_of(MIB, 1), bytearray(MIB))) as probe:
        return probe.run(given.role, size, given.seconds)


@contextmanager
def serving(command: list[str]) -> Iterator[None]:
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.kill()


def compare(sites: Sites, shape: Shape, folder: str) -> float:
    """Print the row of one link, and return the lower ratio."""

    def command(site: int, role: str) -> list[str]:
        return sites.command(site, [sys.executable, "-P", *sys.argv, f"--folder={folder}", f"--role={role}"])

    sites.shape(shape)
    KeyFolder(Path(folder, "keys")).make(int(time.time()))
    flags = [f"--store={folder}/store", f"--keys={folder}/keys", f"--bind=tcp://{address(0)}", f"--port={BROKER_PORT}"]
    with serving(sites.command(0, isles_command("broker", *flags, "--log-level=error"))), serving(command(0, "source")):
        subprocess.check_output(command(0, "store"))
        down, plain, up = (float(subprocess.check_output(command(1, role))) for role in ("download", "plain", "upload"))
    print(f"{shape!s:<34}{plain:>18.1f}{up / plain:>10.2f}{down / plain:>10.2f}", flush=True)
    return min(up, down) / plain


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--percent-lost", type=float, nargs="+", default=[0, 0.1, 1], help="loss rates, one row each")
    parser.add_argument("--megabits", type=float, default=100, help="rate of the link, in Mbit/s")
    parser.add_argument("--round-trip", type=float, default=0.15, help="round-trip time, in seconds")
    parser.add_argument("--congestion", default="bbr", help="TCP congestion control of both ends")
    parser.add_argument("--seconds", type=float, default=15, help="length of each measurement")
    parser.add_argument("--short", action="store_true", help="smoke test: one row, with Reno and a short round trip")
    parser.add_argument("--role", help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.short:
        given.percent_lost, given.congestion, given.round_trip, given.seconds = [1], "reno", 0.02, 1
    return given


def main() -> int:
    given = parse()
    if given.role:
        print(run_role(given))
        return 0
    announce()
    if reason := unsupported_reason():
        print(f"nothing was measured: {reason}")
        return 0 if given.short else 2
    print(f"{'link':<34}{'plain TCP, Mbit/s':>18}{'upload':>10}{'download':>10}")
    ratios = []
    for percent in given.percent_lost:
        with tempfile.TemporaryDirectory(prefix="isles-wan-") as folder, Sites(2) as sites:
            for site in range(2):
                # A namespace's sysctl accepts only the algorithms that the host allows. A route accepts any.
                route = f"ip route add {address(1 - site)} dev {DEVICE} congctl {given.congestion}"
                for line in (f"ip link set {DEVICE} mtu {MTU_BYTES}", route):
                    subprocess.run(sites.command(site, line.split()), check=True)
            ratios.append(compare(sites, Shape(1e6 * given.megabits, given.round_trip, percent / 100), folder))
    return 0 if min(ratios) >= RATIO_MIN or given.short else 1


if __name__ == "__main__":
    sys.exit(main())
