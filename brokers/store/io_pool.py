"""Thread pool that keeps disk I/O off the socket thread. It takes instructions and returns events.

All instructions for one digest run in order on one thread, so chunks are written in sequence and a blob that is deleted
and uploaded again ends up stored.
"""

import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from isles.brokers.base.events import (
    AbandonUpload,
    ChunkRead,
    ChunkWritten,
    DeleteBlob,
    DiskEvent,
    DiskInstruction,
    FinishUpload,
    ReadChunk,
    ReadFailed,
    UploadDurable,
    UploadFailed,
    WriteChunk,
)
from isles.brokers.store.blobs import BlobStore, DiskFullError, MissingBlobError
from isles.proto.errors import PayloadError, StoreError
from isles.proto.messages import BlobRef


class _BlobInstruction(Protocol):
    """An instruction that concerns one blob."""

    @property
    def blob(self) -> BlobRef: ...


STOP_SECONDS: Final = 10.0
"""Shutdown timeout for a disk thread. Unfinished writes were never acknowledged."""


def perform(blobs: BlobStore, instruction: DiskInstruction) -> DiskEvent | None:
    """Execute a disk instruction and return its result. Raises StoreError if the disk is unreliable."""
    try:
        match instruction:
            case WriteChunk():
                blobs.write(
                    instruction.transfer,
                    instruction.offset,
                    instruction.payload,
                    size_bytes=instruction.blob.size_bytes,
                )
                return ChunkWritten(instruction.transfer, instruction.offset + len(instruction.payload))
            case FinishUpload():
                blobs.finish(instruction.transfer, instruction.blob)
                return UploadDurable(instruction.transfer)
            case ReadChunk():
                if instruction.is_suspect:
                    blobs.mark_suspect(instruction.blob.digest)
                payload = blobs.read(instruction.blob, instruction.offset, instruction.num_bytes)
                return ChunkRead(instruction.download, instruction.offset, payload)
            case AbandonUpload():
                blobs.abandon(instruction.transfer)
            case DeleteBlob():
                blobs.delete(instruction.blob.digest)
    except DiskFullError as error:
        assert isinstance(instruction, WriteChunk | FinishUpload)
        return UploadFailed(instruction.transfer, "full", str(error))
    except MissingBlobError as error:
        assert isinstance(instruction, ReadChunk)
        return ReadFailed(instruction.download, "not-found", str(error))
    except PayloadError as error:
        if isinstance(instruction, ReadChunk):
            return ReadFailed(instruction.download, "damaged", str(error))
        assert isinstance(instruction, FinishUpload)
        return UploadFailed(instruction.transfer, "damaged", str(error))
    return None


class Disk(Protocol):
    """Executor of a driver's disk instructions."""

    def start(self) -> None:
        """Start the executor. Call once."""

    def submit(self, instruction: DiskInstruction) -> None:
        """Queue an instruction without blocking."""

    def completed(self) -> list[DiskEvent]:
        """Return the results since the last call. Raises StoreError if the disk failed."""

    def close(self) -> None:
        """Stop the executor. Idempotent."""


class IoThreadPool[Instruction: _BlobInstruction, Done]:
    """Threads with one queue each. `wake` is called when a result is ready."""

    def __init__(
        self, perform: Callable[[Instruction], Done | None], num_threads: int, wake: Callable[[], None]
    ) -> None:
        """Create the threads without starting them. `perform` runs one instruction and may raise StoreError."""
        self._perform = perform
        self._wake = wake
        # These queues are bounded by transfer credit.
        self._instructions: list[queue.SimpleQueue[Instruction | None]] = [
            queue.SimpleQueue() for _ in range(num_threads)
        ]
        self._completed: queue.SimpleQueue[Done | StoreError] = queue.SimpleQueue()
        self._threads = [
            threading.Thread(target=self._work, args=(instructions,), name=f"disk-{number}", daemon=True)
            for number, instructions in enumerate(self._instructions)
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def submit(self, instruction: Instruction) -> None:
        """Queue an instruction without blocking."""
        self._instructions[int(instruction.blob.digest[:8], 16) % len(self._instructions)].put(instruction)

    def completed(self) -> list[Done]:
        """Return the results since the last call. Raises StoreError if the disk failed."""
        events: list[Done] = []
        while True:
            try:
                found = self._completed.get_nowait()
            except queue.Empty:
                return events
            if isinstance(found, StoreError):
                raise found
            events.append(found)

    def _work(self, instructions: queue.SimpleQueue[Instruction | None]) -> None:
        while (instruction := instructions.get()) is not None:
            try:
                event: Done | StoreError | None = self._perform(instruction)
            except StoreError as error:
                event = error
            except Exception as error:  # noqa: BLE001 - passed to the main thread; uploads would hang if this one died
                event = StoreError(f"the store failed while doing {type(instruction).__name__}: {error!r}")
            if event is not None:
                self._completed.put(event)
                self._wake()

    def close(self) -> None:
        """Finish the queued instructions and stop the threads. Idempotent."""
        for instructions in self._instructions:
            instructions.put(None)
        for thread in self._threads:
            if thread.is_alive():
                thread.join(STOP_SECONDS)
            if thread.is_alive():
                break  # the others have had as long


class DiskThreads(IoThreadPool[DiskInstruction, DiskEvent]):
    """The home broker's disk thread pool."""

    def __init__(self, blobs: BlobStore, num_threads: int, wake: Callable[[], None]) -> None:
        super().__init__(partial(perform, blobs), num_threads, wake)
