"""Choose a learner ID and lock it against other processes.

The ID keys the learner's checkpoint and its records in the store. It must survive restarts and belong to one process,
since a second would fence the first. The default is the first unlocked one of `host`, `host-2`, `host-3` and so on.

A worker with a key and no ID gets one from the broker, and saves it with its rejoin token in the first unlocked slot of
the checkpoint folder. It saves its incarnation before asking, and confirms the reply only after saving that too. After
a crash at any point it therefore gets the same ID. The broker ties an ID to a key name, so workers with different keys
keep to their own slots.
"""

import hashlib
import os
import re
import secrets
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final, Self

from pydantic import BaseModel, ConfigDict, TypeAdapter, ValidationError

from isles.proto.errors import EXPORT_FIRST, KEEP_LEDGER, UsageError
from isles.proto.run.ids import Name, Token, assigned_id_base, is_name
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.file_locks import NO_LOCKS, WORKER_LOCK, try_lock
from isles.proto.runtime.private_folders import make_private

HOST_CHARACTERS_MAX: Final = 48
"""Leaves space for a unique suffix."""

SLOTS_MAX: Final = 1024
"""Limit of unnamed workers per checkpoint folder."""

SLOT_PREFIX: Final = "_given-"
"""Prefix of the folders for broker-assigned IDs. No valid learner ID starts with it."""

IDENTITY_NAME: Final = "identity.json"
IDENTITY_BYTES_MAX: Final = 1024
"""A name and a token take under 200."""

OWNER_NAME: Final = "owner.json"
"""Slots from before 0.5.0 lack this file."""

LEDGER_NAME: Final = "privacy.json"
"""Default file of the privacy ledger, in a learner's checkpoint folder."""

INCARNATION_BYTES: Final = 8
"""Random bytes per incarnation; enough to rule out collisions."""


def new_incarnation() -> str:
    """Return a random ID for one start of a process."""
    return secrets.token_hex(INCARNATION_BYTES)


class IdentityLock:
    """A learner ID and its checkpoint folder, held until `close` or process exit."""

    def __init__(
        self, name: str, folder: Path | None = None, descriptor: int | None = None, *, rejoin: str = ""
    ) -> None:
        self.name = name
        self.rejoin = rejoin
        """Token required to reuse a broker-assigned ID; empty for other IDs."""
        self.folder = folder
        """The learner's checkpoint folder, or None if it writes no checkpoints."""
        self._descriptor = descriptor
        if descriptor is not None:  # a forked data loader may outlive this process and must not keep the lock
            os.register_at_fork(after_in_child=self.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the lock. Idempotent."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


def lock_learner_id(name: str, checkpoint_dir: Path | None, *, host: str) -> IdentityLock:
    """Lock the learner ID `name`, or one derived from `host` if `name` is empty.

    Raises UsageError if another process holds the ID or the folder is not writable.
    """
    base = name or host_name(host)
    if checkpoint_dir is None:
        return IdentityLock(name or f"{base}-{secrets.token_hex(3)}")
    for number in range(1, 2 if name else SLOTS_MAX):
        candidate = base if number == 1 else f"{base}-{number}"
        lock = _try_lock(candidate, checkpoint_dir / candidate)
        if lock is not None:
            return lock
    raise UsageError(
        f"Another process on this machine runs worker {base} with the checkpoint folder {checkpoint_dir}. Pass a "
        f"different --id or --checkpoint-dir. {KEEP_LEDGER}"
    )


class _Part(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", hide_input_in_errors=True)


class Identity(_Part):
    """A broker-assigned learner ID."""

    id: Name
    rejoin: Token
    """Token required to reuse the ID."""


class Asked(_Part):
    """An ID request whose reply is not saved yet."""

    asked: Token
    """The requesting incarnation. Repeating the request with it returns the same ID."""


class Owner(_Part):
    """The key and region with which a slot's ID was requested."""

    key_name: str
    region: str


Ask = Callable[[str], AbstractContextManager[Identity]]
"""Requests an ID for an incarnation. Leaving the context confirms the ID."""


def lock_assigned_id(
    checkpoint_dir: Path | None, ask: Ask, worker: Owner, on_locked: Callable[[Path], None] = lambda _: None
) -> IdentityLock:
    """Lock the first free slot that this worker can use and return its broker-assigned ID, requesting one if needed.

    `on_locked` gets the slot before its ID is read. Raises UsageError if the folder or slot is unusable, and any error
    of the two functions.
    """
    if checkpoint_dir is None:
        with ask(new_incarnation()) as identity:
            return IdentityLock(identity.id, rejoin=identity.rejoin)
    owners = (_owner_of(folder, worker) for folder in checkpoint_dir.glob(f"{SLOT_PREFIX}*"))
    has_own_slot = any(owner.key_name == worker.key_name for owner in owners if owner)
    for number in range(1, SLOTS_MAX):
        folder = checkpoint_dir / f"{SLOT_PREFIX}{number}"
        if _should_skip(folder, worker, has_own_slot=has_own_slot):  # a brief lock could make its owner skip it
            continue
        lock = _try_lock("", folder)
        if lock is None:
            continue
        try:
            if _should_skip(folder, worker, has_own_slot=has_own_slot):  # taken and released since the first check
                lock.close()
                continue
            on_locked(folder)
            identity = _take_identity(folder, ask, worker)
        except BaseException:
            lock.close()
            raise
        lock.name, lock.rejoin = identity.id, identity.rejoin
        return lock
    raise UsageError(f"{SLOTS_MAX - 1} workers share the checkpoint folder {checkpoint_dir}. Use another folder.")


def _should_skip(folder: Path, worker: Owner, *, has_own_slot: bool) -> bool:
    """Return whether a slot belongs to other workers that share the checkpoint folder.

    A key without a slot may instead replace the slot's key, as a new invite does. Skipping would then silently drop
    the learner's state or restart its privacy ledger. So the worker takes the slot, and the broker decides.
    """
    owner = _owner_of(folder, worker)
    if owner is None or owner.key_name == worker.key_name:
        return False
    if has_own_slot:
        return True
    return owner.region != worker.region and not (folder / LEDGER_NAME).exists()


def _owner_of(folder: Path, worker: Owner) -> Owner | None:
    """Return a slot's owner if known. Without a record, infer the key from the ID and assume `worker`'s region."""
    with suppress(OSError, ValidationError):
        return Owner.model_validate_json((folder / OWNER_NAME).read_bytes())
    try:
        kept = _read(folder)
    except UsageError:  # the worker that locks the slot reports it
        return None
    if not isinstance(kept, Identity):
        return None
    base = kept.id.rpartition("-")[0]
    return worker if base == assigned_id_base(worker.key_name) else Owner(key_name=base, region=worker.region)


def _take_identity(folder: Path, ask: Ask, worker: Owner) -> Identity:
    kept = _read(folder)
    if isinstance(kept, Identity):
        return kept
    _write(folder / OWNER_NAME, worker.model_dump_json())
    asked = kept or _keep(Asked(asked=new_incarnation()), folder)
    with ask(asked.asked) as identity:
        return _keep(identity, folder)


def _read(folder: Path) -> Identity | Asked | None:
    path = folder / IDENTITY_NAME
    try:
        with path.open("rb") as file:
            data = file.read(IDENTITY_BYTES_MAX)
        return TypeAdapter(Identity | Asked).validate_json(data)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UsageError(f"{path} cannot be read ({error.strerror}). Check its owner and the disk.") from error
    except ValidationError:
        raise UsageError(
            f"{path} is damaged and holds no valid worker ID. If the run's store is lost, {EXPORT_FIRST}. "
            f"Delete the folder {folder} to start as a new worker. {KEEP_LEDGER}"
        ) from None


def _keep[Kept: (Identity, Asked)](part: Kept, folder: Path) -> Kept:
    _write(folder / IDENTITY_NAME, part.model_dump_json())
    return part


def _write(path: Path, text: str) -> None:
    """Write `text` atomically and durably, readable only by the owner."""
    try:
        atomic_write(path, text, mode=0o600)
    except OSError as error:
        raise UsageError(f"{path} cannot be written ({error.strerror}). Check the folder and the disk.") from error


def host_name(host: str) -> str:
    """Convert a host name to a valid learner ID, falling back to `worker`."""
    name = re.sub(r"[^a-z0-9._-]+", "-", host.lower())[:HOST_CHARACTERS_MAX].strip("._-")
    return name if is_name(name) else "worker"


def _try_lock(name: str, folder: Path) -> IdentityLock | None:
    try:
        make_private(folder)
        descriptor = os.open(folder / WORKER_LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise UsageError(
            f"The checkpoint folder {folder} cannot be written ({error.strerror}). Choose another with "
            "--checkpoint-dir."
        ) from error
    try:
        if not try_lock(descriptor):
            os.close(descriptor)
            return None
    except OSError as error:
        if error.errno not in NO_LOCKS:  # without locks, the worker runs unprotected instead of failing
            raise
    return IdentityLock(name, folder, descriptor)


def learner_seed(seed: int, name: str, num_steps: int) -> int:
    """Derive the seed of a learner's local randomness, such as dropout, from step `num_steps` on.

    It differs between learners and between restarts, so that dropout masks are not repeated.
    """
    return int.from_bytes(hashlib.sha256(f"{seed} {name} {num_steps}".encode()).digest()[:8]) >> 1
