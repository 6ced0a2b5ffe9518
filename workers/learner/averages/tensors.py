"""Pair the tensors of a script's weight average with those of its model."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn

from isles.proto.errors import ConfigError
from isles.workers.learner.tensors.names import named_tensors

PREFIX: Final = "ema:"
"""Before the average's names in a checkpoint."""
WORK: Final = f"{PREFIX}work"
LOG_DECAY: Final = f"{PREFIX}log_decay"


class AverageTensors(Mapping[str, Tensor]):
    """The argument `ema` of `Learner`, as what a checkpoint keeps of it. Raises ConfigError if it does not fit.

    A script may replace its tensors in each update, so they are looked up on every use.
    """

    def __init__(self, model: nn.Module, ema: Any) -> None:
        self.work = torch.tensor(-1.0, dtype=torch.float64, device="cpu")
        """The run's work that the average covers. Negative until a start or a checkpoint sets it."""
        self.log_decay = torch.zeros_like(self.work)
        """The logarithm of the script's decay for one unit of work, as last seen."""
        own = named_tensors(model)
        names = {id(one): name for name, one in reversed(own.items())}
        found = {key: get for key, get in _getters(ema).items() if id(get()) not in names}  # it may hold the model
        self._sources: list[tuple[str, Tensor]] = []
        self._getters: dict[str, Callable[[], Tensor]] = {WORK: lambda: self.work, LOG_DECAY: lambda: self.log_decay}
        is_wrapper = isinstance(ema, nn.Module) and own.keys().isdisjoint(found)
        self._counters = [get for key, get in found.items() if is_wrapper and "." not in key and _is_count(get())]
        paired = _pair(model, ema, {key: get() for key, get in found.items()})
        for key, get in found.items():
            source = paired.get(key)
            if source is None or id(source) not in names:  # such as its count of updates
                self._getters[f"{PREFIX}own:{key}"] = get
            elif source.requires_grad or not isinstance(source, nn.Parameter):
                self._getters[PREFIX + names[id(source)]] = get
                if source.is_floating_point() and 0 not in get().stride():  # an expanded buffer is a constant
                    self._sources.append((PREFIX + names[id(source)], source))

    @property
    def pairs(self) -> list[tuple[Tensor, Tensor]]:
        """Each averaged tensor with the model's."""
        return [(self[name], source) for name, source in self._sources]

    @property
    def counters(self) -> list[Tensor]:
        """A wrapper's counts of its updates, such as `n_averaged`."""
        return [get() for get in self._counters]

    def pair(self, index: int) -> tuple[Tensor, Tensor]:
        """Return one of the `pairs`."""
        name, source = self._sources[index]
        return self[name], source

    def __getitem__(self, name: str) -> Tensor:
        return self._getters[name]()

    def __iter__(self) -> Iterator[str]:
        return iter(self._getters)

    def __len__(self) -> int:
        return len(self._getters)


def _is_count(tensor: Tensor) -> bool:
    return tensor.dtype == torch.int64 and not tensor.dim()


def _getters(ema: Any) -> dict[str, Callable[[], Tensor]]:
    def item(key: Any) -> Callable[[], Tensor]:
        return lambda: ema[key]

    def attribute(path: str) -> Callable[[], Tensor]:
        owner, _, name = path.rpartition(".")
        module = ema.get_submodule(owner)
        return lambda: getattr(module, name)

    if isinstance(ema, nn.Module):
        return {path: attribute(path) for path, _ in (*ema.named_parameters(), *ema.named_buffers())}
    keys = list(ema) if isinstance(ema, Mapping) else range(len(ema)) if isinstance(ema, Sequence) else ()
    if not keys or not all(isinstance(ema[key], Tensor) for key in keys):
        raise ConfigError(
            f"ema is a {type(ema).__name__}. Pass the module that holds the averaged weights, or a list or dict of "
            "its tensors, such as `shadow_params`."
        )
    return {str(key): item(key) for key in keys}


def _pair(model: nn.Module, ema: Any, found: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the model's tensor for each key that has one. Wrappers change the names, so order and shape decide."""
    parameters: list[Tensor] = list(model.parameters())
    trainable = [one for one in parameters if one.requires_grad]
    if isinstance(ema, nn.Module):
        of_parameters = {key: one for key, one in found.items() if isinstance(one, nn.Parameter)}
        of_buffers = {key: one for key, one in found.items() if key not in of_parameters and one.dim()}
        paired = _in_order(of_parameters, parameters, trainable)
        paired = paired and paired | _in_order(of_buffers, [one for one in model.buffers() if one.dim()])
    else:
        paired = _in_order(found, parameters, trainable, list(model.state_dict(keep_vars=True).values()))
    if not paired:
        raise ConfigError(
            "The tensors of ema do not match the model's parameters in number and shape. Pass an average of the model "
            "that Learner was given. Make an average of only a part of it a submodule of that model instead."
        )
    return paired


def _in_order(found: Mapping[str, Tensor], *candidates: Sequence[Tensor]) -> dict[str, Tensor]:
    shapes = [one.shape for one in found.values()]
    fitting = (tensors for tensors in candidates if [getattr(one, "shape", None) for one in tensors] == shapes)
    return dict(zip(found, next(fitting, ()), strict=False))
