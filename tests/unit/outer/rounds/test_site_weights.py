"""A site counts by its weight, whatever its speed, batch size or number of workers."""

import numpy as np
import pytest

from isles.outer.merge.rules import start_merge
from isles.outer.rounds.merge_record import clipped, make_merge_record
from isles.outer.rounds.site_weights import SCALE_MAX
from isles.outer.screening.outliers import Candidate, Limits, OutlierDecision, detect_outliers
from isles.proto.messages import Averages, BlobRef, Contribution, LearnerInfo, MergeRecord, ScreeningStats
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import SyncSettings

MEAN = SyncSettings(merge_rule="mean")


def worker(name, site, weight, *, steps=10, batch=4):
    """A learner, and the contribution that it made in one second."""
    info = LearnerInfo(
        learner=name,
        region="eu",
        incarnation="ab" * 8,
        is_live=True,
        last_seen_unix=1.0,
        steps=steps,
        tokens=steps * batch,
        tokens_per_second=steps * batch,
        step_seconds=1 / steps,
        site=site,
        site_weight=weight,
    )
    blob = BlobRef(digest="0" * 64, size_bytes=1)
    contribution_id = ContributionId(name, 0, "ab" * 8, 1)
    sizes = {"tokens": steps * batch, "steps": steps, "seconds": 1.0}
    return info, Contribution(id=contribution_id, base_version=0, blob=blob, codec="fp32", **sizes)


def record(merged, absent=(), *, sync=MEAN, features=(PRIVATE_SITES,), **options):
    return make_merge_record(
        [contribution for _, contribution in merged],
        [info for info, _ in [*merged, *absent]],
        sync,
        head_version=0,
        learning_rate=1.0,
        features=features,
        averages=Averages(),
        grace_seconds=0.0,
        waited_seconds=0.0,
        **options,
    )


def shares(recipe):
    total = sum(merged.weight for merged in recipe.ingredients)
    return [merged.weight / total for merged in recipe.ingredients]


@pytest.mark.parametrize("sync", [MEAN, SyncSettings(merge_rule="rda")])
def test_speed_and_batch_size_change_neither_the_weights_nor_the_merged_direction(sync):
    recipe = record([worker("a", "a", 100, steps=40, batch=64), worker("b", "b", 300)], sync=sync)
    assert shares(recipe) == pytest.approx([0.25, 0.75])
    stored = MergeRecord.model_validate_json(recipe.model_dump_json())
    slices = Manifest.build([TensorSpec("w", (2,), "float32", "parameter")], {}, 1).slices(0)
    merge = start_merge(stored, slices, sync)
    # The small site's gradient is three times as large, so the two count equally.
    merge.add(np.array([3e-9 * 40**0.75, 0], np.float32), np.array([0, 1e-9 * 10**0.75], np.float32))
    length = 0.75e-9 * 25**0.75 * (1 if sync is MEAN else 2**0.5)
    assert merge.result() == pytest.approx([length, length], rel=1e-5, abs=0)


def test_the_workers_of_a_site_share_its_weight_by_their_throughput():
    recipe = record([worker("a1", "a", 100, batch=12), worker("a2", "a", 100), worker("b", "b", 100)])
    assert shares(recipe) == pytest.approx([0.375, 0.125, 0.5])


def test_a_large_site_is_not_capped_like_a_learner_that_reports_many_tokens():
    sites = [worker("a", "a", 980), worker("b", "b", 10), worker("c", "c", 10)]
    assert shares(record(sites, decision=OutlierDecision(weight_max=40.0))) == pytest.approx([0.98, 0.01, 0.01])


def test_a_slow_delta_is_lengthened_only_within_the_bound():
    fast, slow = record([worker("a", "a", 1, steps=1000), worker("b", "b", 1, steps=1)]).ingredients
    assert (fast.scale, slow.scale) == (pytest.approx(0.5005**0.75), SCALE_MAX)


def test_a_round_without_a_live_site_takes_the_share_of_the_others():
    recipe = record([worker("a", "a", 100, steps=40)], [worker("b", "b", 300)])
    assert recipe.fraction == pytest.approx(0.25)
    assert recipe.ingredients[0].scale == pytest.approx((25 / 40) ** 0.75)


@pytest.mark.parametrize("state", [{"is_live": False}, {"steps": 0}, {"is_draining": True}])
def test_a_site_that_is_away_or_not_training_does_not_shorten_the_step(state):
    info, contribution = worker("b", "b", 300)
    recipe = record([worker("a", "a", 100, steps=40)], [(info.changed(**state), contribution)])
    assert (recipe.fraction, recipe.ingredients[0].scale) == (1.0, 1.0)


def test_bounded_influence_overrides_the_sizes():
    sites = [worker("a", "a", 10**9, steps=1), worker("b", "b", 10), worker("c", "c", 20)]
    recipe = record(sites, sync=SyncSettings(bounded_influence=True))
    assert shares(recipe) == pytest.approx([0.4, 0.2, 0.4])
    assert [merged.scale for merged in recipe.ingredients] == [1.0] * 3


def test_a_clipped_delta_is_not_lengthened_again_or_shortened_twice():
    fast, slow = worker("a", "a", 1, steps=40), worker("b", "b", 3)
    recipe = record([fast, slow], decision=OutlierDecision(clips={fast[1].id: 0.8, slow[1].id: 0.9}))
    assert [merged.factor for merged in recipe.ingredients] == pytest.approx([(25 / 40) ** 0.75, 0.9])
    assert clipped(recipe) == [("b", 0.9)]


def test_scaling_is_not_reported_as_clipping():
    assert clipped(record([worker("a", "a", 1, steps=40), worker("b", "b", 1)])) == []


@pytest.mark.parametrize("speed", [10, 100])
def test_an_honest_fast_site_passes_screening_and_keeps_its_share(speed):
    sites = [worker("a", "a", 1, steps=speed), *(worker(name, name, 1, steps=1) for name in "bcd")]
    candidates = [Candidate(contribution, 1.0, float(contribution.steps)) for _, contribution in sites]
    decision = detect_outliers(candidates, ScreeningStats(), Limits(), unix=1.0)
    assert not decision.faults
    fast, *slow = (merged.factor * merged.steps for merged in record(sites, decision=decision).ingredients)
    assert fast >= max(slow) * 0.999


def test_without_sizes_or_without_the_feature_the_record_is_as_before():
    unsized = [worker("a", "a", 0, steps=40), worker("b", "b", 0)]
    sized = [worker("a", "a", 1, steps=40), worker("b", "b", 1)]
    for recipe in (record(unsized), record(sized, features=())):
        assert shares(recipe) == pytest.approx([0.8, 0.2])
        assert not recipe.is_by_sites
        assert "scale" not in recipe.model_dump_json(exclude_defaults=True)


def test_buffers_have_the_weights_of_the_sites_and_no_scale():
    recipe = record([worker("a", "a", 1, steps=40), worker("b", "b", 3)], is_buffers=True)
    assert shares(recipe) == pytest.approx([0.25, 0.75])
    assert [merged.scale for merged in recipe.ingredients] == [1.0, 1.0]
