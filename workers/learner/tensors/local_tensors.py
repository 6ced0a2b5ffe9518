"""Select, save and restore local tensors: the parameters and buffers that a learner keeps to itself.

A pattern is a shell-style pattern for the whole name of a tensor, or of a module that contains it.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import accumulate
from typing import Final

import torch
from torch import Tensor, nn

from isles.proto.errors import KEEP_LEDGER, ConfigError, ManifestError, NonFiniteError
from isles.workers.learner.tensors.dtensors import local, overwrite
from isles.workers.learner.tensors.names import named_tensors

EXAMPLES_MAX: Final = 3
"""Tensor names that an error shows."""


def is_local(name: str, patterns: Iterable[str]) -> bool:
    """Return whether a pattern matches this tensor or one of the modules around it."""
    paths = list(accumulate(name.split("."), lambda path, part: f"{path}.{part}"))
    return any(fnmatchcase(path, pattern) for pattern in patterns for path in paths)


def find_local_tensors(model: nn.Module, patterns: Sequence[str]) -> list[Tensor]:
    """Return the model's parameters and buffers that the patterns match."""
    return [tensor for name, tensor in named_tensors(model).items() if is_local(name, patterns)] if patterns else []


def check_ties(aliases: Mapping[str, str], patterns: Sequence[str]) -> None:
    """Raise ManifestError if the patterns match only some names of a tied tensor."""
    for alias, owner in aliases.items():
        if is_local(alias, patterns) != is_local(owner, patterns):
            kept, shared = (alias, owner) if is_local(alias, patterns) else (owner, alias)
            raise ManifestError(
                f"local_tensors matches {kept!r} but not {shared!r}, which is the same tensor. Untie them to keep only "
                f"the first at this site, or add {shared!r} to local_tensors."
            )


def check_patterns(patterns: Sequence[str], names: Collection[str], *, has_shared_parameters: bool) -> None:
    """Raise ManifestError if a pattern matches none of the model's `names`, or nothing is left to synchronise."""
    for pattern in patterns:
        if any(is_local(name, [pattern]) for name in names):
            continue
        if nested := sorted(name for name in names if is_local(name, [f"*.{pattern}"])):
            remedy = f"A pattern covers the whole name, so use '*.{pattern}' for {nested[0]!r}."
        else:
            remedy = f"Use names from model.state_dict(), such as {', '.join(map(repr, sorted(names)[:EXAMPLES_MAX]))}."
        raise ManifestError(f"The pattern {pattern!r} of local_tensors matches no tensor of the model. {remedy}")
    if patterns and not has_shared_parameters:
        raise ManifestError(
            f"local_tensors = {list(patterns)} matches every trainable parameter, so the workers would share nothing. "
            "Use narrower patterns."
        )


def check_finite(parameters: Mapping[str, Tensor]) -> None:
    """Raise NonFiniteError if a trainable local parameter has diverged. No global version could repair it."""
    for name, parameter in parameters.items():
        if parameter.requires_grad and not bool(torch.isfinite(local(parameter).detach()).all()):
            raise NonFiniteError(
                f"The local tensor {name!r} holds NaN or infinity, and the run has no copy to reset it to. Restart "
                "this worker from its last checkpoint, and check its data and learning rate."
            )


def check_saved(parameters: Mapping[str, Tensor], saved: Mapping[str, Tensor]) -> None:
    """Raise ConfigError unless a checkpoint's tensors include each local parameter, in its shape and dtype."""
    for name, parameter in parameters.items():
        found = _form(saved[name]) if name in saved else "absent"
        may_cast = name in saved and not parameter.requires_grad and parameter.is_floating_point()  # as in the audit
        if found != _form(parameter) and not (may_cast and saved[name].shape == parameter.shape):
            raise ConfigError(
                f"The local tensor {name!r} is {_form(parameter)} in the model, but {found} in the checkpoint. Build "
                f"the model as before, or use an empty checkpoint folder to train new local tensors. {KEEP_LEDGER}"
            )


def restore_parameters(parameters: Mapping[str, Tensor], saved: Mapping[str, Tensor]) -> None:
    """Copy values that passed `check_saved` into the local parameters."""
    for name, parameter in parameters.items():
        overwrite(parameter, saved[name])


def _form(tensor: Tensor) -> str:
    return f"{tensor.dtype} of shape {tuple(tensor.shape)}"
