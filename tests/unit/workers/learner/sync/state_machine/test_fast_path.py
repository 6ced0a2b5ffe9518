"""Skipping boundary processing on idle steps does not change behaviour."""

import random
from typing import Any

import pytest

from isles.proto.messages import Expired, Rejected
from isles.proto.run.ids import ContributionId
from isles.workers.learner.sync.events import (
    Boundary,
    DrainRequested,
    FragmentNonFinite,
    Instruction,
    PayloadEncoded,
    PayloadFailed,
    StepReport,
    StepTimesReported,
    SubmitDelta,
    SyncRequested,
    VersionArrived,
)
from isles.workers.learner.sync.state_machine import SyncStateMachine

NUM_EVENTS = 400


class Pair:
    """Two state machines that get the same events. One of them never takes the fast path."""

    def __init__(self, kit: Any, settings: dict[str, Any]) -> None:
        self.quiet: SyncStateMachine = kit.make_started(num_fragments=3, interval_steps=5, **settings)
        self.thorough: SyncStateMachine = kit.make_started(num_fragments=3, interval_steps=5, **settings)
        self.num_counted = 0

    def handle(self, event: Any) -> list[Instruction]:
        instructions = self.quiet.handle(event, 0.0)
        self.num_counted += self.quiet._num_quiet > 0
        self.thorough._num_quiet = 0
        assert self.thorough.handle(event, 0.0) == instructions
        for one in ("num_steps", "cursor", "tokens_unmerged", "tokens_merged", "interval_steps"):
            assert getattr(self.quiet, one) == getattr(self.thorough, one)
        return instructions

    def compare_states(self) -> None:
        """Compare the fragment states. Call this rarely, because reading them flushes the counted steps."""
        assert self.quiet.fragments == self.thorough.fragments
        assert self.quiet._pending == self.thorough._pending
        assert self.quiet.is_drained == self.thorough.is_drained


def any_event(rng: random.Random, kit: Any, pair: Pair, opened: dict[int, ContributionId]) -> Any:
    """Draw an event that is possible now, usually a step."""
    if rng.random() < 0.7:
        return StepReport(rng.choice((0, 10)), 0.5, {3: rng.randrange(9)})
    fragment = rng.randrange(3)
    version = pair.quiet.versions[fragment] + rng.randrange(2)
    events: list[Any] = [
        Boundary(),
        SyncRequested(fragment, version),
        StepTimesReported(1.0, rng.choice((0.5, 1.0, 2.0))),
    ]
    events.append(FragmentNonFinite(fragment, "not finite"))
    if (named := opened.get(fragment)) is not None:
        states = [kit.row_of(named), kit.row_of(named, "merged", version), kit.row_of(named, "rejected", reason="bad")]
        events += [VersionArrived(fragment, version, row, 100 * version) for row in states]
        events += [PayloadEncoded(named), PayloadEncoded(named, is_zero=True), PayloadFailed(named, "large", False)]
        events += [Expired(id=named, head=version + 1), Rejected(id=named, reason="bad")]
    else:
        events.append(VersionArrived(fragment, version, None, 100 * version))
    return rng.choice(events)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(
    "settings", [{}, {"sync_requests": False}, {"has_dynamic_interval": True}, {"apply_rule": "overwrite"}]
)
def test_the_fast_path_matches_full_processing(kit: Any, settings: dict[str, Any], seed: int) -> None:
    rng, pair = random.Random(seed), Pair(kit, settings)
    opened: dict[int, ContributionId] = {}
    for number in range(NUM_EVENTS):
        for instruction in pair.handle(any_event(rng, kit, pair, opened)):
            if isinstance(instruction, SubmitDelta):
                opened[instruction.fragment] = instruction.id
        if number % 7 == 0:
            pair.compare_states()
    assert pair.num_counted > NUM_EVENTS / 20
    pair.handle(DrainRequested())
    for _ in range(3):
        pair.handle(Boundary())
        pair.handle(StepReport(10, 0.5))
    pair.compare_states()


def test_a_deterministic_run_has_no_fast_path(kit: Any) -> None:
    pair = Pair(kit, {"is_deterministic": True, "quorum": 1})
    for _ in range(4):
        pair.handle(StepReport(10, 0.5))
    assert pair.num_counted == 0
