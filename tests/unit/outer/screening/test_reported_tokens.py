"""Tests for the reported token limit, which must accept honest learners despite outages and clock jumps."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.outer.screening.outliers import (
    DEFAULT_LIMITS,
    INTERVAL_SECONDS_MAX,
    SLACK_SECONDS,
    Candidate,
    detect_round_outliers,
)
from isles.proto.messages import BlobRef, Contribution, LearnerInfo, MergeRecord, VersionInfo
from isles.proto.run.ids import ContributionId

UNIX = 1.7e9
HOUR = 3600.0
YEARS = 50 * 365 * 24 * HOUR
RATE = 1000.0


@dataclass
class Learner:
    """Trains without a pause from joining until leaving."""

    name: str
    rate: float
    joined_at: float
    submitted_at: float
    seen_unix: float
    tokens: int = 0
    is_live: bool = True

    def info(self) -> LearnerInfo:
        return LearnerInfo(
            learner=self.name, region="eu", incarnation="ab" * 8, is_live=self.is_live,
            last_seen_unix=self.seen_unix, tokens=self.tokens,
        )  # fmt: skip


@dataclass
class Simulation:
    """One fragment, its learners, and a broker whose clock may jump."""

    ahead: float = 0.0
    """Seconds that the broker's clock is ahead."""
    now: float = 0.0
    learners: list[Learner] = field(default_factory=list)
    head: VersionInfo = field(init=False)

    def __post_init__(self) -> None:
        self.head = VersionInfo(fragment=0, version=0, parameters_digest="0" * 64, committed_unix=self.unix)

    @property
    def unix(self) -> float:
        return max(0.0, UNIX + self.now + self.ahead)

    def join(self, rate: float = RATE) -> Learner:
        learner = Learner(f"h{len(self.learners)}", rate, self.now, self.now, self.unix)
        self.learners.append(learner)
        return learner

    @property
    def live(self) -> list[Learner]:
        return [learner for learner in self.learners if learner.is_live]

    def wait(self, seconds: float) -> None:
        """Advance time while learners train and no outer runs."""
        self.now += seconds
        for learner in self.live:
            learner.tokens, learner.seen_unix = round(learner.rate * (self.now - learner.joined_at)), self.unix

    def submit(self, learner: Learner, **reported: Any) -> Candidate:
        """Return all of the learner's work since its last contribution."""
        seconds = self.now - learner.submitted_at
        values = {"tokens": round(learner.rate * seconds), "steps": 1 + round(seconds), "seconds": seconds} | reported
        learner.submitted_at = self.now
        name, blob = ContributionId(learner.name, 0, "ab" * 8, 1), BlobRef(digest="0" * 64, size_bytes=1)
        return Candidate(Contribution(id=name, base_version=0, blob=blob, codec="int4", **values), 1.0, 1.0)

    def merge(self, candidates: Sequence[Candidate]) -> list[str]:
        """Commit a version, or return the rejection reasons."""
        decision = detect_round_outliers(candidates, self.head, [one.info() for one in self.learners], DEFAULT_LIMITS)
        if decision.faults:
            return [f"{name.learner}: {fault.text}" for name, fault in decision.faults.items()]
        record = MergeRecord(
            ingredients=(), fraction=1.0, merge_rule="mean", settings_digest="0" * 64, conduct=decision.conduct
        )
        changes = {"version": self.head.version + 1, "recipe": record, "committed_unix": self.unix}
        self.head = self.head.model_copy(update=changes)
        return []


outages = st.one_of(st.floats(0.0, 600.0), st.floats(0.0, 60 * 24 * HOUR))
clock_jumps = st.one_of(
    st.just(lambda outage: 0.0),
    st.floats(-2.0, 2.0).map(lambda step: lambda outage: step),
    st.floats(-24 * HOUR, 24 * HOUR).map(lambda jump: lambda outage: jump),
    st.floats(-SLACK_SECONDS, 2 * SLACK_SECONDS).map(lambda seen: lambda outage: seen - outage),
    st.sampled_from([-YEARS, YEARS]).map(lambda jump: lambda outage: jump),
)
"""Clock jump as a function of an outage's length, including jumps that nearly cancel the outage."""


@pytest.mark.long
@given(
    st.lists(st.floats(RATE / 5, RATE * 5), min_size=1, max_size=5),
    st.lists(st.tuples(outages, clock_jumps, st.integers(0, 31), st.integers(0, 9)), min_size=1, max_size=12),
)
def test_a_clock_jump_during_an_outage_rejects_no_honest_work(
    rates: list[float], schedule: list[tuple[float, Callable[[float], float], int, int]]
) -> None:
    simulation = Simulation()
    for rate in rates:
        simulation.join(rate)
    for outage, set_clock, chosen, gone in schedule:
        simulation.wait(outage / 2)
        if gone < len(simulation.learners) and len(simulation.live) > 1:
            simulation.learners[gone].is_live = False
        simulation.ahead += set_clock(outage)
        simulation.wait(outage / 2)
        together = [one for number, one in enumerate(simulation.live) if chosen >> number & 1] or simulation.live[:1]
        assert simulation.merge([simulation.submit(learner) for learner in together]) == []


@pytest.mark.long
@given(st.lists(st.tuples(outages, st.integers(0, 3), st.integers(0, 63)), min_size=1, max_size=12))
def test_learner_churn_rejects_no_honest_work(
    schedule: list[tuple[float, int, int]],
) -> None:
    simulation = Simulation()
    simulation.join()
    for outage, num_new, chosen in schedule:
        simulation.wait(outage)
        for _ in range(num_new):
            simulation.join()
        simulation.wait(1.0)
        together = [one for number, one in enumerate(simulation.live) if chosen >> number & 1] or simulation.live[:1]
        assert simulation.merge([simulation.submit(learner) for learner in together]) == []


def test_a_departed_learners_future_timestamp_does_not_freeze_time() -> None:
    simulation = Simulation(ahead=12 * HOUR)
    here, gone = simulation.join(), simulation.join()
    simulation.wait(60.0)
    assert simulation.merge([simulation.submit(here), simulation.submit(gone)]) == []
    gone.is_live, simulation.ahead = False, 0.0
    for _ in range(20 * 60):
        simulation.wait(60.0)
        here.tokens = 0  # so that only the clock justifies its tokens
        assert simulation.merge([simulation.submit(here)]) == []


@pytest.mark.parametrize("jumps", [[], [-2.0], [12 * HOUR], [-12 * HOUR], [YEARS], [-YEARS], [YEARS, -YEARS]])
def test_a_clock_jump_admits_no_absurd_token_count(jumps: list[float]) -> None:
    simulation = Simulation()
    honest = [simulation.join() for _ in range(4)]
    overstater = simulation.join()
    for jump in [0.0, *jumps, 0.0]:
        simulation.wait(60.0)
        simulation.ahead += jump
        simulation.wait(60.0)
        assert simulation.merge([simulation.submit(learner) for learner in honest]) == []
    overstater.tokens = 10**15
    possible = (
        DEFAULT_LIMITS.max_token_rate_ratio
        * RATE
        * (simulation.now + SLACK_SECONDS + len(jumps) * INTERVAL_SECONDS_MAX)
    )
    [fault] = simulation.merge([simulation.submit(overstater, tokens=round(1.01 * possible), seconds=1e9)])
    assert fault.startswith(f"{overstater.name}: its ")
    assert "reported tokens bring the worker's total" in fault
