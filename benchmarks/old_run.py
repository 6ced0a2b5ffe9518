"""Compare the cost of a run at two ages: a round for the broker, `isles status` and `isles export`.

    .venv/bin/python -P benchmarks/old_run.py [--rounds 2000 20000] [--repeats 7]

The broker's state machine runs in this process on a folder store, with a clock on which a round takes 5 s. Two
learners, the outer and an evaluator are synthetic. The commands are real processes, and read the stopped run. The two
ages take turns, so that both meet the same load on the machine. Exits with 1 if a cost grows by over 30 %. Needs Linux.
"""

import argparse
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))  # nor is `support`

import numpy as np

from benchmarks.measure.host import announce
from benchmarks.measure.limits import Limit, exit_code
from benchmarks.measure.ratios import speed_ratio
from benchmarks.scale.synthetic import ROUNDS_MAX, STEPS, TOKENS, contribution, make_manifest
from isles.brokers.store.blobs import MemoryBlobs
from isles.brokers.store.store import Store
from isles.ops.processes.child_process import isles_command
from isles.proto import messages
from isles.proto.codec import encode
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.resources import read_counters
from support.broker_harness import BrokerHarness, FakeClient, blob_of

GROWTH_MAX: Final = 1.3
NUM_FRAGMENTS: Final = 4
ROUND_SECONDS: Final = 5.0
CHECKPOINT_VERSIONS: Final = 16
TIMED_ROUNDS: Final = NUM_FRAGMENTS * CHECKPOINT_VERSIONS
"""Rounds in one measurement, which so has one checkpoint of every fragment."""


class AgingRun:
    """A broker and its clients. Every value of version `n` is `n`, so that an export finds the right digests."""

    def __init__(self, store: Store) -> None:
        self._store, self.rounds = store, 0
        self._broker = BrokerHarness(index=store.index, blobs=MemoryBlobs())
        self._manifest = make_manifest(1024, NUM_FRAGMENTS)
        self._learners = [self._join("worker", name) for name in ("us-0", "eu-0")]
        self._initialise()
        self._outer, self._evaluator = self._join("outer", "outer"), self._join("evaluator", "evaluator")
        self._outer.ask(messages.Lease(fragments=tuple(range(NUM_FRAGMENTS))))

    def _join(self, role: messages.Role, name: str) -> FakeClient:
        client = self._broker.client(role, name, digest_of(name.encode())[:16])
        client.join()
        return client

    def _values(self, fragment: int, value: float) -> np.ndarray:
        return np.full(self._manifest.fragments[fragment].num_values, value, "<f4")

    def _upload(self, client: FakeClient, fragment: int, value: float) -> messages.BlobRef:
        payload = encode("fp32", self._values(fragment, value))
        blob: messages.BlobRef = blob_of(payload)
        client.send(messages.Upload(blob=blob), payload)
        return blob

    def _initialise(self) -> None:
        manifest, learner = self._manifest, self._learners[0]
        record = RunRecord(
            run="old",
            seed=0,
            sync=SyncSettings(num_fragments=NUM_FRAGMENTS, codec_up="fp32", codec_down="fp32"),
            budget=Budget(rounds=ROUNDS_MAX),
            manifest_digest=manifest.digest,
            manifest=manifest.to_text(),
        )
        versions = tuple(
            messages.VersionInfo(
                fragment=fragment,
                version=0,
                parameters_digest=digest_of(self._values(fragment, 0).tobytes()),
                parameters=self._upload(learner, fragment, 0),
            )
            for fragment in range(NUM_FRAGMENTS)
        )
        learner.ask(messages.Init(run_record=record, versions=versions))

    def age(self, num_rounds: int) -> None:
        """Reach this round quickly, in one transaction and with the payloads in memory. Then move those to the disk."""
        with self._store.index.transaction():
            self.advance(num_rounds)
        for blob in self._store.index.blobs():
            self._store.blobs.write(0, 0, self._broker.blobs.read(blob, 0, blob.size_bytes))
            self._store.blobs.finish(0, blob)
        self._broker.blobs = self._store.blobs

    def advance(self, num_rounds: int = TIMED_ROUNDS) -> None:
        for _ in range(num_rounds):
            base, fragment = divmod(self.rounds, NUM_FRAGMENTS)
            self.rounds += 1
            self._broker.advance(ROUND_SECONDS)
            self._merge(fragment, base, [self._contribute(one, fragment, base) for one in self._learners])
            if fragment == NUM_FRAGMENTS - 1:
                versions, tokens = dict.fromkeys(range(NUM_FRAGMENTS), base + 1), 2.0 * TOKENS * (base + 1)
                report = messages.Report(name="validation_loss", value=2 + 1 / tokens, versions=versions, tokens=tokens)
                assert isinstance(self._evaluator.ask(report), messages.Done)
            for recorded in (self._broker.sent, self._broker.logs, self._broker.notifications):
                recorded.clear()

    def _contribute(self, learner: FakeClient, fragment: int, base: int) -> messages.MergeInput:
        steps, tokens = (self.rounds * count // NUM_FRAGMENTS for count in (STEPS, TOKENS))
        learner.ask(
            messages.Progress(steps=steps, tokens=tokens, telemetry=messages.LearnerReport(metrics={"loss": 2}))
        )
        name = ContributionId(learner.id, fragment, learner.incarnation, self.rounds)
        values = self._values(fragment, self.rounds + self._learners.index(learner) / 2 + 0.25)
        offered, payload = contribution(name, base, values, "fp32")
        learner.send(messages.Offer(contribution=offered), payload)
        digest = offered.blob.digest
        return messages.MergeInput(id=name, digest=digest, base_version=base, tokens=TOKENS, steps=STEPS, weight=0.5)

    def _merge(self, fragment: int, base: int, inputs: Sequence[messages.MergeInput]) -> None:
        outer, version, unused = self._outer, base + 1, "0" * 64
        outer.ask(messages.List(fragment=fragment))
        ingredients = tuple(sorted(inputs, key=lambda one: one.id))
        commit = messages.Commit(
            commit_id=f"{self.rounds:016x}",
            fragment=fragment,
            epoch=1,
            base_version=base,
            parameters_digest=digest_of(self._values(fragment, version).tobytes()),
            update=self._upload(outer, fragment, 1),
            optimizer_digest=unused,
            recipe=messages.MergeRecord(ingredients=ingredients, fraction=1, merge_rule="mean", settings_digest=unused),
        )
        assert isinstance(answer := outer.ask(commit), messages.Committed), answer
        if version % CHECKPOINT_VERSIONS == 0:
            state: dict[str, Any] = {
                "parameters": self._upload(outer, fragment, version),
                "momentum": self._upload(outer, fragment, -1),
            }
            outer.ask(messages.Checkpoint(fragment=fragment, epoch=1, version=version, **state))


def children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run_command(words: Sequence[str]) -> int:
    """Run an isles command, and return the bytes that it wrote to any file, including its output."""
    before = read_counters(Path("/proc/self/io"))["wchar"]  # it includes the children that have ended
    done = subprocess.run(isles_command(*words), check=False, capture_output=True, text=True)
    if not done.stdout:  # the exit code of `status` is 2 for a stopped run
        raise SystemExit(done.stderr)
    return read_counters(Path("/proc/self/io"))["wchar"] - before


def compare(
    name: str, calls: Sequence[Callable[[], object]], repeats: int, clock: Callable[[], float], scale: float = 1e3
) -> Limit:
    found = speed_ratio(*calls, num_pairs=repeats, clock=clock)
    young, old = found.seconds * scale, found.reference_seconds * scale
    print(f"| {name} | {young:,.1f} | {old:,.1f} | {found.median:.2f} ({found.least:.2f} to {found.greatest:.2f}) |")
    return Limit(name, found.median, below=GROWTH_MAX)


def measure(folder: Path, ages: Sequence[int], repeats: int) -> list[Limit]:
    places = [folder / name for name in ("young", "old")]
    print(f"| | {ages[0]:,} rounds | {ages[1]:,} rounds | Ratio |\n|---|--:|--:|--:|")
    with closing(Store.open(places[0])) as young, closing(Store.open(places[1])) as old:
        runs = [AgingRun(young), AgingRun(old)]
        for run, age in zip(runs, ages, strict=True):
            run.age(age)
        calls = [run.advance for run in runs]
        limits = [compare("A round, CPU ms", calls, repeats, time.process_time, 1e3 / TIMED_ROUNDS)]
    for command, flags in {"status": [], "export": ["--output", str(folder / "model.safetensors")]}.items():
        commands = [partial(run_command, [command, str(place), *flags]) for place in places]
        limits.append(compare(f"`{command}`, CPU ms", commands, repeats, children_seconds))
        first, second = (call() for call in commands)
        print(f"| `{command}`, bytes written | {first:,} | {second:,} | {second / first:.2f} |")
        limits.append(Limit(f"`{command}`, bytes written", second / first, below=GROWTH_MAX))
    small, large = ((place / "index.sqlite").stat().st_size / 1e6 for place in places)
    print(f"| The index, MB | {small:.1f} | {large:.1f} | {large / small:.2f} |")
    return limits


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, nargs=2, default=(2000, 20_000), help="the two ages")
    parser.add_argument("--repeats", type=int, default=7, help="measurements at each age")
    options = parser.parse_args()
    announce()
    with tempfile.TemporaryDirectory() as folder:
        return exit_code(measure(Path(folder), options.rounds, options.repeats))


if __name__ == "__main__":
    sys.exit(main())
