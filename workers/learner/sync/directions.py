"""Take the leading directions out of a delta's matrices before it is quantised. See `proto.codec.factors`."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

import torch
from torch import Tensor

from isles.proto.codec.chunks import Vector
from isles.proto.codec.dispatch import encode_contribution
from isles.proto.codec.factors import with_factors
from isles.proto.codec.frame import Encoded
from isles.proto.codec.registry import packed_codec
from isles.proto.codec.torch_codec import HOST
from isles.proto.codec.torch_factors import DeviceFactors, choose_rank, find_factors
from isles.proto.codec.torch_levels import compress, quantise
from isles.proto.run.manifest import TensorSlice
from isles.workers.learner.devices.uploads import upload
from isles.workers.learner.sync.masks import Movement, Zeros, grid_of
from isles.workers.learner.tensors.slots import rows_of
from isles.workers.learner.tensors.windows import Piece, Window, whole_window

FINE_STEP: Final = 0.5
"""A codec this fine needs no factors, which would only cost time."""


class Matrix(NamedTuple):
    """Whole rows of a tensor that get factors."""

    piece: Piece
    offset: int
    """Where they begin in their window's vector."""
    shape: tuple[int, int]

    def in_window(self, vector: Tensor) -> Tensor:
        return vector[self.offset : self.offset + math.prod(self.shape)].view(self.shape)


def sends_factors(codec_name: str) -> bool:
    codec = packed_codec(codec_name)
    return codec is not None and codec.step > FINE_STEP


def matrices_of(window: Window) -> list[Matrix]:
    """Return the window's matrices that get factors. Loose values get none."""
    found = []
    for piece, offset, size in zip(window.pieces, window.starts, window.sizes, strict=True):
        columns = piece.place.num_columns
        is_whole = not size % columns and not (piece.span[0] - piece.place.start) % columns
        if window.spans and is_whole and choose_rank(size // columns, columns):
            found.append(Matrix(piece, offset, (size // columns, columns)))
    return found


class Directions:
    """Separates the leading directions of one window's deltas, in the matrices that have no mask.

    Args:
        window: The values that this process contributes.
        live: Returns the values of a piece that the model computes with.
        device: Where to compute.
    """

    @torch.inference_mode(mode=False)  # its tensors could not be changed later
    def __init__(self, window: Window, live: Callable[[Piece], Tensor], device: torch.device) -> None:
        self.matrices, self._size = matrices_of(window), window.size
        by_shape = defaultdict[tuple[int, int], list[int]](list)
        for at, matrix in enumerate(self.matrices):
            by_shape[matrix.shape].append(at)

        def grid(matrix: Matrix) -> Tensor:
            return grid_of(live(matrix.piece).detach().reshape(matrix.shape))

        self._groups = [
            (group, Movement([partial(grid, self.matrices[at]) for at in group], device)) for group in by_shape.values()
        ]
        self._device = device
        self._is_masked = torch.empty(len(self.matrices), dtype=torch.bool, device=device)
        """Is never freed, since a side stream may read it."""
        self._zeros = [Zeros() for _ in self.matrices]

    @classmethod
    def of_fragment(cls, places: Sequence[TensorSlice], tensors: Sequence[Tensor]) -> Directions:
        """Create them for a whole fragment that is encoded on the host, given its live tensors."""
        return cls(whole_window(places), lambda piece: rows_of(piece.place, tensors[piece.number]), HOST)

    # ---------------------------------------------------------------------------------------------- the training thread

    @contextmanager
    def following(self) -> Iterator[None]:
        """Enclose the application of a version, which is no movement of the script's."""
        for _, movement in self._groups:
            movement.pause()
        yield
        for _, movement in self._groups:
            movement.resume()

    def forget(self) -> None:
        """Call when the parameters are replaced."""
        for _, movement in self._groups:
            movement.forget()

    @torch.inference_mode(mode=False)
    def observe(self, codec_name: str, shares: Sequence[float]) -> None:
        """Begin a contribution. `shares` are what the decay took of each tensor of the fragment."""
        if not sends_factors(codec_name):
            self.forget()
            return
        found: dict[int, Tensor] = {}
        for group, movement in self._groups:
            decays = torch.tensor([shares[self.matrices[at].piece.number] for at in group], device=HOST)
            found.update(zip(group, movement.masked(upload(decays, self._device)), strict=True))
        if found:
            torch.stack([found[at] for at in range(len(found))], out=self._is_masked)

    # -------------------------------------------------------------------------------------------- where it is quantised

    def separate(self, codec_name: str, delta: Tensor) -> tuple[list[DeviceFactors], Tensor | float]:
        """Subtract each matrix's factors from the window's delta, after `observe`.

        Also return by how much the rest's steps must grow, so that the payload does not.
        """
        if not (self.matrices and sends_factors(codec_name)):
            return [], 1.0
        found = []
        for matrix, is_masked, zeros in zip(self.matrices, self._is_masked, self._zeros, strict=True):
            values = matrix.in_window(delta)
            found.append(find_factors(values, ~(is_masked | zeros.masked(values))))
            found[-1].subtract_from(values)
        return found, torch.stack([one.bits() for one in found]).sum().div_(self._size).exp2_()

    def encode(self, codec_name: str, theta: Vector, anchor: Vector, residual: Vector | None) -> Encoded:
        """Encode like `encode_contribution`, for a window that is a whole fragment on the host."""
        if not (self.matrices and sends_factors(codec_name) and (codec := packed_codec(codec_name))):
            return encode_contribution(codec_name, theta, anchor, residual)
        delta = torch.from_numpy(theta)
        torch.sub(torch.from_numpy(anchor), delta, out=delta)
        if residual is not None:
            delta += torch.from_numpy(residual)
        found, coarseness = self.separate(codec_name, delta)
        rest = compress(codec, len(delta), quantise(codec, delta, coarseness))
        return with_factors(
            rest, (one.on_host(matrix.offset) for one, matrix in zip(found, self.matrices, strict=True))
        )
