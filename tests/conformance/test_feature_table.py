"""The table of features gives the lists that releases send and store."""

import pytest

from isles.proto import features
from isles.proto.run.features import FEATURES, LISTINGS, MORE_FEATURES, TABLE

HELLO_ORDER = """
    fixed-order-sums absolute-buffers simultaneous-fragments bounded-influence data-sources lr-scheduler data-version-3
    private-sites text-classification local-tensors data-version-4 paced-sites seq2seq rollback rate-changes
    auto-interval auto-outer-step auto-grace auto-codec adaptive-whitening step-scaling wide-whitening shared-scaling
    timely-whitening early-stopping data-version-5 data-version-6 data-version-7 data-version-8 budget-cuts
    data-version-9 half-residual
"""
STORED_ORDER = """
    fixed-order-sums absolute-buffers simultaneous-fragments auto-interval auto-outer-step auto-grace auto-codec
    adaptive-whitening step-scaling wide-whitening shared-scaling timely-whitening half-residual data-sources
    lr-scheduler data-version-3 data-version-4 data-version-5 data-version-6 data-version-7 data-version-8
    data-version-9 private-sites paced-sites text-classification seq2seq
"""


def test_hello_lists_the_released_features_in_their_order():
    assert list(FEATURES) == HELLO_ORDER.split()


def test_a_record_lists_the_released_features_in_their_order():
    assert list(LISTINGS) == STORED_ORDER.split()


def test_each_feature_beyond_the_longest_list_is_derived():
    assert [name for name in MORE_FEATURES if not TABLE[name].derived] == []


def test_an_outer_needs_each_feature_that_its_merge_records_can_list():
    assert [name for name in LISTINGS if not features.is_needed_by(name, "outer")] == []


@pytest.mark.parametrize(
    ("used", "number"),
    [
        (["fixed-order-sums"], 6),
        (["fixed-order-sums", "auto-codec"], 7),
        (["bounded-influence"], 7),
        (["auto-codec", "private-sites"], 8),
        (["rollback"], 9),
        (["rate-changes", "private-sites"], 9),
        (["budget-cuts", "rollback"], 12),
    ],
)
def test_a_run_has_the_highest_store_format_of_its_features(used, number):
    assert features.store_format_for(used) == number
