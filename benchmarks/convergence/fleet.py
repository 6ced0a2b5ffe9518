"""Hold all learners' models in one process, with their trained parameters stacked."""

from collections.abc import Sequence
from typing import Final

import torch

from isles.workers.trainer.tasks.base import Task

NORM_FLOOR: Final = 1e-6
"""The epsilon of `torch.nn.utils.clip_grad_norm_`."""


class Fleet:
    """Equal models with stacked parameters: `models[i]` lives in row i of `values`, its gradients in `gradients`.

    The model must have no buffers that a step changes.
    """

    def __init__(self, task: Task, *, seed: int, num_members: int) -> None:
        self.task = task
        self.models = [task.build_model(seed) for _ in range(num_members)]
        self.places: dict[str, tuple[slice, torch.Size]] = {}
        """Trained parameter -> where it lies in a row, and its shape."""
        size = 0
        for name, parameter in self.models[0].named_parameters():
            if parameter.requires_grad:
                self.places[name] = slice(size, size := size + parameter.numel()), parameter.shape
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

    def _compute(self, member: int) -> None:
        gradients = self.gradients[member].zero_()
        self.task.loss(self.models[member], self.begun[member]).backward()  # type: ignore[no-untyped-call]
        if limit := self.task.gradient_norm_max:
            gradients.mul_(min(1.0, limit / (float(gradients.norm()) + NORM_FLOOR)))
