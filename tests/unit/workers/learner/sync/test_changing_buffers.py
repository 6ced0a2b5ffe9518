"""Every buffer stays valid through rounds, with the real learner and outer arithmetic."""

import math

import pytest
import torch
from torch import nn
from torch.nn import functional

from isles.outer.merge.nesterov import FragmentState
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.proto.codec import decode, encode
from isles.proto.codec.buffer_changes import payload_values
from isles.proto.errors import NonFiniteError
from isles.proto.messages import MergeInput, MergeRecord
from isles.proto.run.features import ABSOLUTE_BUFFERS, FIXED_ORDER_SUMS
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import SyncSettings
from isles.workers.learner.comm.delta_encoding import encode_delta
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from isles.workers.learner.tensors.slots import tensor_of
from support.rounds import host_deltas

BUFFERS = 1
FEATURES = (ABSOLUTE_BUFFERS, FIXED_ORDER_SUMS)


class Site:
    """A learner with a BatchNorm, and the buffer `state`."""

    def __init__(self, run, name, first):
        self.run, self.id = run, ContributionId(name, BUFFERS, "ab" * 8, 1)
        self.model = nn.ModuleDict({"norm": nn.BatchNorm1d(2)})
        self.model.register_buffer("state", first.clone())
        tensors = describe(self.model)
        self.manifest = Manifest.build(tensors.specs, tensors.aliases, 1)
        self.flat = FlatModel(tensors, self.manifest)
        self.deltas = host_deltas(self.flat, run.sync)
        self.deltas.use_features(FEATURES, self.manifest)
        self.deltas.advance(BUFFERS, 0, self.flat.gather(BUFFERS), None, None)
        self.payload, self.is_merged = None, False

    @property
    def state(self):
        return self.model.state

    def train(self, change=lambda state: state, steps=3):
        for _ in range(steps):
            self.model.state = change(self.state.clone())
            self.model["norm"](torch.randn(4, 2))
            self.deltas.observe_step()

    def set(self, value):
        self.train()
        self.state.fill_(value)

    def send(self):
        take = SubmitDelta(BUFFERS, self.id, self.deltas.held[BUFFERS].version, 1, 1, 1.0, {}, None)
        self.sent = encode_delta(self.deltas.take(take, "fp32"), self.flat)
        self.payload = self.sent.payload

    def apply(self):
        own = (self.id, self.payload) if self.is_merged else (None, None)
        self.deltas.advance(BUFFERS, self.run.version, torch.tensor(self.run.head.parameters), *own)
        self.deltas.follow(BUFFERS, is_own=self.is_merged)
        self.is_merged = False


class Run:
    def __init__(self, first, **settings):
        self.sync, self.version, self.dtype = SyncSettings(num_fragments=1, **settings), 0, first.dtype
        self.sites = [Site(self, name, first) for name in "abc"]
        self.slices = self.sites[0].manifest.slices(BUFFERS)
        self.backend = NumpyBackend(self.slices, self.sync)
        self.head = FragmentState(self.sites[0].flat.gather(BUFFERS).numpy())

    @property
    def state(self):
        place = self.slices[-1]
        return tensor_of(torch.tensor(self.head.parameters[place.start : place.stop]), place, self.dtype)

    def merge(self, *sites, weights=(1, 1, 1)):
        inputs = [
            MergeInput(
                id=one.id,
                digest="0" * 64,
                base_version=one.sent.contribution.base_version,
                tokens=1,
                steps=1,
                weight=weight,
            )
            for one, weight in zip(sites, weights, strict=False)
        ]
        record = MergeRecord(
            ingredients=inputs, fraction=len(sites) / 3, merge_rule="rda", settings_digest=self.sync.digest
        )
        merge = self.backend.start_merge(record.changed(learning_rate=1.0, features=FEATURES), self.sync)
        for site in sites:
            assert merge.add(site.payload) is None
            site.is_merged = True
        self.made = merge.finish(self.head)
        self.head, self.version = self.made.state, self.version + 1

    def round(self, *sites, **arguments):
        for site in sites or self.sites:
            site.send()
        self.merge(*(sites or self.sites), **arguments)
        for site in self.sites:
            site.apply()


def unit(state):
    return functional.normalize(torch.randn_like(state), dim=-1)


def enqueue(state):
    state[torch.randint(len(state), ())] = torch.randn(())
    return state


WHOLE = {
    "unit vector": (torch.randn(8), unit),
    "unit vector in bfloat16": (torch.randn(8).bfloat16(), unit),
    "unit rows": (torch.randn(5, 8), unit),
    "unit filters": (torch.randn(3, 4, 5), lambda state: unit(state.flatten(1)).view_as(state)),
    "queue": (torch.zeros(16), enqueue),
    "mask of floats": (torch.ones(64), lambda state: 3 - state + torch.randint(2, (64,))),
    "mask of booleans": (torch.ones(64, dtype=torch.bool), lambda _: torch.rand(64) < 0.5),
    "mask of infinities": (torch.full((64,), -math.inf), lambda _: torch.randint(2, (64,)).float().log()),
    "range": (torch.tensor(math.inf), lambda _: torch.randn(())),
    "large integers": (torch.arange(4), lambda _: torch.randint(-(2**62), 2**62, (4,))),
    "complex numbers": (torch.ones(3, dtype=torch.complex64), torch.randn_like),
}


@pytest.mark.parametrize("kind", WHOLE)
def test_what_is_no_statistic_is_taken_whole_from_the_heaviest_learner(kind):
    first, change = WHOLE[kind]
    run = Run(first)
    for _ in range(3):
        for site in run.sites:
            site.train(change)
        wanted = run.sites[1].state.clone()
        run.round(weights=(2, 3, 2))
        for found in (run.state, *(site.state for site in run.sites)):
            torch.testing.assert_close(found, wanted, rtol=0, atol=1e-6)


def test_a_round_that_lacks_learners_keeps_a_unit_vector_whole():
    run = Run(unit(torch.ones(8)))
    run.sites[0].train(unit)
    run.round(run.sites[0])
    assert run.state.norm() == pytest.approx(1)


def test_a_running_statistic_gets_the_mean_even_if_the_sites_oppose():
    run = Run(torch.zeros(4))
    for site, mean in zip(run.sites, (-3.5, 3.5, 6.5), strict=True):
        site.train(lambda state, mean=mean: state.lerp(torch.tensor(mean), 0.5), steps=30)
    run.round()
    assert run.state.tolist() == pytest.approx([6.5 / 3] * 4)


def test_a_statistic_that_begins_to_run_later_is_recognised():
    run = Run(torch.zeros(4))
    for site in run.sites:
        site.train()
    for _ in range(2):
        for number, site in enumerate(run.sites):
            site.train(lambda state, number=number: state.lerp(torch.tensor(number + 0.25), 0.1), steps=60)
        run.round()
    assert run.state.tolist() == pytest.approx([1.25] * 4, abs=0.01)


@pytest.mark.parametrize("first", [torch.tensor(2**40 + 65530), torch.tensor([-4], dtype=torch.int8), torch.zeros(())])
def test_a_counter_takes_the_largest_and_loses_no_later_step(first):
    run = Run(first)
    for site, steps in zip(run.sites, (3, 9, 5), strict=True):
        site.train(lambda state: state + 1, steps)
        site.send()
    run.sites[0].train(lambda state: state + 1, 10)
    run.merge(*run.sites)
    for site in run.sites:
        site.apply()
    assert [(one - first).item() for one in (run.state, *(site.state for site in run.sites))] == [9, 13, 9, 9]


@pytest.mark.parametrize(("first", "value"), [(torch.tensor(0.7), 0.3), (torch.tensor(0), 1), (torch.ones(3), 1e-9)])
def test_a_value_that_all_learners_set_at_different_times_is_reached(first, value):
    run = Run(first)
    early, late, last = run.sites
    early.set(value)
    late.train()
    late.send()  # with the old value
    last.set(value)
    run.round(early)
    run.merge(late)
    for _ in range(2):
        for site in run.sites:
            site.apply()
            site.set(value)
        run.round()
    for found in (run.state, *(site.state for site in run.sites)):
        assert torch.equal(found, torch.full_like(first, value))


def test_a_value_that_is_set_during_a_round_survives_the_learners_own_version():
    run = Run(torch.tensor(0.7))
    site = run.sites[0]
    site.set(0.1)
    site.send()
    site.state.fill_(0.5)
    run.merge(site)
    site.apply()
    assert site.state == 0.5


def test_a_late_contribution_does_not_replace_newer_values():
    run = Run(unit(torch.ones(8)))
    sleeper, other, _ = run.sites
    sleeper.train(unit)
    sleeper.send()
    other.train(unit)
    run.round(other)
    wanted = run.state
    run.merge(sleeper)
    sleeper.apply()
    assert torch.equal(run.state, wanted)
    assert torch.equal(sleeper.state, wanted)


def test_with_bounded_influence_only_a_majority_replaces_a_buffer():
    run = Run(torch.zeros(3, dtype=torch.bool), bounded_influence=True)
    for number, is_taken in enumerate((False, True)):
        for site in run.sites:
            site.train()
        run.sites[number].state.fill_(True)
        run.round()
        assert run.state.tolist() == [is_taken] * 3


@pytest.mark.parametrize(
    ("first", "change", "excess"),
    [
        (unit(torch.ones(8)), unit, lambda state: 1e6 * unit(state)),
        (torch.tensor(0), lambda state: state + 1, lambda state: state + 2**40),
        (torch.ones(64, dtype=torch.bool), lambda _: torch.arange(64) > 1, torch.zeros_like),
    ],
    ids=["unit vector", "counter", "mask"],
)
def test_with_bounded_influence_the_heaviest_learner_cannot_set_values_far_from_the_others(first, change, excess):
    run = Run(first, bounded_influence=True)
    for site, step in zip(run.sites, (excess, change, change), strict=True):
        site.train(step)
    wanted = run.sites[1].state.clone()
    run.round(weights=(3, 2, 2))
    torch.testing.assert_close(run.state, wanted, rtol=0, atol=1e-6)


def test_a_large_constant_is_not_sent_with_the_statistics():
    run = Run(torch.randint(2**62, (1 << 16,)))
    run.sites[0].train()
    run.round(run.sites[0])
    assert max(len(run.sites[0].payload), len(run.made.update)) < run.state.nbytes / 200


def test_a_range_that_has_become_nan_is_not_sent():
    site = Run(torch.tensor(math.inf)).sites[0]
    site.set(math.nan)
    with pytest.raises(NonFiniteError):
        site.send()


@pytest.mark.parametrize("mark", [2, 3, -1.5, 3e38])
def test_a_forged_mark_is_ignored(mark):
    run = Run(torch.arange(3))
    site = run.sites[0]
    site.set(7)
    site.send()
    values = decode(site.payload, num_values=payload_values(run.slices))
    values[-1] = mark
    site.payload = encode("fp32", values)
    assert run.backend.screen(site.sent.contribution, site.payload).norm < 10
    run.merge(site)
    assert run.state.tolist() == [0, 1, 2]
