"""Keep parameter copies in the inner optimizer's state in step with outer updates.

Schedule-free methods, Lookahead, dual averaging and fp32 master weights all keep such copies. If a version changed only
the parameter, the next steps would silently undo other learners' work. Every change is therefore added to the copies
too, which for these methods is equivalent to shifting the starting point.

Copies are detected by value, since their names vary. Across more than a hundred optimizers from PyPI, their concordance
with the parameters after the first step was above 0.99, and that of gradient averages below 0.2, even with a weight
decay of 0.1. Later the copies drift, and averages can come to resemble parameters that have no gradient, so the
classification is checkpointed.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from isles.proto.codec.torch_codec import HOST
from isles.workers.learner.optimizers.adapter import Subscriber, has_hooks, is_wrapper, nested_optimizers
from isles.workers.learner.optimizers.replays import is_capturing
from isles.workers.learner.tensors.dtensors import local

CONCORDANCE_MIN: Final = 0.9
"""Concordance correlation above which state counts as a copy: 1 is identical, 0 is unrelated."""
SAMPLE_VALUES: Final = 1024
"""Target sample size per tensor. At most twice as many values are compared."""
PARTIAL_VALUES_MIN: Final = 32
"""If only some parameters have state of their size under a key, fewer values than these may agree by chance."""
PLAIN: Final = ("torch.optim", "isles.workers.trainer.optim.muon")
"""Optimizers of these modules compute with no parameter copies. Wrappers around them are still inspected."""
LOOSE: Final = "@"
"""Begins the name of tensors outside `state`, which a checkpoint lacks."""
_NO_COPIES: Final = nullcontext()


class OptimizerParamCopies:
    """The parameter copies of optimizers and those that they wrap. Use it only on the training thread."""

    def __init__(self, *optimizers: Optimizer) -> None:
        self.is_copy_by_key: dict[str, bool] = {}
        """Optimizer state key -> whether it holds parameter copies. It is replaced, and never changed in place."""
        self._optimizers = {f"{number}." if optimizers[1:] else "": one for number, one in enumerate(optimizers)}
        """By the prefix of their keys, which also stands for them in the following fields."""
        self._searched = [key for key, one in self._optimizers.items() if not type(one).__module__.startswith(PLAIN)]
        self._stepped: set[str] = set()
        self._replayed: set[str] = set()
        self._hooks = ExitStack()

    def start(self) -> None:
        """Install hooks that inspect the state after each optimizer's first step."""
        for prefix, optimizer in self._optimizers.items():
            nested = nested_optimizers([optimizer])
            self._hooks.enter_context(Subscriber(replayed=partial(self._replayed.add, prefix)).follow(nested))
            if prefix in self._searched:  # a wrapper's state is complete only after its own step
                outermost = [*filter(has_hooks, nested)][:1]
                self._hooks.enter_context(Subscriber(after=partial(self._after_step, prefix)).follow(outermost))

    def close(self) -> None:
        """Remove the hooks. Idempotent."""
        self._hooks.close()

    def following(self, parameters: Sequence[nn.Parameter]) -> AbstractContextManager[None]:
        """Return a context that, on exit, adds the parameters' changes to their copies.

        If a change is not finite, the copies are set to the parameter's new value.
        """
        return self._following(parameters) if self._searched else _NO_COPIES

    @contextmanager
    def _following(self, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
        self.inspect()
        followed = [(one, one.detach().clone(), copies) for one, copies in self._find(parameters).items()]
        yield
        with torch.no_grad():
            for parameter, before, copies in followed:
                change = torch.sub(parameter, before, out=before)
                is_finite = torch.isfinite(change).all()
                for copy in copies:
                    copy.add_(change.reshape(copy.shape).to(copy.device))
                    if not (copy.is_cpu and is_finite):  # a GPU chooses by itself, so that the host need not wait
                        torch.where(is_finite.to(copy.device), copy, parameter.reshape(copy.shape).to(copy), out=copy)

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """On exit, set the copies outside `state` to the parameters, which a checkpoint has replaced."""
        self.inspect()
        known = {key: flag for key, flag in self.is_copy_by_key.items() if _is_loose(key)}
        yield
        self.is_copy_by_key = {**known, **self.is_copy_by_key}
        with torch.no_grad():
            for parameter, key, value in self._entries(self._searched):
                if _is_loose(key) and self.is_copy_by_key.get(key) and _is_alike(parameter, value):
                    value.copy_(parameter.reshape(value.shape))

    def forget(self, parameters: Sequence[nn.Parameter]) -> None:
        """Clear the optimizer state of these parameters. A wrapper's state is kept, since it cannot be rebuilt.

        A CUDA graph would go on writing to freed tensors, so the state that one may hold is set to zero instead.
        """
        for prefix, optimizer in self._optimizers.items():
            for owner in (one for one in nested_optimizers([optimizer]) if not is_wrapper(one)):
                may_be_held = prefix in self._replayed or _is_capturable(owner)
                for parameter in parameters:
                    if parameter.is_cuda and may_be_held:
                        self._zero(prefix, parameter, owner.state.get(parameter, {}))
                    else:
                        owner.state.pop(parameter, None)

    @torch.no_grad()
    def _zero(self, prefix: str, parameter: Tensor, state: Mapping[str, Any]) -> None:
        """Leave the copies, which follow the parameter, and its own values, which the state may refer to."""
        for key, value in state.items():
            is_kept = not isinstance(value, Tensor) or self.is_copy_by_key.get(f"{prefix}{key}")
            if not is_kept and local(value).data_ptr() != local(parameter).data_ptr():
                value.zero_()

    def _after_step(self, prefix: str, _: Optimizer) -> None:
        if not (torch.compiler.is_compiling() or prefix in self._stepped or is_capturing()):
            self._stepped.add(prefix)
            self.inspect([prefix])

    def inspect(self, prefixes: Sequence[str] = ()) -> None:
        """Classify the state keys that are not classified yet, of the optimizers with these `prefixes` or of all."""
        found: dict[str, list[tuple[Tensor, Any]]] = {}
        for parameter, key, value in self._entries(prefixes or self._searched):
            if key not in self.is_copy_by_key:
                found.setdefault(key, []).append((parameter, value))
        for key, pairs in found.items():
            if (verdict := _classify(pairs)) is not None:
                self.is_copy_by_key = {**self.is_copy_by_key, key: verdict}

    def _find(self, parameters: Sequence[nn.Parameter]) -> dict[Tensor, list[Tensor]]:
        """Return parameter -> its distinct copies, excluding tensors that share the parameter's memory."""
        if not any(self.is_copy_by_key.values()):
            return {}
        found: dict[Tensor, dict[int, Tensor]] = {}
        for parameter, key, value in self._entries(self._searched, parameters):
            if (
                self.is_copy_by_key.get(key)
                and _is_alike(parameter, value)
                and value.data_ptr() != parameter.data_ptr()
            ):
                found.setdefault(parameter, {})[value.data_ptr()] = value
        return {parameter: list(copies.values()) for parameter, copies in found.items()}

    def _entries(
        self, prefixes: Sequence[str], parameters: Sequence[Tensor] | None = None
    ) -> Iterator[tuple[Tensor, str, Any]]:
        for prefix in prefixes:
            tables = _tables(optimizer := self._optimizers[prefix])
            for parameter in _parameters_of(optimizer.param_groups) if parameters is None else parameters:
                for state in tables:
                    for key, one in _leaves(state.get(parameter)):
                        yield local(parameter), prefix + key, local(one)


def _is_loose(key: str) -> bool:
    return key.lstrip("0123456789.").startswith(LOOSE)


def _members(owner: object) -> Iterator[tuple[str, Any]]:
    """Yield the entries or attributes of an object, and those of the plain objects among them."""
    for name, held in _fields(owner).items():
        if isinstance(name, str):
            yield name, held
            yield from ((f"{name}.{key}", one) for key, one in _fields(held).items() if isinstance(key, str))


def _fields(owner: object) -> Mapping[Any, Any]:
    """A module that an optimizer holds is the model, or one that must not move."""
    if isinstance(owner, Mapping):
        return owner
    return {} if isinstance(owner, Tensor | nn.Module | Optimizer) else getattr(owner, "__dict__", {})


def _leaves(state: object) -> Iterator[tuple[str, Any]]:
    """Yield the values in the state of one parameter, each with its key."""
    for key, one in _members(state):
        if isinstance(one, list | tuple):
            yield from ((f"{key}[{at}]", part) for at, part in enumerate(one))
        else:
            yield key, one


def _is_capturable(optimizer: Optimizer) -> bool:
    """Return whether a graph that has not been replayed yet may hold the state. SGD needs no flag for that."""
    return type(optimizer) is SGD or any(group.get("capturable") for group in optimizer.param_groups)


def _parameters_of(groups: Iterable[Mapping[str, Any]]) -> list[nn.Parameter]:
    return [one for group in groups for one in group["params"]]


def _tables(optimizer: Any) -> list[dict[Any, Any]]:
    """Return the distinct state dicts of an optimizer and those nested in it, and their other tensors in that form."""
    nested = nested_optimizers([optimizer])
    states = {id(state): state for one in nested if isinstance(state := getattr(one, "state", None), dict)}
    return [*states.values(), *map(_loose_table, nested)]


def _loose_table(optimizer: Any) -> dict[Tensor, dict[str, Tensor]]:
    """Return parameter -> key -> tensor, for the attributes and the entries of groups that hold one for each."""
    groups, table = getattr(optimizer, "param_groups", []), defaultdict[Tensor, dict[str, Tensor]](dict)
    owners = [(getattr(optimizer, "__dict__", {}), groups), *((group, [group]) for group in groups)]
    live = {local(one).data_ptr() for one in _parameters_of(groups)}
    for owner, own_groups in owners:
        parameters = _parameters_of(own_groups)
        for name, held in _members(owner):
            for parameter, one in _pair(parameters, held) if name != "params" else ():
                if _is_alike(local(parameter), local(one)) and local(one).data_ptr() not in live:
                    table[parameter][f"{LOOSE}{name}"] = one
    return table


def _pair(parameters: list[nn.Parameter], held: object) -> Iterable[tuple[Tensor, Tensor]]:
    """Pair the parameters with the tensors of a dict by parameter or ID, or of lists in their order."""
    if isinstance(held, dict):
        by_id = {id(key) if isinstance(key, Tensor) else key: one for key, one in held.items() if torch.is_tensor(one)}
        return [(one, by_id[id(one)]) for one in parameters if id(one) in by_id] if by_id else ()
    parts = held if isinstance(held, list | tuple) else ()
    values = [one for part in parts for one in (part if isinstance(part, list | tuple) else [part])]
    if not values or not all(one is None or torch.is_tensor(one) for one in values):
        return ()
    owners = parameters if len(values) == len(parameters) else [one for one in parameters if one.requires_grad]
    return zip(owners, values, strict=True) if len(owners) == len(values) else ()


def _is_alike(parameter: Tensor, value: Any) -> bool:
    """Return whether `value` could be a copy of the parameter, possibly flattened."""
    return (
        type(value) in (Tensor, nn.Parameter)
        and value.is_floating_point()
        and value.layout == torch.strided
        and value.numel() == parameter.numel()
        and (value.dim() > 0 or parameter.dim() == 0)
    )


def _classify(pairs: list[tuple[Tensor, Any]]) -> bool | None:
    """Return whether the values of their parameters' size are copies, or None if they are constant or still missing."""
    pairs = [(one, value) for one, value in pairs if value is not None and not _is_count(one, value)]
    alike = [(one, value) for one, value in pairs if _is_alike(one, value)]
    if len(alike) < len(pairs) and sum(one.numel() for one, _ in alike) < PARTIAL_VALUES_MIN:
        return False
    pairs = [(one, value) for one, value in alike if one.numel()]
    if not pairs:
        return None
    live, kept = _sample([one for one, _ in pairs]), _sample([value for _, value in pairs])
    is_finite = torch.isfinite(live + kept)
    live, kept = live[is_finite], kept[is_finite]
    if not kept.numel() or bool((kept == kept[0]).all()):
        return None
    spread = live.var(correction=0) + kept.var(correction=0) + (live.mean() - kept.mean()) ** 2
    shared = ((live - live.mean()) * (kept - kept.mean())).mean()
    return bool(2 * shared > CONCORDANCE_MIN * spread)


def _is_count(parameter: Tensor, value: Any) -> bool:
    """Return whether `value` is a scalar, such as a step count, a rate or a placeholder for a copy."""
    return isinstance(value, Tensor) and value.dim() == 0 and parameter.dim() > 0


def _sample(tensors: Sequence[Tensor]) -> Tensor:
    """Return a strided sample of the tensors, with a single device synchronisation."""
    flat = [one.detach().reshape(-1) for one in tensors]
    some = torch.cat([one[:: max(1, one.numel() // SAMPLE_VALUES)].to(flat[0].device) for one in flat])
    return some.to(HOST).double()  # move first: not every device supports float64
