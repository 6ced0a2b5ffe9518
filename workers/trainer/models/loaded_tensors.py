"""Check that preparing a model for training leaves its loaded tensors as they were."""

import re
from collections.abc import Collection
from itertools import chain
from typing import Final

import torch
from torch import Tensor, nn

from isles.proto.errors import ConfigError
from isles.workers.learner.private_names import version_counter_of

SAMPLED_VALUES: Final = 16
"""Values compared in each tensor. Reading all of them would load the whole of a memory-mapped checkpoint."""
NAMES_SHOWN: Final = 8
PEFT_WRAPPERS: Final = re.compile(r"\.(base_layer|token_adapter|modules_to_save\.default)(?=\.)")
"""Name segments that peft adds when it wraps a tensor that stays in use."""


class LoadedTensors:
    """Remembers the tensors of a model.

    torch's version counters show writes in place. Sampled values show replaced tensors, and writes through `.data`.
    """

    def __init__(self, model: nn.Module, name: str) -> None:
        self._model, self._name = model, name
        self._before = {
            path: (tensor, version_counter_of(tensor), _sample(tensor)) for path, tensor in _in_use(model).items()
        }

    def check(self, replaced: Collection[Tensor] = ()) -> None:
        """Raise ConfigError if a tensor is gone or has changed, unless it is now one of `replaced`."""
        now, excused = _in_use(self._model), set(replaced)
        changed = [path for path in self._before if now.get(path) not in excused and self._differs(path, now.get(path))]
        if changed:
            more = f" and {len(changed) - NAMES_SHOWN} more" if len(changed) > NAMES_SHOWN else ""
            raise ConfigError(
                f"Preparing --model {self._name} for training changed its published tensors "
                f"{', '.join(changed[:NAMES_SHOWN])}{more}. Train without --lora-rank, and report this as a bug."
            )

    def _differs(self, path: str, tensor: Tensor | None) -> bool:
        loaded, version, values = self._before[path]
        if tensor is None or tensor.shape != loaded.shape:
            return True
        if tensor is loaded and version_counter_of(tensor) != version:
            return True
        present = _sample(tensor)
        return values is not None and present is not None and not torch.equal(values, present)


def _in_use(model: nn.Module) -> dict[str, Tensor]:
    named = chain(model.named_parameters(remove_duplicate=False), model.named_buffers(remove_duplicate=False))
    return {PEFT_WRAPPERS.sub("", path): tensor for path, tensor in named}


def _sample(tensor: Tensor) -> Tensor | None:
    """Return evenly spaced values, or None if they are packed or not computed yet."""
    if tensor.is_meta or type(tensor) not in (Tensor, nn.Parameter):
        return None
    step = tensor.numel() // SAMPLED_VALUES + 1
    return tensor.detach().flatten()[::step].real.float().nan_to_num()
