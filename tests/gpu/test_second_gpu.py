"""A script on `cuda:1` that never calls `set_device` makes no CUDA call on GPU 0, which may be full or in use."""

from unittest.mock import Mock

import pytest
import torch
from integration.learner.conftest import make_cluster  # noqa: F401 - a fixture

from isles import Budget, Learner
from isles.proto.observability.logs import ListLogger
from isles.workers.learner.devices import room
from isles.workers.learner.seeding import device_generator
from isles.workers.trainer.optim.muon import orthogonalise
from isles.workers.trainer.training.device_memory import measure_device
from isles.workers.trainer.training.precision import choose_precision
from support.rounds import make_model

SECOND = torch.device("cuda:1")
NUM_STEPS = 12


@pytest.fixture(autouse=True)
def first_gpu_is_current():
    with torch.cuda.device(0):  # as in a new process
        yield


@pytest.mark.parametrize(
    ("copies", "share"), [("async", 0.25), ("async", 0.0), ("blocking", 0.25)], ids=["room", "no room", "blocking"]
)
def test_a_worker_that_joins_takes_rounds_and_resumes_touches_only_its_gpu(
    emulator,
    make_cluster,  # noqa: F811
    monkeypatch,
    tmp_path,
    copies,
    share,
):
    monkeypatch.setattr(room, "SPARE_SHARE_MAX", share)
    cluster, log = make_cluster(is_deterministic=True, codec_up="step1.5", codec_down="step1.5"), ListLogger()
    run = {"sync": cluster.sync, "budget": Budget(tokens=1000), "connect": cluster.transport.connect, "log": log}
    own = {"learner": "us-0", "checkpoint_dir": tmp_path / "checkpoint", "device_copies": copies}
    with emulator.touching() as touched:
        for _ in range(2):
            model = make_model(SECOND, [torch.float32, torch.bfloat16], [(256, 240)] * 3 + [(5,)])
            optimizer = torch.optim.AdamW(model.parameters())
            with Learner(model, optimizer, **run, **own) as learner:
                for _ in range(NUM_STEPS):
                    optimizer.zero_grad()
                    (loss := sum(one.square().sum() for one in model)).backward()
                    optimizer.step()
                    learner.step(tokens=1, metrics={"loss": loss})
    assert touched.keys() == {1}, touched.get(0)
    assert torch.cuda.current_device() == 0
    assert learner.num_steps == cluster.status().totals.tokens_merged == 2 * NUM_STEPS
    assert copies == "blocking" or "mem_get_info" in touched[1], "the worker has decided where to keep its vectors"


def test_the_seed_is_that_of_the_models_gpu(emulator):
    with emulator.touching() as touched:
        device_generator(make_model(SECOND))
    assert [index for index, calls in touched.items() if "generator" in calls] == [1]


def test_the_trainer_asks_only_about_its_gpu(emulator):
    with emulator.touching() as touched:
        assert choose_precision("auto", SECOND, Mock(supports_autocast=True)) == "bf16"
        assert measure_device(SECOND, {}).free > 0
        orthogonalise(torch.eye(4, device=SECOND)[None])
        room.release_cache(SECOND)
    assert touched.keys() == {1}, touched.get(0)
    assert "empty_cache" in touched[1]
