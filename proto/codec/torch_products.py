"""Subtract the products of a payload's `factors` from a vector, on its device. Nothing here waits for that device.

A product is exact, even where torch multiplies in TF32 or bfloat16. So all devices give the same bits.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from isles.proto.codec.dispatch import uses_kernels
from isles.proto.codec.factors import Factors
from isles.proto.codec.parallel import run_spans
lazy from isles.proto.codec.compiled_codec import add_products


class Placement(NamedTuple):
    """Factors, the index in their flat product from which it is wanted, and where that part lies in the vector."""

    factors: Factors
    first: int
    span: slice


class Products:
    """The products that belong in one vector. Those of one shape take one operation."""

    def __init__(self, placements: Iterable[Placement]) -> None:
        self._stacks = defaultdict[tuple[int, ...], list[Placement]](list)
        for one in placements:
            self._stacks[*one.factors.left.shape, one.factors.right.shape[1]].append(one)
        self._placements = [one for stack in self._stacks.values() for one in stack]
        self.num_integers = sum(one.factors.left.size + one.factors.right.size for one in self._placements)

    def pack(self, out: Tensor) -> None:
        """Fill the host's int8 vector `out`, which has `num_integers`."""
        for stack, lefts, rights in self._views(out):
            np.stack([one.factors.left for one in stack], out=lefts.numpy())
            np.stack([one.factors.right for one in stack], out=rights.numpy())

    def subtract_from(self, values: Tensor, integers: Tensor) -> None:
        """Subtract them, given the result of `pack` on the vector's device."""
        if not self._placements:
            return
        if values.is_cpu and uses_kernels(len(values)):
            self._subtract_with_kernels(values)
            return
        stacks = list(self._views(integers.float()))
        units = [2.0**one.factors.exponent for one in self._placements]
        torch.foreach.mul_([right for _, _, rights in stacks for right in rights.unbind()], units)
        with torch.autocast(values.device.type, enabled=False):
            products = [one for _, lefts, rights in stacks for one in lefts.bmm(rights).flatten(1).unbind()]
        targets = [values[one.span] for one in self._placements]
        parts = zip(products, self._placements, targets, strict=True)
        torch.foreach.sub_(targets, [product.narrow(0, one.first, len(target)) for product, one, target in parts])

    def _subtract_with_kernels(self, values: Tensor) -> None:
        for factors, first, span in self._placements:
            negated, start, out = [factors.negated()], factors.start + first, values.numpy()[span]
            run_spans(lambda low, high: add_products(negated, start + low, out[low:high]), out.size)  # noqa: B023

    def _views(self, integers: Tensor) -> Iterator[tuple[list[Placement], Tensor, Tensor]]:
        for (rows, rank, columns), stack in self._stacks.items():
            sizes = [len(stack) * rank * rows, len(stack) * rank * (rows + columns)]
            lefts, rights, integers = integers.tensor_split(sizes)
            yield stack, lefts.view(-1, rows, rank), rights.view(-1, rank, columns)
