"""Matrices get factors unless the script masks their values. `tests/gpu/test_directions.py` runs these on a GPU."""

import math

import numpy as np
import pytest
import torch

from isles.outer.merge.whitening.adaptive import whiten_adaptively
from isles.proto.codec.factors import read_factors
from isles.proto.codec.torch_codec import decode, encode
from isles.proto.codec.torch_factors import choose_rank
from isles.proto.run.manifest import TensorSlice
from isles.workers.learner.sync import directions
from isles.workers.learner.sync.part_deltas import PartDeltas
from isles.workers.learner.tensors import windows
from support.rounds import Worker, make_model

SHAPE = (384, 64)
PATHS = pytest.mark.parametrize("has_room", [True, False], ids=["with room", "streamed"])


@pytest.fixture
def device():
    return "cpu"


class Table:
    """A worker with one matrix, nine tenths of whose steps lie in one direction. It is its own outer."""

    def __init__(self, device, has_room=True, dtype=torch.float32, decay=0.0):
        self.worker = Worker(make_model(device, [dtype], [(7,), SHAPE]), has_room, num_fragments=1)
        self.weight, self.decay = self.worker.model[1].data, decay
        self.source = torch.Generator().manual_seed(0)
        self.dominant = 3 * self.draw(SHAPE[0], 1) * self.draw(1, SHAPE[1])

    def draw(self, *shape):
        return torch.randn(shape, generator=self.source)

    def round(self, mask=1.0, codec="step1.5", after_step=None):
        """Return the delta, what arrives of it, and its payload."""
        step = (self.dominant + self.draw(*SHAPE)) * mask / 8
        self.weight.mul_(1 - self.decay).add_(step.to(self.weight))
        if after_step:
            after_step(self.weight)
        delta = self.worker.unmerged(0)
        taken = self.worker.take(0, codec, decay=(-math.log1p(-self.decay),) * 2)
        payload = self.worker.encode(taken).payload
        sent = decode(payload, num_values=len(delta))
        update = encode("step1.5", -sent)
        self.worker.receive(0, [update], taken.take.id, payload)
        self.worker.deltas.follow(0, is_own=True)
        torch.testing.assert_close(self.worker.unmerged(0), delta - sent, rtol=0, atol=1e-4)
        return delta[7:].view(SHAPE), sent[7:].view(SHAPE), payload

    def has_factors(self, *arguments, **options):
        return bool(read_factors(self.round(*arguments, **options)[2], 7 + math.prod(SHAPE))[0])


@PATHS
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_table_arrives_with_a_third_of_the_error_in_about_as_many_bytes(has_room, dtype, device, monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_BLOCKS", 13)  # it cuts a row
    table = Table(device, has_room, dtype)
    delta, sent, payload = [table.round() for _ in range(6)][-1]
    plain = decode(encode("step1.5", delta.flatten()), num_values=delta.numel()).view(SHAPE)
    assert (sent - delta).square().sum() < (plain - delta).square().sum() / 3
    assert len(payload) < 1.1 * len(encode("step1.5", table.draw(delta.numel())))
    assert (sent == 0).float().mean() < 0.15 < 0.5 < (plain == 0).float().mean()


@PATHS
def test_the_finest_codec_gets_none_and_a_coarser_one_gets_them_again(has_room, device):
    table = Table(device, has_room)
    codecs = ["step1.5", "step1.5", "step0.5", "int8", "step0.7", "step0.7"]
    assert [table.has_factors(codec=codec) for codec in codecs] == [False, True, False, False, False, True]


def single_value():
    mask = torch.ones(SHAPE)
    mask[100, 33] = 0  # not on the grid
    return mask


MASKS = {
    "2:4": (torch.arange(SHAPE[1]) % 4 > 1).expand(SHAPE).roll(1, 1) ^ (torch.arange(SHAPE[0]) % 2 > 0)[:, None],
    "triangle": torch.ones(SHAPE).tril(),
    "one value": single_value(),
    "rows": (torch.arange(SHAPE[0]) >= 100)[:, None].expand(SHAPE),
    "columns": (torch.arange(SHAPE[1]) >= 5).expand(SHAPE),
}


@PATHS
@pytest.mark.parametrize("name", MASKS)
def test_a_masked_value_is_always_sent_as_zero(name, has_room, device):
    table, mask = Table(device, has_room), MASKS[name]
    before = table.weight.clone().cpu()
    for _ in range(7):
        assert not table.round(mask)[1][mask == 0].any()
    assert torch.equal(table.weight.cpu()[mask == 0], before[mask == 0])
    assert table.has_factors(mask) == (name == "rows")  # as the unused tokens of a table


@PATHS
@pytest.mark.parametrize("decay", [0.0, 0.01])
def test_a_mask_is_found_despite_decay_and_later_in_the_run(decay, has_room, device):
    table, mask = Table(device, has_room, decay=decay), MASKS["triangle"]
    assert not any(table.has_factors(mask) for _ in range(6))
    assert [table.has_factors() for _ in range(4)][-1]
    assert not any([table.has_factors(mask) for _ in range(8)][4:])


@PATHS
def test_pruning_later_in_the_run_is_found(has_room, device):
    table, mask = Table(device, has_room), MASKS["2:4"].to(device)
    assert [table.has_factors() for _ in range(2)][-1]
    assert not any([table.has_factors(after_step=lambda weight: weight.mul_(mask)) for _ in range(8)][5:])


@PATHS
def test_a_reset_does_not_look_like_training(has_room, device):
    table, mask = Table(device, has_room, decay=0.01), MASKS["triangle"]
    for _ in range(3):
        table.round(mask)
    table.worker.deltas.reset(0)
    assert not any(table.has_factors(mask) for _ in range(3))


@PATHS
def test_a_round_may_be_made_in_inference_mode(has_room, device):
    table = Table(device, has_room)
    with torch.inference_mode():
        taken = table.worker.take(0)
    table.worker.encode(taken)
    table.worker.receive(0, [table.worker.update(0)])
    table.worker.deltas.follow(0, is_own=False)
    assert table.has_factors()


def test_the_outer_goes_on_whitening_a_table_through_a_coarse_codec(monkeypatch):
    def share_of_leading_direction():
        table, momentum = Table("cpu"), torch.zeros(SHAPE)
        place = TensorSlice("table", 0, math.prod(SHAPE), SHAPE)
        lasting = table.draw(*SHAPE)
        for _ in range(8):
            table.dominant = 6 * table.draw(SHAPE[0], 1) * table.draw(1, SHAPE[1]) + lasting
            gradient = table.round()[1].clone()
            whiten_adaptively(gradient.view(-1).numpy(), [place], momentum.view(-1).numpy(), {0: 1.0})
            momentum = 0.55 * momentum + gradient
        squares = torch.linalg.svdvals(gradient).square()
        return squares[0] / squares.sum()

    assert share_of_leading_direction() < 0.05
    monkeypatch.setattr(directions, "FINE_STEP", 2.0)
    assert share_of_leading_direction() > 0.1  # without factors, the codec's noise turns whitening off


MIXED_SHAPES = [(96, 64), (5,), (96, 64), (96, 64), (64, 200), (3,), (96, 64), (64, 200), (300, 128), (2000, 32)]


@PATHS
def test_matrices_of_any_shapes_each_get_their_own_factors_and_mask(has_room, device):
    worker = Worker(make_model(device, shapes=MIXED_SHAPES), has_room, num_fragments=1)
    source, places = torch.Generator().manual_seed(0), worker.flat.places(0)
    for _ in range(3):
        for at, one in enumerate(worker.model):
            step = torch.randn(one.shape, generator=source)
            step += 3 * torch.randn(one.shape[-1], generator=source)
            one.data.add_((10.0 ** -(at % 3) * (step.tril() if at in (2, 6) else step)).to(device))
        delta, taken = worker.unmerged(0), worker.take(0)
        payload = worker.encode(taken).payload
        worker.receive(0, [encode("step1.5", torch.zeros(len(delta)))], taken.take.id, payload)
        worker.deltas.follow(0, is_own=True)
    sent, factors = decode(payload, num_values=len(delta)), read_factors(payload, len(delta))[0]
    torch.testing.assert_close(worker.unmerged(0), delta - sent, rtol=0, atol=1e-4)
    free = [places[at] for at in (0, 3, 4, 7, 8, 9)]
    assert [(one.start, one.left.shape, one.right.shape[1]) for one in factors] == [
        (one.start, (one.shape[0], choose_rank(*one.shape)), one.shape[1]) for one in free
    ]
    for one, place in zip(factors, free, strict=True):
        matrix = delta[place.start : place.stop].view(place.shape).numpy()
        assert np.linalg.norm(matrix - one.left @ (one.right * 2.0**one.exponent)) < 0.7 * np.linalg.norm(matrix)


def test_a_replica_with_other_windows_follows_with_the_same_bits(device):
    table, replica = Table(device), Worker(make_model("cpu", shapes=[(7,), SHAPE]), num_fragments=1).flat
    payload = [table.round()[2] for _ in range(3)][-1]
    assert read_factors(payload, replica.num_values[0])[0]
    replica.scatter(0, table.worker.flat.gather(0))
    parts = windows.whole_parts(replica.places(0))
    parts["1"] = parts["1"]._replace(is_owned=False)  # so its first values are no whole block
    other = PartDeltas(replica.manifest, table.worker.sync, replica.slots(), parts, torch.device("cpu"))
    for deltas in (table.worker.own, other):
        deltas.receive(0, 0, table.worker.update(0))
        deltas.receive(0, 1, payload)
        deltas.follow(0, [0], 1, is_own=True)
    assert torch.equal(replica.gather(0), table.worker.flat.gather(0))
