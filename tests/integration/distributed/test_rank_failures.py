"""A plain, a DDP and an FSDP2 learner train one model over real sockets while ranks are killed."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from integration.distributed.forms import BATCH, Job, device
from integration.distributed.rank_pool import RankPool
from torch import distributed as dist

from isles import Budget, SyncSettings
from isles.proto.observability.logs import make_logger
from support.ports import free_address
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

ISLES = [sys.executable, "-P", "-m", "isles.ops.cli.main"]
JOBS = []
"""In a rank: its job, kept between calls."""


@pytest.fixture
def address(tmp_path):
    address = free_address()
    commands = {"broker": ["--store=store", f"--port={address.control_port}"], "outer": [f"--broker={address}"]}
    with ExitStack() as stack:
        for name, arguments in commands.items():
            log = stack.enter_context((tmp_path / f"{name}.jsonl").open("w"))
            process = stack.enter_context(subprocess.Popen([*ISLES, name, *arguments], cwd=tmp_path, stderr=log))
            stack.callback(process.kill)
        yield str(address)


def join(folder, address, form):
    name = f"plain-{dist.get_rank()}" if form == "plain" else form
    JOBS.append(job := Job(form))
    job.join(
        broker=address,
        learner=name,
        sync=SyncSettings(num_fragments=2, interval_steps=4, quorum=1, grace_max_seconds=0.05),
        budget=Budget(tokens=10**9),
        checkpoint_dir=Path(folder, name),
        checkpoint_seconds=0.0,
        log=make_logger("worker", name, file=Path(folder, f"{name}.jsonl"), level="debug"),
    ).start()
    return job.learner.num_steps


def train(num_rounds):
    (job,) = JOBS
    for _ in range(num_rounds):
        job.train(6, seed=sum(job.learner.name.encode()))
        while not job.learner.flush(1.0):
            pass
    if job.learner.engine.is_leader:  # only on the leader
        job.learner.engine.parts.checkpoints.wait()
    return job.learner.num_steps, job.learner.tokens


def finish():
    (job,) = JOBS
    assert job.learner.drain()
    job.learner.close()
    batch = torch.arange(7, device=device())
    return job.loss(batch, batch).item()


@pytest.mark.soak
def test_learners_of_three_shapes_survive_the_death_of_ranks(tmp_path, address):
    with ExitStack() as stack:

        def launch(form, folder):
            pool = RankPool(2, tmp_path / folder)
            stack.callback(pool.close)
            pool.submit(join, tmp_path, address, form)
            return pool

        def train_together():
            for pool in pools.values():
                pool.submit(train, 3)
            for form, pool in pools.items():
                steps[form] += 18
                assert pool.results() == [[steps[form], steps[form] * BATCH]] * 2

        # The two plain learners share a process group, as under torchrun, and stay independent.
        pools = {form: launch(form, f"{form}-first") for form in ("plain", "ddp", "fsdp_mixed")}
        steps = {form: pool.results()[0] for form, pool in pools.items()}
        train_together()
        for form, victim in (("ddp", 0), ("fsdp_mixed", 1)):
            pool = pools.pop(form)
            pool.submit(train, 1)
            pool.submit(train, 10**6)
            pool.results()
            pool.processes[victim].kill()
            assert pool.processes[1 - victim].wait(WAIT_SECONDS) != 0
            train_together()
            pools[form] = launch(form, f"{form}-second")
            steps[form], other = pools[form].results()
            assert steps[form] == other > 0
            train_together()
        assert all(loss < 0.2 for pool in pools.values() for loss in pool.run(finish))
    logs = "".join(path.read_text() for path in tmp_path.glob("*.jsonl"))
    command = [*ISLES, "check", "--broker", address, "--log", "-"]
    checked = subprocess.run(command, input=logs, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.soak
def test_the_example_runs_under_torchrun(tmp_path, address, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    monkeypatch.setenv("ISLES_WORKER__BROKER", address)
    monkeypatch.setenv("ISLES_RUN__TOKENS", "100000")
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
    example = Path(__file__).parents[3] / "examples" / "multi_gpu.py"
    command = [*torchrun, f"--master-port={free_address().control_port}", example, "fsdp"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert float(done.stdout.rpartition("error ")[2]) < 0.3
