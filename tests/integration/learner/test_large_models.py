"""A model that is large relative to scaled-down limits, on a link that is slow relative to the default timeouts."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from isles.brokers.base import limits
from isles.brokers.service import Broker
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.store import Store
from isles.ops.cli import export
from isles.ops.monitor.client import BrokerEndpoint, operator_hello
from isles.proto.client import blob_cache
from isles.proto.client.connection import Connection
from isles.proto.errors import ConfigError, UnreachableError
from isles.proto.observability.logs import SilentLogger
from isles.proto.rules import sizing
from isles.proto.rules.sizing import ModelSize
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm import version_builder
from isles.workers.learner.comm.global_parameters import ParameterFetcher
from isles.workers.learner.comm.new_run import NewRun
from support.wait import WAIT_SECONDS

WIDTH, NUM_LAYERS = 160, 10
MODEL_BYTES = 3.6 * NUM_LAYERS * WIDTH**2
BYTES_PER_SECOND = 2048
"""The model takes 400 s, against timeouts of 120 s for a join and 60 s for a drain."""


class Link:
    """A clock that also advances by the time that payloads would take on the link."""

    unix = staticmethod(time.time)

    def __init__(self, cluster):
        self.cluster, self.num_bytes, self.breaks_at, self.idle_seconds = cluster, 0, float("inf"), 0

    def now(self):
        return time.monotonic() + self.num_bytes / BYTES_PER_SECOND + self.idle_seconds

    def connect(self):
        transport = self.cluster.transport.connect()
        send, poll = transport.send, transport.poll

        def slow_send(channel, header, payload=None):
            self.num_bytes += len(payload or b"")
            return self.num_bytes < self.breaks_at and send(channel, header, payload)

        def slow_poll(seconds):
            if self.num_bytes >= self.breaks_at:
                self.idle_seconds += 1
                return []
            arrivals = poll(seconds)
            self.num_bytes += sum(len(one.payload or b"") for one in arrivals)
            return arrivals

        transport.send, transport.poll = slow_send, slow_poll
        return transport

    def make(self, name="us-0", seed=0, **arguments):
        torch.manual_seed(seed)
        layers = (nn.Linear(WIDTH, WIDTH) for _ in range(NUM_LAYERS))
        model = nn.Sequential(nn.Linear(4, WIDTH), *layers, nn.Linear(WIDTH, 1))
        own = {"sync": None, "log": Log(), "connect": self.connect, "clock": self, "join_timeout_seconds": 120.0}
        return self.cluster.make(name, model=model, **own | arguments)

    def restart_broker(self, **given):
        cluster = self.cluster
        cluster.kill_broker()
        # The outer is not on this clock.
        leases = {"outer_lease_seconds": 9000, "session_idle_seconds": 9000, "upload_idle_seconds": 9000}
        own = {"chunk_bytes": 4096, "credit_chunks": 1, "unused_blob_seconds": 200, "tick_seconds": 0.05}
        settings = BrokerSettings(store=cluster.folder, **leases, **own | given)
        cluster._start(
            "broker", Broker(settings, cluster.transport, Store.open(cluster.folder), self, SilentLogger()).run
        )


class Log(SilentLogger):
    def __init__(self):
        self.texts = {}

    def info(self, event, **fields):
        self.texts.setdefault(event, []).append(fields.get("text"))

    warning = info


@pytest.fixture
def link(cluster, monkeypatch):
    monkeypatch.setattr(sizing, "FRAGMENT_VALUES", WIDTH**2)
    monkeypatch.setattr(limits, "BLOB_BYTES", WIDTH**2)  # a quarter of a fragment
    monkeypatch.setattr(version_builder, "FETCH_BYTES_MAX", WIDTH**2)
    monkeypatch.setattr(blob_cache, "BLOB_BYTES_MIN", 0)
    monkeypatch.setattr(blob_cache, "FREE_BYTES_MIN", 0)
    slow_link = Link(cluster)
    slow_link.restart_broker()
    return slow_link


@pytest.mark.long
def test_a_run_starts_drains_checkpoints_and_is_joined_and_exported(link, cluster, tmp_path, monkeypatch):
    log = Log()
    with link.make(log=log, sync=SyncSettings(codec_up="int8", interval_steps=4)) as first:
        assert link.num_bytes > MODEL_BYTES
        assert first.learner.record.sync.num_fragments == NUM_LAYERS + 1, "more fragments than H"
        cluster.start_outer()
        first.train(2)
        began = link.now()
        assert first.learner.drain()
        assert link.now() - began > 60
    cluster.kill_outer()
    assert all(head.version and head.parameters for head in cluster.status().fragments), "checkpointed at shutdown"
    assert {head.tokens_total for head in cluster.status().fragments} == {20}

    with link.make("eu-0", seed=1, log=log) as late:
        fetcher = ParameterFetcher(
            connection := Connection(operator_hello("reader"), link.connect(), link),
            late.learner.record,
            address="memory",
            timeout_seconds=30,
            clock=link,
        )
        connection.wait_for_welcome(30, address="memory")
        torch.testing.assert_close(fetcher.update().tensors(), dict(late.model.state_dict()), rtol=0, atol=0)
    assert any(text.startswith("uploading the parameters: 5 of 11 fragments") for text in log.texts["join.progressed"])
    assert any(text.startswith("downloading the parameters: ") for text in log.texts["join.progressed"])

    monkeypatch.setattr(BrokerEndpoint, "connect", lambda _: Connection(operator_hello("a"), link.connect(), link))
    flags = ["--broker", "tcp://127.0.0.1:1", "--output", str(tmp_path / "out"), "--shard-bytes", "300k"]
    export.build("export").main(flags, standalone_mode=False)
    files = json.loads((tmp_path / "out/model.safetensors.index.json").read_text())["weight_map"]
    assert len(set(files.values())) == 5
    exported = {name: load_file(tmp_path / "out" / file)[name] for name, file in files.items()}
    torch.testing.assert_close(exported, dict(late.model.state_dict()), rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize("direction", ["upload", "download"])
def test_a_join_that_stalls_times_out_and_the_next_process_resumes_it(link, tmp_path, direction):
    link.restart_broker(unused_blob_seconds=600)
    first = link.make("first")
    if direction == "download":
        with first:
            pass
    arguments = {"seed": int(direction == "download"), "checkpoint_dir": tmp_path / "own"}
    link.breaks_at = link.num_bytes + 0.9 * MODEL_BYTES
    with pytest.raises(UnreachableError, match=f"{direction} .* made no progress for 120 s"):
        link.make(**arguments).learner.start()
    for damaged in list(tmp_path.glob("own/joining/*"))[:1]:
        damaged.write_bytes(b"cut short")
    link.breaks_at, before = float("inf"), link.num_bytes
    with link.make(**arguments) as again:
        assert link.num_bytes - before < 0.6 * MODEL_BYTES
        assert torch.equal(again.values, first.values)
    assert not (tmp_path / "own/joining").exists()


@pytest.mark.long
def test_a_learner_without_a_budget_waits_while_another_uploads(link):
    first, waiting = link.make(), link.make("eu-0", budget=None, join_timeout_seconds=300.0)
    with ThreadPoolExecutor(1) as pool:
        started = pool.submit(waiting.learner.start)
        with first:
            started.result(WAIT_SECONDS)
    waiting.learner.close()
    assert waiting.learner.record == first.learner.record


@pytest.mark.parametrize(
    ("given", "remedy"),
    [
        ({"blob_bytes_max": 300_000}, r"Unset that limit, or set sync.num_fragments = 8\."),
        ({"blob_bytes_max": 100_000}, "tensor '1.weight' alone exceeds it"),
        ({"unused_bytes_per_key_max": 500_000}, "unused_bytes_per_key_max is 500000. Unset"),
        ({"stored_bytes_max": 2_000_000}, "needs 3.5 MB for its first checkpoint .* Raise broker.stored_bytes_max"),
    ],
)
def test_an_explicit_limit_that_is_too_low_is_named_before_any_upload(link, given, remedy):
    link.restart_broker(**given)
    with pytest.raises(ConfigError, match=remedy):
        link.make(sync=SyncSettings(num_fragments=2)).learner.start()
    assert link.num_bytes == 0


@pytest.mark.long
def test_an_outer_that_cannot_checkpoint_raises_an_alert(link, cluster):
    with link.make():
        pass
    link.restart_broker(blob_bytes_max=50_000)
    cluster.start_outer()
    with link.make() as toy:
        toy.train()
    cluster.kill_outer()
    [alert] = [one for one in cluster.status().warnings if one.name == "checkpoint.blocked"]
    assert "blob_bytes_max" in alert.text


@pytest.mark.long
def test_a_whole_model_preset_computes_the_same_when_it_is_split(link, make_cluster):
    results = {}
    for given in ({}, {"num_fragments": 1}):
        link.cluster = make_cluster()
        exact = {"codec_up": "fp32", "codec_down": "fp32", "is_deterministic": True, "overlap_steps": 1}
        sync = SyncSettings(preset="diloco", interval_steps=4, **exact, **given)
        with link.make(sync=sync, clock=None) as toy:
            toy.train(10)
            results[toy.learner.record.sync.num_fragments] = toy.values
    torch.testing.assert_close(results[NUM_LAYERS + 1], results[1], rtol=0, atol=0)


@pytest.mark.long
def test_a_budget_in_rounds_keeps_the_fragment_count_and_thus_its_length(link):
    with link.make(sync=SyncSettings(preset="diloco"), budget=Budget(rounds=22)) as toy:
        assert toy.learner.record.sync.num_fragments == 1


def test_the_memory_estimate_counts_the_simultaneous_snapshots_of_a_split_preset():
    size = ModelSize(7 * 10**9, 131 * 10**6, 99)
    assert size.learner_memory_bytes(SyncSettings(preset="diloco")) - size.learner_memory_bytes(SyncSettings()) >= 28e9


@pytest.mark.long
def test_a_split_preset_submits_its_fragments_together(link):
    log = Log()
    with link.make(sync=SyncSettings(preset="diloco"), log=log) as toy:
        assert f"gets {NUM_LAYERS + 1}." in log.texts["fragments.chosen"][0]
        assert "simultaneous-fragments" in toy.learner.record.features


def test_a_model_with_one_tensor_trains_with_default_settings(cluster):
    cluster.start_outer()
    with cluster.make(model=nn.Linear(4, 1, bias=False), sync=None) as toy:
        toy.train(3)
    assert [head.tokens_total for head in cluster.status().fragments] == [30]


def test_a_joiner_adopts_a_partition_that_it_would_not_have_chosen(cluster, monkeypatch):
    def mirrored(_, tensors):
        data = Manifest.build(tensors.specs, {}, 2).to_dict()
        for row in data["tensors"]:
            row[4] = 1 - row[4]
        return Manifest.from_dict(data)

    monkeypatch.setattr(NewRun, "manifest", mirrored)
    with cluster.make() as first:
        monkeypatch.undo()
        with cluster.make("eu-0", seed=1, sync=None) as late:
            assert torch.equal(late.values, first.values)
