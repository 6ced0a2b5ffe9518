"""Tests for the capacity model's agreement with published figures and its recommendations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.brokers.store.index import CommitStats
from isles.brokers.store.sqlite.index import IN_MEMORY, SqliteIndex
from isles.ops.planning.capacity.model import (
    Process,
    baseline_loads,
    data_parallel_gbit,
    decoupled_gbit,
    egress_dollars,
    fragment_seconds,
    loads,
    merge_record_bytes,
    needs,
    outer_loads,
    processes,
    published_gbit,
)
from isles.ops.planning.capacity.settings import PUBLISHED_GBIT, PlanSettings
from isles.outer.screening.outliers import LEARNER_STATS_MAX
from isles.proto.messages import Averages, BlobRef, LearnerStats, MergeInput, MergeRecord, ScreeningStats, VersionInfo
from isles.proto.run.ids import ContributionId


def settings(**given: object) -> PlanSettings:
    return PlanSettings.model_validate(given)


def process(name: str, **given: object) -> Process:
    return next(one for one in processes(settings(**given)) if one.name == name)


def test_published_case_gives_the_published_bandwidths() -> None:
    found = settings()
    assert (round(data_parallel_gbit(found)), round(published_gbit(found), 2)) == PUBLISHED_GBIT


def test_four_bits_without_scales_are_833_megabits() -> None:
    assert decoupled_gbit(5e9, 4, 24, 1.0) == pytest.approx(0.8333, abs=1e-4)


def test_all_reduce_cost_is_zero_for_one_site_and_grows_with_sites() -> None:
    rates = [data_parallel_gbit(settings(sites=count)) for count in (1, 2, 8, 100)]
    assert rates[0] == 0
    assert rates == sorted(rates)
    assert rates[3] < 2 * rates[1]


def test_broker_traffic_is_the_sum_over_sites() -> None:
    up, down, arriving, leaving = loads(settings(sites=5, bits_up=2.0, bits_down=3.0))
    assert arriving.gbit == pytest.approx(5 * up.gbit)
    assert leaving.gbit == pytest.approx(5 * down.gbit)
    assert down.gbit == pytest.approx(1.5 * up.gbit)
    assert leaving.gigabytes(1) == pytest.approx(down.gigabytes(1))


def test_egress_is_charged_once() -> None:
    found = settings(sites=4, bits_up=2.0, bits_down=2.0, days=10, egress_dollars_per_gb=0.1)
    sent = 4 * 2 * 5e9 * 2 / 8 / 1e9 / 24 * 86_400 * 10
    assert egress_dollars(loads(found), found) == pytest.approx(0.1 * sent)


def test_data_parallel_training_costs_more_than_the_published_method_and_that_more_than_ours() -> None:
    found = settings()
    wanted, mean, published = baseline_loads(found)
    assert wanted.gbit > mean.gbit > 100 * published.gbit
    assert published.gbit > loads(found)[0].gbit


sizes = st.fixed_dictionaries(
    {
        "parameters": st.integers(10**6, 10**12),
        "sites": st.integers(1, 64),
        "interval_steps": st.integers(1, 500),
        "num_fragments": st.integers(1, 64),
        "up_gbit": st.floats(0.01, 100),
        "down_gbit": st.floats(0.01, 100),
        "broker_gbit": st.floats(0.01, 400),
        "utilisation_max": st.floats(0.05, 1.0),
        "overlap_steps": st.floats(0, 20),
    }
)


@given(sizes)
def test_suggested_h_is_the_smallest_that_meets_the_target(
    given_sizes: dict[str, object],
) -> None:
    found = settings(**given_sizes)
    interval = needs(found).interval_steps

    def fullest(steps: int) -> float:
        return max(load.utilisation for load in loads(found.model_copy(update={"interval_steps": steps})))

    assert fullest(interval) <= found.utilisation_max * (1 + 1e-6)
    if interval > 1:
        assert fullest(interval - 1) > found.utilisation_max * (1 - 1e-6)


@given(sizes)
def test_suggested_p_transfers_a_fragment_in_time(given_sizes: dict[str, object]) -> None:
    found = settings(**given_sizes)
    needed = needs(found)
    if needed.num_fragments is None:
        assert needed.budget_seconds <= found.round_trip_seconds
    else:
        assert fragment_seconds(found, needed.num_fragments) <= needed.budget_seconds * (1 + 1e-6)


def test_a_learner_keeps_anchors_and_residuals_only_where_the_rule_has_them() -> None:
    rebase, blend = (process("learner", apply_rule=rule).memory_bytes for rule in ("rebase", "blend"))
    assert blend - rebase == 4 * 5e9


def test_outer_spills_to_disk_beyond_its_cache() -> None:
    small = process("outer", parameters=10**8)
    large = process("outer", parameters=10**10, num_fragments=100)
    assert small.disk_bytes == 0
    assert large.disk_bytes == 12 * (10**10 + 2 * 10**8) - (4 << 30)  # with two superseded states


def test_the_store_holds_more_for_more_sites_and_rarer_checkpoints() -> None:
    few = process("broker", parameters=10**9, checkpoint_versions=8).disk_bytes
    more = process("broker", parameters=10**9, checkpoint_versions=16).disk_bytes
    most = process("broker", parameters=10**9, checkpoint_versions=16, sites=16).disk_bytes
    assert 28e9 < few < more < most
    frequent = process("broker", parameters=10**9, checkpoint_versions=4).disk_bytes
    assert frequent - few == pytest.approx(1e9 / 8 * (3 * 27.1 - 4 * 9 * 1.35))  # a third checkpoint, fewer payloads


def test_merge_records_dominate_the_disk_of_a_long_small_run() -> None:
    month = process("broker", parameters=10**6, days=30).disk_bytes
    year = process("broker", parameters=10**6, days=360).disk_bytes
    assert year == pytest.approx(12 * month, rel=0.1)


def version_of(number: int, names: list[str]) -> VersionInfo:
    """Use values as large as in a run of several months."""
    digest, share = f"{number:064x}", 1 / (number + 1)
    ingredients = tuple(
        MergeInput(
            id=ContributionId(name, 0, "ab" * 16, number), digest=digest, base_version=number, tokens=100_000, steps=48,
            weight=share, size_bytes=10**8,
        )
        for name in names
    )  # fmt: skip
    habits = tuple(
        LearnerStats(learner=name, version=number, norm=share, steps=48, weight=share, rate=share, tokens=10**9)
        for name in names[:LEARNER_STATS_MAX]
    )
    recipe = MergeRecord(
        ingredients=ingredients, fraction=share, merge_rule="rda", settings_digest=digest, learning_rate=share,
        averages=Averages(step_seconds=share, quorum_seconds=share, sync_seconds=share),
        conduct=ScreeningStats(habits=habits, usual_tokens=1e9 * share, seen_unix=1e9 * share),
    )  # fmt: skip
    blob = BlobRef(digest=digest, size_bytes=10**8)
    return VersionInfo(
        fragment=0, version=number, epoch=1, parameters_digest=digest, optimizer_digest=digest, tokens_total=10**12,
        num_participants=len(names), update=blob, recipe=recipe, recipe_digest=digest, committed_unix=1e9,
    )  # fmt: skip


@pytest.mark.parametrize("sites", [1, 8, 64, 200])
def test_the_index_of_a_broker_grows_about_as_fast_as_planned(sites: int) -> None:
    index, num_versions = SqliteIndex(IN_MEMORY), 100
    names = [f"ip-10-0-12-{number:03d}-{number:08x}" for number in range(sites)]
    before = index._db.execute("PRAGMA page_count").fetchone()[0]
    for number in range(num_versions):
        index.put_version(version_of(number, names), CommitStats(f"{number:032x}", 10**6, sites, 1.0, 0))
    grown = 4096 * (index._db.execute("PRAGMA page_count").fetchone()[0] - before) / num_versions
    index.close()
    planned = settings(sites=sites)
    versions = planned.num_fragments * 30 * 86_400 / (planned.interval_steps * planned.step_seconds)
    assert 0.6 < grown / (merge_record_bytes(planned) / versions) < 1.2


def test_cores_outers_and_their_links_follow_the_rates():
    rates = {"contribution": 1, "version": 5, "checkpoint": 16, "learner": 4}
    given = {"parameters": 12 * 10**9, "sites": 4, "interval_steps": 48, "rates": rates, "cores_per_outer": 1}
    given |= {"checkpoint_bytes": 1 << 40, "checkpoint_versions": 16}  # no early checkpoints
    found = needs(settings(**given))
    assert (found.outer_cores, found.num_outers, found.learner_cores) == (2.5, 4, 1.0)
    assert process("outer", **given, num_fragments=2).count == 2
    received, sent = outer_loads(settings(**given, bits_up=2, bits_down=1))
    assert (received.gbit, sent.gbit) == pytest.approx((2.0, 0.25 * (1 + 3 * 27.1 / 16)))


def test_bf16_parameters_add_a_residual_on_the_host():
    assert process("learner", dtype="bf16").memory_bytes - process("learner").memory_bytes == 4 * 5e9


def test_the_outer_s_load_falls_with_h_and_does_not_depend_on_p() -> None:
    base = needs(settings()).outer_cores
    assert needs(settings(interval_steps=48)).outer_cores == pytest.approx(base / 2)
    assert needs(settings(num_fragments=12)).outer_cores == pytest.approx(base)
