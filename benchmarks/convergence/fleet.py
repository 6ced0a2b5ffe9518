"""Hold all learners' models in one process, with their trained parameters laid out by fragment."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
import torch

from isles.proto.run.manifest import Manifest
from isles.workers.trainer.tasks.base import Task

Vector = npt.NDArray[np.float32]

NORM_FLOOR: Final = 1e-6
"""The epsilon of `torch.nn.utils.clip_grad_norm_`."""


class Fleet:
    """Equal models with stacked parameters: `models[i]` lives in row i of `values`, its gradients in `gradients`.

    A row has the fragments one after the other, each as `manifest` lays it out. The model must have no buffers that a
    step changes.
    """

    def __init__(self, task: Task, manifest: Manifest, *, seed: int, num_members: int) -> None:
        self.task = task
        self.models = [task.build_model(seed) for _ in range(num_members)]
        self.places: dict[str, tuple[slice, torch.Size]] = {}
        """Parameter -> where it lies in a row, and its shape."""
        self.spans: list[slice] = []
        """Fragment -> where it lies in a row."""
        shapes = {name: one.shape for name, one in self.models[0].named_parameters()}
        size = 0
        for fragment in range(len(manifest.fragments)):
            slices = manifest.slices(fragment)
            self.spans.append(slice(size, size + slices[-1].stop))
            for one in slices:
                self.places[one.name] = slice(size + one.start, size + one.stop), shapes[one.name]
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
        optimizer.step()

    def _compute(self, member: int) -> None:
        gradient = self.gradients[member].zero_()
        self.task.loss(self.models[member], self.begun[member]).backward()  # type: ignore[no-untyped-call]
        if limit := self.task.gradient_norm_max:
            gradient *= min(1.0, limit / (float(gradient.norm()) + NORM_FLOOR))
