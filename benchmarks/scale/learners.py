"""Measure one broker and one outer with 8, 64 and 256 learners that contribute at a fixed pace.

Member m of N submits its k-th contribution, to fragment k mod P, at `pace * (k + m / N)`. With a quorum of N and no
grace window, every round includes all members and one commit occurs every `pace` seconds. Traffic grows with N.

Commit latency runs from ACCEPTED of a round's last contribution to the notification of its version, both as the first
member receives them. Accept latency runs from OFFER to ACCEPTED at each member. CPU time covers only the measured
rounds, which exclude each fragment's first.
"""

import argparse
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import numpy as np

from benchmarks.scale.pool import LearnerPool, SyntheticLearner, announced_version
from benchmarks.scale.processes import Cost, Watch, broker_and_outer, read_cost
from benchmarks.scale.synthetic import contribution, delta, make_manifest, start_run
from isles.proto.client.connection import ClientEvent
from isles.proto.client.protocol import Answered
from isles.proto.messages import Accepted, Error, Offer
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest

FRAGMENTS: Final = 4
VALUES_PER_FRAGMENT: Final = 65_536
JOIN_SECONDS: Final = 120.0
LATE_SECONDS_MAX: Final = 60.0
"""A schedule that is missed by more than this is too fast for this machine."""
MEGABYTE: Final = 1e6


@dataclass
class Metrics:
    """Measurements for one learner count."""

    num_learners: int
    num_contributions: int = 0
    seconds: float = 0.0
    late_seconds: float = 0.0
    """Largest delay of a contribution behind its schedule."""
    accept_seconds: list[float] = field(default_factory=list)
    commit_seconds: list[float] = field(default_factory=list)
    broker: Cost = field(default_factory=Cost)
    outer: Cost = field(default_factory=Cost)
    """CPU time covers the measured rounds, and peak memory the whole process."""


class Schedule:
    """Submits a pool's contributions at a fixed rate and records the latencies."""

    def __init__(self, pool: LearnerPool, manifest: Manifest, arguments: argparse.Namespace, metrics: Metrics) -> None:
        self._pool = pool
        self._arguments = arguments
        self._metrics = metrics
        self._manifest = manifest
        self._codec = arguments.codec
        self._values = np.empty(max(fragment.num_values for fragment in self._manifest.fragments), np.float32)
        self._heads = dict.fromkeys(range(FRAGMENTS), 0)
        self._offered_at: dict[ContributionId, float] = {}
        self._num_accepted: dict[tuple[int, int], int] = {}
        """(fragment, version it is for) -> contributions accepted."""
        self._complete_at: dict[tuple[int, int], float] = {}
        self._is_measuring = False

    def run(self, first: int, last: int, *, is_measuring: bool) -> None:
        """Submit contributions `first` to `last` - 1 of every member, and wait for their commits."""
        self._is_measuring = is_measuring
        pace, members, clock = self._arguments.pace_seconds, self._pool.members, self._pool.clock
        begun = clock.now()
        for index in range(first, last):
            for number, member in enumerate(members):
                due = begun + pace * (index - first + number / len(members))
                self._take(self._wait_until(due))
                self._take(self._wait_for_base(index, due))
                late = clock.now() - due
                if late > LATE_SECONDS_MAX:
                    raise SystemExit(f"{len(members)} learners missed their pace by {late:.0f} s: raise --pace-seconds")
                if is_measuring:
                    self._metrics.late_seconds = max(self._metrics.late_seconds, late)
                self._offer(member, number, index)
        rounds = -(-last // FRAGMENTS)
        waited = "for the last versions"
        self._take(self._pool.poll_until(JOIN_SECONDS, lambda: min(self._heads.values()) >= rounds, waited))
        if is_measuring:
            self._metrics.seconds = clock.now() - begun
            self._metrics.num_contributions = (last - first) * len(members)

    def _wait_until(self, due: float) -> Iterator[tuple[SyntheticLearner, ClientEvent]]:
        while (left := due - self._pool.clock.now()) > 0:
            yield from self._pool.poll(left)

    def _wait_for_base(self, index: int, due: float) -> Iterator[tuple[SyntheticLearner, ClientEvent]]:
        """Wait for the contribution's base version, which is already available unless a process is overloaded."""
        fragment, base = index % FRAGMENTS, index // FRAGMENTS
        seconds = max(1.0, LATE_SECONDS_MAX + due - self._pool.clock.now())
        yield from self._pool.poll_until(seconds, lambda: self._heads[fragment] >= base, f"for version {base}")

    def _offer(self, member: SyntheticLearner, number: int, index: int) -> None:
        fragment, base = index % FRAGMENTS, index // FRAGMENTS
        values = self._values[: self._manifest.fragments[fragment].num_values]
        delta(self._arguments.seed, number, fragment, base, values)
        name = ContributionId(member.name, fragment, member.incarnation, index)
        metadata, payload = contribution(name, base, values, self._codec)
        member.steps += metadata.steps
        member.tokens += metadata.tokens
        self._offered_at[name] = self._pool.clock.now()
        member.connection.ask(Offer(contribution=metadata), payload)

    def _take(self, arrivals: Iterator[tuple[SyntheticLearner, ClientEvent]]) -> None:
        for _, event in arrivals:
            now = self._pool.clock.now()
            if isinstance(event, Answered) and isinstance(event.ask, Offer):
                self._take_answer(event, now)
            elif (announced := announced_version(event)) is not None:
                fragment, version = announced
                self._heads[fragment] = max(self._heads[fragment], version)
                if self._is_measuring and announced in self._complete_at:
                    self._metrics.commit_seconds.append(now - self._complete_at.pop(announced))

    def _take_answer(self, event: Answered, now: float) -> None:
        assert isinstance(event.ask, Offer)
        metadata, reply = event.ask.contribution, event.reply
        if not isinstance(reply, Accepted):
            text = reply.text if isinstance(reply, Error) else type(reply).__name__
            raise SystemExit(f"the broker did not accept contribution {metadata.id}: {text}")
        offered_at = self._offered_at.pop(metadata.id)
        if self._is_measuring:
            self._metrics.accept_seconds.append(now - offered_at)
        key = (metadata.id.fragment, metadata.base_version + 1)
        self._num_accepted[key] = self._num_accepted.get(key, 0) + 1
        if self._num_accepted[key] == len(self._pool.members):
            self._complete_at[key] = now


def measure(arguments: argparse.Namespace, num_learners: int, folder: Path) -> Metrics:
    """Measure one broker and one outer with `num_learners` learners."""
    metrics = Metrics(num_learners)
    with Watch() as watch, broker_and_outer(folder, watch) as address:
        pool = LearnerPool(address, num_learners)
        pool.join(JOIN_SECONDS)
        manifest = make_manifest(FRAGMENTS * VALUES_PER_FRAGMENT, FRAGMENTS)
        start_run(pool, manifest, arguments.seed, num_learners, codec=arguments.codec, merge_rule=arguments.merge_rule)
        schedule = Schedule(pool, manifest, arguments, metrics)
        schedule.run(0, FRAGMENTS, is_measuring=False)
        before = {role: read_cost(watch.pid(role)) for role in ("broker", "outer")}
        schedule.run(FRAGMENTS, FRAGMENTS * (1 + arguments.rounds), is_measuring=True)
        for role, cost in (("broker", metrics.broker), ("outer", metrics.outer)):
            after, earlier = read_cost(watch.pid(role)), before[role]
            if after is None or earlier is None:
                raise SystemExit(f"the {role} has ended in the middle: see its log in {folder}")
            cost.cpu_seconds, cost.peak_bytes = after.cpu_seconds - earlier.cpu_seconds, after.peak_bytes
        pool.close()
    return metrics


def compare_learner_counts(arguments: argparse.Namespace, scratch: Path) -> None:
    """Measure each learner count in turn, and print the table."""
    rows = [measure(arguments, count, scratch / f"learners-{count}") for count in arguments.learners_each]
    print(
        f"\nlearners: {FRAGMENTS} fragments of {VALUES_PER_FRAGMENT} values, each learner submits one every "
        f"{arguments.pace_seconds:g} s, {arguments.rounds} rounds of each fragment"
    )

    def row(name: str, values: list[str]) -> None:
        print(f"{name:<40}" + "".join(f"{value:>11}" for value in values) + growth(values))

    def growth(values: list[str]) -> str:
        first, last = float(values[0]), float(values[-1])
        return f"{last / first:>9.1f}x" if len(values) > 1 and first > 0 else ""

    print(f"{'':<40}" + "".join(f"{one.num_learners:>11}" for one in rows) + f"{'growth':>10}")
    row("contributions per second", [f"{one.num_contributions / one.seconds:.2f}" for one in rows])
    for role in ("broker", "outer"):
        costs = [getattr(one, role) for one in rows]
        pairs = list(zip(rows, costs, strict=True))
        row(f"{role}: CPU, cores", [f"{cost.cpu_seconds / one.seconds:.3f}" for one, cost in pairs])
        row(f"{role}: CPU ms per round", [_per(cost, FRAGMENTS * arguments.rounds) for cost in costs])
        row(f"{role}: CPU ms per contribution", [_per(cost, one.num_contributions) for one, cost in pairs])
        row(f"{role}: peak MB", [f"{cost.peak_bytes / MEGABYTE:.0f}" for cost in costs])
    for name, percent in (("p50", 50), ("p99", 99)):
        row(f"commit latency {name}, ms", [f"{1e3 * np.percentile(one.commit_seconds, percent):.0f}" for one in rows])
    for name, percent in (("p50", 50), ("p99", 99)):
        row(f"accept latency {name}, ms", [f"{1e3 * np.percentile(one.accept_seconds, percent):.0f}" for one in rows])
    row("worst delay of a contribution, ms", [f"{1e3 * one.late_seconds:.0f}" for one in rows])


def _per(cost: Cost, count: int) -> str:
    return f"{1e3 * cost.cpu_seconds / count:.2f}"
