"""Place a task's model on one device, replicate it with DDP, or shard it with FSDP2."""

import gc
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
lazy from torch.distributed.device_mesh import init_device_mesh
lazy from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from isles.proto.errors import ConfigError
from isles.workers.learner.private_names import BatchNorm, apply_of, base_of, tree_map_only
from isles.workers.learner.tensors.dtensors import box_of, local
from isles.workers.trainer.models.blocks import find_blocks
from isles.workers.trainer.models.deferred import DeferredModel
from isles.workers.trainer.training.parallel.ranks import SINGLE, Ranks


class _Root(nn.Module):
    """Makes a task's loss a forward pass. DDP and FSDP2 hook `forward`, but a task may use its model in any way."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, loss: Callable[[], Tensor]) -> Tensor:
        return loss()


class LocalModel:
    """A model in one process. In the subclasses, the backward pass averages the gradient over the ranks."""

    def __init__(self, module: nn.Module, ranks: Ranks = SINGLE) -> None:
        self.module = module
        """The task's own model, without wrappers."""
        self.ranks = ranks.in_steps()
        self._root: Any = _Root(module)

    def forward(self, loss: Callable[[], Tensor]) -> Tensor:
        """Call `loss`, which uses `module`."""
        value: Tensor = self._root(loss)
        return value

    @torch.no_grad()
    def infer[Result](self, function: Callable[[], Result]) -> Result:
        """Call `function`, which uses `module`, without gradients."""
        return function()

    def count_passes(self, needed: int) -> int:
        """Return how many forward passes this rank must run, if it needs `needed` itself."""
        return needed

    def accumulating(self) -> AbstractContextManager[Any]:
        """Return the context for every batch of a step but the last."""
        return nullcontext()

    def measure(self, loss: Tensor, gradients: list[Tensor]) -> tuple[Tensor, Tensor]:
        """Return the mean loss over the ranks and the norm of the whole gradient, bit-equal on all ranks."""
        return loss, torch.nn.utils.get_total_norm(gradients)


class ReplicatedModel(LocalModel):
    """DDP: every rank holds the whole model."""

    def __init__(self, module: nn.Module, ranks: Ranks) -> None:
        super().__init__(module, ranks)
        ranks.gather(0)  # wait here for a rank that loads slowly, since DDP's collectives time out
        self._root = DistributedDataParallel(self._root, find_unused_parameters=True, gradient_as_bucket_view=True)

    def accumulating(self) -> AbstractContextManager[Any]:
        context: AbstractContextManager[Any] = self._root.no_sync()
        return context

    def measure(self, loss: Tensor, gradients: list[Tensor]) -> tuple[Tensor, Tensor]:
        losses, norms = self.ranks.gather(*read_together(*super().measure(loss, gradients))).T
        return losses.mean().float(), norms.max().float()


class ShardedModel(LocalModel):
    """FSDP2: every rank holds a slice of each parameter. Gradients stay sharded during accumulation too.

    Args:
        build: Builds the model in host memory.
        ranks: The ranks to shard over.
        device: This rank's device.
        dtype: The autocast dtype, if any. Parameters are gathered in it; otherwise autograd would keep a cast copy of
            the whole model.
        may_defer: Run `build` on the meta device if that is possible, and give each rank only its slices. The values
            are the same. Otherwise the ranks of a machine take turns, so that it holds one copy of the model, and each
            block is sharded before the next one moves to the device.

    Raises:
        ConfigError: If the model cannot be sharded.
    """

    def __init__(
        self,
        build: Callable[[], nn.Module],
        ranks: Ranks,
        device: torch.device,
        dtype: torch.dtype | None,
        *,
        may_defer: bool = False,
    ) -> None:
        mesh = init_device_mesh(device.type, (ranks.size,))
        self._calls: list[int] = []
        self.notes: list[str] = []
        """Sentences for the log about how the model was built."""
        if may_defer and (deferred := self._defer(build, ranks)) is not None:
            root = self._shard(deferred.module, mesh, dtype)
            _fill_shards(root, deferred, device)
            ranks.gather(0)  # wait here, since the training's collectives time out
        else:
            root = ranks.in_turns(lambda: self._shard(build(), mesh, dtype))
        super().__init__(root.model, ranks)
        self._root = root

    def _defer(self, build: Callable[[], nn.Module], ranks: Ranks) -> DeferredModel | None:
        """Build on the meta device. Return None on all ranks if that fails on any."""
        deferred, reason = None, "it failed on another rank"
        try:
            deferred = DeferredModel(build)
        except Exception as error:  # noqa: BLE001 - the ordinary build raises it again if it has another cause
            reason = str(error).partition("\n")[0]
        if ranks.gather(deferred is not None).all():
            return deferred
        self.notes.append(
            f"The model could not be built on the meta device ({reason}), so the ranks of each machine built it whole "
            "in host memory, in turns."
        )
        return None

    def _shard(self, module: nn.Module, mesh: Any, dtype: torch.dtype | None) -> Any:
        for name, parameter in module.named_parameters():
            if parameter.dim() == 0:
                raise ConfigError(f"FSDP cannot shard the scalar {name!r}. Give it shape (1,), or use --parallel ddp.")
        policy = MixedPrecisionPolicy()
        # BatchNorm needs its weights in the dtype of its running statistics.
        if dtype is not None and not any(isinstance(one, BatchNorm) for one in module.modules()):
            policy = MixedPrecisionPolicy(dtype, reduce_dtype=torch.float32, cast_forward_inputs=False)
        for number, block in enumerate(find_blocks(module)):
            block.register_forward_hook(_copy_views)
            fully_shard(block, mesh=mesh, mp_policy=policy)
            block.register_forward_pre_hook(partial(self._note_call, number))
        root: Any = _Root(module)
        fully_shard(root, mesh=mesh, mp_policy=policy)
        root.set_reduce_scatter_unused_params(True)  # such as an expert without tokens on one rank
        gc.collect()  # free the unsharded weights before the next rank loads its own
        return root

    @torch.no_grad()
    def infer[Result](self, function: Callable[[], Result]) -> Result:
        results: list[Result] = []
        self._root(lambda: results.append(function()))
        self._root.reshard()  # otherwise only a backward pass would
        return results[0]

    def count_passes(self, needed: int) -> int:
        return int(self.ranks.gather(needed).max())  # each pass gathers the weights from all ranks

    def _note_call(self, number: int, *_: object) -> None:
        self._calls.append(number)

    def measure(self, loss: Tensor, gradients: list[Any]) -> tuple[Tensor, Tensor]:
        _, norm = super().measure(loss, [gradient.to_local() for gradient in gradients])
        losses, norms, calls = self.ranks.gather(*read_together(loss, norm), hash(tuple(self._calls))).T
        self._calls.clear()
        if calls.min() != calls.max():  # blocks of equal size would silently mix their weights
            raise ConfigError("The ranks ran different blocks of the model, which FSDP cannot do. Use --parallel ddp.")
        return losses.mean().float(), norms.square().sum().sqrt().float()


def read_together(loss: Tensor, norm: Tensor) -> list[float]:
    """Return both values, with one wait for the device."""
    return torch.stack((loss, norm.to(loss.device).float())).tolist()


@torch.no_grad()
def _fill_shards(root: Any, deferred: DeferredModel, device: torch.device) -> None:
    """Allocate this rank's slice of each parameter, and give it its values."""
    # to_empty would clear the buffers.
    apply_of(root)(lambda one: torch.empty_like(one, device=device) if one.is_meta else one)
    for name, parameter in deferred.module.named_parameters():
        if local(parameter).numel():
            local(parameter).copy_(deferred.take(name, box_of(name, parameter)))


def _copy_views(_block: nn.Module, _inputs: object, output: Any) -> Any:
    """Copy outputs that are views: an in-place operation on one would silently drop FSDP2's backward hook."""
    return tree_map_only(Tensor, lambda one: one if base_of(one) is None else one.clone(), output)
