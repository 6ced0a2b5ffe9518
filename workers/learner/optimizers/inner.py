"""Treat a learner's one or more inner optimizers as a unit."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from torch.optim import Optimizer

from isles.proto.errors import ConfigError
from isles.workers.learner.devices.host_memory import NEW_MEMORY, HostMemory
from isles.workers.learner.optimizers.adapter import nested_optimizers
from isles.workers.learner.optimizers.copies import OptimizerParamCopies
from isles.workers.learner.optimizers.declared_settings import DECLARED, DeclaredSettings
from isles.workers.learner.optimizers.state import save_state


def as_optimizers(given: Optimizer | Sequence[Optimizer]) -> tuple[Optimizer, ...]:
    """Return one optimizer or several as a tuple. Raises ConfigError for anything else."""
    found = tuple(given) if isinstance(given, Sequence) else (given,)
    if not found or not all(hasattr(one, "param_groups") for one in found):
        raise ConfigError(f"optimizer = {given!r:.80} is invalid. Pass an optimizer or a non-empty list of optimizers.")
    return found


def single_optimizer(made: Optimizer) -> Optimizer:
    """Return the result of a task's `make_optimizer`. Raises ConfigError unless it is one optimizer."""
    if not hasattr(made, "param_groups"):
        raise ConfigError(
            f"The task's make_optimizer returned a {type(made).__name__}. Return one optimizer, with parameter groups "
            "if needed, or pass several to a Learner in your own training loop."
        )
    return made


def uses_muon(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether one of them is Muon. Its many implementations have only the name in common."""
    return any("muon" in kind.__name__.lower() for one in nested_optimizers(optimizers) for kind in type(one).__mro__)


class InnerOptimizers(OptimizerParamCopies):
    """The optimizers' state and their copies of the parameters. Use it only on the training thread."""

    def __init__(self, given: Optimizer | Sequence[Optimizer]) -> None:
        self.members = as_optimizers(given)
        super().__init__(*self.members)
        self._is_single = len(self.members) == 1
        self.name = " + ".join(type(one).__name__ for one in self.members)

    @cached_property
    def declared(self) -> list[DeclaredSettings]:
        """The script's settings for each optimizer, as they were before `load` and `start`."""
        return [DeclaredSettings(one) for one in self.members]

    def start(self) -> None:
        """Note the script's settings, and install the hooks that find parameter copies."""
        _ = self.declared
        super().start()

    def save(self, memory: HostMemory = NEW_MEMORY) -> dict[str, Any]:
        """Return a host copy of the state. Raises ConfigError if it cannot be checkpointed."""
        pairs = zip(self.members, self.declared, strict=True)
        states = [save_state(one, memory) | {DECLARED: declared.groups} for one, declared in pairs]
        return states[0] if self._is_single else {"optimizers": states}

    def load(self, saved: dict[str, Any], is_copy_by_key: Mapping[str, bool]) -> list[str]:
        """Restore what optimizers of the same `name` saved, and describe the settings in which the script differs.

        Raises ConfigError if it does not fit.
        """
        texts = []
        for declared, state in zip(self.declared, [saved] if self._is_single else saved["optimizers"], strict=True):
            texts += declared.restore(state)
        self.adopt(is_copy_by_key)
        return texts

    def adopt(self, is_copy_by_key: Mapping[str, bool]) -> None:
        """Take over which state holds parameter copies, from a checkpoint or another rank."""
        self.is_copy_by_key = dict(is_copy_by_key)
