"""Pending delta arithmetic, in exact fractions and float64."""

from dataclasses import fields
from fractions import Fraction

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Accounting, ApplyRule, SyncSettings
from isles.workers.learner.sync.delta import PendingDelta, Vector

RULES: tuple[ApplyRule, ...] = ("rebase", "overwrite", "blend", "hybrid")
EXACT = st.integers(-1000, 1000).map(Fraction)
EVENTS = st.lists(st.tuples(st.sampled_from(["step", "apply", "apply own", "reset"]), EXACT), max_size=30)
LOOSE_EVENTS = st.lists(
    st.tuples(st.sampled_from(["step", "advance", "advance own", "follow", "follow own", "reset"]), EXACT), max_size=30
)


class Exact:
    """A vector of one exact value."""

    def __init__(self, value: Fraction) -> None:
        self.value = value

    def __add__(self, other: Exact) -> Exact:
        return Exact(self.value + other.value)

    def __sub__(self, other: Exact) -> Exact:
        return Exact(self.value - other.value)

    def __mul__(self, factor: float) -> Exact:
        return Exact(self.value * Fraction(factor))


def apply[V: Vector](pending: PendingDelta[V], version: int, newer: V, merged: V | None, theta: V) -> V:
    pending.advance(version, newer, merged)
    return pending.follow(theta, is_own=merged is not None)


def reference_theta(rule: ApplyRule, theta: Fraction, theta_w: Fraction, unmerged: Fraction, is_own: bool) -> Fraction:
    """Return the live parameters after a version, by the rules' definitions. `unmerged` is U after subtraction."""
    if rule == "overwrite":
        return theta_w
    if rule == "blend" or (rule == "hybrid" and is_own):
        return theta / 2 + theta_w / 2
    return theta_w - unmerged


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
@given(events=EVENTS)
def test_exact_accounting_keeps_all_unmerged_work(rule: ApplyRule, events: list[tuple[str, Fraction]]) -> None:
    theta, pending = Exact(Fraction(0)), PendingDelta(Exact(Fraction(0)), rule=rule)
    unmerged = Fraction(0)
    for version, (event, value) in enumerate(events, 1):
        if event == "step":
            theta = theta - Exact(value)
            unmerged += value
        elif event == "reset":
            pending.advance(version, Exact(value))
            theta = pending.reset()
            unmerged = Fraction(0)
            assert theta.value == value
        else:
            merged = Exact(pending.contribution(theta).value // 2) if event == "apply own" else None
            unmerged -= merged.value if merged else 0
            expected = reference_theta(rule, theta.value, value, unmerged, merged is not None)
            theta = apply(pending, version, Exact(value), merged, theta)
            assert theta.value == expected
            assert (pending.version, pending.anchor.value) == (version, value)
        assert pending.contribution(theta).value == unmerged


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
@given(events=LOOSE_EVENTS)
def test_parameters_may_follow_versions_later(rule: ApplyRule, events: list[tuple[str, Fraction]]) -> None:
    theta, pending = Exact(Fraction(0)), PendingDelta(Exact(Fraction(0)), rule=rule)
    unmerged = Fraction(0)
    for version, (event, value) in enumerate(events, 1):
        if event == "step":
            theta = theta - Exact(value)
            unmerged += value
        elif event == "reset":
            theta, unmerged = pending.reset(), Fraction(0)
            assert theta is pending.anchor
        elif event.startswith("advance"):
            merged = Exact(pending.contribution(theta).value // 2) if event == "advance own" else None
            unmerged -= merged.value if merged else 0
            pending.advance(version, Exact(value), merged)
        else:
            is_own = event == "follow own"
            expected = reference_theta(rule, theta.value, pending.anchor.value, unmerged, is_own)
            theta = pending.follow(theta, is_own=is_own)
            assert theta.value == expected
        assert pending.contribution(theta).value == unmerged


@given(events=EVENTS)
def test_rebase_never_leaves_a_residual(events: list[tuple[str, Fraction]]) -> None:
    theta, pending = Exact(Fraction(0)), PendingDelta(Exact(Fraction(0)))
    for version, (event, value) in enumerate(events, 1):
        if event == "step":
            theta = theta + Exact(value)
        elif event.startswith("apply"):
            merged = Exact(Fraction(1)) if event == "apply own" else None
            theta = apply(pending, version, Exact(value), merged, theta)
        assert pending.residual is None


def test_hybrid_blends_own_versions_and_rebases_on_others() -> None:
    pending = PendingDelta(Exact(Fraction(0)), rule="hybrid")
    assert apply(pending, 1, Exact(Fraction(1)), None, Exact(Fraction(9))).value == 9 + 1
    assert apply(pending, 2, Exact(Fraction(2)), Exact(Fraction(1)), Exact(Fraction(9))).value == Fraction(9 + 2, 2)


@pytest.mark.parametrize("rule", RULES)
def test_published_accounting_has_no_residual(rule: ApplyRule) -> None:
    pending = PendingDelta(Exact(Fraction(0)), rule=rule, accounting="published")
    theta = Exact(Fraction(-8))
    theta = apply(pending, 1, Exact(Fraction(4)), Exact(Fraction(6)), theta)
    assert pending.residual is None
    kept = {"rebase": Fraction(2), "overwrite": Fraction(0), "blend": Fraction(6), "hybrid": Fraction(6)}
    assert pending.contribution(theta).value == kept[rule]


def test_an_open_contribution_is_subtracted_once_and_never_after_a_reset() -> None:
    pending, own = PendingDelta(Exact(Fraction(0))), ContributionId("us-0", 0, "aaaaaaaa", 1)
    pending.open = own
    pending.advance(1, Exact(Fraction(4)))
    assert pending.open == own
    pending.advance(2, Exact(Fraction(5)), Exact(Fraction(1)))
    assert pending.open is None
    pending.open = own
    pending.reset()
    assert pending.open is None


@pytest.mark.long
@pytest.mark.parametrize("before", RULES)
@pytest.mark.parametrize("after", RULES)
@given(numbers=st.lists(EXACT, min_size=5, max_size=5))
def test_a_change_of_rule_keeps_unmerged_work(before: ApplyRule, after: ApplyRule, numbers: list[Fraction]) -> None:
    start, first, stepped, second, own = map(Exact, numbers)
    pending = PendingDelta.under(SyncSettings(apply_rule=before), start)
    theta = apply(pending, 1, first, None, stepped)
    unmerged = pending.contribution(theta)
    resumed = PendingDelta.under(SyncSettings(apply_rule=after), pending.anchor, pending.residual)
    assert resumed.contribution(theta).value == unmerged.value
    theta = apply(resumed, 2, second, own, theta)
    assert resumed.contribution(theta).value == (unmerged - own).value


def test_a_snapshot_is_complete_and_independent() -> None:
    open_one = ContributionId("us-0", 0, "0" * 16, 1)
    pending = PendingDelta(
        Exact(Fraction(7)), Exact(Fraction(2)), "hybrid", 0.25, "published", 3, open_one, *[Exact(Fraction(1))] * 2
    )
    assert all(getattr(pending, one.name) != one.default for one in fields(pending))
    snapshot = pending.snapshot()
    assert snapshot == pending
    pending.advance(4, Exact(Fraction(9)))
    assert snapshot.contribution(Exact(Fraction(0))).value == 9
    assert (snapshot.version, snapshot.open) == (3, open_one)


@pytest.mark.parametrize("accounting", ["exact", "published"])
@pytest.mark.parametrize("rule", RULES)
def test_float32_matches_a_float64_reference(rule: ApplyRule, accounting: Accounting) -> None:
    sync = SyncSettings(apply_rule=rule, accounting=accounting, blend_alpha=0.25)
    generator = torch.Generator().manual_seed(5)

    def draw(scale: float) -> torch.Tensor:
        return torch.randn(257, generator=generator) * scale

    start = draw(1.0)
    single, double = PendingDelta.under(sync, start), PendingDelta.under(sync, start.double())
    theta, theta_double = start.clone(), start.double()
    for index in range(40):
        work = draw(0.01)
        theta, theta_double = theta - work, theta_double - work.double()
        if index % 3 == 2:
            theta_w = double.anchor - draw(0.01).double()
            decoded = (double.contribution(theta_double) * 0.9).float() if index % 2 else None
            wide = None if decoded is None else decoded.double()
            theta = apply(single, index, theta_w.float(), decoded, theta)
            theta_double = apply(double, index, theta_w, wide, theta_double)
    assert theta.dtype == torch.float32
    torch.testing.assert_close(theta.double(), theta_double, atol=2e-6, rtol=0)
    torch.testing.assert_close(
        single.contribution(theta).double(), double.contribution(theta_double), atol=4e-6, rtol=0
    )
