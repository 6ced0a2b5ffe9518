"""The batch size that is suggested for a GPU, and the settings of its allocator."""

import pytest

from isles.workers.learner.devices.allocator import use_expandable_segments
from isles.workers.trainer.training.batch_advice import BatchShape, batch_size_advice

SHORT_CHATS = BatchShape(size=4, mean_tokens=400, example_tokens_max=1024)


@pytest.mark.parametrize(
    ("batch", "num_steps", "size_max", "expected"),
    [
        (SHORT_CHATS, 100_000, 99, "--batch-size 32 should be faster, and leaves each worker 12,500 of its 100,000"),
        (SHORT_CHATS, 1_900, 99, "--batch-size 8 should be faster, and leaves each worker 950 of its 1,900"),
        (SHORT_CHATS, 100_000, 2, "--batch-size 16 "),
        (BatchShape(4, 4, 1), 100_000, 99, "4 examples leaves most of the GPU unused. --batch-size 64 "),
    ],
)
def test_the_suggested_batch_fills_a_pass_within_the_steps_and_the_memory(batch, num_steps, size_max, expected):
    assert expected in batch_size_advice(batch, num_steps, lambda size: size <= size_max)


@pytest.mark.parametrize(
    ("batch", "num_steps", "fits"),
    [
        (SHORT_CHATS, 999, True),
        (SHORT_CHATS, 0, True),
        (SHORT_CHATS, 9999, False),
        (BatchShape(4, 2100, 999), 9999, True),
    ],
)
def test_a_short_run_or_a_full_gpu_gets_no_suggestion(batch, num_steps, fits):
    assert not batch_size_advice(batch, num_steps, lambda _: fits)


@pytest.mark.parametrize(
    ("release", "given", "added"),
    [
        ("6.8.0", {}, {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}),
        ("6.8.0", {"PYTORCH_CUDA_ALLOC_CONF": ""}, {}),
        ("6.8.0", {"PYTORCH_ALLOC_CONF": "max_split_size_mb:128"}, {}),
        ("6.6.87-microsoft-standard-WSL2", {}, {}),
    ],
)
def test_expandable_segments_are_used_unless_the_allocator_is_configured(monkeypatch, release, given, added):
    monkeypatch.setattr("platform.system", lambda: "Linux")
    monkeypatch.setattr("platform.release", lambda: release)
    use_expandable_segments(environment := dict(given))
    assert environment == given | added
