"""Which tensors a new run cuts into stripes."""

import pytest

from isles.proto.rules.sizing import FRAGMENT_VALUES, ModelSize, split_model
from isles.proto.run.manifest import TensorSpec
from isles.proto.run.record import SyncSettings


def transformer(vocabulary, width, inner, num_layers, num_tables=1):
    layer = [(3 * width, width), (width, width), (inner, width), (width, inner), (width,)]
    return [(vocabulary, width)] * num_tables + layer * num_layers


def split(shapes, **sync):
    specs = [TensorSpec(f"{at:03}", shape, "float32", "parameter") for at, shape in enumerate(shapes)]
    return split_model(specs, {}, SyncSettings(**sync))


def stripe_counts(manifest):
    places = (one for fragment in manifest.fragments for one in manifest.slices(fragment.fragment_id))
    return [one.stripe.step for one in places if one.stripe and not one.stripe.first]


@pytest.mark.parametrize(
    ("shapes", "counts"),
    [
        pytest.param(transformer(262_144, 640, 3072, 18), [10], id="about Gemma 3 270M"),
        pytest.param(transformer(128_256, 4096, 14_336, 32, 2), [7, 7], id="about Llama 3 8B"),
        pytest.param(transformer(4096, 64, 256, 4), [8], id="a tiny GPT with word pieces"),
        pytest.param([(1_000_000, 16), (16,), ()], [15], id="hardly more than a table"),
        pytest.param([(3, 28_672, 4096)], [3], id="a stack of large experts"),
    ],
)
def test_no_large_tensor_sets_the_size_of_a_fragment(shapes, counts):
    manifest = split(shapes)
    size = ModelSize.of(manifest)
    assert stripe_counts(manifest) == counts
    assert size.largest_values < min(2 * FRAGMENT_VALUES, 1.5 * size.num_values / size.num_fragments)


@pytest.mark.parametrize(
    "shapes",
    [
        transformer(256, 32, 128, 2, 2),
        transformer(256, 512, 2048, 1, 2),
        [(256, 256), (256,)],
        [(64, 1024), (10, 64)],
        [(3000, 16), (16,)],
        [(1, 10**9)],
    ],
)
def test_hidden_matrices_and_small_tables_stay_whole(shapes):
    assert not stripe_counts(split(shapes))


@pytest.mark.parametrize("sync", [{"preset": "decoupled"}, {"preset": "diloco"}, {"num_fragments": 16}])
def test_a_preset_or_an_explicit_count_keeps_every_tensor_whole(sync):
    assert not stripe_counts(split(transformer(128_256, 4096, 14_336, 32, 2), **sync))
