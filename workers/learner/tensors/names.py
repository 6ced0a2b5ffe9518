"""Name tensors as the plain model does, whatever wraps it or its submodules."""

import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

CHECKPOINT_WRAPPER: Final = "_checkpoint_wrapped_module"
RESERVED: Final = frozenset({"_orig_mod", CHECKPOINT_WRAPPER})
"""Attributes in which `torch.compile` and activation checkpointing keep the wrapped module."""
PARALLEL_PREFIX: Final = "module."
"""Added by DDP and DataParallel. Plain models use this name too, so these wrappers are recognised by type."""
OPACUS_PREFIX: Final = "_module."
"""Added by the wrappers that compute per-example gradients. They too are recognised by type."""
EXTRA_STATE: Final = "_extra_state"
"""The key of a module's `get_extra_state` in `state_dict`."""


def renamer(model: nn.Module, stored: Iterable[str] = ()) -> Callable[[str], str]:
    """Return a function from a tensor's path or `state_dict` key to its name in a run.

    That is its name in the plain model, unless `stored`, the names in an existing run or file, has it with wrapper
    prefixes.
    """
    prefixes = [
        (_without_reserved(f"{path}.".lstrip(".")), added)
        for path, module in model.named_modules(remove_duplicate=False)
        if (added := _added_prefix(module))
    ]

    def plain(path: str) -> str:
        name = _without_reserved(path)
        for wrapper, added in reversed(prefixes):  # innermost first
            if name.startswith(wrapper + added):
                name = wrapper + name.removeprefix(wrapper + added)
        return name

    known = {_without_reserved(name): name for name in stored}
    if not known:
        return plain
    spellings: list[Callable[[str], str]] = [plain, _without_reserved, lambda path: PARALLEL_PREFIX + plain(path)]
    paths = _by_path(model)
    best = max(spellings, key=lambda spell: sum(spell(path) in known for path in paths))
    return lambda path: known.get(best(path)) or plain(path)


def named_tensors(model: nn.Module, stored: Iterable[str] = ()) -> dict[str, Tensor]:
    """Return all parameters and buffers by their names in a run. See `renamer` for `stored`."""
    rename = renamer(model, stored)
    return {rename(path): tensor for path, tensor in _by_path(model).items()}


def state_entries(model: nn.Module) -> Iterator[tuple[str, nn.Module, object]]:
    """Yield the path, module and value of each entry of `state_dict`, also of those that are still None.

    It runs none of the hooks of `state_dict`, which may communicate, convert weights or add derived values.
    """
    for path, module in model.named_modules(remove_duplicate=False):
        prefix, unsaved = f"{path}." if path else "", getattr(module, "_non_persistent_buffers_set", ())
        for key, value in chain(module._parameters.items(), module._buffers.items()):  # noqa: SLF001
            if key not in unsaved:
                yield prefix + key, module, value
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            yield prefix + EXTRA_STATE, module, module.get_extra_state()


def entry_names(model: nn.Module) -> list[str]:
    """Return the names of the `state_entries` in the plain model."""
    rename = renamer(model)
    return [rename(path) for path, _, _ in state_entries(model)]


def _added_prefix(module: nn.Module) -> str:
    """Return what a wrapper puts before the names of its model, or an empty string for another module."""
    if isinstance(module, nn.DataParallel | DistributedDataParallel):
        return PARALLEL_PREFIX
    opacus = sys.modules.get("opacus.grad_sample")
    return OPACUS_PREFIX if isinstance(module, getattr(opacus, "AbstractGradSampleModule", ())) else ""


def _by_path(model: nn.Module) -> dict[str, Tensor]:
    return dict(chain(model.named_parameters(remove_duplicate=False), model.named_buffers(remove_duplicate=False)))


def _without_reserved(path: str) -> str:
    return ".".join(part for part in path.split(".") if part not in RESERVED)
