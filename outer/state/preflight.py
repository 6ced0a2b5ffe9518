"""Compare an outer's memory and scratch disk with the model before it takes any lease."""

from __future__ import annotations

import tempfile
from pathlib import Path

from isles.outer.settings import OuterSettings
from isles.proto.errors import ConfigError
from isles.proto.manifest import Manifest
from isles.proto.observability.logs import Logger
from isles.proto.run_record import RunRecord
from isles.proto.runtime.resources import free_disk_bytes, free_memory
from isles.proto.sizing import STATE_BYTES_PER_VALUE, ModelSize, bytes_text


def check_resources(record: RunRecord, settings: OuterSettings, log: Logger) -> None:
    """Raise ConfigError if one fragment cannot fit. Warn if all do not, since other outers may take a share."""
    size, memory = ModelSize.of(Manifest.from_text(record.manifest)), free_memory()
    needed = size.outer_memory_bytes(settings.state_cache_bytes, settings.payload_cache_bytes)
    if (state := STATE_BYTES_PER_VALUE * size.largest_values) > memory.possible:
        raise ConfigError(
            f"The state of the largest fragment takes {bytes_text(state)}, but this outer can allocate at most "
            f"{bytes_text(memory.possible)}. Give it {bytes_text(needed)} of memory."
        )
    if needed > memory.available:
        text = (
            f"This outer needs about {bytes_text(needed)} of memory, but {bytes_text(memory.available)} are available. "
            "Give it more, or lower outer.state_cache_bytes."
        )
        log.warning("resources.low", text=text)
    folder = Path(settings.scratch_dir or tempfile.gettempdir())
    if (needed := size.outer_scratch_bytes(settings.state_cache_bytes)) > (free := free_disk_bytes(folder)):
        text = (
            f"Merging all fragments needs {bytes_text(needed)} in {folder}, which has {bytes_text(free)} free. Set "
            "outer.scratch_dir to a larger disk, raise outer.state_cache_bytes, or run outers on more machines."
        )
        log.warning("resources.low", text=text)
