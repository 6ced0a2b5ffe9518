"""Detect that a frozen tensor was changed. It is never sent or saved, so the change would be lost.

torch counts most changes in place, and a digest then decides. It counts none through `.data` or by a fused optimizer,
so a few values of every tensor are also compared.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import ManifestError
from isles.workers.learner.private_names import version_counter_of
from isles.workers.learner.tensors.dtensors import local
from isles.workers.learner.tensors.inspection import ModelTensors, allows_threads, has_memory, values_digest

SAMPLE_VALUES: Final = 64
"""Approximate number of values compared per tensor."""
DRIFT_ROUNDINGS: Final = 16
DRIFT_MIN: Final = 1e-4
"""Merging an adapter for generation and taking it out again leaves rounding errors, which add up. Their mean may reach
this many times the dtype's precision, or this share, of the largest value. In a simulation of 10,000 merges of an
adapter as large as the weights, the median reached 4 roundings, and single errors 50."""


class FrozenWatch:
    """Compares the frozen tensors with what they were when the learner started."""

    def __init__(self, described: ModelTensors, optimizers: Sequence[Optimizer]) -> None:
        self._described = described
        self._optimizers = optimizers
        digests = {spec.name: spec.values_digest for spec in described.specs if spec.role == "frozen"}
        self._digests = {name: digest for name, digest in digests.items() if not self._tensor(name).is_inference()}
        self._stamps = {name: self._stamp(name) for name in self._digests}
        self._hashes_in_background = all(allows_threads(self._tensor(name).device) for name in self._digests)
        self._samples = sample_floats({name: self._tensor(name) for name in self._digests})
        self._stateless = {id(self._tensor(name)): name for name in self._samples}
        self._find_stepped()  # Adagrad starts with state for all that it holds
        self._stepped: set[str] = set()
        """The frozen parameters for which an optimizer has gained state."""
        self.suspects: set[str] = set()
        """Tensors that differed in the background, perhaps during a swap. `check` decides."""

    def find_suspects(self) -> None:
        """Add changed tensors to `suspects`. Call it in the background: it hashes written tensors."""
        if self._hashes_in_background:
            self.suspects.update([name for name in self._digests if self._has_changed(name)])

    def check(self) -> None:
        """Raise ManifestError if a tensor has changed. Call it on the training thread, between steps."""
        if not self._hashes_in_background:
            self.suspects.update(self._digests)
        self.compare_samples(is_full=False)
        for name in filter(self.suspects.__contains__, self._digests):
            if self._has_changed(name):
                raise self._error(name)
            self.suspects.discard(name)

    def compare_samples(self, *, is_full: bool) -> None:
        """Raise ManifestError if the samples have changed: all of them, or only those of newly stepped parameters."""
        self._stepped |= (stepped := self._find_stepped())
        names = self._samples if is_full else sorted(stepped)
        for name, found in sample_floats({name: self._tensor(name) for name in names}).items():
            first = self._samples[name]
            if not torch.equal(found, first):
                share = max(DRIFT_MIN, DRIFT_ROUNDINGS * torch.finfo(self._tensor(name).dtype).eps)
                allowed = 0 if name in self._stepped else share * first.abs().max()
                if found.shape != first.shape or (found - first).abs().mean() > allowed:
                    raise self._error(name)

    def _find_stepped(self) -> set[str]:
        """Return the parameters that have gained optimizer state since the last call."""
        states = (getattr(one, "state", {}) for one in self._optimizers if self._stateless)
        held = {id(one) for state in states for one, values in state.items() if id(one) in self._stateless and values}
        return {self._stateless.pop(key) for key in held}

    def _tensor(self, name: str) -> Tensor:
        slot = self._described.buffers.get(name)
        return self._described.read_frozen(name) if slot is None else slot.tensor

    def _stamp(self, name: str) -> tuple[int, int]:
        """Return a value that changes if the tensor is replaced, or written in a way that torch counts."""
        tensor = self._tensor(name)
        return id(tensor), 0 if tensor.is_inference() else int(version_counter_of(tensor))

    def _has_changed(self, name: str) -> bool:
        tensor, stamp = self._tensor(name), self._stamp(name)
        if stamp != self._stamps[name] and not tensor.requires_grad:  # unfreezing has its own message
            if values_digest(tensor) != self._digests[name]:
                return True
            self._stamps[name] = stamp
        return False

    def _error(self, name: str) -> ManifestError:
        if not isinstance(self._tensor(name), nn.Parameter):
            return ManifestError(
                f"Buffer {name!r} was changed, but is too large to be sent, so it counts as frozen. Name it in "
                "local_tensors, or hold it as finite floats, in a new run."
            )
        return ManifestError(
            f"Parameter {name!r} is frozen and was changed, so it differs between workers and is not in the result. "
            + (
                "An optimizer trains it: unfreeze it before the Learner starts, in a new run. You may freeze it after."
                if name in self._stepped
                else "If an optimizer trains it, unfreeze it before the Learner starts. Otherwise make it a buffer "
                "(register_buffer), which is merged and checkpointed, or name it in local_tensors, in a new run."
            )
        )


def sample_floats(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Copy evenly spaced values to the host, with one transfer per device. An odd stride covers all columns."""
    by_device: dict[torch.device, dict[str, Tensor]] = {}
    for name, whole in tensors.items():
        tensor = local(whole).detach()
        if tensor.is_floating_point() and tensor.element_size() > 1 and tensor.numel() and has_memory(tensor):
            values = tensor.reshape(-1)[:: tensor.numel() // SAMPLE_VALUES | 1]
            by_device.setdefault(tensor.device, {})[name] = values if tensor.is_contiguous() else values.clone()
    samples: dict[str, Tensor] = {}
    for parts in by_device.values():
        joined = torch.cat(list(parts.values())).to(HOST).float().nan_to_num(0, 0, 0)
        samples |= zip(parts, torch.split(joined, [one.numel() for one in parts.values()]), strict=True)
    return samples
