"""Detect weights that `load_state_dict` put into a running learner's model and that are still there at its next step.

The learner would submit the jump as training and undo the work of the whole run. Temporary swaps (EMA, SAM) are
harmless. To tell them apart, hooks sample each parameter's own values, at `wait_for_snapshot`, at `state_dict` and
before the first load, and the loaded ones. A load is in effect if the parameters are nearer to the loaded values than
to their own.
"""

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.workers.learner.checks.check import Check
from isles.workers.learner.checks.module_hook import uncopied
from isles.workers.learner.optimizers.adapter import Subscriber, nested_optimizers
from isles.workers.learner.optimizers.replays import is_capturing
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.tensors.inspection import ModelTensors
from isles.workers.learner.tensors.samples import sample

OWN_SAMPLES_MAX: Final = 8
"""Recent samples kept per tensor between two steps, besides the first ones."""
FAR: Final = 1e30
"""Stands in for NaN and infinity in distances."""


class _OwnSamples:
    """Samples of the values that one parameter has held since the learner's last step."""

    def __init__(self) -> None:
        self._recent: deque[Tensor] = deque(maxlen=OWN_SAMPLES_MAX)
        self._first: Tensor | None = None
        self._reference: Tensor | None = None
        """Taken when the loop announced a swap, so it precedes the swap."""
        self._earlier: list[Tensor] = []
        """The samples from before the reference."""

    def add(self, sample: Tensor, *, is_reference: bool = False) -> None:
        self._recent.append(sample)
        if is_reference and self._reference is None:
            self._earlier, self._reference = self.candidates(), sample
        elif not is_reference and self._first is None:
            self._first = sample

    def unpin(self) -> None:
        """Let the next samples become the first ones, because an optimizer moves the parameter."""
        self._recent.extend(self._pinned())
        self._first = self._reference = None

    def candidates(self) -> list[Tensor]:
        """Return the values that a load may restore."""
        samples = list(self._recent)
        if self._reference is None or _distance(self._reference, samples[-1]):
            return samples + self._pinned()
        # The parameter returned to the reference, so the values sampled since then were swapped in.
        return [self._reference, *self._earlier]

    def _pinned(self) -> list[Tensor]:
        return [one for one in (self._first, self._reference) if one is not None]


class LoadWatch(Check):
    """Watches `load_state_dict` on a model and its submodules."""

    def __init__(self, tensors: ModelTensors, optimizers: Sequence[Optimizer]) -> None:
        super().__init__()
        self._tensors = tensors
        self._optimizers = optimizers
        self._names = {id(one): name for name, one in tensors.parameters.items()}
        self._own: dict[str, _OwnSamples] = defaultdict(_OwnSamples)
        self._loaded: dict[str, Tensor] = {}
        self._trained_on: set[str] = set()
        """Parameters whose loaded values an optimizer has stepped from."""

    def start(self) -> None:
        for module in self._tensors.model.modules():
            if any(self._watched(module)):
                on_save = module.register_state_dict_pre_hook(self._on_save)  # type: ignore[no-untyped-call]
                self._hooks.enter_context(uncopied(on_save))
                on_load = module.register_load_state_dict_pre_hook(self._on_load)  # type: ignore[no-untyped-call]
                self._hooks.enter_context(uncopied(on_load))
        self._hooks.enter_context(Subscriber(before=self._on_step).follow(nested_optimizers(self._optimizers)))

    def take_reference(self) -> None:
        """Sample all parameters before the loop changes them in ways that no hook sees."""
        for name, parameter in self._tensors.parameters.items():
            if name not in self._loaded:
                self._own[name].add(sample(parameter), is_reference=True)

    def is_load_untrained(self) -> bool:
        """Return whether the model holds loaded weights, from which no optimizer has stepped."""
        return not self._trained_on and bool(self._in_effect())

    def after_step(self, step: StepReport) -> None:
        if self._own:
            self.before_checkpoint()

    def before_checkpoint(self) -> None:
        if not self._own:
            return
        if names := self._trained_on or self._in_effect():
            raise ScriptError(
                f"load_state_dict changed parameter {min(names)!r} after the Learner started, and the run would take "
                "the change for training. Load weights before starting the Learner, or call drain() before loading. "
                "To stop early on the loaded weights, call finish() before the next step or `break`. To swap them "
                "temporarily, call wait_for_snapshot() first and restore them before the next step."
            )
        self._own.clear()
        self._loaded.clear()

    def _watched(self, module: nn.Module) -> Iterator[tuple[str, str, Tensor]]:
        """Yield the key, run name and tensor of each synchronised parameter that the module holds directly."""
        for key, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            if name := self._names.get(id(parameter)):
                yield key, name, parameter

    def _on_save(self, module: nn.Module, *_: Any) -> None:
        if torch.compiler.is_compiling():
            return
        for _key, name, parameter in self._watched(module):
            if name not in self._loaded:
                self._own[name].add(sample(parameter))

    def _on_load(self, module: nn.Module, state: Mapping[str, Any], prefix: str, *_: Any) -> None:
        self._on_save(module)
        for key, name, parameter in self._watched(module):
            values = state.get(prefix + key)
            if isinstance(values, Tensor) and values.shape == parameter.shape:
                self._loaded[name] = sample(values).to(parameter.dtype)
                self._trained_on.discard(name)

    def _on_step(self, *_: Any) -> None:
        """Decide before the optimizer moves the parameters, which blurs the comparison."""
        if torch.compiler.is_compiling() or (self._loaded and is_capturing()):
            return
        if self._loaded and not self._trained_on:
            self._trained_on = self._in_effect()
            if not self._trained_on:
                self._loaded.clear()
        for samples in self._own.values():
            samples.unpin()

    def _in_effect(self) -> set[str]:
        names, margin = set(), 0.0
        for name, loaded in self._loaded.items():
            candidates = self._own[name].candidates()
            if all(_distance(loaded, own) for own in candidates):
                live = sample(self._tensors.parameters[name])
                margin += min(_distance(live, own) for own in candidates) - _distance(live, loaded)
                names.add(name)
        return names if margin > 0 else set()


def _distance(first: Tensor, second: Tensor) -> float:
    if first.shape != second.shape:
        return FAR
    first, second = (one.cpu().double().nan_to_num(FAR, FAR, -FAR) for one in (first, second))
    return float(torch.dist(first, second))
