"""Cache of fragment states that spills to a scratch file beyond its memory budget.

A state takes 12 bytes per parameter, so a large model can exceed the outer's memory. The scratch file is unlinked, so
the OS frees it however the process exits. Reads are verified with a checksum.
"""

import os
import tempfile
import threading
import weakref
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import numpy as np

from isles.outer.drivers.context import Slot
from isles.outer.merge.interface import PARTS
from isles.outer.merge.nesterov import FragmentState, Vector
from isles.outer.merge.vector_pool import VectorPool
from isles.proto.errors import StoreError, UsageError

IO_BYTES_MAX: Final = 64 << 20
"""Maximum bytes per read or write. System calls may transfer less than requested, and never more than 2 GiB."""

FILE_PREFIX: Final = "isles-outer-"


@dataclass(frozen=True)
class _Extent:
    offset: int
    num_bytes: int
    checksum: int


@dataclass(eq=False)
class StateCache:
    """Thread-safe storage for all states of one outer. `put`, `read` and `read_part` may block on disk I/O."""

    bytes_max: int
    scratch_dir: str = ""
    """Directory of the scratch file. Empty selects the system's temporary directory."""
    spare_bytes: Callable[[], int] = lambda: 0
    """Returns the size to which the cache may grow beyond `bytes_max` now. Each new version asks again."""
    idle_bytes: Callable[[int], int] = lambda _: 0
    """Returns the size to which `pool` may grow now, given the bytes of the states in memory."""
    pool: VectorPool = field(init=False)
    """Receives the vectors of the states that leave the memory. The merges take theirs from it."""
    bytes_in_memory: int = 0
    bytes_on_disk: int = 0
    """Size of the states currently on disk. The file may remain at its peak size."""
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _file: int | None = None
    """Descriptor of the scratch file."""
    _close_file: Callable[[], object] | None = None
    _file_bytes: int = 0
    _free: dict[int, list[int]] = field(default_factory=dict)
    """Free extent offsets by length. Exact matching suffices because a fragment's states all have the same size."""

    def __post_init__(self) -> None:
        self.pool = VectorPool(lambda: self.idle_bytes(self.bytes_in_memory))

    def put(self, state: FragmentState) -> Slot:
        """Take over a state, store it in memory if it fits, otherwise on disk, and return a slot that the caller owns.

        Raises UsageError if the disk write fails.
        """
        vectors = {name: vector for name in PARTS if (vector := getattr(state, name)) is not None}
        num_bytes = sum(vector.nbytes for vector in vectors.values())
        with self._lock:
            wanted = self.bytes_in_memory + num_bytes
            fits = wanted <= self.bytes_max or wanted <= self.spare_bytes()
            if fits:
                self.bytes_in_memory += num_bytes
        if fits:
            return Slot(dict(vectors), num_bytes)
        slot = Slot({}, num_bytes)
        try:
            for name, vector in vectors.items():
                slot.parts[name] = self._write(vector)
        except OSError as error:
            self.drop(slot)
            raise self._full(num_bytes, error) from error
        self.recycle(state)
        return slot

    def read(self, slot: Slot) -> FragmentState:
        """Return a slot's state. Raises StoreError if the scratch file is unreadable or corrupt."""
        parameters = self.read_part(slot, "parameters")
        assert parameters is not None, "a state has parameters"
        return FragmentState(parameters, self.read_part(slot, "momentum"), self.read_part(slot, "remainder"))

    def read_part(self, slot: Slot, name: str) -> Vector | None:
        """Return one vector, or None for zeros. Raises StoreError if the scratch file is unreadable or corrupt."""
        part: Vector | _Extent | None = slot.parts.get(name)
        return self._read(part) if isinstance(part, _Extent) else part

    def copy(self, slot: Slot) -> FragmentState:
        """Return a state that outlives the slot. Raises like `read`."""
        vectors = {}
        for name, part in slot.parts.items():
            if isinstance(part, _Extent):
                vectors[name] = self._read(part)
            else:
                vectors[name] = self.pool.take(part.size)
                vectors[name][:] = part
        return FragmentState(**vectors)

    def recycle(self, state: FragmentState, read_from: Slot | None = None) -> None:
        """Give a state's vectors to the pool, except those that the slot `read_from` holds."""
        held = {} if read_from is None else read_from.parts
        self.pool.give_back(*(vector for name in PARTS if (vector := getattr(state, name)) is not held.get(name)))

    def share(self, slot: Slot) -> Slot:
        """Add a reference to `slot` and return it. The new owner must call `drop`."""
        with self._lock:
            slot.num_owners += 1
        return slot

    def drop(self, slot: Slot) -> None:
        """Release one reference, and free the storage if it was the last."""
        with self._lock:
            slot.num_owners -= 1
            if slot.num_owners > 0:
                return
            parts, slot.parts = slot.parts.values(), {}
            for part in parts:
                if isinstance(part, _Extent):
                    self._free.setdefault(part.num_bytes, []).append(part.offset)
                    self.bytes_on_disk -= part.num_bytes
                else:
                    self.bytes_in_memory -= part.nbytes
        self.pool.give_back(*(part for part in parts if not isinstance(part, _Extent)))
        if not self.bytes_in_memory and not self.bytes_on_disk:  # this outer merges no fragment any more
            self.pool.clear()

    def close(self) -> None:
        """Free the scratch file and invalidate all slots."""
        with self._lock:
            if self._close_file is not None:
                self._close_file()
                self._file = self._close_file = None

    # ---------------------------------------------------------------------------------------------------------- scratch

    def _write(self, vector: Vector) -> _Extent:
        data = np.ascontiguousarray(vector).data.cast("B")
        with self._lock:
            handle = self._open()
            free = self._free.get(len(data))
            if free:
                offset = free.pop()
            else:
                offset = self._file_bytes
                self._file_bytes += len(data)
            self.bytes_on_disk += len(data)
        try:
            done = 0
            while done < len(data):
                done += os.pwrite(handle, data[done : done + IO_BYTES_MAX], offset + done)
        except OSError:
            with self._lock:
                self._free.setdefault(len(data), []).append(offset)
                self.bytes_on_disk -= len(data)
            raise
        return _Extent(offset, len(data), zlib.crc32(data))

    def _read(self, extent: _Extent) -> Vector:
        with self._lock:
            handle = self._open()
        vector = self.pool.take(extent.num_bytes // 4)
        data = vector.data.cast("B")
        done, got = 0, 1
        try:
            while done < len(data) and got:
                got = os.preadv(handle, [data[done : done + IO_BYTES_MAX]], extent.offset + done)
                done += got
        except OSError as error:
            raise StoreError(f"the outer's scratch file in {self._folder} cannot be read: {error.strerror}") from error
        if done < len(data) or zlib.crc32(data) != extent.checksum:
            raise StoreError(
                f"the outer's scratch file in {self._folder} failed its checksum. The run is unaffected. Restart "
                "the outer with outer.scratch_dir on another disk"
            )
        return vector

    @property
    def _folder(self) -> str:
        return self.scratch_dir or tempfile.gettempdir()

    def _open(self) -> int:
        """Return the scratch file's descriptor, creating the file if needed. The caller must hold the lock."""
        if self._file is None:
            if self.scratch_dir:
                Path(self.scratch_dir).mkdir(parents=True, exist_ok=True)
            self._file, path = tempfile.mkstemp(prefix=FILE_PREFIX, dir=self._folder)
            os.unlink(path)
            self._close_file = weakref.finalize(self, os.close, self._file)
        return self._file

    def _full(self, num_bytes: int, error: OSError) -> UsageError:
        return UsageError(
            f"the outer cannot write {num_bytes} bytes of state to its scratch folder {self._folder}: "
            f"{error.strerror or error}; free some space there, name another folder in outer.scratch_dir, or raise "
            "outer.state_cache_bytes if this machine has the memory"
        )
