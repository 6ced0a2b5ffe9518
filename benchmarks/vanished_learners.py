"""Measure whether learners that have vanished slow the broker down, or enlarge the dashboard's poll.

    .venv/bin/python -P benchmarks/vanished_learners.py [--vanished 4000] [--rounds 20] [--pairs 15]

Three brokers serve two live workers each. No other learner has joined the first, a tenth of `--vanished` the second,
and all of them the third. Each of those had one contribution merged, and then fell silent. The measurement begins a
minute after the last one. The brokers are the real state machine and SQLite index, on a manual clock and without
sockets. A round takes a second, with its heartbeats and ticks; a viewer adds two requests for the status.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]  # neither `benchmarks` nor `support` is an installed package

from benchmarks.measure.host import announce  # noqa: E402
from benchmarks.measure.ratios import speed_ratio  # noqa: E402
from isles.ops.dashboard.documents import state_document  # noqa: E402
from isles.ops.monitor.view_builder import ViewBuilder  # noqa: E402
from isles.proto import messages  # noqa: E402
from isles.proto.run.ids import ContributionId  # noqa: E402
from isles.proto.run.manifest import Manifest, TensorSpec  # noqa: E402
from isles.proto.run.record import Budget, RunRecord, SyncSettings  # noqa: E402
from support.broker_harness import BrokerHarness, FakeClient, blob_of  # noqa: E402

JOINS_PER_ROUND: Final = 20
TICKS_PER_ROUND: Final = 4
CHECKPOINT_ROUNDS: Final = 10
SETTLE_ROUNDS: Final = 60
TOKENS: Final = 1000
REPORT: Final = messages.LearnerReport(device="synthetic", host="node", metrics={"loss": 2.5, "learning_rate": 1e-3})


class Run:
    """A broker with an outer, two workers and a viewer."""

    def __init__(self) -> None:
        self.broker, self.viewer = BrokerHarness(), ViewBuilder("here")
        self.version = 0
        self.workers = [self.join(f"live-{number}") for number in range(2)]
        manifest = Manifest.build([TensorSpec("weight", (4,), "float32", "parameter")], {}, 1)
        record = RunRecord(
            run="churn",
            seed=1,
            sync=SyncSettings(num_fragments=1),
            budget=Budget(tokens=10**12),
            manifest_digest=manifest.digest,
            manifest=manifest.to_text(),
        )
        blob = blob_of(b"parameters")
        self.workers[0].send(messages.Upload(blob=blob), b"parameters")
        first = messages.VersionInfo(fragment=0, version=0, parameters_digest="0" * 64, parameters=blob)
        self.workers[0].ask(messages.Init(run_record=record, versions=(first,)))
        self.outer = self.broker.client("outer", "outer")
        self.outer.join()

    def join(self, name: str) -> FakeClient:
        worker = self.broker.client("worker", name, blob_of(name.encode()).digest[:16])
        assert isinstance(worker.join(region="spot"), messages.Welcome)
        return worker

    def contribute(self, worker: FakeClient) -> messages.MergeInput:
        steps = 10 * (self.version + 1 if worker in self.workers else 1)
        worker.ask(messages.Progress(steps=steps, tokens=steps * TOKENS // 10, step_seconds=0.1, telemetry=REPORT))
        data = f"{worker.id} {self.version}".encode()
        name = ContributionId(worker.id, 0, worker.incarnation, self.version + 1)
        work: dict[str, Any] = {"id": name, "base_version": self.version, "tokens": TOKENS, "steps": 10}
        offer = messages.Contribution(**work, blob=blob_of(data), codec="int4", seconds=1.0)
        worker.send(messages.Offer(contribution=offer), data)
        return messages.MergeInput(**work, digest=offer.blob.digest, weight=1.0)

    def round(self, guests: Sequence[FakeClient] = ()) -> None:
        inputs = sorted(map(self.contribute, [*self.workers, *guests]), key=lambda one: one.id)
        epoch = self.outer.ask(messages.Lease(fragments=(0,))).epochs[0]
        self.outer.ask(messages.List(fragment=0))
        update = f"update {self.version}".encode()
        self.outer.send(messages.Upload(blob=blob_of(update)), update)
        commit = messages.Commit(
            commit_id=f"{self.version:016x}",
            fragment=0,
            epoch=epoch,
            base_version=self.version,
            parameters_digest="1" * 64,
            update=blob_of(update),
            optimizer_digest="2" * 64,
            recipe=messages.MergeRecord(
                ingredients=tuple(inputs), fraction=1.0, merge_rule="mean", settings_digest="3" * 64
            ),
        )
        assert isinstance(self.outer.ask(commit), messages.Committed)
        self.version += 1
        if self.version % CHECKPOINT_ROUNDS == 0:  # or nothing is pruned
            state = {"parameters": blob_of(update), "momentum": blob_of(update)}
            self.outer.ask(messages.Checkpoint(fragment=0, epoch=epoch, version=self.version, **state))
        for _ in range(TICKS_PER_ROUND):
            self.broker.advance(1 / TICKS_PER_ROUND)
        for recorded in (self.broker.sent, self.broker.notifications, self.broker.logs):
            recorded.clear()

    def status(self) -> messages.Status:
        status: messages.Status = self.broker.client("operator", "viewer").ask(self.viewer.request())
        messages.pack(status)
        return status

    def poll_bytes(self) -> int:
        while not self.viewer.take(status := self.status()):
            pass
        return len(json.dumps(state_document(self.viewer.build(status)), separators=(",", ":")))

    def rounds(self, count: int, num_polls: int) -> None:
        for _ in range(count):
            self.round()
            for _ in range(num_polls):
                telemetry = self.status().telemetry
                assert telemetry is not None
                self.viewer.add_telemetry(telemetry.samples, ())


def run_after(num_vanished: int, num_rounds: int) -> Run:
    """Return a run whose last rounds were joined by these learners, so that all runs have the same age."""
    run = Run()
    names = [f"spot-{number}" for number in range(num_vanished)]
    for left in reversed(range(num_rounds)):
        run.round([run.join(name) for name in names[left * JOINS_PER_ROUND : (left + 1) * JOINS_PER_ROUND]])
    run.rounds(SETTLE_ROUNDS, 0)
    return run


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--vanished", type=int, default=4000)
    parser.add_argument("--rounds", type=int, default=20, help="rounds in each measurement")
    parser.add_argument("--pairs", type=int, default=15, help="pairs of measurements for each ratio")
    arguments = parser.parse_args()
    announce()
    counts = 0, arguments.vanished // 10, arguments.vanished
    runs = [run_after(count, arguments.vanished // JOINS_PER_ROUND + 1) for count in counts]
    print(f"{'vanished learners':<34}", *(f"{count:>8}" for count in counts))
    print(f"{'bytes of a poll':<34}", *(f"{run.poll_bytes():>8}" for run in runs))
    for name, num_polls in (("CPU time of a round", 0), ("the same with a viewer", 2)):
        none, *others = (partial(run.rounds, arguments.rounds, num_polls) for run in runs)
        ratios = [speed_ratio(none, other, num_pairs=arguments.pairs) for other in others]
        first = f"{name} ({1000 * ratios[0].seconds / arguments.rounds:.1f} ms)"
        print(f"{first:<34}", *(f"{ratio:>8.2f}" for ratio in (1, *(one.median for one in ratios))))


if __name__ == "__main__":
    main()
