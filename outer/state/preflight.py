"""Fit an outer's caches to its memory, and check its scratch disk, before it takes any lease."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Final

from isles.outer.settings import OuterSettings
from isles.proto.errors import ConfigError
from isles.proto.manifest import Manifest
from isles.proto.observability.logs import Logger
from isles.proto.run_record import RunRecord
from isles.proto.runtime.resources import free_disk_bytes, free_memory
from isles.proto.sizing import ModelSize, bytes_text

USABLE_FRACTION: Final = 0.9
"""Share of the available memory that the outer plans with. The rest covers its libraries and errors of the estimate."""


def check_resources(record: RunRecord, settings: OuterSettings, log: Logger) -> OuterSettings:
    """Return the settings with caches that fit the memory. Raise ConfigError if one merge cannot fit.

    A scratch disk that is too small only warns, since other outers may take a share of the fragments.
    """
    size = ModelSize.of(Manifest.from_text(record.manifest))
    settings = _fit_caches(size, settings, log)
    folder = Path(settings.scratch_dir or tempfile.gettempdir())
    if (needed := size.outer_scratch_bytes(settings.state_cache_bytes)) > (free := free_disk_bytes(folder)):
        text = (
            f"Merging all fragments needs {bytes_text(needed)} in {folder}, which has {bytes_text(free)} free. Set "
            "outer.scratch_dir to a larger disk, raise outer.state_cache_bytes, or run outers on more machines."
        )
        log.warning("resources.low", text=text)
    return settings


def _fit_caches(size: ModelSize, settings: OuterSettings, log: Logger) -> OuterSettings:
    memory, merge = free_memory(), size.outer_memory_bytes(0, 0)
    needed = size.outer_memory_bytes(settings.state_cache_bytes, settings.payload_cache_bytes)
    if merge > memory.possible:
        raise ConfigError(
            f"Merging the largest fragment takes about {bytes_text(merge)}, but this outer can allocate at most "
            f"{bytes_text(memory.possible)}. Give it {bytes_text(needed)} of memory (OUTER_MEMORY under Compose)."
        )
    if needed <= (usable := int(USABLE_FRACTION * memory.available)):
        return settings
    # Payloads come first: fetching one again costs more than reading a state from the local disk.
    spare = max(0, usable - merge)
    payloads = min(settings.payload_cache_bytes, size.state_bytes, spare)
    states = min(settings.state_cache_bytes, spare - payloads)
    text = (
        f"This outer needs about {bytes_text(needed)} of memory, but {bytes_text(memory.available)} are available. It "
        f"lowers its state cache to {bytes_text(states)} and its payload cache to {bytes_text(payloads)}, which slows "
        f"merges. A merge alone takes about {bytes_text(merge)}. Give it more memory."
    )
    log.warning("resources.low", text=text)
    return settings.model_copy(update={"state_cache_bytes": states, "payload_cache_bytes": payloads})
