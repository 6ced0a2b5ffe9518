"""Free memory and room under each of torch's allocators, and on an integrated GPU."""

from unittest.mock import Mock

import pytest
import torch

from isles.workers.learner.devices import room

GIB = 1 << 30
GPU = torch.device("cuda:0")


@pytest.fixture
def card(monkeypatch):
    """A GPU of 100 GiB with 10 free. This process holds 20, and has held 22. Its host has 62 available."""
    cuda = Mock()
    cuda.get_device_properties.return_value.is_integrated = 0
    cuda.mem_get_info.return_value = 10 * GIB, 100 * GIB
    cuda.memory_reserved.return_value, cuda.max_memory_reserved.return_value = 20 * GIB, 22 * GIB
    cuda.get_per_process_memory_fraction.return_value = 1.0
    monkeypatch.setattr(room, "torch", Mock(cuda=cuda, version=Mock(hip=None)))
    monkeypatch.setattr(room, "free_memory", lambda: Mock(available=62 * GIB))
    return cuda


def assert_room_for_exactly(size_bytes):
    assert [room.has_room(GPU, size, is_held=False) for size in (size_bytes, size_bytes + 1)] == [True, False]


@pytest.mark.parametrize("fraction", [1.0, 2**64 / (100 * GIB)], ids=["native", "cudaMallocAsync without a limit"])
def test_room_is_a_quarter_of_what_the_peak_leaves(card, fraction):
    card.get_per_process_memory_fraction.return_value = fraction
    assert_room_for_exactly(2 * GIB)


def test_the_page_cache_of_an_integrated_gpu_is_room(card):
    card.get_device_properties.return_value.is_integrated = 1
    assert_room_for_exactly(15 * GIB)


def test_a_pluggable_allocator_leaves_the_free_memory_known_and_no_room(card):
    for query in (card.memory_reserved, card.max_memory_reserved, card.get_per_process_memory_fraction):
        query.side_effect = RuntimeError("CUDAPluggableAllocator does not yet support this")
    assert room.gpu_memory(GPU) == (10 * GIB, 100 * GIB)
    assert not room.has_room(GPU, 1, is_held=False)


def test_a_failed_gpu_is_not_taken_for_a_full_one(card):
    card.mem_get_info.side_effect = RuntimeError("CUDA error: unspecified launch failure")
    with pytest.raises(RuntimeError, match="launch failure"):
        room.has_room(GPU, 1, is_held=False)
