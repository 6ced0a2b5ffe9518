"""Run each integration on two ranks, under torchrun. The first rank hosts the brokers; each writes RANK.json."""

import json
import os
import random
import signal
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
import torch
from accelerate import Accelerator
from conftest import Cluster
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import distributed
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, DistributedSampler

from isles import Budget, Learner
from isles.integrations import LeasedSampler
from isles.workers.learner.stop.deadline import DEADLINE
from support.framework_scripts import LightningScript, Module, Net, TransformersScript, make_rows
from support.trl_scripts import GrpoScript

RANK, SIZE = int(os.environ["RANK"]), 72


@contextmanager
def new_cluster(case):
    cluster = Cluster(Path(f"store {case}"))
    if RANK == 0:
        cluster.start_broker()
        cluster.start_outer()
    try:
        yield cluster
    finally:
        if RANK == 0:
            cluster.close()


def describe(net, learner, rates=()):
    values = [one.tolist() for one in net.parameters() if not isinstance(one, DTensor)]
    counters = {"tokens": learner.tokens, "steps": learner.num_steps, "is_finished": learner.is_finished}
    return {"seen": net.seen, "values": values, "rates": rates, **counters}


def run_sampler(accelerator, case):
    net, rows = Net().to(accelerator.device), make_rows(SIZE)
    if "fsdp" in case:
        model = fully_shard(net, mesh=init_device_mesh(accelerator.device.type, (2,)))
        optimizer = torch.optim.AdamW(net.parameters())
    else:
        model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    with new_cluster(case) as cluster:
        options = {"connect": cluster.transport.connect, "sync": cluster.sync, "budget": Budget(tokens=3 * SIZE)}
        with Learner(model, optimizer, learner="us-0", **options) as learner:
            sampler = LeasedSampler(learner, rows, 4)
            for batch in sampler.batches(DataLoader(rows, batch_sampler=sampler, num_workers=1)):
                model(**batch)["loss"].backward()
                optimizer.step()
                optimizer.zero_grad()
                sampler.step(tokens=12)
            assert learner.load_final_weights()
    return describe(net, learner)


def run_own_loop(accelerator):
    """The ranks share the seeds of torch and `random`, but not NumPy's. Only the second one gets a signal."""
    net = Net().to(accelerator.device)
    model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    for seed, value in ((torch.manual_seed, 0), (random.seed, 0), (np.random.seed, RANK)):
        seed(value)
    rows = make_rows(SIZE)
    with new_cluster("own loop") as cluster:
        options = {"connect": cluster.transport.connect, "sync": cluster.sync, "budget": Budget(tokens=10**6)}
        with Learner(model, optimizer, learner="us-0", **options) as learner:
            draws = [torch.rand(()).item(), np.random.rand(), random.random()]
            for batch in DataLoader(rows, SIZE // 2, sampler=DistributedSampler(rows)):
                model(**batch)["loss"].backward()
            if RANK == 1:
                signal.raise_signal(signal.SIGINT)
            with pytest.raises(SystemExit) as raised:
                learner.step(tokens=1)
    return {"own loop": {"draws": draws, "seen": net.seen, "code": raised.value.code, "tokens": learner.tokens}}


def run_script(kind, case, **arguments):
    options = {"budget": Budget(tokens=100)} if "budget" in case else {}
    with new_cluster(case) as cluster:
        script = kind(Path(case), cluster, size=SIZE, **options).train(**arguments)
    return {case: describe(script.net, script.learner, script.rates)}


def run_private_twice(kind, case):
    options = {"size": SIZE, "private_data": True, "budget": Budget(tokens=10_000)}
    with new_cluster(case) as cluster:
        return {case: [kind(Path(case), cluster, **options).train().net.seen for _ in range(2)]}


def run_terminated(kind, case, **options):
    """Only the second rank gets the signal, during the third step."""
    with new_cluster(case) as cluster:
        script = kind(Path(case), cluster, size=SIZE, **options)
        script.net.register_forward_pre_hook(
            lambda net, _: signal.raise_signal(signal.SIGTERM) if RANK == 1 and len(net.seen) == 8 else None
        )
        with pytest.raises(SystemExit) as raised:
            script.train()
        DEADLINE.cancel()  # it would end this rank during a later case
    return {case: {"code": raised.value.code, "merged": script.learner.merged_progress}}


def run_grpo():
    """Three groups of four completions on two ranks, so that the second group is on both."""
    with new_cluster("grpo") as cluster:
        script = GrpoScript(Path("grpo"), cluster, size=12).train(per_device_train_batch_size=3, steps_per_generation=2)
    assert script.learner.is_finished
    return {"grpo": script.generated}


def shard(module):
    fully_shard(module.net, mesh=module.device_mesh["data_parallel"])


def main():
    accelerator = Accelerator(cpu=torch.cuda.device_count() < 2)
    results = {case: run_sampler(accelerator, case) for case in ("accelerate", "sampler fsdp")}
    for kind in (TransformersScript, LightningScript):
        results |= run_script(kind, kind.__name__, accumulation=2, workers=1)
        results |= run_script(kind, f"{kind.__name__} budget")
        results |= run_private_twice(kind, f"{kind.__name__} private")
    results |= run_terminated(TransformersScript, "TransformersScript sigterm", should_stop=lambda: False)
    results |= run_terminated(LightningScript, "LightningScript sigterm")
    results |= run_own_loop(accelerator)
    results |= run_grpo()
    Module.configure_model = shard
    strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
    results |= run_script(LightningScript, "lightning fsdp", strategy=strategy)
    Path(f"{RANK}.json").write_text(json.dumps(results))
    distributed.barrier()
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
