"""An outer fits its caches to its memory limit, and refuses a model whose merge cannot fit."""

import pytest

from isles.outer.drivers import preflight
from isles.outer.settings import OuterSettings
from isles.proto.errors import ConfigError
from isles.proto.observability.logs import ListLogger
from isles.proto.rules.sizing import ModelSize
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, SyncSettings
from isles.proto.runtime.resources import Memory, free_memory, memory_share
from isles.workers.learner.comm.new_run import NewRun

GIB = 1 << 30
SIZES = (151_936 * 896, *[60_000_000] * 6)
"""A model of 0.5 B parameters, whose embedding is the largest fragment."""
MANIFEST = Manifest.build([TensorSpec(f"t{n}", (one,), "float32", "parameter") for n, one in enumerate(SIZES)], {}, 7)


@pytest.fixture
def fit(monkeypatch):
    def run(limit, num_cores=32, **settings):
        monkeypatch.setattr(preflight, "available_cores", lambda: num_cores)
        monkeypatch.setattr(preflight, "memory_share", lambda: limit)
        monkeypatch.setattr(preflight, "free_memory", lambda: Memory(limit, limit))
        record = NewRun("run", SyncSettings(), Budget(tokens=1)).record(MANIFEST)
        return preflight.check_resources(record, OuterSettings(**settings), ListLogger())

    return run


def test_enough_memory_keeps_the_settings(fit):
    plan = fit(64 * GIB, state_cache_bytes=GIB)
    assert (plan.state_cache_bytes, plan.spare_bytes()) == (GIB, 0)
    assert plan.capacity.payload_cache_bytes == OuterSettings().payload_cache_bytes


@pytest.mark.parametrize("limit", [5 * GIB, 6 * GIB, 8 * GIB, 9 * GIB])
def test_the_caches_take_what_a_merge_leaves(fit, limit):
    plan = fit(limit)
    needed = ModelSize.of(MANIFEST).outer_memory_bytes(plan.state_cache_bytes, plan.capacity.payload_cache_bytes)
    assert needed == pytest.approx(0.9 * limit)


def test_a_merge_that_cannot_fit_is_refused(fit):
    with pytest.raises(ConfigError, match=r"takes about 4\.35 GB.* Give it 9\.18 GB"):
        fit(4 * GIB)


@pytest.mark.parametrize(("limit", "num_cores", "count"), [(6, 32, 2), (24, 32, 4), (64, 32, 8), (64, 3, 3)])
def test_memory_and_cores_bound_the_merges_at_once(fit, limit, num_cores, count):
    plan = fit(limit * GIB, num_cores)
    assert plan.capacity.num_fitting(SIZES[1]) == count
    assert plan.working_bytes + max(plan.state_cache_bytes, plan.spare_bytes()) <= 0.9 * limit * GIB


def test_an_unset_cache_holds_the_whole_state_until_others_need_the_memory(fit, monkeypatch):
    plan = fit(24 * GIB)
    assert plan.spare_bytes() > 12 * sum(SIZES) > plan.state_cache_bytes
    monkeypatch.setattr(preflight, "memory_share", lambda: 12 * GIB)
    assert plan.spare_bytes() < plan.state_cache_bytes


def test_idle_vectors_are_part_of_the_working_memory_and_yield_to_a_limit(fit, monkeypatch):
    plan = fit(24 * GIB)
    most = plan.idle_bytes(plan.spare_bytes())
    assert 12 * max(SIZES) < most == plan.idle_bytes(0) < plan.working_bytes
    assert plan.idle_bytes(plan.spare_bytes() + GIB) == most - GIB
    monkeypatch.setattr(preflight, "memory_share", lambda: 4 * GIB)
    assert plan.idle_bytes(plan.state_cache_bytes) == 0


@pytest.mark.parametrize(
    ("cgroup", "available", "share"), [("", 700, 600), ("0::/job", 350, 400), ("4:memory:/job", 280, 360)]
)
def test_the_share_leaves_room_for_the_other_processes_under_each_limit(tmp_path, cgroup, available, share):
    files = {
        "proc/meminfo": "MemTotal: 1000\nMemAvailable: 700",
        "proc/self/status": "RssAnon: 100",
        "proc/self/cgroup": cgroup,
        "sys/fs/cgroup/job/memory.max": "500",
        "sys/fs/cgroup/job/memory.stat": "anon 140\nshmem 10\nfile 300",
        "sys/fs/cgroup/memory/memory.limit_in_bytes": "400",
        "sys/fs/cgroup/memory/memory.stat": "total_rss 120",
    }
    assert memory_share(tmp_path) == 0
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert (free_memory(tmp_path).available, memory_share(tmp_path)) == (available, share)


def limited_machine(root, cgroup, files):
    """Write the files of a machine with 256 GiB, whose process holds 1 GiB."""
    machine = {
        "proc/meminfo": f"MemTotal: {256 * GIB}\nMemAvailable: {250 * GIB}",
        "proc/self/status": f"RssAnon: {GIB}",
        "proc/self/cgroup": cgroup,
    }
    for name, text in (machine | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


@pytest.mark.parametrize("level", ["slice", "slice/service"])
@pytest.mark.parametrize(("hard", "possible"), [("max", 255), (16 * GIB, 15)])
def test_memory_high_limits_what_is_available_but_not_what_is_possible(tmp_path, level, hard, possible):
    files = {"memory.high": 8 * GIB, "memory.max": hard, "memory.stat": f"anon {2 * GIB}"}
    limited_machine(tmp_path, "0::/slice/service", {f"{level}/{name}": text for name, text in files.items()})
    assert (free_memory(tmp_path), memory_share(tmp_path)) == (Memory(6 * GIB, possible * GIB), 6 * GIB)


def test_the_limit_of_a_hidden_v1_ancestor_is_hard(tmp_path):
    files = {
        "memory/memory.limit_in_bytes": 9223372036854771712,
        "memory/memory.stat": f"hierarchical_memory_limit {8 * GIB}\ntotal_rss {2 * GIB}",
    }
    limited_machine(tmp_path, "4:memory:/task/container", files)
    assert (free_memory(tmp_path), memory_share(tmp_path)) == (Memory(6 * GIB, 7 * GIB), 6 * GIB)


def test_memory_high_below_one_merge_empties_the_caches_and_refuses_nothing(tmp_path, monkeypatch):
    limited_machine(tmp_path, "0::/service", {"service/memory.high": 2 * GIB})
    monkeypatch.setattr(preflight, "memory_share", lambda: memory_share(tmp_path))
    monkeypatch.setattr(preflight, "free_memory", lambda: free_memory(tmp_path))
    record = NewRun("run", SyncSettings(), Budget(tokens=1)).record(MANIFEST)
    plan = preflight.check_resources(record, OuterSettings(), ListLogger())
    assert (plan.state_cache_bytes, plan.capacity.payload_cache_bytes) == (0, 0)
    assert plan.spare_bytes() <= 0
