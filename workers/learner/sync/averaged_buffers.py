"""The learner's side of `absolute-buffers`: keep averaged buffers within the values that learners held.

A running statistic is a measurement, not accumulated work. If two learners see a variance fall from 1 to 0.1, adding
both changes gives -0.8. Learners therefore send values, and a version only moves a live value toward itself. Counters
share the fragment and remain deltas.
"""

from collections.abc import Sequence
from typing import Final

import torch

from isles.proto.codec.torch_codec import HOST, decode
from isles.proto.run.manifest import TensorSlice
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.tensors.flat import FlatModel

KEPT_PER_MISSED_VERSION: Final = 0.5
"""Weight that local values keep for each version that a learner skips. After a pause they describe an outdated model,
and would otherwise become the export if this learner is the last to contribute."""


class AveragedBuffers:
    """Updates the buffer fragment, under its lock. All vectors are [num_values] float32 on the host."""

    def __init__(self, flat: FlatModel, fragment: int, slices: Sequence[TensorSlice], version: int) -> None:
        """Bind the fragment's averaged tensors, `slices`, whose live values follow `version`."""
        self._flat, self._fragment, self._slices = flat, fragment, slices
        self.version = version
        """The last version applied to the live values."""
        self.mask = torch.zeros(flat.num_values[fragment], dtype=torch.bool, device=HOST)
        """True for what is sent as values, False for the deltas of counters."""
        for buffer in slices:
            self.mask[buffer.start : buffer.stop] = True
        self._moved: torch.Tensor | float = 0.0
        """How far versions have moved the live values since the last contribution. A restart loses it, which affects
        one update, but not its bounds."""

    def begin_contribution(self, delta: PendingDelta[torch.Tensor]) -> torch.Tensor:
        """Drop the rounding residuals of changed values: that of a variance of 1 can exceed one that has shrunk.

        Return the values that the contribution will have.
        """
        self._moved = 0.0
        exact = self._flat.gather(self._fragment)
        sent = torch.where(exact == delta.anchor, exact, self._live(exact))
        self._write(exact, sent)
        return sent

    def residual_on(self, delta: PendingDelta[torch.Tensor], newer: torch.Tensor, own: bytes) -> torch.Tensor:
        """Return the residual relative to the version `newer`, which contains the payload `own`."""
        return self._residual_after(delta, newer, decode(own, num_values=newer.numel()))

    def follow(self, delta: PendingDelta[torch.Tensor]) -> None:
        """Move the live values toward the anchor."""
        if delta.residual is None:
            return
        before = self._flat.gather(self._fragment)
        after = self._followed(delta, before)
        delta.residual, self.version = None, delta.version
        self._moved = after - before + self._moved
        self._write(before, after)

    def reset(self, version: int) -> None:
        """Note that the live values were set to this version."""
        self.version = version

    def _residual_after(
        self, delta: PendingDelta[torch.Tensor], newer: torch.Tensor, sent: torch.Tensor
    ) -> torch.Tensor:
        return torch.where(self.mask, sent + self._moved - newer, delta.residual_on(newer, sent))

    def _followed(self, delta: PendingDelta[torch.Tensor], before: torch.Tensor) -> torch.Tensor:
        """Rebase, but keep each averaged value between its live value and the anchor."""
        assert delta.residual is not None
        anchor, live, rebased = delta.anchor, self._live(before), before - delta.residual
        low, high = torch.minimum(live, anchor), torch.maximum(live, anchor)
        bounded = rebased.clamp(low, high)
        if (num_missed := delta.version - self.version - 1) > 0:
            bounded = torch.lerp(anchor, bounded, KEPT_PER_MISSED_VERSION**num_missed).clamp_(low, high)
        return torch.where(self.mask, bounded, rebased)

    def _live(self, exact: torch.Tensor) -> torch.Tensor:
        """Return `exact` with the averaged values as the model holds them, without rounding residuals."""
        live, (rounded, _) = exact.clone(), self._flat.rounded(self._fragment)
        for buffer in self._slices:
            if buffer.name in rounded:
                live[buffer.start : buffer.stop] = rounded[buffer.name].reshape(-1)
        return live

    def _write(self, before: torch.Tensor, after: torch.Tensor) -> None:
        if not torch.equal(before, after):
            self._flat.scatter(self._fragment, after)
