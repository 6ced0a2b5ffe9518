"""Tests for the reported token limit, which must accept honest learners despite outages and clock jumps."""

from __future__ import annotations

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
from isles.proto.ids import ContributionId
from isles.proto.messages import BlobRef, Contribution, LearnerInfo, MergeRecord, VersionInfo

UNIX = 1.7e9
HOUR = 3600.0
YEARS = 50 * 365 * 24 * HOUR
RATE = 1000.0


@dataclass
class Learner:
    """Works without a pause from the moment it joins until it is gone."""

    name: str
    rate: float
    joined_at: float
    handed_in_at: float
    seen_unix: float
    tokens: int = 0
    is_live: bool = True

    def info(self) -> LearnerInfo:
        return LearnerInfo(
            learner=self.name, region="eu", incarnation="ab" * 8, is_live=self.is_live,
            last_seen_unix=self.seen_unix, tokens=self.tokens,
        )  # fmt: skip


@dataclass
class World:
    """One fragment, the learners, and a broker whose clock may be set."""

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
        """Without an outer; all go on."""
        self.now += seconds
        for learner in self.live:
            learner.tokens, learner.seen_unix = round(learner.rate * (self.now - learner.joined_at)), self.unix

    def hand_in(self, learner: Learner, **claims: Any) -> Candidate:
        """All that it did since the last time."""
        seconds = self.now - learner.handed_in_at
        values = {"tokens": round(learner.rate * seconds), "steps": 1 + round(seconds), "seconds": seconds} | claims
        learner.handed_in_at = self.now
        name, blob = ContributionId(learner.name, 0, "ab" * 8, 1), BlobRef(digest="0" * 64, size_bytes=1)
        return Candidate(Contribution(id=name, base_version=0, blob=blob, codec="int4", **values), 1.0, 1.0)

    def merge(self, candidates: Sequence[Candidate]) -> list[str]:
        """Makes a version, or says what is wrong with some."""
        judgement = detect_round_outliers(candidates, self.head, [one.info() for one in self.learners], DEFAULT_LIMITS)
        if judgement.faults:
            return [f"{name.learner}: {fault.text}" for name, fault in judgement.faults.items()]
        recipe = MergeRecord(
            ingredients=(), fraction=1.0, merge_rule="mean", settings_digest="0" * 64, conduct=judgement.conduct
        )
        changes = {"version": self.head.version + 1, "recipe": recipe, "committed_unix": self.unix}
        self.head = self.head.model_copy(update=changes)
        return []


outages = st.one_of(st.floats(0.0, 600.0), st.floats(0.0, 60 * 24 * HOUR))
settings_of_the_clock = st.one_of(
    st.just(lambda outage: 0.0),
    st.floats(-2.0, 2.0).map(lambda step: lambda outage: step),
    st.floats(-24 * HOUR, 24 * HOUR).map(lambda jump: lambda outage: jump),
    st.floats(-SLACK_SECONDS, 2 * SLACK_SECONDS).map(lambda seen: lambda outage: seen - outage),
    st.sampled_from([-YEARS, YEARS]).map(lambda jump: lambda outage: jump),
)
"""How far the clock is set during an outage of some length: also so far that hardly any time seems to have passed."""


@given(
    st.lists(st.floats(RATE / 5, RATE * 5), min_size=1, max_size=5),
    st.lists(st.tuples(outages, settings_of_the_clock, st.integers(0, 31), st.integers(0, 9)), min_size=1, max_size=12),
)
def test_no_clock_that_is_set_while_there_is_no_outer_makes_honest_work_impossible(
    rates: list[float], schedule: list[tuple[float, Callable[[float], float], int, int]]
) -> None:
    world = World()
    for rate in rates:
        world.join(rate)
    for outage, set_clock, chosen, gone in schedule:
        world.wait(outage / 2)
        if gone < len(world.learners) and len(world.live) > 1:
            world.learners[gone].is_live = False
        world.ahead += set_clock(outage)
        world.wait(outage / 2)
        together = [one for number, one in enumerate(world.live) if chosen >> number & 1] or world.live[:1]
        assert world.merge([world.hand_in(learner) for learner in together]) == []


@given(st.lists(st.tuples(outages, st.integers(0, 3), st.integers(0, 63)), min_size=1, max_size=12))
def test_whoever_comes_and_goes_nobody_is_short_of_time_by_a_steady_clock(
    schedule: list[tuple[float, int, int]],
) -> None:
    world = World()
    world.join()
    for outage, num_new, chosen in schedule:
        world.wait(outage)
        for _ in range(num_new):
            world.join()
        world.wait(1.0)
        together = [one for number, one in enumerate(world.live) if chosen >> number & 1] or world.live[:1]
        assert world.merge([world.hand_in(learner) for learner in together]) == []


def test_a_clock_that_was_ahead_while_somebody_was_there_who_is_gone_stops_no_time() -> None:
    world = World(ahead=12 * HOUR)
    here, gone = world.join(), world.join()
    world.wait(60.0)
    assert world.merge([world.hand_in(here), world.hand_in(gone)]) == []
    gone.is_live, world.ahead = False, 0.0
    for _ in range(20 * 60):
        world.wait(60.0)
        here.tokens = 0  # so that only the clock speaks for it
        assert world.merge([world.hand_in(here)]) == []


@pytest.mark.parametrize("jumps", [[], [-2.0], [12 * HOUR], [-12 * HOUR], [YEARS], [-YEARS], [YEARS, -YEARS]])
def test_a_clock_that_was_set_makes_no_room_for_absurd_claims(jumps: list[float]) -> None:
    world = World()
    honest = [world.join() for _ in range(4)]
    liar = world.join()
    for jump in [0.0, *jumps, 0.0]:
        world.wait(60.0)
        world.ahead += jump
        world.wait(60.0)
        assert world.merge([world.hand_in(learner) for learner in honest]) == []
    liar.tokens = 10**15
    possible = DEFAULT_LIMITS.claim_factor * RATE * (world.now + SLACK_SECONDS + len(jumps) * INTERVAL_SECONDS_MAX)
    [fault] = world.merge([world.hand_in(liar, tokens=round(1.01 * possible), seconds=1e9)])
    assert fault.startswith(f"{liar.name}: its ")
    assert "reported tokens bring the learner's total" in fault
