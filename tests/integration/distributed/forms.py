"""One small model in every parallel form. Each form computes the same gradients from the same batches."""

from functools import cache

import torch
from torch import distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

from isles import Learner

BATCH = 16


def device():
    return "cuda" if dist.get_backend() == "nccl" else "cpu"


@cache
def mesh(**sizes):
    return init_device_mesh(device(), tuple(sizes.values()), mesh_dim_names=tuple(sizes))


def whole(tensor):
    return (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).detach().cpu().clone()


class Net(nn.Module):
    """Has uneven shards (7 rows; 10 rows over 2 x 2), an empty one (`gain`), tied and frozen weights."""

    def __init__(self, *, is_tied=True, has_norm=False):
        super().__init__()
        self.embed = nn.Embedding(7, 6)
        self.norm = nn.BatchNorm1d(6) if has_norm else nn.Identity()
        self.up = nn.Linear(6, 10)
        self.down = nn.Linear(10, 6)
        self.head = nn.Linear(6, 7)
        self.gain = nn.Parameter(torch.ones(1))
        self.up.bias.requires_grad_(False)
        if is_tied:
            self.head.weight = self.embed.weight

    def forward(self, x):
        if self.embed is not None:
            x = self.up(self.norm(self.embed(x))).tanh()
        return x if self.head is None else self.head(self.down(x)) * self.gain


def parallelise(net, form):
    if form == "ddp":
        return DistributedDataParallel(net)
    if form.startswith("pipeline"):
        if dist.get_rank() < dist.get_world_size() // 2:
            net.down = net.head = net.gain = None
        else:
            net.embed = net.up = None
    if form.endswith("tp"):
        tensor_mesh = mesh(a=2) if form == "tp" else mesh(a=2, b=2)["b"]
        parallelize_module(net, tensor_mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})
    if "sdp" in form:
        over = mesh(a=dist.get_world_size()) if form in {"fsdp", "fsdp_mixed"} else mesh(a=2, b=2)
        if axis := {"fsdp_tp": "a", "pipeline_fsdp": "b"}.get(form):
            over = over[axis]
        policy = MixedPrecisionPolicy(torch.bfloat16 if form == "fsdp_mixed" else None)
        for module in filter(None, (net.up, net)):
            fully_shard(module, mesh=over, mp_policy=policy)
    return net


def adam(parameters):
    return torch.optim.AdamW(parameters, lr=0.01, foreach=False)


class Job:
    """This rank's model and optimizer."""

    def __init__(self, form, *, optimizer=adam, dtype=torch.float32, **options):
        torch.manual_seed(0)
        self.form = form
        self.net = Net(**options).to(device(), dtype)
        self.model = parallelise(self.net, form)
        self.optimizer = optimizer([one for one in self.model.parameters() if one.requires_grad])

    def join(self, **arguments):
        group = dist.group.WORLD if self.form.startswith(("pipeline", "manual")) else None
        self.learner = Learner(self.model, self.optimizer, process_group=group, **arguments)
        return self.learner

    def train(self, num_steps=1, seed=0):
        learner = self.learner
        for _ in range(num_steps):
            batch = torch.randint(7, (BATCH,), generator=torch.Generator().manual_seed(seed + learner.num_steps))
            batch = batch.chunk(learner.data_world_size)[learner.data_rank].to(device())
            self.backward(batch)
            for optimizer in self.optimizer if isinstance(self.optimizer, list) else [self.optimizer]:
                optimizer.step()
                optimizer.zero_grad()
            learner.step(tokens=len(batch))

    def backward(self, batch):
        peer = (dist.get_rank() + dist.get_world_size() // 2) % dist.get_world_size()
        passed = torch.empty(len(batch), 10, device=device())
        if self.net.head is None:
            hidden = self.model(batch)
            dist.send(hidden.detach(), peer)
            dist.recv(passed, peer)
            hidden.backward(passed)
        elif self.net.embed is None:
            dist.recv(passed, peer)
            self.loss(passed.requires_grad_(), batch).backward()
            dist.send(passed.grad, peer)
        else:
            self.loss(batch, batch).backward()
        if self.form == "manual":
            for one in self.optimizer.param_groups[0]["params"]:
                dist.all_reduce(one.grad.div_(dist.get_world_size()))

    def loss(self, inputs, batch):
        return functional.cross_entropy(self.model(inputs).float(), (batch + 1) % 7)

    def values(self):
        """The whole tensors, as torch assembles them."""
        return {name: whole(one).double().flatten().tolist() for name, one in self.net.state_dict().items()}
