"""Hold all learners' models in one process, with their trained parameters laid out by fragment."""

import math
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
import torch

from isles.proto.run.manifest import Manifest, TensorSlice
from isles.workers.learner.tensors.slots import rows_of
from isles.workers.trainer.tasks.base import Task

Vector = npt.NDArray[np.float32]

NORM_FLOOR: Final = 1e-6
"""The epsilon of `torch.nn.utils.clip_grad_norm_`."""


class Fleet:
    """Equal models with stacked parameters: `models[i]` lives in row i of `values`, its gradients in `gradients`.

    A row has the fragments one after the other, each as `manifest` lays it out. The model must have no buffers that a
    step changes. A striped parameter cannot be a view of the row, so it is copied for each use.
    """

    def __init__(self, task: Task, manifest: Manifest, *, seed: int, num_members: int) -> None:
        self.task = task
        self.models = [task.build_model(seed) for _ in range(num_members)]
        self.places: dict[str, tuple[slice, torch.Size]] = {}
        """Parameter -> where it lies in a row, and its shape."""
        self._stripes: list[tuple[slice, TensorSlice]] = []
        """The same for the stripes, whose parameters are not in `places`."""
        self.spans: list[slice] = []
        """Fragment -> where it lies in a row."""
        shapes = {name: one.shape for name, one in self.models[0].named_parameters()}
        size = 0
        for fragment in range(len(manifest.fragments)):
            slices = manifest.slices(fragment)
            self.spans.append(slice(size, size + slices[-1].stop))
            for one in slices:
                span = slice(size + one.start, size + one.stop)
                if one.stripe is None:
                    self.places[one.name] = span, shapes[one.name]
                else:
                    self._stripes.append((span, one))
            size += slices[-1].stop
        self.values = torch.zeros(num_members, size)
        self.gradients = torch.zeros_like(self.values)
        self.batches: dict[int, Sequence[torch.Tensor]] = {}
        """Member -> batch of its current step."""
        self.begun: dict[int, Sequence[torch.Tensor]] = {}
        """The subset of `batches` whose gradients are not yet computed."""
        for model, values, gradients in zip(self.models, self.values, self.gradients, strict=True):
            self._move_into_row(model, values, gradients)

    def _move_into_row(self, model: torch.nn.Module, values: torch.Tensor, gradients: torch.Tensor) -> None:
        """Move a model's parameters into its row."""
        for name, (span, shape) in self.places.items():
            parameter = model.get_parameter(name)
            values[span] = parameter.detach().reshape(-1)
            parameter.data = values[span].view(shape)
            parameter.grad = gradients[span].view(shape)
        for whole, place, in_row in self._each_stripe(model, values):
            in_row.copy_(rows_of(place, whole))

    def _each_stripe(
        self, model: torch.nn.Module, row: torch.Tensor
    ) -> Iterator[tuple[torch.Tensor, TensorSlice, torch.Tensor]]:
        """Yield each stripe's parameter, its place, and its view in a row."""
        for span, place in self._stripes:
            yield model.get_parameter(place.tensor_name), place, row[span].view(place.shape)

    def fragments_of(self, member: int) -> list[Vector]:
        """Return writable float32 views of a member's parameters, one per fragment."""
        row = self.values[member].numpy()
        return [row[span] for span in self.spans]

    def begin(self, member: int, batch: Sequence[torch.Tensor]) -> None:
        """Start an inner step. Call `begin_again` if the member's parameters change before it ends."""
        self.batches[member] = self.begun[member] = batch

    def begin_again(self, member: int) -> None:
        """Restart the current step with the same batch and changed parameters."""
        self.begun[member] = self.batches[member]

    def forget(self, member: int) -> None:
        """Abandon the current step."""
        self.begun.pop(member, None)

    def end(self, member: int) -> None:
        """Store the step's gradient in the member's model, clipped as the task specifies."""
        if member in self.begun:
            for one in sorted(self.begun):
                self._compute(one)
            self.begun.clear()

    def step(self, member: int, optimizer: torch.optim.Optimizer) -> None:
        """Update a member's row from its gradient."""
        stripes = list(self._each_stripe(self.models[member], self.values[member]))
        for parameter, place, in_row in stripes:
            rows_of(place, parameter).copy_(in_row)
        optimizer.step()
        for parameter, place, in_row in stripes:
            in_row.copy_(rows_of(place, parameter))

    def _compute(self, member: int) -> None:
        model, striped = self.models[member], {}
        for parameter, place, in_row in self._each_stripe(model, self.values[member]):
            rows_of(place, parameter).copy_(in_row)
            if place.tensor_name not in striped:
                parameter.grad = striped[place.tensor_name] = torch.zeros_like(parameter)
        gradients = [self.gradients[member].zero_(), *striped.values()]
        self.task.loss(model, self.begun[member]).backward()  # type: ignore[no-untyped-call]
        if limit := self.task.gradient_norm_max:
            norm = math.hypot(*(float(gradient.norm()) for gradient in gradients))
            for gradient in gradients:
                gradient.mul_(min(1.0, limit / (norm + NORM_FLOOR)))
