"""Measure the bytes that a client moves per round trip, through the kernel's TCP between two network namespaces.

    sudo .venv/bin/python -P benchmarks/long_link.py [--round-trip 0.6] [--mib 600] [--default-buffers] [--short]

A client uploads a payload to a broker with default settings and keys, and downloads it again. The round trip is long,
so that the bytes in flight set the rate, and not this machine's speed. TCP buffers are raised only in the namespaces,
with the command that `isles doctor` prints. Exits with 0 if both directions meet the target, otherwise 1.
A short run is not judged.
"""

import argparse
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.broker import ASK_SECONDS, MIB, Learner, RunningBroker, manifest_of
from benchmarks.measure.host import announce
from benchmarks.wan.links import Shape, Sites, address, unsupported_reason
from isles.brokers.base.limits import RoutingSettings
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.doctor.tcp_buffers import read_tcp_buffers, sysctl_command
from isles.proto.messages import BlobRef, Stored, Upload
from isles.proto.runtime.digests import digest_of

FLIGHT_BYTES_MIN: Final = 20e6
"""2 Gbit/s at 80 ms."""
ROUND_TRIPS: Final = 5
"""Round trips over which the rate is averaged, so that a burst does not count."""
PORT: Final = 7700


class Probe(Learner):
    """A client that samples the progress of its transfers."""

    def measure(self, payload: bytes, round_trip: float) -> dict[str, float]:
        """Return the most bytes per round trip in each direction."""
        blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
        traffic = self._connection.client.traffic
        before = traffic.sent

        def sent() -> int:  # STORED can overtake the last CREDIT, whose bytes are then never counted
            return traffic.sent - before if self._connection.client.is_asking(Upload) else len(payload)

        self._connection.ask(Upload(blob=blob), payload)
        upload = self._follow(sent, len(payload), round_trip)
        self._ask(Upload(blob=blob), Stored, payload)
        self._connection.fetch(blob, bytes_max=len(payload))
        return {"upload": upload, "download": self._follow(lambda: traffic.received, len(payload), round_trip)}

    def _follow(self, moved: Callable[[], int], size: int, round_trip: float) -> float:
        samples = [(time.monotonic(), 0)]
        while moved() < size:
            self._connection.poll(round_trip)
            samples.append((time.monotonic(), moved()))
            if samples[-1][0] - samples[0][0] > ASK_SECONDS:
                raise SystemExit(f"only {moved()} of {size} bytes moved in {ASK_SECONDS:g} s: lower --mib")
        span = ROUND_TRIPS * round_trip
        most = max(last - first for start, first in samples for end, last in samples if end - start <= span)
        return most / ROUND_TRIPS


def run_client(folder: Path, size: int, round_trip: float) -> bool:
    """Print both rates, and return whether they meet the target."""
    running = RunningBroker(f"tcp://{address(0)}:{PORT}", KeyFolder(folder / "keys"), 0, folder)
    with closing(Probe(running, "far", manifest_of(MIB, 1), bytearray(MIB))) as probe:
        probe.start_run()
        results = probe.measure(bytes(size), round_trip)
    for direction, num_bytes in results.items():
        print(f"{direction}: {num_bytes / 1e6:.1f} MB per round trip of {round_trip:g} s")
    return min(results.values()) >= FLIGHT_BYTES_MIN


def run_sites(round_trip: float, *, raises_buffers: bool) -> int:
    with tempfile.TemporaryDirectory() as folder, Sites(2) as sites:
        sites.shape(Shape(round_trip_seconds=round_trip))
        if raises_buffers:
            sysctl = shlex.split(sysctl_command(read_tcp_buffers(), RoutingSettings().credit_bytes(1)))
            for site in range(2):
                subprocess.run(sites.command(site, sysctl), check=True, stdout=subprocess.DEVNULL)
        KeyFolder(Path(folder, "keys")).make(int(time.time()))
        flags = [f"--store={folder}/store", f"--keys={folder}/keys", f"--bind=tcp://{address(0)}", f"--port={PORT}"]
        serve = [str(Path(sys.executable).with_name("isles")), "broker", *flags, "--log-level=warning"]
        client = [sys.executable, "-P", *sys.argv, f"--client={folder}"]
        with subprocess.Popen(sites.command(0, serve)) as broker:
            try:
                return subprocess.run(sites.command(1, client), check=False).returncode
            finally:
                broker.kill()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--round-trip", type=float, default=0.6, help="round-trip time, in seconds")
    parser.add_argument("--mib", type=int, default=600, help="size of the payload, in MiB")
    parser.add_argument("--default-buffers", action="store_true", help="do not raise the TCP buffers")
    parser.add_argument("--client", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--short", action="store_true", help="smoke test: 24 MiB and a round trip of 0.1 s")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.mib, arguments.round_trip = 24, 0.1
    if arguments.client is not None:
        is_reached = run_client(arguments.client, arguments.mib * MIB, arguments.round_trip)
        return 0 if is_reached or arguments.short else 1
    if reason := unsupported_reason():
        raise SystemExit(reason)
    announce()
    return run_sites(arguments.round_trip, raises_buffers=not arguments.default_buffers)


if __name__ == "__main__":
    sys.exit(main())
