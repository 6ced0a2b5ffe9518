"""Let a script load its best weights where it stops early, before or after it calls `finish`.

The run must not take that jump for training. So the worker submits the weights that it has trained, and the loaded ones
return once it has left.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from isles.workers.learner.checks.module_hook import uncopied
from isles.workers.learner.engine import Engine
from isles.workers.learner.optimizers.replays import is_capturing
from isles.workers.learner.tensors.dtensors import local, overwrite


class RestoredWeights:
    """Follows `load_state_dict` on this rank's part of a started worker's model."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.has_loaded = False
        """Whether the script has loaded weights since its last step."""
        self._trained: dict[str, torch.Tensor] = {}
        """The values before the first such load."""
        self._restored: dict[str, torch.Tensor] = {}
        hook = first_holder(engine.options.model).register_load_state_dict_pre_hook(self._before_load)  # type: ignore[no-untyped-call]
        engine.resources.enter_context(uncopied(hook))
        engine.resources.callback(self._forget_trained)
        engine.before_step.insert(0, self._before_step)
        engine.before_flush.append(self._set_aside)
        engine.hooks.callback(self._set_aside)
        engine.after_finish.append(self._hold)
        engine.after_drain.append(self._put_back)

    @contextmanager
    def kept(self) -> Iterator[bool]:
        """Undo what a block writes to the model if the script has just loaded weights, and yield whether so."""
        values = self._copy() if self.has_loaded else {}
        try:
            yield bool(values)
        finally:
            self._write(values)

    def _before_load(self, *_: object) -> None:
        if not (self.has_loaded or self._engine.session.has_left or is_capturing()):
            self._trained = self._copy()
        self.has_loaded = True

    def _hold(self) -> bool:
        """Copy the loaded weights, if the model has them. The end of a validation would undo them."""
        engine = self._engine
        is_restored = bool(self._trained) and engine.has_called_finish and engine.options.checks.has_loaded_weights()
        if is_restored:
            self._restored = self._copy()
        return is_restored

    def _set_aside(self) -> None:
        if self._hold():
            self._write(self._trained)
            self._forget_trained()

    def _before_step(self) -> None:
        self._set_aside()
        self._forget_trained()
        self.has_loaded = bool(self._restored)

    def _put_back(self) -> None:
        self._write(self._restored)
        self.has_loaded, self._restored = bool(self._restored), {}
        self._forget_trained()

    def _forget_trained(self) -> None:
        self._trained = {}

    def _tensors(self) -> dict[str, torch.Tensor]:
        tensors = self._engine.session.access.tensors
        return {**tensors.parameters, **tensors.local_parameters, **dict(tensors.model.named_buffers())}

    def _copy(self) -> dict[str, torch.Tensor]:
        return {name: local(one.data).to("cpu", copy=True) for name, one in self._tensors().items()}

    def _write(self, values: dict[str, torch.Tensor]) -> None:
        for name, tensor in self._tensors().items() if values else ():
            if name in values and values[name].shape == local(tensor.data).shape:  # otherwise it is a cache that grew
                with torch.inference_mode(tensor.is_inference()):
                    overwrite(tensor, values[name])


def first_holder(model: nn.Module) -> nn.Module:
    """Return the first module with parameters, which every wrapper's `state_dict` and `load_state_dict` reach."""
    return next(one for one in model.modules() if list(one.parameters(recurse=False)))
