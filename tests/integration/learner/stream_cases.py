"""Side-stream copies on the fake device. test_fake_device.py runs these tests in a subprocess."""

import gc
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from isles.ops.cli.main import run
from isles.proto.run.manifest import Manifest, TensorSlice
from isles.proto.runtime.clock import ManualClock
from isles.workers.learner.tensors import copier
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from isles.workers.learner.tensors.slots import TensorSlot, read_exact, subtract_exact, write_exact
from isles.workers.learner.tensors.snapshots import Snapshotter
from isles.workers.learner.tensors.staging import Staging
from support import fake_device
from support.fake_device import DEVICE, usage
from support.wait import WAIT_SECONDS

BUFFER_BYTES = 256


@pytest.fixture(autouse=True)
def small_buffers(monkeypatch):
    monkeypatch.setattr(copier, "BUFFER_BYTES", BUFFER_BYTES)
    monkeypatch.setattr("isles.workers.learner.tensors.slots.BATCH_BYTES", 2 * BUFFER_BYTES)
    copier._pool.cache_clear()
    usage.pinned = 0
    yield
    copier._pool.cache_clear()


def make_model(dtypes, device=DEVICE):
    torch.manual_seed(1)
    shapes = [(2, 150), (11, 9), (10, 10), (3, 7), (5,), (), (0,)]
    values = (torch.randn(shape).to(device, dtypes[number % len(dtypes)]) for number, shape in enumerate(shapes))
    return nn.ParameterList(one.t() if one.shape == (11, 9) else one for one in values)


def flatten(model, is_async=True):
    tensors = describe(model)
    return FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 4), copier.Copier(is_async=is_async))


def random_calls(model, is_async):
    """Interleave all operations, and return everything that was read."""
    flat, rng, seen, corrections = flatten(model, is_async), random.Random(2), [], {}
    for _ in range(150):
        fragment, action = rng.randrange(4), rng.randrange(12)
        values = flat.views(fragment, torch.randn(flat.num_values[fragment]) * rng.choice([1e-4, 1, 1e5]))
        if action < 4:
            corrections[fragment] = values
            flat.prefetch(fragment, values)
        elif action < 8:
            flat.subtract(fragment, corrections.pop(fragment, values) if action < 7 else values)
        elif action == 8:
            flat.scatter(fragment, values.values)
        elif action == 9:
            rng.choice(model).data.mul_(0.5)
        elif action == 10:
            native_params, residuals = flat.rounded(fragment)
            seen.append(
                {name: live + residuals.get(name, torch.zeros(live.shape)) for name, live in native_params.items()}
            )
            flat.restore(fragment, flat.gather(fragment), native_params, residuals)
        elif read := flat.background_reader(fragment):
            read(values.values)
            seen.append(values.values)
        else:
            seen.append(flat.gather(fragment))
    return [*seen, *map(flat.gather, range(4)), *(one.detach().cpu() for one in model)]


@pytest.mark.parametrize("path", ["async", "blocking", "small device", "two devices"])
@pytest.mark.parametrize("dtypes", [[torch.float32], [torch.bfloat16, torch.float32, torch.float16]], ids=str)
def test_any_order_of_calls_gives_the_values_of_the_cpu(dtypes, path, monkeypatch):
    if path == "small device":  # the largest fragment cannot be staged
        monkeypatch.setattr(fake_device.Backend, "total_memory", 16 * 1000)
    expected = random_calls(make_model(dtypes, "cpu"), is_async=False)
    model = make_model(dtypes)
    if path == "two devices":
        model[3] = model[3].detach().cpu()
    torch.testing.assert_close(random_calls(model, path != "blocking"), expected, rtol=0, atol=0)
    assert usage.pinned == (0 if path == "blocking" else 6 * BUFFER_BYTES)


@pytest.mark.parametrize("source", ["cpu", DEVICE])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_rank_writes_shards_from_the_host_and_broadcasts_from_the_device(dtype, source):
    """Ranks use the slots directly, with strided views of the leader's tensors."""
    copies, (values, correction) = copier.Copier(is_async=True), torch.randn(2, 9, 50)
    live = nn.Parameter(torch.zeros(9, 30, dtype=dtype, device=DEVICE))
    slot, whole = TensorSlot(TensorSlice("weight", 0, 270, (9, 30)), live, dtype), torch.zeros(9, 50)
    write_exact([(slot, values.to(source)[:, 20:])], copies)
    subtract_exact([(slot, correction.to(source)[:, 20:])], copies)
    read_exact([(slot, whole[:, 20:])], copies)
    assert torch.equal(whole[:, 20:], (values - correction)[:, 20:])
    assert torch.equal(live.cpu(), whole[:, 20:].to(dtype))
    assert slot.residual().is_cpu


def start_snapshots(model, flat):
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, foreach=False)
    snapshots = Snapshotter(flat, optimizer, ManualClock())
    snapshots.start()
    optimizer.step()
    return optimizer, snapshots


@pytest.mark.parametrize(("dtype", "bytes_per_value"), [(torch.float32, 8), (torch.bfloat16, 14)], ids=str)
def test_the_training_thread_moves_nothing_and_the_device_holds_two_fragments(dtype, bytes_per_value):
    model = make_model([dtype])
    gc.collect()
    before = usage.peak = usage.allocated
    flat = flatten(model)
    optimizer, snapshots = start_snapshots(model, flat)
    usage.moved.clear()
    usage.pageable = 0
    taken = threading.Semaphore(0)
    with ThreadPoolExecutor(1) as codec:
        for fragments in ([0], [1, 2, 3]):  # the small ones fit together
            corrections = {one: flat.views(one, torch.randn(flat.num_values[one])) for one in fragments}
            list(codec.map(flat.prefetch, corrections, corrections.values()))
            optimizer.step()
            for fragment, correction in corrections.items():
                flat.subtract(fragment, correction)
            for fragment in fragments:
                snapshots.take(fragment, lambda _: taken.release(), is_last=fragment == fragments[-1])
                assert taken.acquire(timeout=WAIT_SECONDS)
    snapshots.close()
    assert usage.moved["MainThread"] == usage.pageable == 0
    assert usage.moved.total() == bytes_per_value * sum(flat.num_values)
    assert usage.peak - before == 2 * 4 * max(flat.num_values)


def test_after_a_captured_step_snapshots_are_taken_at_the_boundary():
    model = make_model([torch.float32])
    optimizer, snapshots = start_snapshots(model, flatten(model))
    threads = []
    snapshots.take(0, lambda _: None)
    with fake_device.capture("relaxed"):
        optimizer.step()  # completes that snapshot
    optimizer.step()
    snapshots.take(0, lambda _: threads.append(threading.current_thread()))
    assert threads == [threading.main_thread()]
    snapshots.close()


def test_failed_copies_return_their_stream_idle():
    target, copies = torch.zeros(2, 64, device=DEVICE), copier.Copier(is_async=True)
    for _ in range(copier.NUM_STREAMS + 1):
        with pytest.raises(RuntimeError, match="size"):
            copies.copy([(target[0], torch.ones(64)), (target[1], torch.ones(3))])
        assert target.sum().item() == 64


@pytest.fixture
def doctor(monkeypatch, capsys):
    monkeypatch.setattr("isles.workers.learner.devices.selection.choose_device", lambda name: torch.device(DEVICE))
    monkeypatch.setattr("isles.ops.doctor.training.examine_training", lambda *_: [])  # no other process has this device
    for name, value in {"WIDTH": 18, "BUSY_KERNELS": 1, "SLACK_BYTES": 0}.items():
        monkeypatch.setattr(f"isles.ops.doctor.device.{name}", value)

    def examine():
        code = run(["doctor", "--device", "cuda", "--json"])
        return code, {one["check"]: one for one in json.loads(capsys.readouterr().out)["findings"]}

    return examine


def test_the_doctor_passes_a_working_device(doctor):
    code, findings = doctor()
    assert (code, [one["verdict"] for one in findings.values()]) == (0, ["ok"] * 8), findings
    assert "2.0 fragments" in findings["bfloat16 memory"]["text"]


@pytest.mark.parametrize(
    ("owner", "wait"),
    [
        (fake_device.Stream, "wait_event"),
        (fake_device.Stream, "synchronize"),
        (fake_device.Event, "synchronize"),
        (Staging, "before_read"),
    ],
)
def test_the_doctor_finds_each_missing_wait(doctor, monkeypatch, owner, wait):
    monkeypatch.setattr(owner, wait, lambda *_: None)
    code, findings = doctor()
    assert code == 1
    assert all("device_copies to blocking" in one["advice"] for one in findings.values() if one["verdict"] == "wrong")


def test_the_doctor_warns_if_copies_invalidate_a_capture(doctor, monkeypatch):
    monkeypatch.setattr(fake_device.Backend, "graph", lambda *_, **__: fake_device.capture("global"))
    code, findings = doctor()
    assert (code, findings["graph capture"]["verdict"]) == (0, "warning")
