"""The sizes of the models and runs, fitted to the card."""

from dataclasses import dataclass, replace
from typing import Final

VOCABULARY: Final = 50_304
"""GPT-2's, rounded up to a multiple of 64."""
BATCH_SIZE: Final = 16
OVERHEAD_GIB: Final = 4.0, 0.75
"""Estimated GPU memory of one process of that part: its fixed share, and that of each row of the batch."""
FLEET_GIB: Final = 1.5, 0.2
FLEET_PROCESSES: Final = 9
WAY_GIB: Final = 3.0
"""Mostly the CUDA contexts of three processes."""
WAY_CORES: Final = 1.5


@dataclass(frozen=True)
class Shape:
    width: int
    depth: int
    context: int
    vocabulary: int = VOCABULARY
    batch_size: int = BATCH_SIZE


@dataclass(frozen=True)
class Sizes:
    overhead: Shape = Shape(width=768, depth=12, context=1024)
    overhead_steps: int = 600
    fleet: Shape = Shape(width=512, depth=6, context=512)
    fleet_steps: int = 2400
    """For each worker."""
    way_steps: int = 1500
    ways_at_once: int = 1
    corpus_megabytes: int = 200
    is_roomy: bool = False
    """Whether the machine has room for processes that compile or wait beside those that train."""
    is_small: bool = False
    """Whether to do without what only real CUDA has: compiled kernels, graphs and the device's clock."""


TINY: Final = Shape(width=64, depth=1, context=8, vocabulary=512, batch_size=2)
SMALL: Final = Sizes(TINY, 100, TINY, 50, way_steps=200, corpus_megabytes=1, is_roomy=True, is_small=True)


def fit(card_gib: float, num_cores: int) -> Sizes:
    """Halve the batches until they fit the card, and choose how much runs at once."""

    def gib(shape: Shape, cost: tuple[float, float]) -> float:
        return cost[0] + cost[1] * shape.batch_size

    def fitted(shape: Shape, cost: tuple[float, float], num_processes: int) -> Shape:
        while shape.batch_size > 1 and num_processes * gib(shape, cost) > card_gib:
            shape = replace(shape, batch_size=shape.batch_size // 2)
        return shape

    full = Sizes()
    return Sizes(
        overhead=fitted(full.overhead, OVERHEAD_GIB, 1),
        fleet=fitted(full.fleet, FLEET_GIB, FLEET_PROCESSES),
        ways_at_once=max(1, int(min(card_gib / WAY_GIB, num_cores / WAY_CORES))),
        is_roomy=card_gib > 4 * gib(full.overhead, OVERHEAD_GIB) and num_cores >= 8,
    )
