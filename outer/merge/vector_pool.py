"""Reuse of fragment-sized vectors between versions.

The kernel clears every fresh page at its first use, which can take a fifth of the CPU time of a version. So a vector's
owner gives it back when it is done, and the next merge takes it, whatever its fragment's size: Linux resizes a mapping
without copying it. While the pool has room, it keeps very different sizes apart. Otherwise the small fragments would
shrink an embedding's vectors, and each of its rounds would wait for fresh pages.

A vector that nobody gives back is freed like any other array.
"""

import mmap
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import numpy as np

from isles.proto.codec.chunks import Vector
from isles.proto.codec.dispatch import uses_kernels
from isles.proto.rules.sizing import VALUE_BYTES

HUGE_PAGE_BYTES: Final = 2 << 20
"""Linux aligns a mapping of whole huge pages, so that it keeps them when it is resized."""
SIZE_FACTOR_MAX: Final = 2
"""While the pool is at most half full, a vector is resized by at most this factor."""


class _Mapping(mmap.mmap):
    """Memory that a pool handed out."""


class VectorPool:
    """Thread-safe source of uninitialised float32 vectors."""

    def __init__(self, idle_bytes_max: Callable[[], int] = lambda: 0) -> None:
        """Keep up to `idle_bytes_max()` bytes between uses. Each `give_back` asks again."""
        self._idle_bytes_max = idle_bytes_max
        self._bytes_max = 0
        self._idle: list[_Mapping] = []
        self._lock = threading.Lock()

    @property
    def idle_bytes(self) -> int:
        return sum(map(len, self._idle))

    def take(self, num_values: int) -> Vector:
        """Return an [n] vector that the caller owns. A small one comes from numpy, since malloc reuses those."""
        if sys.platform == "linux" and uses_kernels(num_values):
            size = -(-VALUE_BYTES * num_values // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
            with suppress(OSError):  # numpy reports a lack of memory as MemoryError
                return np.frombuffer(self._resize_idle(size) or _map(size), np.float32, num_values)
        return np.empty(num_values, np.float32)

    def give_back(self, *vectors: Vector | None) -> None:
        """Take over vectors that their owner will not use again. Those that `take` did not map are ignored."""
        sources = [getattr(vector.base, "obj", None) for vector in vectors if vector is not None]
        mappings = [source for source in sources if isinstance(source, _Mapping)]
        if not mappings and not self._idle:
            return
        bytes_max = self._idle_bytes_max()  # it reads files, for which no other merge should wait
        with self._lock:
            self._idle += mappings
            self._bytes_max = bytes_max
            while self._idle and self.idle_bytes > bytes_max:
                del self._idle[0]

    def clear(self) -> None:
        """Free the idle vectors."""
        with self._lock:
            self._idle.clear()

    def _resize_idle(self, size: int) -> _Mapping | None:
        with self._lock:
            has_room = 2 * (self.idle_bytes + size) <= self._bytes_max
            for mapping in sorted(self._idle, key=lambda one: abs(len(one) - size)):
                if has_room and max(len(mapping), size) > SIZE_FACTOR_MAX * min(len(mapping), size):
                    continue
                with suppress(BufferError):  # an array still points into it, so it must not be overwritten yet
                    mapping.resize(size)
                    self._idle.remove(mapping)
                    return mapping
        return None


def _map(size: int) -> _Mapping:
    mapping = _Mapping(-1, size, mmap.MAP_PRIVATE)
    with suppress(OSError, AttributeError):  # Linux, or Python, was built without huge pages
        mapping.madvise(mmap.MADV_HUGEPAGE)
    return mapping
