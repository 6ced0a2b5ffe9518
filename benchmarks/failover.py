"""Measure a broker on PostgreSQL and S3: failover time, and upload throughput against the embedded store.

    .venv/bin/python -P benchmarks/failover.py [--only failover|uploads] [--short]

failover  seconds from a signal to the active broker until the standby has accepted a contribution that a connected
          learner offered at that moment
uploads   encrypted contributions, from OFFER to ACCEPTED, alternately to a shared and an embedded store; also
          the rate at which the S3 server takes the same payloads without a broker, and who spends the CPU time

PostgreSQL and SeaweedFS must be installed. They run on this machine and share its cores and disk with the brokers,
which use default settings. Exits with 0 if both targets are met, otherwise 1. --short is a smoke test.
"""

import argparse
import secrets
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package
sys.path.insert(1, str(Path(__file__).resolve().parents[1] / "tests"))

from benchmarks.broker import MIB, RATIO_MIN, Learner, RunningBroker, broker, manifest_of, payload_of
from benchmarks.measure.host import announce
from benchmarks.measure.ratios import speed_ratio
from benchmarks.scale.processes import read_cost
from isles.brokers.store.cluster.bucket import PART_BYTES, PARTS_AT_ONCE
from isles.ops.admin.key_dir import KeyFolder
from support.broker_pair import BrokerPair
from support.servers import S3, Postgres

FAILOVER_SECONDS_MAX: Final = 10.0
FAULTS: Final = {"stopped": signal.SIGTERM, "killed": signal.SIGKILL, "frozen": signal.SIGSTOP}


def start(pair: BrokerPair) -> RunningBroker:
    for name in "ab":
        pair.start_broker(name)
    return RunningBroker(pair.address, KeyFolder(pair.keys.path, pair.index), pair.brokers["a"].pid, pair.folder)


def measure_failover(pair: BrokerPair, repeats: int) -> bool:
    """Print the failover times, and return whether all are within the target."""
    print(f"\n{'active broker':<16}{'repeats':>8}  seconds: median (least-greatest)")
    longest = 0.0
    with closing(Learner(start(pair), "one", manifest_of(MIB, repeats * len(FAULTS)), payload_of(MIB, 1))) as learner:
        learner.start_run()
        for fault, number in FAULTS.items():
            times = []
            for _ in range(repeats):
                name = pair.active()
                begun = time.perf_counter()
                pair.brokers[name].send_signal(number)
                learner.contribute()
                times.append(time.perf_counter() - begun)
                pair.brokers["b" if name == "a" else "a"].wait_for("contribution.accepted")
                pair.destroy(name)
                pair.start_broker(name)
            print(f"{fault:<16}{repeats:>8}  {statistics.median(times):.1f} ({min(times):.1f}-{max(times):.1f})")
            longest = max(longest, *times)
    return longest <= FAILOVER_SECONDS_MAX


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process so far, or 0 on a system without /proc."""
    return cost.cpu_seconds if (cost := read_cost(pid)) else 0.0


def measure_uploads(pair: BrokerPair, s3: S3, mebibytes: int, num_learners: int, num_pairs: int) -> bool:
    """Print one row of upload throughputs, and return whether it meets the target."""
    size = mebibytes * MIB
    manifest = manifest_of(size, 2 * (num_pairs + 1))
    with ExitStack() as stack, ThreadPoolExecutor(num_learners) as pool:

        def uploads(running: RunningBroker) -> Callable[[], object]:
            learners = [
                stack.enter_context(closing(Learner(running, f"l{number}", manifest, payload_of(size, number))))
                for number in range(num_learners)
            ]
            learners[0].start_run()
            return lambda: list(pool.map(Learner.contribute, learners))

        embedded = stack.enter_context(broker(pair.folder / "embedded", has_keys=True))
        to_shared, to_embedded = uploads(start(pair)), uploads(embedded)
        pids = pair.brokers[pair.active()].pid, s3.process.pid, embedded.pid
        before = list(map(cpu_seconds, pids))
        ratio = speed_ratio(to_shared, to_embedded, num_pairs=num_pairs, clock=time.perf_counter)
        spent = [cpu_seconds(pid) - earlier for pid, earlier in zip(pids, before, strict=True)]
        client, payload = s3.client(), secrets.token_bytes(size)

        def put(_: int) -> None:
            client.put(secrets.token_hex(8), payload, chunk_size=PART_BYTES, max_concurrency=PARTS_AT_ONCE)

        bare = speed_ratio(
            to_shared, lambda: list(pool.map(put, range(num_learners))), num_pairs=num_pairs, clock=time.perf_counter
        )
    megabytes = num_learners * size / 1e6
    speeds = f"{megabytes / ratio.seconds:>13.0f}{megabytes / ratio.reference_seconds:>15.0f}"
    print(f"{f'{mebibytes} MiB':<10}{num_learners:>9}{speeds}  {ratio}")
    shared, server, alone = (1e3 * seconds / (megabytes * (num_pairs + 1)) for seconds in spent)
    print(f"  S3 without a broker: {megabytes / bare.reference_seconds:.0f} MB/s; ratio of the shared store {bare}")
    print(f"  CPU seconds per GB: broker {shared:.1f} and S3 server {server:.1f}; embedded {alone:.1f}", flush=True)
    return ratio.median >= RATIO_MIN


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=("failover", "uploads"), help="run only one of the two tables")
    parser.add_argument("--short", action="store_true", help="smoke test: one repetition and one small payload")
    arguments = parser.parse_args()
    repeats, loads = (1, [(4, 2)]) if arguments.short else (5, [(16, 1), (16, 8), (128, 1)])
    announce()
    is_reached = True
    with tempfile.TemporaryDirectory(prefix="isles-failover-") as scratch, Postgres() as postgres, S3() as s3:

        def new_pair() -> closing[BrokerPair]:
            return closing(BrokerPair(Path(tempfile.mkdtemp(dir=scratch)), postgres.url(), s3.url(), s3.environment))

        if arguments.only != "uploads":
            with new_pair() as pair:
                is_reached &= measure_failover(pair, repeats)
        if arguments.only != "failover":
            print(f"\n{'fragment':<10}{'learners':>9}{'shared MB/s':>13}{'embedded MB/s':>15}  ratio (least-greatest)")
            for mebibytes, num_learners in loads:
                with new_pair() as pair:
                    is_reached &= measure_uploads(pair, s3, mebibytes, num_learners, repeats)
    print(f"targets: {FAILOVER_SECONDS_MAX:g} s and a ratio of {RATIO_MIN}; {'reached' if is_reached else 'missed'}")
    return 0 if is_reached or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
