"""Windows cover what a process holds of a fragment."""

import math
from unittest import mock

import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from isles.proto.codec.registry import STEP_BLOCK_VALUES as BLOCK
from isles.proto.run.manifest import TensorSlice
from isles.workers.learner.tensors import windows
from isles.workers.learner.tensors.dtensors import Part, cut, whole_box

SHAPES = st.lists(st.sampled_from([(), (0,), (7,), (2100,), (3, 2000), (70, 45), (960, 2), (5, 31, 17)]), min_size=1)


def places_of(shapes):
    stops = [sum(map(math.prod, shapes[: count + 1])) for count in range(len(shapes))]
    return [
        TensorSlice(str(at), stop - math.prod(shape), stop, shape)
        for at, (shape, stop) in enumerate(zip(shapes, stops, strict=True))
    ]


@settings(max_examples=60)
@given(SHAPES, st.data())
def test_windows_hold_each_value_once_and_whole_blocks_in_order(shapes, data):
    places, parts = places_of(shapes[:5]), {}
    for place in places:
        box = whole_box(place.shape)
        if box and data.draw(st.booleans()):
            axis = data.draw(st.integers(0, len(box) - 1))
            box[axis] = sorted(data.draw(st.integers(0, place.shape[axis])) for _ in range(2))
        parts[place.name] = Part(box, data.draw(st.booleans()))
    numbers = torch.arange(places[-1].stop)
    held = {one.name: cut(numbers[one.start : one.stop].view(one.shape), parts[one.name].box) for one in places}
    with mock.patch.object(windows, "WINDOW_BLOCKS", 2):
        found = windows.find_windows(places, parts)
    seen = []
    for window in found:
        assert 0 < window.size <= 2 * BLOCK
        values = torch.empty(window.size, dtype=torch.int64)
        for piece, view in zip(window.pieces, window.views(values), strict=True):
            assert parts[piece.place.name].is_owned == window.is_owned
            assert torch.equal(view.copy_(piece.in_held(held[piece.place.name])), piece.in_fragment(numbers))
        if window.spans:
            assert torch.equal(values, torch.cat([numbers.split(BLOCK)[block] for block in window.blocks]))
        seen += values.tolist()
    assert sorted(seen) == [number for one in held.values() for number in one.flatten().tolist()]


def test_only_the_ends_of_a_shard_of_rows_are_loose():
    places = places_of([(400, 100), (5,), (400, 100)])
    assert all(one.spans for one in windows.find_windows(places, windows.whole_parts(places)))
    parts = {name: Part([[100, 200], [0, 100]], is_owned=True) for name in "02"}
    whole, loose = windows.find_windows(places, parts)
    assert len(whole.spans) == 2
    assert not loose.spans
    assert loose.size < 4 * BLOCK
