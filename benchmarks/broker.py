"""Measure the cost of the broker's durability and encryption.

    .venv/bin/python -P benchmarks/broker.py [--only files|pipes|memory] [--seed 1] [--short]

files    a contribution, from OFFER to ACCEPTED, against writing and syncing the same bytes on the same disk
pipes    a contribution with --keys against sending the same chunks between two processes over bare pyzmq CURVE sockets
memory   the broker's peak resident memory above its level before the first upload, by number of concurrent uploads

The broker runs as a normal process with an empty store. The first two tables show wall-clock ratios of back-to-back
runs; above 1 is faster. As in training, each payload is deleted before later ones arrive. With --keep, payloads stay,
so each needs new disk space. Exits with 0 if all targets are met, otherwise 1. --short is a smoke test.
"""

import argparse
import os
import secrets
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.curve_pipe import CurvePipe
from benchmarks.measure.host import announce
from benchmarks.measure.ratios import Ratio, speed_ratio
from benchmarks.scale.processes import read_cost, tail, wait_for_address
from benchmarks.scale.synthetic import make_manifest
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.store import BLOBS_NAME
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.processes.child_process import ChildProcess, child_environment
from isles.proto.auth.keys import KeyRole
from isles.proto.client.connection import Connection
from isles.proto.messages import (
    Accepted,
    BlobRef,
    Contribution,
    Hello,
    Init,
    Initialised,
    Lease,
    Leased,
    Message,
    Offer,
    Rejection,
    Settle,
    Settled,
    Stored,
    Upload,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.proto.runtime.digests import begin_digest, digest_of
from isles.proto.transport.dial import dial

MIB: Final = 1 << 20
RATIO_MIN: Final = 0.5
BRIEF_MIB: Final = 64
BRIEF_FACTOR: Final = 5
"""Repetition multiplier for payloads up to BRIEF_MIB, which take tens of milliseconds and so vary more."""
MEMORY_BYTES_BASE: Final = 64 * MIB
MEMORY_BYTES_PER_UPLOAD: Final = 8 * MIB
ASK_SECONDS: Final = 300.0
POLL_INTERVAL_SECONDS: Final = 0.05
STOP_SECONDS: Final = 20.0
TAIL_BYTES: Final = 8
"""Number of trailing bytes that make each of a learner's payloads unique."""
OPEN_EACH: Final[dict[int, tuple[int, ...]]] = {16: (1, 8, 32), 256: (1, 4)}
"""MiB of a fragment -> uploads that are open at once."""


@dataclass(frozen=True)
class RunningBroker:
    """A running broker."""

    address: str
    keys: KeyFolder | None
    pid: int
    blobs: Path
    """Payload directory."""

    def key(self, name: str, role: KeyRole) -> Path | None:
        """Create a client key and return its file, or None if the broker has no keys."""
        return None if self.keys is None else self.keys.add(name, role, int(time.time()))


@contextmanager
def broker(folder: Path, *, has_keys: bool) -> Iterator[RunningBroker]:
    """Run a broker with an empty store, with or without keys."""
    folder.mkdir(parents=True)
    keys = KeyFolder(folder / "keys") if has_keys else None
    own = ["--store", str(folder / "store"), "--port", "0", "--log-level", "warning", "--exit-with-parent"]
    if keys is not None:
        keys.make(int(time.time()))
        own += ["--keys", str(keys.path)]
    child = ChildProcess(["broker", *own], output=folder / "broker.err", environment=child_environment(2))
    try:
        yield RunningBroker(wait_for_address(folder, child), keys, child.pid, folder / "store" / BLOBS_NAME)
        if child.poll() is not None:
            raise SystemExit(f"the broker ended with {child.poll()}: {tail(folder, 'broker')}")
    finally:
        child.terminate()
        child.wait(STOP_SECONDS)
        child.close()


class Client:
    """A broker client."""

    def __init__(self, running: RunningBroker, role: KeyRole, name: str) -> None:
        self._address = running.address
        self._name, self._incarnation = name, secrets.token_hex(8)
        hello = Hello(role=role, id=name, incarnation=self._incarnation)
        self._connection = Connection(hello, dial(running.address, running.key(name, role)), SystemClock())
        self._connection.wait_for_welcome(ASK_SECONDS, address=running.address)

    def close(self) -> None:
        self._connection.close()

    def _ask[Answer: Message](
        self, message: Message, kind: type[Answer], payload: bytes | bytearray | None = None
    ) -> Answer:
        view = None if payload is None else memoryview(payload)
        reply = self._connection.ask_and_wait(message, ASK_SECONDS, address=self._address, payload=view)
        if not isinstance(reply, kind):
            raise SystemExit(f"the broker answered {reply!r:.300}, not {kind.__name__}")
        return reply


class Learner(Client):
    """Submits contributions with arbitrary contents to successive fragments."""

    def __init__(self, running: RunningBroker, name: str, manifest: Manifest, payload: bytearray) -> None:
        """Create a learner that may overwrite the last TAIL_BYTES of `payload`."""
        super().__init__(running, "worker", name)
        self._manifest, self._payload = manifest, payload
        self._digest = begin_digest()
        self._digest.update(memoryview(payload)[:-TAIL_BYTES])
        self.sent: list[Contribution] = []

    def start_run(self) -> None:
        """Initialise the run with this manifest and placeholder initial versions."""
        text = b"version 0 of everything"
        blob = BlobRef(digest=digest_of(text), size_bytes=len(text))
        self._ask(Upload(blob=blob), Stored, text)
        versions = tuple(
            VersionInfo(fragment=one.fragment_id, version=0, parameters_digest=blob.digest, parameters=blob)
            for one in self._manifest.fragments
        )
        record = RunRecord(
            run="broker",
            seed=0,
            sync=SyncSettings(num_fragments=len(versions), codec_up="fp32"),
            budget=Budget(rounds=1),
            manifest_digest=self._manifest.digest,
            manifest=self._manifest.to_text(),
        )
        self._ask(Init(run_record=record, versions=versions), Initialised)

    def contribute(self) -> None:
        """Send OFFER and wait for ACCEPTED."""
        self._payload[-TAIL_BYTES:] = secrets.token_bytes(TAIL_BYTES)
        digest = self._digest.copy()
        digest.update(self._payload[-TAIL_BYTES:])
        number = len(self.sent)
        metadata = Contribution(
            id=ContributionId(self._name, number, self._incarnation, number),
            base_version=0,
            blob=BlobRef(digest=digest.hexdigest(), size_bytes=len(self._payload)),
            codec="fp32",
            tokens=1,
            steps=1,
            seconds=1.0,
        )
        self.sent.append(metadata)
        self._ask(Offer(contribution=metadata), Accepted, self._payload)


class Outer(Client):
    """Rejects every contribution, so that the broker deletes its payload."""

    def __init__(self, running: RunningBroker) -> None:
        super().__init__(running, "outer", "outer")
        self._blobs = running.blobs

    def discard(self, contribution: Contribution) -> None:
        """Reject a contribution, and wait until its payload is deleted."""
        fragment = contribution.id.fragment
        epoch = self._ask(Lease(fragments=(fragment,)), Leased).epochs[fragment]
        rejection = Rejection(id=contribution.id, reason="discarded by the benchmark", kind="lost")
        self._ask(Settle(fragment=fragment, epoch=epoch, rejections=(rejection,)), Settled)
        deadline = time.monotonic() + ASK_SECONDS
        while (self._blobs / contribution.blob.digest).exists():
            if time.monotonic() > deadline:
                raise SystemExit(f"the broker still keeps a rejected payload after {ASK_SECONDS:g} s")
            time.sleep(POLL_INTERVAL_SECONDS)


def manifest_of(payload_bytes: int, num_fragments: int) -> Manifest:
    """Build a manifest with `payload_bytes` of parameters per fragment."""
    return make_manifest(payload_bytes // 4 * num_fragments, num_fragments)


def payload_of(size: int, seed: int) -> bytearray:
    return bytearray(np.random.default_rng(seed).bytes(size))


# ---------------------------------------------------------------------------------------------------- files and pipes


def write_file(path: Path, payload: bytearray) -> None:
    """Write and sync a file."""
    with path.open("wb", buffering=0) as file:
        view = memoryview(payload)
        while view:
            view = view[file.write(view) :]
        os.fsync(file.fileno())
    path.unlink()


def compare(scratch: Path, arguments: argparse.Namespace, *, has_keys: bool) -> bool:
    """Compare contributions with file writes, or with CURVE pipes if `has_keys`. Return whether all targets are met."""
    other = "CURVE pipe" if has_keys else "synced file"
    print(f"\n{'with' if has_keys else 'without'} keys, against a {other}: medians")
    columns = f"{'fragment':<12}{'pairs':>6}{'broker MB/s':>13}{other + ' MB/s':>18}{'broker CPU s/GB':>17}"
    print(f"{columns}  ratio (least-greatest)")
    reached = []
    for mebibytes in arguments.sizes:
        payload = payload_of(mebibytes * MIB, arguments.seed)
        num_pairs = arguments.pairs * (BRIEF_FACTOR if mebibytes <= BRIEF_MIB else 1)
        with broker(scratch / f"{other.split()[1]}-{mebibytes}", has_keys=has_keys) as running:
            learner = Learner(running, "one", manifest_of(len(payload), num_pairs + 1), payload)
            learner.start_run()
            outer = None if arguments.keep else Outer(running)
            begun = read_cost(running.pid)
            if has_keys:
                with CurvePipe(BrokerSettings().chunk_bytes) as pipe:
                    ratio = _ratio(learner, outer, lambda: pipe.move(payload), num_pairs)  # noqa: B023
            else:
                path = scratch / "file"
                ratio = _ratio(learner, outer, lambda: write_file(path, payload), num_pairs)  # noqa: B023
            ended = read_cost(running.pid)
            learner.close()
            if outer is not None:
                outer.close()
        assert begun is not None
        assert ended is not None
        size = len(payload) / 1e6
        cpu = (ended.cpu_seconds - begun.cpu_seconds) / (size / 1e3 * (num_pairs + 1))
        print(
            f"{f'{mebibytes} MiB':<12}{num_pairs:>6}{size / ratio.seconds:>13.0f}"
            f"{size / ratio.reference_seconds:>18.0f}{cpu:>17.2f}  {ratio}",
            flush=True,
        )
        reached.append(ratio.median >= RATIO_MIN)
    print(f"target: {RATIO_MIN}; {'reached' if all(reached) else 'missed'}")
    return all(reached)


def _ratio(learner: Learner, outer: Outer | None, reference: Callable[[], object], num_pairs: int) -> Ratio:
    def free_space() -> None:
        if outer is not None:
            outer.discard(learner.sent[-1])
            reference()  # after the wait, the first to run would be slower

    return speed_ratio(
        learner.contribute, reference, num_pairs=num_pairs, clock=time.perf_counter, before_pair=free_space
    )


# -------------------------------------------------------------------------------------------------------------- memory


def compare_memory(scratch: Path, arguments: argparse.Namespace) -> bool:
    """Measure memory with one learner per concurrent upload, and return whether all targets are met."""
    print("\nmemory of the broker, in MiB")
    print(f"{'fragment':<12}{'keys':<6}{'open':>5}{'idle':>8}{'peak':>8}{'more':>8}{'target':>8}")
    reached = []
    for mebibytes in arguments.sizes:
        for has_keys in (False, True):
            for num_open in arguments.open or OPEN_EACH[mebibytes]:
                folder = scratch / f"memory-{mebibytes}-{has_keys}-{num_open}"
                idle, peak = _measure_memory(folder, mebibytes * MIB, num_open, arguments.seed, has_keys=has_keys)
                target = MEMORY_BYTES_BASE + MEMORY_BYTES_PER_UPLOAD * num_open
                numbers = "".join(f"{number / MIB:>8.0f}" for number in (idle, peak, peak - idle, target))
                print(f"{f'{mebibytes} MiB':<12}{'yes' if has_keys else 'no':<6}{num_open:>5}{numbers}", flush=True)
                reached.append(peak - idle <= target)
    print(f"target: 64 MiB and 8 MiB for each open upload; {'reached' if all(reached) else 'missed'}")
    return all(reached)


def _measure_memory(folder: Path, size: int, num_open: int, seed: int, *, has_keys: bool) -> tuple[int, int]:
    """Return the broker's memory before the first upload and its peak after all of them, in bytes."""
    manifest = manifest_of(size, 2)
    with broker(folder, has_keys=has_keys) as running:
        learners = [
            Learner(running, f"l{number}", manifest, payload_of(size, seed + number)) for number in range(num_open)
        ]
        learners[0].start_run()
        idle = read_cost(running.pid)
        threads = [threading.Thread(target=learner.contribute) for learner in learners]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        after = read_cost(running.pid)
        for learner in learners:
            learner.close()
    assert idle is not None
    assert after is not None
    return idle.resident_bytes, after.peak_bytes


# ----------------------------------------------------------------------------------------------------------------------


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="seed for the payloads")
    parser.add_argument("--only", choices=("files", "pipes", "memory"), help="run only one of the three tables")
    parser.add_argument("--sizes", type=int, nargs="+", default=[16, 256], help="payload sizes in MiB")
    parser.add_argument(
        "--pairs",
        type=int,
        default=7,
        help=f"repetitions, alternating with the baseline; {BRIEF_FACTOR} x as many up to {BRIEF_MIB} MiB",
    )
    parser.add_argument("--keep", action="store_true", help="keep all payloads until the end")
    parser.add_argument("--open", type=int, nargs="+", default=[], help="memory: numbers of concurrent uploads")
    parser.add_argument("--scratch", type=Path, help="folder on the disk that is measured; needs 6 GB")
    parser.add_argument("--short", action="store_true", help="smoke test: small payloads")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.sizes, arguments.pairs, arguments.open = [4], 2, [2]
    return arguments


def main() -> int:
    arguments = parse()
    announce()
    is_reached = True
    with tempfile.TemporaryDirectory(prefix="isles-broker-", dir=arguments.scratch) as scratch:
        if arguments.only in (None, "files"):
            is_reached &= compare(Path(scratch), arguments, has_keys=False)
        if arguments.only in (None, "pipes"):
            is_reached &= compare(Path(scratch), arguments, has_keys=True)
        if arguments.only in (None, "memory"):
            is_reached &= compare_memory(Path(scratch), arguments)
    return 0 if is_reached or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
