"""Fit an outer's caches and concurrency to its machine, and check its scratch disk, before it takes any lease."""

import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from isles.outer.drivers.context import Capacity
from isles.outer.settings import OuterSettings
from isles.proto.errors import ConfigError
from isles.proto.observability.logs import Logger
from isles.proto.rules.sizing import STATE_BYTES_PER_VALUE, STATE_CACHE_BYTES, ModelSize, bytes_text, concurrent_merges
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord
from isles.proto.runtime.cores import available_cores
from isles.proto.runtime.resources import free_disk_bytes, free_memory, memory_share

USABLE_FRACTION: Final = 0.9
"""Share of the available memory that the outer plans with. The rest covers its libraries and errors of the estimate."""
CONCURRENCY_FRACTION: Final = 0.5
"""Share of the memory beyond the least need that further merges may take. The state cache grows into the rest."""


@dataclass(frozen=True)
class MemoryPlan:
    """How an outer divides its memory."""

    capacity: Capacity
    state_cache_bytes: int
    working_bytes: int
    """All memory besides the state cache."""
    may_grow: bool

    def spare_bytes(self) -> int:
        """Return the size to which the state cache may grow, given what other processes use now."""
        return int(USABLE_FRACTION * memory_share()) - self.working_bytes if self.may_grow else 0

    def idle_bytes(self, cached_bytes: int) -> int:
        """Return the memory that may wait for the next merges, beside cached states of this size.

        It is part of `working_bytes`: a merge takes one state's vectors for its result, and one more if it reads the
        old state from disk. Whatever the outer lacks under its limit now is given up here first.
        """
        lacking = self.working_bytes + cached_bytes - int(USABLE_FRACTION * memory_share())
        return max(0, 2 * (self.capacity.state_bytes or 0) - max(0, lacking))


def check_resources(record: RunRecord, settings: OuterSettings, log: Logger) -> MemoryPlan:
    """Return caches and a concurrency that fit the memory. Raise ConfigError if one merge cannot fit.

    A scratch disk that is too small only warns, since other outers may take a share of the fragments.
    """
    size = ModelSize.of(Manifest.from_text(record.manifest))
    states, payloads = _fit_caches(size, settings, log)
    num_cores = available_cores()
    num_merges = concurrent_merges(num_cores)
    num_fitting = _fit_merges(size, states, payloads, num_merges)
    # Where the largest fragment is an embedding, several others fit in its place.
    capacity = Capacity(num_merges, STATE_BYTES_PER_VALUE * size.values_at_once(num_fitting), payloads, num_cores)
    working = size.outer_memory_bytes(0, payloads, num_merges=num_fitting)
    plan = MemoryPlan(capacity, states, working, may_grow=settings.state_cache_bytes is None)
    folder = Path(settings.scratch_dir or tempfile.gettempdir())
    if (needed := size.outer_scratch_bytes(max(states, plan.spare_bytes()))) > (free := free_disk_bytes(folder)):
        text = (
            f"Merging all fragments needs {bytes_text(needed)} in {folder}, which has {bytes_text(free)} free. Set "
            "outer.scratch_dir to a larger disk, give the state cache more memory, or run outers on more machines."
        )
        log.warning("resources.low", text=text)
    return plan


def _fit_merges(size: ModelSize, states: int, payloads: int, num_max: int) -> int:
    """Return how many merges, one of them of the largest fragment, fit beside caches of these sizes."""
    least = size.outer_memory_bytes(states, payloads)
    limit = least + CONCURRENCY_FRACTION * (USABLE_FRACTION * free_memory().available - least)
    counts = range(num_max, 1, -1)
    return next((count for count in counts if size.outer_memory_bytes(states, payloads, num_merges=count) <= limit), 1)


def _fit_caches(size: ModelSize, settings: OuterSettings, log: Logger) -> tuple[int, int]:
    """Return the sizes of the state cache and the payload cache."""
    memory, merge = free_memory(), size.outer_memory_bytes(0, 0)
    states = STATE_CACHE_BYTES if settings.state_cache_bytes is None else settings.state_cache_bytes
    needed = size.outer_memory_bytes(states, settings.payload_cache_bytes)
    if merge > memory.possible:
        raise ConfigError(
            f"Merging the largest fragment takes about {bytes_text(merge)}, but this outer can allocate at most "
            f"{bytes_text(memory.possible)}. Give it {bytes_text(needed)} of memory (OUTER_MEMORY under Compose)."
        )
    if needed <= (usable := int(USABLE_FRACTION * memory.available)):
        return states, settings.payload_cache_bytes
    # Payloads come first: fetching one again costs more than reading a state from the local disk.
    spare = max(0, usable - merge)
    payloads = min(settings.payload_cache_bytes, size.state_bytes, spare)
    states = min(states, spare - payloads)
    text = (
        f"This outer needs about {bytes_text(needed)} of memory, but {bytes_text(memory.available)} are available. It "
        f"lowers its state cache to {bytes_text(states)} and its payload cache to {bytes_text(payloads)}, which slows "
        f"merges. A merge alone takes about {bytes_text(merge)}. Give it more memory."
    )
    log.warning("resources.low", text=text)
    return states, payloads
