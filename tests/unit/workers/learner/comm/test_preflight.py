"""Memory and disk are compared with the model before training."""

from unittest.mock import Mock

import pytest

from isles.brokers.settings import BrokerSettings
from isles.outer.drivers import preflight as outer
from isles.outer.settings import OuterSettings
from isles.proto.errors import ConfigError
from isles.proto.messages import StoreInfo
from isles.proto.rules.sizing import ModelSize
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, SyncSettings
from isles.proto.runtime.resources import Memory, free_memory
from isles.workers.learner.comm import preflight as learner
from isles.workers.learner.comm.new_run import NewRun

GB = 10**9
MANIFEST = Manifest.build([TensorSpec(f"t{n}", (GB // 10,), "float32", "parameter") for n in range(70)], {}, 70)


@pytest.mark.parametrize(
    ("module", "memory_text", "disk_text"),
    [(learner, "58.2 GB of host memory", "checkpoint_dir"), (outer, "8.1 GB of memory", "outer.scratch_dir")],
)
def test_low_memory_warns_and_insufficient_memory_fails(module, memory_text, disk_text, tmp_path, monkeypatch):
    def check(available, possible, disk):
        monkeypatch.setattr(module, "free_memory", lambda: Memory(available * GB, possible * GB))
        monkeypatch.setattr(module, "free_disk_bytes", lambda _: disk * GB)
        monkeypatch.setattr(outer, "memory_share", lambda: 0)
        log, sync = Mock(), SyncSettings()
        if module is learner:
            learner.check_machine(ModelSize.of(MANIFEST), sync, tmp_path, log)
        else:
            outer.check_resources(NewRun("run", sync, Budget(tokens=1)).record(MANIFEST), OuterSettings(), log)
        return " ".join(call.kwargs["text"] for call in log.warning.call_args_list)

    assert check(500, 500, 500) == ""
    assert memory_text in check(5, 500, 500)
    assert disk_text in check(500, 500, 50)
    with pytest.raises(ConfigError, match=memory_text):
        check(1, 1, 500)


def test_the_brokers_disk_limits_the_run_unless_it_only_caches_an_object_store():
    def check(free, **given):
        log, store = Mock(), StoreInfo(stored_bytes=0, disk_free_bytes=free * GB)
        status = Mock(store=store, limits=BrokerSettings(**given).limits, learners=())
        learner.check_store(ModelSize.of(MANIFEST), SyncSettings(), status, log)
        return log.warning.called

    with pytest.raises(ConfigError, match=r"space for 20 GB, but this model needs 94\.\d GB .* larger disk"):
        check(20)
    assert check(100)
    assert not check(20, index="postgresql://user@127.0.0.1:1/db", blobs="s3://bucket/run")


def test_the_limit_of_an_enclosing_cgroup_counts_and_its_page_cache_does_not(tmp_path):
    files = {
        "proc/meminfo": "MemTotal:  1000 kB\nMemAvailable:  900 kB\nSwapTotal: 0 kB\n",
        "proc/self/status": "Name:\tpython\nRssAnon:\t1 kB\n",
        "proc/self/cgroup": "0::/job/step\n",
        "sys/fs/cgroup/job/step/memory.max": "max\n",
        "sys/fs/cgroup/job/memory.max": "50000\n",
        "sys/fs/cgroup/job/memory.stat": "anon 10000\nfile 39000\n",
    }
    assert free_memory(tmp_path).possible > GB, "without /proc, the machine's size"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert free_memory(tmp_path) == Memory(40_000, 50_000 - 1024)
