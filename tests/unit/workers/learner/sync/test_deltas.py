"""Rounds give the results of `PendingDelta` on whole vectors. `tests/gpu/test_rounds.py` runs these on a GPU."""

import math
import random
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy

import pytest
import torch

from isles.proto.codec.torch_codec import decode
from isles.proto.errors import NonFiniteError, PayloadError, UnreachableError
from isles.proto.run.decay import unpack_decay
from isles.workers.learner.sync import fragment_lock
from isles.workers.learner.tensors import slots, windows
from isles.workers.learner.tensors.slots import rows_of
from support.rounds import STRIPES, PlainWorker, Worker, make_model

RULES = [
    {"apply_rule": "rebase"},
    {"apply_rule": "hybrid"},
    {"apply_rule": "blend"},
    {"apply_rule": "overwrite"},
    {"apply_rule": "overwrite", "accounting": "published"},
    {"apply_rule": "blend", "accounting": "published"},
]
MIXED = (torch.bfloat16, torch.float32, torch.float16, torch.float64)


@pytest.fixture
def device():
    return "cpu"


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_BLOCKS", 2)
    monkeypatch.setattr(slots, "BATCH_VALUES", 1000)


def act_at_random(host, other, num_actions=120):
    """Do the same to both workers: steps, rounds with any codec, outages, resets, and moves of the anchor."""
    rng, opened, has_own = random.Random(2), {}, set()
    for seed in range(num_actions):
        fragment, action, pair = rng.randrange(2), rng.randrange(10), (host, other)
        codec = rng.choice(["step1.5", "step1.5", "step0.7", "step2", "int8", "fp32"])
        if action < 2:
            for worker in pair:
                worker.train(seed)
        elif action < 4 and fragment not in {*opened, *has_own}:
            expected, found = host.take(fragment, codec), other.encode(other.take(fragment, codec))
            values, own = (decode(one, num_values=len(host.heads[fragment])) for one in (expected, found.payload))
            assert (values - own).norm() <= 0.2 * values.norm() + 1e-3  # rounding moves a few levels
            opened[fragment] = found
        elif action < 7:  # several versions at once follow an outage, and a snapshot a long one
            updates = [host.update(fragment, codec, seed + at) for at in range(rng.choice([1, 1, 1, 2, 5]))]
            own, is_snapshot = opened.pop(fragment, None) if action < 6 else None, rng.random() < 0.1
            has_own |= {fragment} if own else set()
            for worker in pair:
                worker.receive(
                    fragment, updates, own and own.contribution.id, own and own.payload, is_snapshot=is_snapshot
                )
        elif action == 9 and rng.random() < 0.3:
            for worker in pair:
                worker.deltas.reset(fragment)
            has_own.discard(fragment)  # an open contribution may still be merged, and must not be subtracted then
        if action >= 6:
            for worker in pair:
                worker.deltas.follow(fragment, is_own=fragment in has_own)
            has_own.discard(fragment)
            yield fragment
        if rng.random() < 0.1:
            other.has_room = not other.has_room
            other.own.place()


STRIPED = pytest.param({"stripes": STRIPES}, id="stripes")


@pytest.mark.parametrize("rule", [*RULES, STRIPED], ids=lambda rule: "-".join(rule.values()))
def test_any_order_of_events_gives_the_weights_and_deltas_of_the_definition(rule, device):
    host, other = PlainWorker(make_model("cpu"), **rule), Worker(make_model(device), has_room=False, **rule)
    for fragment in act_at_random(host, other):
        torch.testing.assert_close(other.flat.gather(fragment), host.flat.gather(fragment), rtol=0, atol=1e-5)
        torch.testing.assert_close(other.unmerged(fragment), host.unmerged(fragment), rtol=0, atol=1e-5)
        if other.has_room:  # otherwise the checksum of the next contribution shows it
            anchor = torch.cat([state.anchor for state in other.own._states[fragment]])
            assert torch.equal(anchor.cpu(), other.heads[fragment])


@pytest.mark.parametrize("has_room", [True, False])
@pytest.mark.parametrize("rule", [*RULES[:3], STRIPED], ids=lambda rule: rule["apply_rule"])
def test_16_bit_weights_lose_no_update_to_rounding(rule, has_room, device):
    host, other = PlainWorker(make_model("cpu", MIXED), **rule), Worker(make_model(device, MIXED), has_room, **rule)
    for worker in (host, other):
        worker.train()
    for seed in range(6):
        expected, found = host.take(0), other.encode(other.take(0))
        for worker in (host, other):
            worker.receive(0, [host.update(0, seed=seed)], found.contribution.id, expected)
            worker.deltas.follow(0, is_own=True)
    exact = other.flat.gather(0)
    torch.testing.assert_close(exact, host.flat.gather(0), rtol=0, atol=1e-5)
    places, views = other.flat.places(0), other.flat.views(0, exact)
    for parameter, place, values in zip(other.flat.parameters(0), places, views, strict=True):
        torch.testing.assert_close(rows_of(place, parameter.cpu()), values.to(parameter.dtype))


@pytest.mark.parametrize("has_room", [True, False])
def test_weights_that_did_not_train_equal_each_version_bit_for_bit(has_room, device):
    worker = Worker(make_model(device), has_room)
    for seed in range(5):
        worker.receive(0, [worker.update(0, seed=seed)])
        worker.deltas.follow(0, is_own=False)
    assert torch.equal(worker.flat.gather(0), worker.heads[0])
    assert not decode(worker.encode(worker.take(0)).payload, num_values=len(worker.heads[0])).any()


@pytest.mark.parametrize("has_room", [True, False])
def test_one_wrong_bit_in_the_anchor_fails_the_contribution_until_a_reset(has_room, device):
    worker = Worker(make_model(device), has_room)
    worker.own._states[0][-1].anchor.view(torch.int32)[3] ^= 1
    with pytest.raises(PayloadError, match="fragment 0"):
        worker.encode(worker.take(0))
    worker.deltas.reset(0)
    assert worker.encode(worker.take(0)).payload


@pytest.mark.parametrize("codec", ["step1.5", "int8"])
def test_nan_fails_the_contribution(codec, device):
    worker = Worker(make_model(device), has_room=True, num_fragments=1)
    worker.model[3].data[2000] = math.nan
    with pytest.raises(NonFiniteError):
        worker.encode(worker.take(0, codec))


@pytest.mark.parametrize("has_room", [True, False])
def test_a_tensor_with_a_still_row_or_column_reports_no_decay(has_room, device):
    worker = Worker(make_model(device, shapes=[(40, 90)] * 3 + [(50,)] * 2), has_room, num_fragments=1)
    before = [one.detach().clone() for one in worker.model]
    worker.train()
    with torch.no_grad():
        worker.model[0][30] = 0.999 * before[0][30]  # it has taken far less than its decay
        worker.model[1][:, 50] = before[1][:, 50]
        worker.model[2][30] = 0.9 * before[2][30]
        worker.model[3][7] = before[3][7]
    sent = worker.encode(worker.take(0, decay=(-math.log(0.9),) * 5)).contribution
    assert unpack_decay(sent.decay, 5) == pytest.approx([0, 0, 0.1, 0, 0.1], abs=1e-3)


def test_validation_sees_a_version_that_is_not_applied_yet(device):
    worker = Worker(make_model(device), has_room=True)
    worker.receive(0, [worker.update(0)])
    assert worker.deltas.swap_in() == {0: 1, 1: 0}
    assert torch.equal(worker.flat.gather(0), worker.heads[0])


@pytest.mark.parametrize("codec", ["fp32", "int4", "step1", "step2"])
def test_a_contribution_is_subtracted_once_and_only_if_it_is_open(codec, device):
    worker = Worker(make_model(device))
    worker.train()
    before, sent = worker.unmerged(0), worker.encode(worker.take(0, codec))
    for updates in ([worker.update(0)], [], [worker.update(0)]):  # the version again, and one that repeats its row
        worker.receive(0, updates, sent.contribution.id, sent.payload)
        worker.deltas.follow(0, is_own=False)
        torch.testing.assert_close(worker.unmerged(0), before - decode(sent.payload, num_values=len(before)))
    sent = worker.encode(worker.take(0, codec))
    worker.deltas.reset(0)
    worker.receive(0, [worker.update(0)], sent.contribution.id, sent.payload)
    worker.deltas.follow(0, is_own=False)
    assert not worker.unmerged(0).any()


@pytest.mark.parametrize("rule", RULES[:4], ids=lambda rule: rule["apply_rule"])
def test_later_rounds_change_neither_a_snapshot_nor_a_contribution(rule, device):
    worker = Worker(make_model(device), **rule)
    worker.train()
    worker.round(0)
    kept, expected, taken = worker.deltas.snapshots()[0], worker.unmerged(0), worker.take(0, "fp32")
    before = deepcopy(kept)
    for seed in range(2):
        worker.train(seed)
        worker.receive(0, [worker.update(0, seed=seed)])
        worker.deltas.follow(0, is_own=False)
    torch.testing.assert_close((kept.anchor, kept.residual), (before.anchor, before.residual), rtol=0, atol=0)
    assert torch.equal(decode(worker.encode(taken).payload, num_values=len(expected)), expected)


def test_buffers_are_always_rebased(device):
    worker = Worker(torch.nn.BatchNorm1d(7, device=device), num_fragments=1, apply_rule="blend")
    worker.deltas.advance(1, 0, torch.ones(worker.flat.num_values[1]), None, None)
    assert [one.rule for one in worker.deltas.snapshots().values()] == ["blend", "rebase"]


def test_a_held_lock_times_out(monkeypatch, device):
    monkeypatch.setattr(fragment_lock, "WAIT_SECONDS", 0.01)
    deltas = Worker(make_model(device)).deltas
    with (
        deltas._deltas[0]._lock,
        ThreadPoolExecutor(1) as thread,
        pytest.raises(UnreachableError, match=r"fragment 0 within 0\.01 s"),
    ):
        thread.submit(deltas.advance, 0, 1, torch.empty(0), None, None).result()
    deltas.follow(0, is_own=False)
