"""A DDP or FSDP2 training loop whose ranks form one learner. Without enough GPUs it runs on the CPU.

isles broker & isles outer &
export ISLES_RUN__TOKENS=1M
torchrun --standalone --nproc-per-node 2 examples/multi_gpu.py ddp &
torchrun --standalone --nproc-per-node 2 examples/multi_gpu.py fsdp
"""

import argparse
import math
import os

import torch
from torch import distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

from isles import Learner

BATCH_SIZE = 256


def main(parallel: str, device: str) -> float:
    """Fit a sine wave and return the mean squared error."""
    torch.manual_seed(1)
    model: nn.Module = nn.Sequential(nn.Linear(1, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))
    model.to(device)
    if parallel == "ddp":
        model = DistributedDataParallel(model)
    else:
        fully_shard(model, mesh=init_device_mesh(device, (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    torch.manual_seed(2 + dist.get_rank())  # as without isles, each rank draws its own points

    with Learner(model, optimizer) as learner:
        while not learner.budget_reached:
            x = 2 * math.pi * torch.rand(BATCH_SIZE, 1, device=device)
            loss = functional.mse_loss(model(x), x.sin())
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(tokens=BATCH_SIZE, metrics={"loss": loss})  # this rank's tokens and loss
        learner.load_final_weights()

    with torch.no_grad():
        x = torch.linspace(0, 2 * math.pi, BATCH_SIZE, device=device).unsqueeze(1)
        return functional.mse_loss(model(x), x.sin()).item()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parallel", choices=["ddp", "fsdp"])
    arguments = parser.parse_args()
    has_gpus = torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"])
    if has_gpus:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if has_gpus else "gloo")
    error = main(arguments.parallel, "cuda" if has_gpus else "cpu")
    if dist.get_rank() == 0:
        print(f"error {error:.5f}")
    dist.destroy_process_group()
