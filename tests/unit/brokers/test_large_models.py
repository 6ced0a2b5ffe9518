"""Manifests of large models against the default limits, and checkpoints that are slow or do not fit."""

from functools import cache

import pytest
import torch

from isles.brokers.base.events import Tick, UploadDurable
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.base.relay_limits import RelayingSettings
from isles.brokers.relay.state import RelayState
from isles.proto.codec import bound_bytes
from isles.proto.codec.dispatch import LARGE_VALUES
from isles.proto.messages import (
    BlobRef,
    Channel,
    Checkpoint,
    Chunk,
    Grant,
    Init,
    Initialised,
    RetryAfter,
    Stored,
    Upload,
    VersionInfo,
    pack,
    unpack,
)
from isles.proto.rules.sizing import ModelSize, blob_bytes_bound, choose_num_fragments
from isles.proto.run.presets import PRESETS
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.comm.preflight import check_limits
from isles.workers.learner.tensors.inspection import describe
from support.broker_harness import BrokerHarness, blob_of

KEYS = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")
MODELS = {
    7: ("llama", {}),
    12: ("mistral", dict(zip(KEYS, (5120, 14336, 40, 32, 8), strict=True), head_dim=128, vocab_size=131072)),
    71: ("llama", dict(zip(KEYS, (8192, 28672, 80, 64, 8), strict=True), vocab_size=128256)),
    47: ("mixtral", {}),
    671: ("deepseek_v3", {}),
}
"""By billions of parameters."""


@cache
def tensors_of(billions):
    from transformers import AutoConfig, AutoModelForCausalLM

    kind, sizes = MODELS[billions]
    with torch.device("meta"):
        return describe(AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **sizes)), allow_meta=True)


@pytest.mark.long
@pytest.mark.parametrize("preset", ["decoupled", "diloco"])
@pytest.mark.parametrize("billions", MODELS)
def test_a_large_model_passes_every_default_limit(billions, preset):
    new_run = NewRun("large", SyncSettings(preset=preset), Budget(tokens=10**13))
    manifest = new_run.manifest(tensors_of(billions))
    record, size = new_run.record(manifest), ModelSize.of(manifest)
    assert round(manifest.num_values / 1e9) == billions
    assert 48 < record.sync.num_fragments <= 256
    assert size.largest_values == max(spec.num_values for spec in manifest.tensors)
    broker = BrokerHarness(RoutingSettings())
    check_limits(manifest, broker.settings.limits)
    state = broker.router.state

    def upload_all(client, part):
        """Announce every fragment at its worst size under a key, and account for it as if it had arrived."""
        client.join()
        state.sessions.get(client.session).key_name = "site"
        for one in manifest.fragments:
            blob = BlobRef(digest=f"{part}{one.fragment_id:063x}", size_bytes=bound_bytes("fp32", one.num_values))
            grant = client.ask(Upload(blob=blob))
            assert isinstance(grant, Grant), grant
            broker.handle(UploadDurable(grant.transfer))
            yield VersionInfo(fragment=one.fragment_id, version=0, parameters_digest="0" * 64, parameters=blob)

    worker, outer = broker.client("worker", "first"), broker.client("outer", "outer")
    versions = tuple(upload_all(worker, 0))
    assert state.unused.num_bytes("site") > 4 * manifest.num_values
    assert isinstance(worker.ask(unpack(pack(Init(run_record=record, versions=versions)))), Initialised)
    assert unpack(pack(broker.client("worker", "late").join())).run_record == record
    broker.advance(broker.settings.flush_seconds)  # version 0 leaves the quota
    for part in (1, 2, 3):  # a checkpoint of everything
        list(upload_all(outer, part))
    oversized = BlobRef(digest="f" * 64, size_bytes=size.blob_bytes + (4 << 30))
    state.unused.keep(())
    assert outer.ask(Upload(blob=oversized)).code == "too-large"

    relay = RelayState("relay", RelayingSettings(), "ab" * 8, False, 0.0)
    relay.follow_model(record)
    assert relay.uploads.limits.blob >= max(one.parameters.size_bytes for one in versions)
    assert min(relay.cache.bytes_max, relay.outbox.bytes_max) >= sum(one.parameters.size_bytes for one in versions)


@pytest.mark.parametrize("preset", PRESETS)
def test_an_explicit_or_stored_count_wins_and_a_small_model_keeps_the_presets(preset):
    sync = SyncSettings(preset=preset)
    count, large = sync.num_fragments, [10**7] * 100
    assert choose_num_fragments([10**6] * 268, sync) == count
    assert choose_num_fragments(large, sync) == 15
    assert choose_num_fragments([10**10], sync) == 1
    for same in (SyncSettings(preset=preset, num_fragments=count), SyncSettings(**sync.fixed_values())):
        assert (choose_num_fragments(large, same), same.digest) == (count, sync.digest)


@pytest.mark.parametrize(
    ("sizes", "count"),
    [
        ([4096] * 12, 4),
        ([4096] * 60, 10),
        ([10**5] * 39, 16),
        ([10**6] * 6, 6),
        ([10**7] * 50, 16),
        ([10**7] * 200, 30),
    ],
)
def test_a_default_run_has_16_fragments_if_its_model_can_fill_them(sizes, count):
    assert choose_num_fragments(sizes, SyncSettings()) == count


@pytest.mark.parametrize(
    ("sizes", "count"), [([2**20, 1024] * 6 + [1024, 1], 6), ([10**7, 64, 64, 8, 8, 1], 4), ([4096] * 1000, 16)]
)
def test_no_fragment_is_added_for_a_few_biases(sizes, count):
    assert choose_num_fragments(sizes, SyncSettings()) == count


@pytest.mark.parametrize("millions", [34, 135, 1000])
def test_the_fragments_of_a_mid_sized_model_are_large_enough_for_the_kernels(millions):
    assert millions * 10**6 / choose_num_fragments([10**6] * millions, SyncSettings()) >= LARGE_VALUES


@pytest.mark.parametrize("codec", ["fp32", "bf16", "int8", "int4", "step0.5", "step2.5"])
def test_the_payload_bound_covers_every_codec(codec):
    assert all(bound_bytes(codec, 3**power) <= blob_bytes_bound(3**power) for power in range(25))


def test_the_parts_of_a_checkpoint_are_kept_while_the_next_arrives_but_other_blobs_expire(broker, outer):
    part, orphan, slow = b"parameters", b"update of a lost round", bytes(range(30))
    for data in (part, orphan):
        assert isinstance(outer.send(Upload(blob=blob_of(data)), data), Stored)
    grant = outer.ask(Upload(blob=blob_of(slow), checkpoint_of=0, earlier_parts=(blob_of(part).digest,)))
    for offset in range(len(slow) - 1):
        broker.advance(50)
        outer.deliver(Chunk(transfer=grant.transfer, offset=offset), slow[offset : offset + 1], Channel.BULK)
    assert broker.index.blob(blob_of(part).digest)
    assert not broker.index.blob(blob_of(orphan).digest)
    broker.advance(601)
    assert not broker.index.blob(blob_of(part).digest)


def test_a_full_disk_raises_the_checkpoint_alert_until_the_checkpoint_is_stored(broker, outer):
    data = b"new parameters"
    upload = Upload(blob=blob_of(data), checkpoint_of=0)
    broker.handle(Tick(0))
    assert isinstance(outer.ask(upload), RetryAfter)
    [alert] = broker.router.state.alerts.infos()
    assert "cannot checkpoint fragment 0: the broker's disk has 0 bytes left" in alert.text
    broker.handle(Tick(1 << 40))
    broker.router.state.damaged.add(broker.index.head(0).parameters.digest)  # so that version 0 takes a checkpoint
    outer.send(upload, data)
    outer.ask(Checkpoint(fragment=0, epoch=1, version=0, parameters=upload.blob))
    assert not broker.router.state.alerts.infos()
    assert "checkpoint.unblocked" in broker.events()
