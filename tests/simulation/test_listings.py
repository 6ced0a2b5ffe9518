"""Test that a broker's listings can omit past learners, using the production membership and round logic."""

import random
from collections.abc import Collection

import pytest

from isles.brokers.core.membership import Membership
from isles.brokers.store.sqlite.index import IN_MEMORY, SqliteIndex
from isles.outer.rounds import events
from isles.outer.rounds.state_machine import RoundStateMachine
from isles.proto.messages import (
    BlobRef,
    Contribution,
    LearnerInfo,
    LearnerStats,
    Listing,
    MergeRecord,
    Progress,
    ScreeningStats,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Budget, SyncSettings
from isles.proto.runtime.digests import digest_of

pytestmark = pytest.mark.long

INCARNATION = "ab" * 8
UNIX = 1_700_000_000.0


class LearnerChurn:
    """Learners that join, work, drain, leave and go silent at random."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.now = rng, 0.0
        self.membership = Membership(SqliteIndex(IN_MEMORY), lease_seconds=5.0, num_shards=4, now=0.0)
        self.names = [f"l{number}" for number in range(rng.randint(1, 12))]
        self.num_trainers = rng.choice((0, 1, len(self.names)))
        """The first `num_trainers` learners never drain."""

    def step(self) -> None:
        self.now += self.rng.choice((0.0, 0.1, 1.0))
        name = self.rng.choice(self.names)
        if self.membership.holder(name) is None:
            self.membership.join(name, INCARNATION, "eu", self.now, UNIX + self.now)
            return
        match self.rng.randrange(8):
            case 0:
                self.membership.leave(name)
            case 1:
                self.membership.expire(self.now)
            case _:
                is_draining = name not in self.names[: self.num_trainers] and self.rng.random() < 0.7
                steps = int(self.now * 10)
                fields = {"steps": steps, "tokens": steps * 100, "step_seconds": self.rng.choice((0.0, 0.1, 0.3))}
                self.membership.hear(name, self.now, UNIX + self.now)
                self.membership.progress(name, Progress(is_draining=is_draining, **fields), self.now)


def contribution(learner: str, rng: random.Random) -> Contribution:
    return Contribution(
        id=ContributionId(learner, 0, INCARNATION, 1),
        base_version=1,
        blob=BlobRef(digest=digest_of(learner.encode()), size_bytes=100),
        codec="int4",
        tokens=rng.choice((100, 1000, 100_000)),
        steps=10,
        seconds=rng.choice((0.0, 1.0)),
    )


def head(names: Collection[str]) -> VersionInfo:
    learner_stats = tuple(
        LearnerStats(learner=name, version=1, norm=1.0, steps=10, weight=1e4, rate=1e3) for name in sorted(names)
    )
    screening = ScreeningStats(habits=learner_stats, usual_tokens=1000.0, seen_unix=UNIX - 1.0)
    record = MergeRecord(ingredients=(), fraction=0.5, merge_rule="mean", settings_digest="2" * 64, conduct=screening)
    return VersionInfo(fragment=0, version=1, parameters_digest="0" * 64, recipe=record)


def decisions(rounds: RoundStateMachine, listing: Listing, now: float) -> list[events.Instruction]:
    """Return an outer's instructions for a listing, until it merges or has nothing to wait for."""
    out = rounds.handle(events.LeaseGranted(1), now)
    out += rounds.handle(events.Listed(listing), now)
    for pending in listing.pending:
        out += rounds.handle(events.PayloadScreened(pending.id, norm=1.0), now)
    for tenth in range(30):
        out += rounds.handle(events.TimerFired(), now + tenth / 10)
    return out


@pytest.mark.parametrize("first_seed", range(0, 40, 10))
def test_shortened_listing_gives_the_same_decisions(first_seed: int) -> None:
    num_left_out = num_merged = 0
    for seed in range(first_seed, first_seed + 10):
        rng = random.Random(seed)
        churn = LearnerChurn(rng)
        sync = SyncSettings(quorum=rng.randint(1, 6), grace_max_seconds=0.5)
        num_required = rng.choice((0, 0, 1, 3, 6))
        for _ in range(40):
            for _ in range(5):
                churn.step()
            all_infos: tuple[LearnerInfo, ...] = churn.membership.infos()
            contributors = [info.learner for info in all_infos if rng.random() < 0.3]
            listed = churn.membership.infos_for_round(contributors)
            pending = tuple(contribution(name, rng) for name in sorted(contributors))
            listing = Listing(
                head=head(churn.names[::2]), pending=pending, learners=all_infos, budget=Budget(rounds=100)
            )
            whole, short = (
                decisions(RoundStateMachine(0, sync, Budget(rounds=100), num_required=num_required), one, churn.now)
                for one in (listing, listing.changed(learners=listed))
            )
            assert short == whole, f"seed {seed}"
            num_left_out += len(all_infos) - len(listed)
            num_merged += any(isinstance(instruction, events.Merge) for instruction in whole)
    assert num_left_out > 100
    assert num_merged > 100
