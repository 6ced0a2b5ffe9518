"""The relay's on-disk store: blobs, undelivered offers and the last allow-list.

blobs/      uploaded and cached payloads, named by digest
offers/     one packed OFFER per contribution in the outbox; written after its blob, deleted before it
home.keys   one packed RELAY_ALIVE
"""

import mmap
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from isles.brokers.relay.events import (
    BlobMapped,
    BlobUnmappable,
    Bytes,
    DropOffer,
    MapBlob,
    OfferSaved,
    OfferSaveFailed,
    RelayDiskEvent,
    RelayDiskInstruction,
    SaveOffer,
)
from isles.brokers.relay.state import StoredState
from isles.brokers.store import io_pool
from isles.brokers.store.blobs import BlobStore, FolderBlobs, MissingBlobError
from isles.brokers.store.errors import FULL_ERRORS, store_error
from isles.brokers.store.local.files import DiskFiles, Files
from isles.brokers.store.local.lock import StoreLock
from isles.brokers.store.store import BESIDE_STORE, INDEX_NAME
from isles.proto.errors import MessageError, PayloadError, StoreError, UsageError
from isles.proto.messages import HEADER_BYTES_MAX, BlobRef, Message, Offer, RelayAlive, pack, unpack
from isles.proto.run.ids import ContributionId
from isles.proto.runtime.private_folders import make_private

BLOBS_NAME: Final = "blobs"
OFFERS_NAME: Final = "offers"
KEYS_NAME: Final = "home.keys"
ADDRESS_NAME: Final = "address"
OFFER_ENDING: Final = ".offer"
PARTIAL_ENDING: Final = ".tmp"
DIGEST_LENGTH: Final = 64


def offer_name(name: ContributionId) -> str:
    """Return an offer's file name. It is unique because incarnations have more digits than fragment numbers."""
    return f"{name.learner}.{name.fragment}.{name.incarnation}.{name.number}{OFFER_ENDING}"


@dataclass
class RelayFolder:
    """A relay's store folder."""

    blobs: BlobStore
    map_blob: Callable[[BlobRef], Bytes]
    """Verifies a blob and returns its bytes. Raises MissingBlobError or PayloadError."""
    folder: Path
    files: Files
    lock: StoreLock | None = None
    damaged: list[str] = field(default_factory=list)
    """Files discarded at start-up as unreadable. Their senders still have the contents."""

    @classmethod
    def open(cls, folder: Path) -> RelayFolder:
        """Open a relay's folder, creating it durably if it is missing.

        Raises UsageError if the folder is not a relay store, StoreLockedError if it is in use, or StoreError.
        """
        _refuse_foreign(folder)
        files = DiskFiles()
        with suppress(OSError):  # locking will fail too, and report the cause
            files.make_folder(folder)
            make_private(folder)
        lock = StoreLock(folder)
        try:
            blobs = FolderBlobs(folder / BLOBS_NAME)
            files.make_folder(folder / OFFERS_NAME)
        except OSError as error:
            lock.release()
            text = f"The relay folder {folder} cannot be used ({error}). Fix it or choose another."
            raise store_error(text, error, folder) from error
        return cls(blobs, lambda blob: _map(blobs, folder / BLOBS_NAME, blob), folder, files, lock)

    # --------------------------------------------------------------------------------------------------------- start-up

    def find(self) -> StoredState:
        """Delete partial files and return the stored state. Raises StoreError."""
        try:
            offers = self._find_offers()
            found = self._find_blobs()
            return StoredState(offers, found, self._find_keys())
        except OSError as error:
            text = f"the folder {self.folder} of this relay cannot be read ({error}): check the disk"
            raise store_error(text, error, self.folder) from error

    def _find_offers(self) -> tuple[Offer, ...]:
        folder = self.folder / OFFERS_NAME
        offers = []
        for name in self.files.names(folder):
            path = folder / name
            if name.endswith(PARTIAL_ENDING):
                self.files.delete(path)
            elif name.endswith(OFFER_ENDING):
                message = self._read(path)
                if isinstance(message, Offer) and offer_name(message.contribution.id) == name:
                    offers.append((self.files.stamp(path)[0], message.contribution.id, message))
                else:
                    self.damaged.append(name)
                    self.files.delete(path)
        return tuple(offer for _, _, offer in sorted(offers, key=lambda one: one[:2]))

    def _find_blobs(self) -> tuple[BlobRef, ...]:
        folder = self.folder / BLOBS_NAME
        found = []
        names = {name for name in self.files.names(folder) if len(name) == DIGEST_LENGTH}
        self.blobs.sweep(names)
        for name in names:
            changed_at, size_bytes = self.files.stamp(folder / name)
            with suppress(ValueError):  # the name is not a digest, so the file is not ours
                found.append((changed_at, BlobRef(digest=name, size_bytes=size_bytes)))
        return tuple(blob for _, blob in sorted(found, key=lambda one: (one[0], one[1].digest)))

    def _find_keys(self) -> RelayAlive | None:
        path = self.folder / KEYS_NAME
        if KEYS_NAME not in self.files.names(self.folder):
            return None
        message = self._read(path)
        if isinstance(message, RelayAlive):
            return message
        self.damaged.append(KEYS_NAME)
        return None

    def _read(self, path: Path) -> Message | None:
        with self.files.open(path) as file:
            header = file.read(HEADER_BYTES_MAX + 1)
        try:
            return unpack(header)
        except MessageError:
            return None

    # -------------------------------------------------------------------------------------------------------- operation

    def perform(self, instruction: RelayDiskInstruction) -> RelayDiskEvent | None:
        """Execute a disk instruction and return its result. Raises StoreError if the disk is unreliable."""
        match instruction:
            case SaveOffer(offer):
                return self._keep(offer)
            case DropOffer(name):
                self.files.delete(self.folder / OFFERS_NAME / offer_name(name))
                return None
            case MapBlob(blob):
                try:
                    return BlobMapped(blob, self.map_blob(blob))
                except (MissingBlobError, PayloadError) as error:
                    return BlobUnmappable(blob, str(error))
        return io_pool.perform(self.blobs, instruction)

    def _keep(self, offer: Offer) -> OfferSaved | OfferSaveFailed:
        name = offer.contribution.id
        try:
            self._write(self.folder / OFFERS_NAME / offer_name(name), pack(offer))
        except OSError as error:
            if error.errno in FULL_ERRORS:
                return OfferSaveFailed(name, f"the relay's disk is full ({error.strerror})")
            text = f"the disk under {self.folder} could not make an offer durable ({error}): check it"
            raise StoreError(f"{text}, then start this relay again") from error
        return OfferSaved(name)

    def keep_keys(self, alive: RelayAlive) -> None:
        """Persist the allow-list. Raises StoreError for any failure except a full disk."""
        try:
            self._write(self.folder / KEYS_NAME, pack(alive))
        except OSError as error:
            if error.errno not in FULL_ERRORS:
                raise store_error(
                    f"{self.folder / KEYS_NAME} cannot be written ({error})", error, self.folder
                ) from error

    def write_address(self, address: str) -> None:
        """Write the listening address atomically, since other processes read it. Raises StoreError."""
        path = self.folder / ADDRESS_NAME
        try:
            self._write(path, f"{address}\n".encode())
        except OSError as error:
            text = f"{path} cannot be written ({error}). Fix the folder, then restart the relay."
            raise store_error(text, error, self.folder) from error

    def _write(self, path: Path, data: bytes) -> None:
        partial = path.with_name(path.name + PARTIAL_ENDING)
        try:
            with self.files.create(partial) as file:
                self.files.write(file, data)
                self.files.sync(file)
            self.files.rename(partial, path)
            self.files.sync_folder(path.parent)
        except OSError:
            with suppress(OSError):
                self.files.delete(partial)
            raise

    def close(self) -> None:
        """Close the store and release its lock. Idempotent."""
        self.blobs.close()
        if self.lock is not None:
            self.lock.release()


def _map(blobs: BlobStore, folder: Path, blob: BlobRef) -> memoryview:
    """Verify a blob and memory-map it, so that it is read as it is sent."""
    blobs.read(blob, 0, 1)
    try:
        with (folder / blob.digest).open("rb") as file:
            mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    except (OSError, ValueError) as error:
        raise PayloadError(f"blob {blob.digest[:12]} cannot be read from {folder} ({error})") from error
    if len(mapped) != blob.size_bytes:
        raise PayloadError(f"blob {blob.digest[:12]} has {len(mapped)} bytes, not {blob.size_bytes}")
    return memoryview(mapped)


def _refuse_foreign(folder: Path) -> None:
    """Refuse a folder with unrelated contents, because a relay deletes files in its store."""
    try:
        names = {found.name for found in folder.iterdir()}
    except NotADirectoryError as error:
        raise UsageError(f"Store path {folder} is a file or is below one. Specify a folder.") from error
    except OSError:
        return  # missing or unreadable; creating and locking it gives a better error
    if INDEX_NAME in names:
        raise UsageError(
            f"{folder} is the store of a home broker (it contains {INDEX_NAME}). Choose another folder for this "
            "relay with --store."
        )
    foreign = sorted(names - BESIDE_STORE - {BLOBS_NAME})
    if foreign and OFFERS_NAME not in names:
        raise UsageError(
            f"{folder} is not a relay store and is not empty (it contains {foreign[0]!r} but no {OFFERS_NAME}/). "
            "Choose an empty or new folder."
        )
