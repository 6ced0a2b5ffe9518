"""Refuse an optimizer that steps from copies of the parameters which `optimizers.copies` cannot find.

Soon after a version, such an optimizer jumps back: one step, far longer than the next, takes much of the version away,
although its gradient does not point there.
"""

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor
from torch.nn.functional import cosine_similarity
from torch.optim import LBFGS, Optimizer

from isles.proto.errors import ScriptError
from isles.workers.learner.checks.check import Check
from isles.workers.learner.optimizers.adapter import Subscriber, nested_optimizers
from isles.workers.learner.optimizers.copies import PLAIN
from isles.workers.learner.optimizers.replays import is_capturing, some_parameters
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.telemetry import HostCopy
from isles.workers.learner.tensors.samples import sample
from isles.workers.learner.view import View

LOOK_STEPS: Final = 8
"""Steps that are sampled after a version. Lookahead usually returns to its copies in every fifth or sixth."""
FIRST_LOOKS: Final = 32
"""Later looks are ever further apart."""
UNDONE_MAX: Final = 2
"""Versions that may seem undone by chance."""
SAMPLE_VALUES: Final = 256


class UndoneVersions(Check):
    """Samples the steps that follow a version, unless the optimizers are torch's own or their copies were found."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        super().__init__()
        self._optimizers = nested_optimizers(optimizers)
        self._unknown = [type(one).__name__ for one in self._optimizers if not type(one).__module__.startswith(PLAIN)]
        self._parameters = [parameter for one in optimizers for parameter in some_parameters(one)]
        self._versions: dict[int, int] = {}
        self._num_looks = self._num_undone = 0
        self._before: Tensor | None = None
        """The values before a version that may be applied now."""
        self._change: Tensor | None = None
        """What the version of the present look has added."""
        self._last = torch.empty(0)
        self._gradient: Tensor | None = None
        self._late: HostCopy | None = None
        self._steps: list[tuple[Tensor, Tensor]] = []
        """The movement and the gradient of each step of the present look."""

    def start(self) -> None:
        if not self._parameters or any(isinstance(one, LBFGS) for one in self._optimizers):  # its steps are such jumps
            self._unknown = []
        if self._unknown:
            self._hooks = Subscriber(after=self._note_gradient).follow(self._optimizers)

    def before_checkpoint(self) -> None:
        if self._unknown and self._before is None:
            self._before = self._sample(self._parameters)

    def after_sync(self, view: View) -> None:
        """Begin a look if a version has just changed the parameters."""
        before, self._before = self._before, None
        versions, self._versions = self._versions, dict(view.versions)
        if before is None or versions == view.versions or view.has_parameter_copies:
            return
        if self._change is None:
            self._num_looks += 1
            if self._num_looks > FIRST_LOOKS and self._num_looks.bit_count() > 1:
                return
            self._change = torch.zeros_like(before)
        self._last = self._sample(self._parameters)
        if not self._steps:
            self._change += self._last - before

    def after_step(self, step: StepReport) -> None:
        self._before = None
        if self._late is not None:
            self._num_undone, self._late = self._num_undone + int(self._late.means()["undone"]), None
        if self._num_undone > UNDONE_MAX:
            raise ScriptError(
                f"The steps of {self._unknown[0]} undo what the other workers have trained. It seems to step from "
                "copies of the parameters that isles cannot find, such as quantised or implicit ones. Keep each copy "
                "as a plain tensor in optimizer.state[parameter], or use another optimizer."
            )
        if self._change is not None and self._gradient is not None:
            last, self._last = self._last, self._sample(self._parameters)
            self._steps.append((self._last - last, self._gradient))
            if len(self._steps) == LOOK_STEPS:
                self._late = HostCopy({"undone": _is_undone(self._change, self._steps)})
                self._change, self._steps = None, []
        self._gradient = None

    def close(self) -> None:
        super().close()
        self._late, self._unknown = None, []

    def _note_gradient(self, _: Optimizer) -> None:
        if not torch.compiler.is_compiling() and self._change is not None and not is_capturing():
            gradients = [torch.zeros_like(one) if one.grad is None else one.grad for one in self._parameters]
            self._gradient = self._sample([one.to_dense() if one.is_sparse else one for one in gradients])

    def _sample(self, tensors: Sequence[Tensor]) -> Tensor:
        return torch.cat([sample(one, SAMPLE_VALUES).real.to(tensors[0].device, torch.float32) for one in tensors])


def _is_undone(change: Tensor, steps: Sequence[tuple[Tensor, Tensor]]) -> Tensor:
    """Return whether one of the steps has jumped back, judged by the values that the version has changed."""
    moves, gradients = (torch.stack(column) * (change != 0) for column in zip(*steps, strict=True))
    lengths = moves.norm(dim=1)
    is_back = (cosine_similarity(moves, change, eps=0) < -0.8) & (lengths > 0.4 * change.norm())
    is_explained = cosine_similarity(gradients, change, eps=0) > 0.5
    return torch.any((is_back & ~is_explained)[:-1] & (lengths[:-1] > 3 * lengths[1:]))
