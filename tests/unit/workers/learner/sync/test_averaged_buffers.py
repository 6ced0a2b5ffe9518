"""Averaged buffers stay within the values that learners held, with the real learner and outer arithmetic."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from isles.outer.merge.nesterov import FragmentState, make_version
from isles.proto.codec import decode
from isles.proto.messages import MergeInput, MergeRecord
from isles.proto.run.features import ABSOLUTE_BUFFERS, FIXED_ORDER_SUMS
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.delta_encoding import encode_delta
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from support.rounds import host_deltas

SYNC = SyncSettings(num_fragments=1)
BUFFERS = 1


class Site:
    """A learner whose buffer fragment is (counter, mean, variance). The mean never changes."""

    def __init__(self, run, name, dtype):
        self.run, self.id = run, ContributionId(name, BUFFERS, "ab" * 8, 1)
        self.model = nn.BatchNorm1d(1).to(dtype)
        self.model.running_mean.fill_(0.8125)
        tensors = describe(self.model)
        self.manifest = Manifest.build(tensors.specs, tensors.aliases, 1)
        self.flat = FlatModel(tensors, self.manifest)
        self.payload, self.is_merged = None, False
        self.open(self.flat.gather(BUFFERS), None, version=0, own=None)

    @property
    def variance(self):
        return self.model.running_var.item()

    def open(self, *vectors, **fields):
        self.deltas = host_deltas(self.flat, SYNC)
        self.deltas.use_features(self.run.features, self.manifest)
        self.deltas.restore(BUFFERS, *vectors, **fields)

    def train(self, variance):
        self.model.running_var.fill_(variance)
        self.model.num_batches_tracked += 1
        self.run.held.append(self.variance)

    def send(self):
        if self.payload is None:
            take = SubmitDelta(BUFFERS, self.id, self.deltas.held[BUFFERS].version, 1, 1, 1.0, {}, None)
            encoded = encode_delta(self.deltas.take(take, "fp32"), self.flat)
            self.payload = encoded and encoded.payload

    def receive(self):
        own = (self.id, self.payload) if self.is_merged else (None, None)
        self.deltas.advance(BUFFERS, self.run.version, torch.tensor(self.run.state.parameters), *own)
        if self.is_merged:
            self.payload, self.is_merged = None, False

    def apply(self):
        self.receive()
        self.deltas.follow(BUFFERS, is_own=False)

    def restart(self):
        saved = self.deltas.snapshots()[BUFFERS]
        self.open(saved.anchor, saved.residual, version=saved.version, own=saved.open)

    def reset(self):
        self.deltas.reset(BUFFERS)

    def sync(self):
        self.send()
        self.run.merge()
        self.apply()


class Run:
    def __init__(self, dtype=torch.float32, features=(FIXED_ORDER_SUMS, ABSOLUTE_BUFFERS)):
        self.features, self.held, self.version = features, [1.0], 0
        self.sites = [Site(self, name, dtype) for name in "abc"]
        self.state = FragmentState(self.sites[0].flat.gather(BUFFERS).numpy())

    def merge(self, fraction=1.0, weights=(1, 1, 1), clips=(1, 1, 1)):
        sites = [site for site in self.sites if site.payload and not site.is_merged]
        if not sites:
            return
        inputs = [
            MergeInput(id=site.id, digest="0" * 64, base_version=0, tokens=1, steps=1, weight=weight, clip=clip)
            for site, weight, clip in zip(sites, weights, clips, strict=False)
        ]
        record = MergeRecord(ingredients=inputs, fraction=fraction, merge_rule="rda", settings_digest=SYNC.digest)
        record = record.changed(learning_rate=1.0, features=self.features)
        deltas = [decode(site.payload, num_values=3) for site in sites]
        self.state = make_version(self.state, deltas, record, SYNC, sites[0].manifest.slices(BUFFERS)).state
        self.version += 1
        for site in sites:
            site.is_merged = True

    def check(self):
        live = [(site.model.running_mean.item(), site.variance) for site in self.sites]
        for mean, variance in [self.state.parameters[1:].tolist(), *live]:
            assert mean == 0.8125
            assert min(self.held) <= variance <= max(self.held)


@pytest.mark.long
@settings(max_examples=100, deadline=None)
@given(st.sampled_from([torch.float32, torch.bfloat16, torch.float16]), st.randoms(use_true_random=True))
def test_values_stay_in_range_under_any_schedule(dtype, random):
    run = Run(dtype)
    variances = [random.uniform(0.1, 1) * random.choice([0, 1e-9, 1e-4, 1, 1e4]) for _ in range(2)]
    speeds = [random.choice([1, 10]) for _ in run.sites]

    def share():
        return random.choice([1.0, random.random()])

    for _ in range(100):
        [site] = random.choices(run.sites, speeds)
        if random.random() < 0.5:
            site.train(random.choice(variances))
        random.choice([site.send, site.send, site.receive, site.apply, site.apply, site.restart, site.reset])()
        if random.random() < 0.3:
            run.merge(share(), [random.randrange(4) for _ in range(3)], [share() for _ in range(3)])
        run.check()


@pytest.mark.parametrize(("features", "expected"), [((FIXED_ORDER_SUMS, ABSOLUTE_BUFFERS), 0.3), ((), -0.6)])
def test_a_paused_learner_adopts_current_statistics_in_new_runs_only(features, expected):
    run = Run(features=features)
    busy, paused, _ = run.sites
    paused.train(0.1)
    for _ in range(8):
        busy.train(0.3)
        busy.sync()
    paused.apply()
    paused.sync()
    assert [paused.variance, run.state.parameters[2]] == pytest.approx([expected] * 2, abs=0.002)


def test_a_round_takes_the_weighted_and_clipped_mean_and_the_largest_count():
    run = Run()
    run.sites[0].train(7)
    for site, variance in zip(run.sites, (3, 5, 17), strict=True):
        site.train(variance)
        site.send()
    run.merge(weights=(2, 1, 1), clips=(1, 1, 0.5))
    assert run.state.parameters.tolist() == pytest.approx([2, 0.8125, 1 + 2 / 2 + 4 / 4 + 16 / 8])


def test_a_single_learner_keeps_updates_made_in_flight():
    site = Run().sites[0]
    site.train(0.5)
    site.send()
    site.train(0.25)
    site.sync()
    assert (site.variance, site.model.num_batches_tracked) == (0.25, 2)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_an_idle_learner_ends_at_the_version_with_nothing_to_send(dtype):
    run = Run(dtype)
    first, second, _ = run.sites
    first.train(0.25)
    first.sync()
    second.train(4)
    second.send()
    second.apply()
    run.merge(fraction=1 - 2**-10)
    second.apply()
    second.send()
    assert second.flat.gather(BUFFERS).tolist() == run.state.parameters.tolist()
    assert second.payload is None


@pytest.mark.parametrize(("model", "features"), [(nn.Linear(1, 1), ()), (nn.BatchNorm1d(1), ("absolute-buffers",))])
def test_a_new_run_uses_absolute_buffers_only_if_it_has_some(model, features):
    manifest = Manifest.build(describe(model).specs, {}, 1)
    record = NewRun("run", SYNC, Budget(rounds=1)).record(manifest)
    assert record.features == ("auto-outer-step", "auto-grace", "step-scaling", *features)
