"""Copies of the parameters that an inner optimizer keeps for itself, and how they follow what a version changes.

Schedule-free methods compute the next step from such a copy, Lookahead goes back to one, dual averaging starts from
one, mixed precision keeps one in float32. If a version changed the parameter alone, the next steps would take back what
others have learned, in part or wholly, and nothing would tell. So what is added to a parameter is added to its shadows
as well. To all these methods that is as if the training had begun so much farther on.

A shadow is known by its values, since every optimizer has another name for it. After the first step it is all but equal
to the parameters: among more than a hundred optimizers from the package index, shadows then had a concordance above
0.99 with them, and averages of gradients one below 0.2, with a weight decay of 0.1 too. Later shadows drift away, and
such averages may become like parameters that have no gradient. So what was found is kept in checkpoints.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from isles.proto.codec.torch_codec import HOST

CONCORDANCE_MIN: Final = 0.9
"""Of the parameters and their shadows: 1 if they are equal, 0 if they have nothing to do with each other."""
SAMPLE_VALUES: Final = 1024
"""Of each tensor, at most twice as many are compared."""
PLAIN: Final = "torch.optim"
"""The package of optimizers that keep no shadows to compute with; a wrapper of one is another class."""
_NO_SHADOWS: Final = nullcontext()


class Shadows:
    """Those of one optimizer and of the ones that it wraps. Belongs to the training thread."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._is_plain = type(optimizer).__module__.startswith(PLAIN)
        self._hook: RemovableHandle | None = None
        self._has_looked = False
        self.verdicts: dict[str, bool] = {}
        """Key of the optimizer's state -> whether there are shadows under it."""

    def start(self) -> None:
        """From now on the end of the optimizer's first step is not missed."""
        if self._is_plain:
            return
        for one, _ in _nested(self._optimizer):  # a mere wrapper may have no hooks, what is in it has
            if hasattr(one, "_optimizer_step_post_hooks"):
                self._hook = one.register_step_post_hook(self._after_step)
                return

    def close(self) -> None:
        """Leaves the optimizer alone; idempotent."""
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def following(self, parameters: Iterable[nn.Parameter]) -> AbstractContextManager[None]:
        """What is added to these parameters inside the block is added to their shadows at its end.

        Shadows of what was not finite become equal to what the parameter is now.
        """
        return _NO_SHADOWS if self._is_plain else self._following(parameters)

    @contextmanager
    def _following(self, parameters: Iterable[nn.Parameter]) -> Iterator[None]:
        self._look()
        if self._has_looked:
            self.close()  # not in the hook itself: torch is going through all of them then
        followed = [(one, one.detach().clone(), shadows) for one, shadows in self._find(parameters).items()]
        yield
        with torch.no_grad():
            for parameter, before, shadows in followed:
                change = torch.sub(parameter, before, out=before)
                is_finite = bool(torch.isfinite(change).all())
                for shadow in shadows:
                    if is_finite:
                        shadow.add_(change.reshape(shadow.shape).to(shadow.device))
                    else:
                        shadow.copy_(parameter.reshape(shadow.shape))

    def forget(self, parameters: Iterable[nn.Parameter]) -> None:
        """Empties the optimizer's state of these parameters; what a wrapper has of its own it cannot make again."""
        states = [one.state for one, is_wrapper in _nested(self._optimizer) if not is_wrapper]
        for parameter in parameters:
            for state in states:
                state.pop(parameter, None)

    def _after_step(self, *_: Any) -> None:
        if self._has_looked or torch.compiler.is_compiling():
            return
        self._has_looked = True
        self._look()

    def _look(self) -> None:
        """Judges what is new in the state."""
        found: dict[str, list[tuple[nn.Parameter, Any]]] = {}
        for parameter, key, value in self._entries():
            if key not in self.verdicts:
                found.setdefault(key, []).append((parameter, value))
        for key, pairs in found.items():
            if (verdict := _judge(pairs)) is not None:
                self.verdicts[key] = verdict

    def _find(self, parameters: Iterable[nn.Parameter]) -> dict[nn.Parameter, list[Tensor]]:
        """Of those that have some; each shadow once, whatever it is called, and never the parameter's own memory."""
        if not any(self.verdicts.values()):
            return {}
        found: dict[nn.Parameter, dict[int, Tensor]] = {}
        for parameter, key, value in self._entries(parameters):
            if self.verdicts.get(key) and _is_alike(parameter, value) and value.data_ptr() != parameter.data_ptr():
                found.setdefault(parameter, {})[value.data_ptr()] = value
        return {parameter: list(shadows.values()) for parameter, shadows in found.items()}

    def _entries(self, parameters: Iterable[nn.Parameter] | None = None) -> Iterator[tuple[nn.Parameter, str, Any]]:
        if parameters is None:
            parameters = [one for group in self._optimizer.param_groups for one in group["params"]]
        tables = _tables(self._optimizer)
        for parameter in parameters:
            for state in tables:
                kept = state.get(parameter)
                if isinstance(kept, Mapping):
                    yield from ((parameter, key, value) for key, value in kept.items() if isinstance(key, str))


def _nested(optimizer: Any) -> Iterator[tuple[Any, bool]]:
    """An optimizer and those inside it, each with whether it is a wrapper of others."""
    waiting, seen = [optimizer], set[int]()
    while waiting:
        if id(one := waiting.pop(0)) in seen:
            continue
        seen.add(id(one))
        held = getattr(one, "__dict__", {}).values()
        parts = [part for value in held for part in (value if isinstance(value, list) else [value])]
        inner = [part for part in parts if isinstance(part, Optimizer)]
        yield one, bool(inner)
        waiting += inner


def _tables(optimizer: Any) -> list[dict[Any, Any]]:
    """The state of an optimizer and of those inside it, each once."""
    states = [getattr(one, "state", None) for one, _ in _nested(optimizer)]
    return list({id(state): state for state in states if isinstance(state, dict)}.values())


def _is_alike(parameter: nn.Parameter, value: Any) -> bool:
    """Whether it could be a copy, flattened perhaps."""
    return (
        type(value) in (Tensor, nn.Parameter)
        and value.is_floating_point()
        and value.layout == torch.strided
        and value.numel() == parameter.numel()
        and (value.dim() > 0 or parameter.dim() == 0)
    )


def _judge(pairs: list[tuple[nn.Parameter, Any]]) -> bool | None:
    """Whether all these values are copies of their parameters; None if they do not tell.

    So it is if they are all the same number, or not there yet.
    """
    pairs = [(one, value) for one, value in pairs if value is not None and not _is_count(one, value)]
    if not all(_is_alike(one, value) for one, value in pairs):
        return False
    pairs = [(one, value) for one, value in pairs if one.numel()]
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


def _is_count(parameter: nn.Parameter, value: Any) -> bool:
    """A number of steps, a rate, or a copy that was not worth a tensor."""
    return isinstance(value, Tensor) and value.dim() == 0 and parameter.dim() > 0


def _sample(tensors: Sequence[Tensor]) -> Tensor:
    """Some values of each, in order; an accelerator is waited for only once."""
    flat = [one.detach().reshape(-1) for one in tensors]
    some = torch.cat([one[:: max(1, one.numel() // SAMPLE_VALUES)].to(flat[0].device) for one in flat])
    return some.to(HOST).double()  # in this order: not every device has such numbers
