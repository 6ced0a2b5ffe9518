"""Rounds on a GPU: their results, transferred bytes, device waits and memory."""

import threading
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from itertools import count
from types import SimpleNamespace

import pytest
import torch
from integration.learner.conftest import make_cluster  # noqa: F401 - a fixture
from torch import nn
from unit.workers.learner.sync.test_deltas import *  # noqa: F403 - they run here too
from unit.workers.learner.sync.test_deltas import MIXED, RULES, act_at_random

from isles import Budget, Learner, SyncSettings
from isles.ops.doctor.device import WORKLOAD, examine_device
from isles.proto.observability.logs import ListLogger
from isles.proto.run.manifest import Manifest
from isles.workers.learner.checkpoint import read_verified
from isles.workers.learner.devices import pinned, room
from isles.workers.learner.devices.host_memory import HostMemory
from isles.workers.learner.devices.side_stream import SideStream
from isles.workers.learner.session.trial_round import time_round
from isles.workers.learner.sync import masks
from isles.workers.learner.tensors import windows
from isles.workers.learner.tensors.inspection import describe
from support.rounds import PlainWorker, Worker, make_model

MATRICES = [(256, 240)] * 8
NUM_VALUES = 8 * 256 * 240


@pytest.fixture
def device():
    return "cuda"


def warm_worker(has_room, dtype=torch.float32, **options):
    worker = Worker(make_model("cuda", [dtype], MATRICES), has_room, **options)
    worker.train()
    for fragment in range(len(worker.heads)):
        worker.round(fragment)
    return worker


@pytest.mark.parametrize(
    ("has_room", "dtype", "vectors_up", "vectors_down"),
    [
        (True, torch.float32, 0, 0),
        (True, torch.bfloat16, 0, 0),
        (False, torch.float32, 2, 1),
        (False, torch.bfloat16, 4, 2),
    ],
)
def test_a_cycle_moves_levels_and_never_waits(emulator, has_room, dtype, vectors_up, vectors_down):
    worker = warm_worker(has_room, dtype)
    with emulator.counting() as counts:
        for fragment in range(2):
            taken = worker.take(fragment, decay=(0.01,) * 4)
            worker.receive(fragment, [worker.update(fragment)], taken.take.id, worker.encode(taken).payload)
            worker.deltas.follow(fragment, is_own=True)
    levels, num_payloads = 1 / 3, 2 if has_room else 3
    assert counts["sync"] == 0
    assert counts["bytes download"] / NUM_VALUES == pytest.approx(4 * vectors_down + levels, abs=0.02)
    assert counts["bytes upload"] / NUM_VALUES == pytest.approx(4 * vectors_up + num_payloads * levels, abs=0.02)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_without_room_even_a_single_fragment_takes_a_few_windows(monkeypatch, dtype):
    monkeypatch.setattr(windows, "WINDOW_BLOCKS", 32)
    monkeypatch.setattr(masks, "GRID_SIZE", 3)  # like the window, it is far smaller than a real one
    model = make_model("cuda", [dtype], 4 * MATRICES)
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    worker = Worker(model, has_room=False, num_fragments=1)
    torch.cuda.reset_peak_memory_stats()
    worker.round(0)
    assert torch.cuda.max_memory_allocated() - before <= 10 * 4 * 32 * 960


def test_the_anchor_takes_a_quarter_of_the_spare_memory_and_leaves_when_that_shrinks(emulator):
    device, size = torch.device("cuda:0"), 1 << 20
    torch.cuda.reset_peak_memory_stats()
    torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_reserved() + 4.5 * size) / (24 << 30))
    assert room.has_room(device, size, is_held=False)
    torch.empty(size, dtype=torch.uint8, device=device)  # a peak counts after it is over
    assert not room.has_room(device, size, is_held=False)
    assert room.has_room(device, size, is_held=True)
    torch.empty(4 * size, dtype=torch.uint8, device=device)
    assert not room.has_room(device, size, is_held=True)


def test_giving_the_room_back_frees_the_vectors_before_it_takes_any_memory(monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_BLOCKS", 8)
    worker = warm_worker(True, torch.bfloat16)
    held, worker.has_room = torch.cuda.memory_allocated(), False
    torch.cuda.reset_peak_memory_stats()
    worker.own.place()
    assert torch.cuda.max_memory_allocated() <= held
    assert held - torch.cuda.memory_allocated() > 7.5 * NUM_VALUES


def test_streamed_vectors_take_no_more_pinned_memory_round_after_round():
    worker, used = warm_worker(False, torch.bfloat16, apply_rule="hybrid"), []
    for _ in range(3):
        worker.receive(0, [worker.update(0)])
        worker.deltas.follow(0, is_own=False)
        worker.round(0)
        used.append((sum(worker.own._slabs._used), len(worker.own._pool._pinned)))
    assert used[0][0] == 3 * 4 * NUM_VALUES  # the anchor, the residual and the rounding errors
    assert used[2] == used[1]


def test_vectors_that_were_placed_in_inference_mode_can_change_after_it():
    with torch.inference_mode():
        worker = Worker(model := torch.inference_mode(mode=False)(make_model)("cuda"), has_room=False)
        worker.round(0)
    before = model[0].clone(), model[3].clone()
    worker.round(0)
    assert not all(map(torch.equal, before, (model[0], model[3]), strict=True))


def test_the_other_thread_makes_no_call_on_the_device(emulator, monkeypatch):
    worker, threads, allocate = warm_worker(False), set(), pinned.allocate_pinned
    monkeypatch.setattr(
        pinned, "allocate_pinned", lambda *given: threads.add(threading.get_ident()) or allocate(*given)
    )
    taken = worker.take(0)
    with ThreadPoolExecutor(1) as codec, emulator.counting() as counts:
        payload = codec.submit(worker.encode, taken).result().payload
        codec.submit(worker.receive, 0, [worker.update(0)] * 3, taken.take.id, payload).result()
    assert not +counts
    assert threads <= {threading.get_ident()}


def test_a_parcel_is_neither_read_nor_reused_before_the_device_has_finished(monkeypatch):
    pool, device = pinned.ParcelPool(1 << 20), torch.device("cuda:0")
    parcel = pool.take(1000)
    with monkeypatch.context() as patch:
        patch.setattr(pinned, "_true", lambda device: torch.zeros(1, dtype=torch.uint8, device=device))  # still queued
        parcel.seal(device)
    pool.put_back(parcel)
    assert not parcel.is_ready
    assert pool.reuse(1000) is not parcel
    parcel.seal(device)
    torch.cuda.synchronize()
    assert pool.reuse(1000) is parcel
    assert not pool.take(2 << 20).is_pinned
    assert not pool.pin(pool.reuse(0)).is_pinned  # a pipeline stage may hold nothing of a fragment


# -------------------------------------------------------------------------------------------------------------- streams


@pytest.fixture
def finding_races(emulator, monkeypatch):
    from support.emulated_gpu import races

    def allocate(size):
        races.exempt(tensor := torch.empty(size, dtype=torch.uint8, pin_memory=True))
        return tensor

    monkeypatch.setattr(pinned, "allocate_pinned", allocate)  # only parcels
    with races.finding_races():
        yield races


def race(rule):
    host, other = (
        PlainWorker(make_model("cpu", MIXED[:2]), **rule),
        Worker(make_model("cuda", MIXED[:2]), False, **rule),
    )
    for fragment in (0, 1, 0):
        host.take(fragment)
        other.encode(other.take(fragment))
    return len(list(act_at_random(host, other, 50)))


@pytest.mark.parametrize("rule", RULES[:2], ids=lambda rule: rule["apply_rule"])
def test_the_streams_wait_for_each_other(finding_races, rule):
    assert race(rule) > 10


@pytest.mark.parametrize("wait", ["wait_stream", "wait_event"])
def test_a_missing_wait_would_be_found(finding_races, monkeypatch, wait):
    monkeypatch.setattr(finding_races.Stream, wait, lambda *_: None)
    with pytest.raises(finding_races.RaceError):
        race(RULES[0])


def test_the_doctor_finds_a_snapshot_that_is_overwritten(monkeypatch):
    def late_buffer(self, buffer=SideStream.running):
        for vector, _ in self._buffers:
            vector.zero_()
        return buffer(self)

    monkeypatch.setattr("isles.ops.doctor.device._check_capture", lambda device: None)
    monkeypatch.setattr("isles.ops.doctor.device.WORKLOAD", WORKLOAD._replace(width=40, busy_kernels=1))
    monkeypatch.setattr(SideStream, "running", late_buffer)
    wrong = [one for one in filter(None, examine_device(torch.device("cuda:0"))) if one.verdict != "ok"]
    assert [one.check for one in wrong] == ["float32 streamed", "bfloat16 streamed"]
    assert "device_copies to blocking" in wrong[0].advice


# ------------------------------------------------------------------------------------------------------- whole learners


def train(cluster, device, dtype=torch.float32, num_steps=12, on_step=lambda learner: None, **options):
    """Train or resume with the same gradients on every device. Return the weights and the optimizer's state."""
    model, log = make_model(device, [dtype]), ListLogger()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5, foreach=False)
    run = {"sync": cluster.sync, "budget": Budget(tokens=1000), "connect": cluster.transport.connect, "log": log}
    folder = cluster.folder.with_suffix(".checkpoint")
    with Learner(model, optimizer, learner="us-0", checkpoint_dir=folder, **run, **options) as learner:
        for _ in range(num_steps):
            generator = torch.Generator().manual_seed(learner.num_steps)
            for parameter in model:
                parameter.grad = torch.randn(parameter.shape, generator=generator).to(parameter)
            optimizer.step()
            learner.step(tokens=1)
            on_step(learner)
    return [
        one.detach().cpu() for one in (*model, *(state["momentum_buffer"] for state in optimizer.state.values()))
    ], log


@pytest.mark.parametrize("rule", ["rebase", "blend"])
def test_a_learner_resumes_across_paths_with_the_results_of_the_cpu(make_cluster, monkeypatch, rule):  # noqa: F811
    exact = {"is_deterministic": True, "apply_rule": rule, "codec_up": "fp32", "codec_down": "fp32"}
    on_cpu, on_gpu = make_cluster(**exact), make_cluster(**exact)
    for copies, share in [("async", 0.25), ("blocking", 0.25), ("async", 0.0)]:
        monkeypatch.setattr(room, "SPARE_SHARE_MAX", share)
        (expected, _), (found, log) = train(on_cpu, "cpu"), train(on_gpu, "cuda", device_copies=copies)
        assert {"checkpoint.failed", "checkpoint.damaged", "learner.reset"}.isdisjoint(log.events())
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)
    assert on_gpu.status().totals.tokens_merged == 36


def test_16_bit_weights_resume_bit_for_bit(make_cluster):  # noqa: F811
    cluster = make_cluster(is_deterministic=True, codec_up="step1.5", codec_down="step1.5")
    expected, _ = train(cluster, "cuda", torch.bfloat16)
    folder = cluster.folder.with_suffix(".checkpoint")
    saved = deepcopy(read_verified(folder))
    assert any(one.any() for one in saved.lags.values())
    restored, _ = train(cluster, "cuda", torch.bfloat16, num_steps=0)
    torch.testing.assert_close(restored, expected, rtol=0, atol=0)
    torch.testing.assert_close(read_verified(folder).lags, saved.lags, rtol=0, atol=0)


def test_a_learner_repairs_a_damaged_anchor_and_says_so(make_cluster):  # noqa: F811
    def damage(learner):
        if learner.num_steps == 6:
            learner.engine.parts.executor.deltas.parts.own._states[0][0].anchor[5] += 1

    cluster = make_cluster(is_deterministic=True)
    _, log = train(cluster, "cuda", num_steps=20, on_step=damage)
    assert log.events().count("learner.reset") == 1
    assert len(cluster.digests(0)) >= 4


def test_steps_with_rounds_wait_only_for_the_step_before(make_cluster, emulator, monkeypatch):  # noqa: F811
    cluster = make_cluster(is_deterministic=True, codec_up="step1.5", codec_down="step1.5")
    model, waits = make_model("cuda", shapes=MATRICES), []
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    run = {"sync": cluster.sync, "budget": Budget(tokens=1000), "connect": cluster.transport.connect}

    def steps(number):
        for _ in range(number):
            sum(one.square().sum() for one in model).backward()
            optimizer.step()
            learner.step(tokens=1)

    with Learner(model, optimizer, learner="us-0", **run) as learner:
        steps(12)
        versions, timeline = sum(learner.versions.values()), learner.engine.parts.executor.timeline
        with emulator.counting() as counts, monkeypatch.context() as patch:
            patch.setattr(torch.cuda.Event, "query", lambda event: False)
            patch.setattr(torch.cuda.Event, "synchronize", lambda event: waits.append(event is timeline._last_step))
            steps(8)
        assert sum(learner.versions.values()) == versions + 4
    assert counts["sync"] == 0
    assert counts["bytes download"] < 2 * 0.36 * NUM_VALUES
    assert waits == [False] * 8


@pytest.mark.parametrize("share", [0.25, 0.0], ids=["on the GPU", "streamed"])
def test_the_plan_times_a_round_and_changes_no_weight(monkeypatch, share):
    monkeypatch.setattr(room, "SPARE_SHARE_MAX", share)
    tensors, clock = describe(model := make_model("cuda", MIXED[:2], MATRICES)), SimpleNamespace(now=count().__next__)
    manifest, before = Manifest.build(tensors.specs, tensors.aliases, 4), [one.clone() for one in model]
    assert time_round(tensors, manifest, SyncSettings(), clock) == 4 / NUM_VALUES
    assert all(map(torch.equal, model, before, strict=True))
    assert time_round(describe(model.cpu()), manifest, SyncSettings(), clock) is None


def test_a_checkpoint_reuses_its_pinned_memory():
    memory, model = HostMemory(is_pinned=True), nn.Conv2d(3, 8, 5).to("cuda", memory_format=torch.channels_last)
    first = [memory.copy(one) for one in model.parameters()]
    memory.rewind()
    model.weight.data.add_(1)
    second = [memory.copy(one) for one in model.parameters()]
    assert [one.data_ptr() for one in first] == [one.data_ptr() for one in second]
    for copy, parameter in zip(second, model.parameters(), strict=True):
        assert copy.is_pinned()
        assert copy.stride() == parameter.stride()
        assert torch.equal(copy, parameter.cpu())
