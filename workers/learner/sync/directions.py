"""Take the leading directions out of a delta's matrices before it is quantised. See `proto.codec.factors`."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial, reduce
from typing import Final, NamedTuple

import torch
from torch import Tensor

from isles.proto.codec.registry import packed_codec
from isles.proto.codec.torch_codec import HOST
from isles.proto.codec.torch_factors import DeviceFactors, FactorSearch
from isles.workers.learner.devices.uploads import upload
from isles.workers.learner.sync.masks import Movement, Zeros
from isles.workers.learner.sync.stacks import Batch, batches_of
from isles.workers.learner.tensors.windows import Piece, Window

FINE_STEP: Final = 0.5
"""A codec this fine needs no factors, which would only cost time."""


def sends_factors(codec_name: str) -> bool:
    codec = packed_codec(codec_name)
    return codec is not None and codec.step > FINE_STEP


class _Tracked(NamedTuple):
    batch: Batch
    movement: Movement
    zeros: Zeros
    search: FactorSearch


class Directions:
    """Separates the leading directions of one window's deltas, in the matrices that have no mask.

    Args:
        window: The values that this process holds. Only those that it contributes get factors.
        live: Returns the values of a piece that the model computes with.
        device: Where to compute.
    """

    @torch.inference_mode(mode=False)  # its tensors could not be changed later
    def __init__(self, window: Window, live: Callable[[Piece], Tensor], device: torch.device) -> None:
        self._size, self._device = window.size, device
        self._tracked = [
            _Tracked(
                batch,
                Movement([partial(live, matrix.piece) for matrix in batch.matrices], batch.shapes, device),
                Zeros(batch.shapes, device),
                FactorSearch(batch.shapes, device),
            )
            for batch in (batches_of(window) if window.is_owned else ())
        ]

    # ---------------------------------------------------------------------------------------------- the training thread

    @contextmanager
    def following(self) -> Iterator[None]:
        """Enclose the application of a version, which is no movement of the script's."""
        for one in self._tracked:
            one.movement.pause()
        yield
        for one in self._tracked:
            one.movement.resume()

    def forget(self) -> None:
        """Call when the parameters are replaced."""
        for one in self._tracked:
            one.movement.forget()

    def observe(self, codec_name: str, shares: Sequence[float]) -> None:
        """Begin a contribution. `shares` are what the decay took of each tensor of the fragment."""
        if not sends_factors(codec_name):
            self.forget()
            return
        for one in self._tracked:
            decays = [shares[matrix.piece.number] for matrix in one.batch.matrices]
            one.movement.observe(upload(torch.tensor(decays, dtype=torch.float32, device=HOST), self._device))

    # -------------------------------------------------------------------------------------------- where it is quantised

    def separate(self, codec_name: str, delta: Tensor) -> tuple[list[DeviceFactors], Tensor | float]:
        """Subtract each batch's factors from the window's delta, after `observe`.

        Also return by how much the rest's steps must grow, so that the payload does not.
        """
        if not (self._tracked and sends_factors(codec_name)):
            return [], 1.0
        found = []
        for batch, movement, zeros, search in self._tracked:
            with batch.in_window(delta) as stacks:
                found.append(search.separate(stacks, ~(movement.is_masked | zeros.masked(stacks))))
        all_factors, bits = zip(*found, strict=True)
        return list(all_factors), reduce(torch.add, bits).div_(self._size).exp2_().float()
