"""Measure the upload rate through a broker's WebSocket port against its ZeroMQ ports.

    .venv/bin/python -P benchmarks/websocket_port.py [--sizes 16 256] [--pairs 7] [--short]

Two learners take turns sending contributions to one broker with keys, over loopback: one directly and one through
ws://. Each is timed from OFFER to a durable ACCEPTED. The table shows the median ratio of back-to-back pairs, and the
CPU seconds per gigabyte of the client and the broker, which depend less on other load. Exits with 0 if the target is
met, otherwise 1. --short is a smoke test.
"""

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.broker import BRIEF_FACTOR, BRIEF_MIB, MIB, Learner, Outer, RunningBroker, manifest_of, payload_of
from benchmarks.measure.host import announce
from benchmarks.measure.ratios import speed_ratio
from benchmarks.scale.processes import read_cost, wait_for_address
from isles.brokers.store.store import BLOBS_NAME
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.processes.child_process import ChildProcess, child_environment
from isles.ops.run_dir import choose_address

RATIO_MIN: Final = 0.7
STOP_SECONDS: Final = 20.0


@contextmanager
def broker(folder: Path, websocket_port: int) -> Iterator[RunningBroker]:
    """Run a broker with keys and an empty store."""
    folder.mkdir()
    keys = KeyFolder(folder / "keys")
    keys.make(int(time.time()))
    flags = [f"--store={folder / 'store'}", f"--keys={keys.path}", "--port=0", f"--websocket-port={websocket_port}"]
    flags += ["--log-level=warning", "--exit-with-parent"]
    with closing(
        ChildProcess(["broker", *flags], output=folder / "broker.err", environment=child_environment(2))
    ) as child:
        try:
            yield RunningBroker(wait_for_address(folder, child), keys, child.pid, folder / "store" / BLOBS_NAME)
        finally:
            child.terminate()
            child.wait(STOP_SECONDS)


class Uploader:
    """A learner that adds up the CPU time of its uploads."""

    def __init__(self, running: RunningBroker, name: str, size: int, num_uploads: int) -> None:
        self.learner = Learner(running, name, manifest_of(size, num_uploads), payload_of(size, 1))
        self._pid = running.pid
        self._gigabytes = size * num_uploads / 1e9
        self._client_seconds = self._broker_seconds = 0.0

    def upload(self) -> None:
        client_seconds, before = time.process_time(), read_cost(self._pid)
        self.learner.contribute()
        after = read_cost(self._pid)
        assert before is not None
        assert after is not None
        self._client_seconds += time.process_time() - client_seconds
        self._broker_seconds += after.cpu_seconds - before.cpu_seconds

    def costs(self) -> str:
        return f"{self._client_seconds / self._gigabytes:.2f} + {self._broker_seconds / self._gigabytes:.2f}"

    def close(self) -> None:
        self.learner.close()


def compare(folder: Path, mebibytes: int, num_pairs: int) -> float:
    """Print one row of the table, and return its ratio."""
    port = choose_address("").control_port  # not an ephemeral one, which a connection could take meanwhile
    os.environ["no_proxy"] = "127.0.0.1"
    size = mebibytes * MIB
    with broker(folder, port) as running, ExitStack() as stack:
        direct = stack.enter_context(closing(Uploader(running, "direct", size, num_pairs + 1)))
        direct.learner.start_run()
        behind_port = replace(running, address=f"ws://127.0.0.1:{port}")
        tunnelled = stack.enter_context(closing(Uploader(behind_port, "websocket", size, num_pairs + 1)))
        spare = stack.enter_context(
            closing(Learner(running, "spare", manifest_of(size, num_pairs + 1), payload_of(MIB, 2)))
        )
        outer = stack.enter_context(closing(Outer(running)))

        def make_room() -> None:
            for one in (direct, tunnelled):
                outer.discard(one.learner.sent[-1])
            spare.contribute()  # after the wait, the first to run would be slower

        ratio = speed_ratio(
            tunnelled.upload, direct.upload, num_pairs=num_pairs, clock=time.perf_counter, before_pair=make_room
        )
    rates = f"{size / 1e6 / ratio.reference_seconds:>13.0f}{size / 1e6 / ratio.seconds:>10.0f}"
    print(f"{f'{mebibytes} MiB':<10}{num_pairs:>6}{rates}{direct.costs():>17}{tunnelled.costs():>14}  {ratio}")
    return ratio.median


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="+", default=[16, 256], help="payload sizes in MiB")
    parser.add_argument(
        "--pairs", type=int, default=7, help=f"repetitions; {BRIEF_FACTOR} x as many up to {BRIEF_MIB} MiB"
    )
    parser.add_argument("--scratch", type=Path, help="folder for the broker's store; needs 2 GB")
    parser.add_argument("--short", action="store_true", help="smoke test: small payloads")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.sizes, arguments.pairs = [4], 0
    announce()
    print("medians; CPU seconds per GB are client + broker")
    print("payload    pairs  direct MB/s   ws MB/s  direct CPU s/GB   ws CPU s/GB  ratio (least-greatest)")
    with tempfile.TemporaryDirectory(prefix="isles-websocket-", dir=arguments.scratch) as scratch:
        ratios = [
            compare(Path(scratch) / str(size), size, arguments.pairs * (BRIEF_FACTOR if size <= BRIEF_MIB else 1) or 1)
            for size in arguments.sizes
        ]
    is_reached = min(ratios) >= RATIO_MIN
    print(f"target: {RATIO_MIN}; {'reached' if is_reached else 'missed'}")
    return 0 if is_reached or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
