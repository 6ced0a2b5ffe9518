"""Compiled blocks under DDP and FSDP2 take the steps of plain ones. This file is also the script of the ranks."""

import json
import sys
from dataclasses import astuple

import pytest
import torch

from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training import compilation
from isles.workers.trainer.training.parallel.model import ReplicatedModel, ShardedModel
from isles.workers.trainer.training.parallel.ranks import join_ranks
from isles.workers.trainer.training.step import InnerStep

pytestmark = [pytest.mark.slow, pytest.mark.soak, pytest.mark.timeout(900)]


def run_ranks(backend, name, **settings):
    from integration.parallel.test_parallel_workers import torchrun

    torchrun(__file__, backend, name, json.dumps(settings))


def test_the_gpt():
    run_ranks("aot_eager", "gpt", layers=2, width=8, heads=1, context=8)


def test_lora_with_checkpointing_on_packed_chats(tiny_model, chat_file):
    lora = {"lora_rank": 2, "dtype": "bf16", "gradient_checkpointing": True}
    run_ranks("aot_eager", "hf", model=str(tiny_model()), data=str(chat_file()), **lora)


def main():
    compilation.BACKEND, task, device = (
        sys.argv[1],
        load_task(sys.argv[2], json.loads(sys.argv[3])),
        torch.device("cpu"),
    )
    found, compiled = [], torch._dynamo.utils.counters["stats"]
    with join_ranks(2, device) as ranks:
        for is_sharded, is_compiled in [(False, False), (False, True), (True, True)]:
            torch.compiler.reset()
            compiled.clear()
            if is_sharded:
                model = ShardedModel(lambda: task.build_model(1), ranks, device, None)
            else:
                model = ReplicatedModel(task.build_model(1), ranks)
            optimizer = torch.optim.SGD(model.module.train().parameters(), lr=0.1)
            settings = WorkerSettings(torch_compile=is_compiled, micro_batch_size=2)
            step, stream = InnerStep(task, model, optimizer, settings), task.batches({}, 1)
            stream.seek(0)
            found.append([value for _ in range(3) for value in astuple(step.run(stream))])
            assert (compiled["unique_graphs"] > 1) == is_compiled
    assert found[1:] == [pytest.approx(found[0], rel=1e-4)] * 2


if __name__ == "__main__":
    main()
