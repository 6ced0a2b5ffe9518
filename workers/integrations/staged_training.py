"""Refuse a Lightning callback that would unfreeze parameters in a later epoch.

Learners share the epochs, so none may get that far, and the run would end without having trained those parameters.
"""

import copy
import math
from collections import defaultdict
from typing import Any, Final

from lightning.pytorch.callbacks import BaseFinetuning

from isles.proto.errors import UsageError

EPOCHS_MAX: Final = 1000
"""Epochs to try if the trainer has no limit."""


def check_stages(trainer: Any, module: Any) -> None:
    """Raise UsageError if a fine-tuning callback unfreezes a parameter. One that only freezes is fine."""
    num_epochs = trainer.max_epochs if (trainer.max_epochs or 0) > 0 else EPOCHS_MAX
    if trainer.max_steps > 0:
        batches = trainer.max_steps * trainer.accumulate_grad_batches
        num_epochs = min(num_epochs, max(1, math.ceil(batches / max(1, trainer.num_training_batches))))
    for callback in (one for one in trainer.callbacks if isinstance(one, BaseFinetuning)):
        if found := _first_unfrozen(callback, module, trainer.optimizers[0], range(trainer.current_epoch, num_epochs)):
            raise UsageError(
                f"{type(callback).__name__} unfreezes {found[0]!r} in epoch {found[1]}, but a run's trained parameters "
                "are fixed when it starts. Train each stage in a run of its own, which starts from the result of the "
                "one before, or remove the callback to train everything from the start."
            )


def _first_unfrozen(callback: Any, module: Any, optimizer: Any, epochs: range) -> tuple[str, int] | None:
    """Rehearse the callback on copies of itself and the optimizer, and put the module's flags back."""
    flags = [(one, one.requires_grad) for one in module.parameters()]
    modes = [(one, one.training, getattr(one, "track_running_stats", None)) for one in module.modules()]
    frozen = {name: one for name, one in module.named_parameters() if not one.requires_grad}
    callback, groups = copy.copy(callback), [one | {"params": list(one["params"])} for one in optimizer.param_groups]
    optimizer = copy.copy(optimizer)
    optimizer.param_groups, optimizer.state = groups, defaultdict(dict)
    try:
        for epoch in epochs if frozen else ():
            callback.finetune_function(module, epoch, optimizer)
            if name := next((name for name, one in frozen.items() if one.requires_grad), None):
                return name, epoch
        return None
    finally:
        for parameter, requires_grad in flags:
            parameter.requires_grad = requires_grad
        for part, is_training, is_tracking in modes:
            part.training = is_training
            if is_tracking is not None:
                part.track_running_stats = is_tracking
