"""Write and read a learner's checkpoint: its consistent state at one step boundary.

    checkpoint.json               line 1: digest of line 2; line 2: sync state, counters, cursor, optimizer scalars
    checkpoint-<...>.safetensors  parameters, anchors, residuals, open payloads, buffers, optimizer tensors
    ...-rank<R>-<N>.safetensors   for a sharded model: the buffers and optimizer state of rank R instead
    checkpoint-run.json           like the index, with the run record; only an export without the broker reads it
    checkpoint-counters.json      like the index, with the counters of a later step, while checkpoints are rare

The JSON index names the tensor files and their digests, and is replaced last, atomically. A crash therefore leaves
the old or the new checkpoint. A corrupt checkpoint is logged and ignored, since the broker's ledger is authoritative,
unless it held local tensors. Loading never executes code.
"""

import json
import os
import secrets
import stat
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final, Literal

import numpy as np
import torch
from pydantic import BaseModel, ConfigDict, ValidationError
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file

from isles.proto.errors import EXPORT_FIRST, KEEP_LEDGER, ConfigError, place_of
from isles.proto.observability.disclosure import disclosed
from isles.proto.observability.logs import Logger
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import RunRecord, StoredRecord
from isles.proto.runtime.atomic_files import atomic_write, replacing, sync_descriptor
from isles.proto.runtime.clock import Clock
from isles.proto.runtime.digests import begin_digest, digest_of
from isles.proto.runtime.private_folders import ignore_in_git, make_private
from isles.workers.learner.sync.fragment_state import FragmentSyncState

FORMAT: Final = 2
INDEX_NAME: Final = "checkpoint.json"
RECORD_NAME: Final = "checkpoint-run.json"
COUNTERS_NAME: Final = "checkpoint-counters.json"
TENSOR_FILES: Final = "checkpoint-*.safetensors"
LEFTOVERS: Final = (TENSOR_FILES, "checkpoint*.tmp", ".tmp*")
"""Old tensor files and the remains of interrupted writes. safetensors creates the `.tmp*` files."""
HASH_BYTES: Final = 1 << 20
"""Read size for hashing."""
WRITE_SECONDS_MAX: Final = 300.0
"""Longest wait for a running write at exit, per WRITE_VALUES parameters or fewer."""
WRITE_VALUES: Final = 500_000_000
"""With AdamW these take 8 GB, so the wait suffices for a disk of 30 MB/s."""


@dataclass
class Checkpoint:
    """A learner's state at one step boundary. Every tensor is a host copy or is never modified."""

    learner: str
    run: str
    manifest_digest: str
    incarnation: str
    num_steps: int
    tokens: int
    cursor: dict[int, int]
    books: tuple[FragmentSyncState, ...]
    thetas: dict[int, torch.Tensor]
    """Fragment -> live parameters, [num_values] float32. Anchors and residuals have the same layout."""
    anchors: dict[int, torch.Tensor]
    residuals: dict[int, torch.Tensor]
    payloads: dict[ContributionId, bytes]
    """Payloads of the open contributions."""
    lives: dict[str, torch.Tensor]
    """Name -> native values of each tensor that is not float32. With `lags`, they restore it bit for bit."""
    lags: dict[str, torch.Tensor]
    """Name -> rounding residual (exact minus native values), float32 in the tensor's shape."""
    buffers: dict[str, torch.Tensor]
    """The model's persistent buffers that can be serialised, and its local parameters."""
    optimizer_name: str
    optimizer_state: dict[str, Any]
    """The optimizer's state_dict."""
    store: str = ""
    """Name of the run's store, from WELCOME; empty if unknown."""
    anchor_versions: dict[int, int] = field(default_factory=dict)
    """Fragment -> version of its anchor. Newer than the base version if it was not applied yet."""
    subtracted: tuple[int, ...] = ()
    """Fragments whose open contribution is in the anchor and already subtracted from the pending delta."""
    shadows: dict[str, bool] = field(default_factory=dict)
    """Optimizer state key -> whether it holds copies of the parameters."""
    shard_files: Sequence[str] = ()
    """When writing: the files that the ranks have put into the folder."""
    shard_error: str = ""
    """When writing: why a rank could not, if so."""
    record: RunRecord | None = None
    """When writing: the run record, which names the tensors in the anchors."""
    shards: Sequence[Any] = ()
    """After reading: the entries of all shard files."""

    @property
    def stamp(self) -> str:
        """A text by which ranks can tell that they have read the same state."""
        return repr((self.incarnation, self.num_steps, self.books))


class CheckpointIndex(BaseModel):
    """The second line of checkpoint.json."""

    model_config = ConfigDict(frozen=True, extra="forbid", ser_json_inf_nan="constants")

    format: Literal[2]
    learner: str
    run: str
    manifest_digest: str
    incarnation: str
    num_steps: int
    tokens: int
    cursor: dict[int, int]
    books: tuple[FragmentSyncState, ...]
    optimizer_name: str
    optimizer_state: Any
    tensors_file: str
    tensors_digest: str
    store: str = ""
    anchor_versions: dict[int, int] = {}
    subtracted: tuple[int, ...] = ()
    shadows: dict[str, bool] = {}
    shard_digests: dict[str, str] = {}
    """File -> digest."""


class SavedRecord(BaseModel):
    """The second line of checkpoint-run.json."""

    store: str
    record: StoredRecord


class SavedCounters(BaseModel):
    """The second line of checkpoint-counters.json. Data that is not leased is read on from `num_steps`."""

    store: str
    learner: str
    num_steps: int
    tokens: int


class DamagedCheckpointError(Exception):
    """This checkpoint cannot be used; the message says why."""


# ------------------------------------------------------------------------------------------------------------- writing


def check_folder(folder: Path) -> None:
    """Create a private folder. Raises ConfigError if it is not writable, so that this shows before a crash."""
    try:
        if Path.cwd().is_relative_to(folder.resolve()) or (folder.exists() and folder.stat().st_mode & stat.S_ISVTX):
            ignore_in_git(folder, TENSOR_FILES)  # the user's project or /tmp, where only the files can be private
        else:
            make_private(folder)
        with TemporaryFile(dir=folder):
            pass
    except OSError as error:
        raise ConfigError(
            f"The checkpoint folder {folder} cannot be written ({error.strerror}). Choose another or fix its "
            "permissions."
        ) from error


def write_checkpoint(folder: Path, checkpoint: Checkpoint) -> Path:
    """Replace the folder's checkpoint and return the path of its index.

    Raises:
        OSError: If the write fails.
        ConfigError: If the existing checkpoint belongs to another learner, run or model. It is kept.
    """
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / INDEX_NAME
    try:
        _refuse_if_taken(path, checkpoint)
        if checkpoint.record is not None:
            write_record(folder, checkpoint.record, checkpoint.store)
        index = _write_tensors(folder, checkpoint)
    except BaseException:
        for name in checkpoint.shard_files:
            (folder / name).unlink(missing_ok=True)
        raise
    atomic_write(path, _with_digest(json.dumps(index.model_dump(mode="json")).encode()))
    for pattern in LEFTOVERS:
        for old in folder.glob(pattern):
            if old.name != index.tensors_file and old.name not in index.shard_digests:
                old.unlink(missing_ok=True)
    return path


def write_record(folder: Path, record: RunRecord, store: str) -> None:
    """Keep the run record beside a checkpoint whose owner has been checked. Raises OSError."""
    content = _with_digest(SavedRecord(store=store, record=record).model_dump_json().encode())
    with suppress(OSError):
        if (folder / RECORD_NAME).read_bytes() == content:
            return
    atomic_write(folder / RECORD_NAME, content)


def write_shard(path: Path, entries: Sequence[Any]) -> None:
    """Write one rank's file. `write_checkpoint` later syncs and hashes it, off the training thread."""
    tensors: dict[str, torch.Tensor] = {}
    tree = _flatten(entries, "entry", tensors)
    save_file(tensors, path, {"entries": json.dumps(tree)})


def _write_tensors(folder: Path, checkpoint: Checkpoint) -> CheckpointIndex:
    if checkpoint.shard_error:
        raise OSError(checkpoint.shard_error)
    for name in checkpoint.shard_files:
        with (folder / name).open("r+b") as file:
            sync_descriptor(file.fileno())
    tensors: dict[str, torch.Tensor] = {}
    for kind in ("theta", "anchor", "residual"):
        vectors: dict[int, torch.Tensor] = getattr(checkpoint, f"{kind}s")
        tensors |= {f"{kind}.{fragment}": vector for fragment, vector in vectors.items()}
    for named, payload in checkpoint.payloads.items():
        tensors[f"payload.{named.fragment}"] = torch.frombuffer(bytearray(payload), dtype=torch.uint8)
    for kind, named_tensors in {"live": checkpoint.lives, "lag": checkpoint.lags, "buffer": checkpoint.buffers}.items():
        tensors |= {f"{kind}.{name}": tensor for name, tensor in named_tensors.items()}
    optimizer_state = _flatten(checkpoint.optimizer_state, "optimizer", tensors)

    tensors_path = folder / f"checkpoint-{checkpoint.num_steps}-{secrets.token_hex(4)}.safetensors"
    with replacing(tensors_path) as unfinished:
        save_file(tensors, unfinished)
    return CheckpointIndex(
        format=FORMAT,
        **{name: getattr(checkpoint, name) for name in _COPIED},
        optimizer_state=optimizer_state,
        tensors_file=tensors_path.name,
        tensors_digest=_digest(tensors_path),
        shard_digests={name: _digest(folder / name) for name in checkpoint.shard_files},
    )


def _refuse_if_taken(path: Path, checkpoint: Checkpoint) -> None:
    try:
        index = read_index(path)
    except DamagedCheckpointError:
        return  # a corrupt checkpoint may be overwritten
    if index is not None:
        digest = checkpoint.manifest_digest
        _check_owner(path, index, learner=checkpoint.learner, run=checkpoint.run, manifest_digest=digest)


_COPIED: Final = (
    "learner", "run", "manifest_digest", "incarnation", "num_steps", "tokens", "cursor", "books", "optimizer_name",
    "store", "anchor_versions", "subtracted", "shadows",
)  # fmt: skip
"""Fields that are identical in `Checkpoint` and `CheckpointIndex`."""


class CheckpointWriter:
    """Writes checkpoints in a background thread, one at a time, and logs the outcome."""

    def __init__(self, folder: Path, *, learner: str, clock: Clock, log: Logger, is_private: bool = True) -> None:
        self._folder = folder
        self._is_private = is_private
        self._learner = learner
        self._clock = clock
        self._log = log
        self._thread: threading.Thread | None = None
        self._num_values = 0
        self.error = ""
        """Why the last write failed, as the broker is told; empty if it did not."""

    @property
    def is_busy(self) -> bool:
        """Whether a write is in progress."""
        return self._thread is not None and self._thread.is_alive()

    def start(self, checkpoint: Checkpoint) -> None:
        """Start a write. No other write may be in progress."""
        self._num_values = sum(theta.numel() for theta in checkpoint.thetas.values())
        self._start(partial(self._write, checkpoint))

    def start_counters(self, counters: SavedCounters) -> None:
        """Like `start`, but write only counters."""
        self._start(partial(self._write_counters, counters))

    def num_bytes(self, checkpoint: Checkpoint) -> int:
        """Return about how many bytes a checkpoint takes, with the files that the ranks have written."""
        vectors = (checkpoint.thetas, checkpoint.anchors, checkpoint.residuals)
        named = (checkpoint.lives, checkpoint.lags, checkpoint.buffers, checkpoint.optimizer_state)
        total = _tensor_bytes((vectors, named)) + sum(map(len, checkpoint.payloads.values()))
        with suppress(OSError):  # the write reports it
            total += sum((self._folder / name).stat().st_size for name in checkpoint.shard_files)
        return total

    def _start(self, write: Callable[[], None]) -> None:
        assert not self.is_busy
        self._thread = threading.Thread(target=write, name="checkpoint")
        try:
            self._thread.start()
        except RuntimeError:  # no thread is available, so write synchronously
            self._thread = None
            write()

    def wait(self) -> None:
        """Wait for the write in progress."""
        if self._thread is not None:
            self._thread.join(WRITE_SECONDS_MAX * max(1.0, self._num_values / WRITE_VALUES))

    def _write_counters(self, counters: SavedCounters) -> None:
        with suppress(OSError):  # the next checkpoint reports it
            atomic_write(self._folder / COUNTERS_NAME, _with_digest(counters.model_dump_json().encode()))

    def _write(self, checkpoint: Checkpoint) -> None:
        started = self._clock.now()
        try:
            path = write_checkpoint(self._folder, checkpoint)
        except (ConfigError, MemoryError, OSError, RuntimeError, SafetensorError) as error:  # torch: RuntimeError
            text = str(error) or repr(error)
            sent = disclosed(text, type(error).__name__, is_private=self._is_private, environment=os.environ)
            self.error = sent[:300]  # must fit a heartbeat
            self._log.warning("checkpoint.failed", learner=self._learner, path=str(self._folder), text=text)
            return
        self.error = ""
        seconds = round(self._clock.now() - started, 3)
        self._log.debug("checkpoint.written", learner=self._learner, path=str(path), seconds=seconds)


# ------------------------------------------------------------------------------------------------------------- reading


def read_checkpoint(
    folder: Path, *, learner: str, run: str, manifest_digest: str, log: Logger, has_local_tensors: bool = False
) -> Checkpoint | None:
    """Return the folder's checkpoint, or None if it is missing or corrupt. Corruption is logged.

    Raises ConfigError if it is intact but belongs to another learner, run or model, which may still need it, or if it
    is corrupt and the learner `has_local_tensors`.
    """
    path = folder / INDEX_NAME
    try:
        index = read_index(path)
        if index is None:
            return None
        _check_owner(path, index, learner=learner, run=run, manifest_digest=manifest_digest)
        return _read_newest(folder, index, partial(_read_content, folder))
    except DamagedCheckpointError as error:
        if has_local_tensors:
            raise ConfigError(
                f"The checkpoint {path} has the only copy of this worker's local tensors, but {error}. Restore the "
                f"folder from a backup, or empty it to train new local tensors. {KEEP_LEDGER}"
            ) from error
        log.warning("checkpoint.damaged", learner=learner, path=str(path), text=f"{error}; continuing without it")
        return None


def read_verified(folder: Path) -> Checkpoint | None:
    """Map a checkpoint whose digests another rank has checked, or return None. Only what is used is read."""
    try:
        index = read_index(folder / INDEX_NAME)
        return None if index is None else _read_content(folder, index, is_verified=True)
    except DamagedCheckpointError:
        return None


def _read_content(folder: Path, index: CheckpointIndex, *, is_verified: bool = False) -> Checkpoint:
    try:
        files = {index.tensors_file: index.tensors_digest, **index.shard_digests}
        (main, _), *shards = (_read_tensors(folder, name, None if is_verified else one) for name, one in files.items())
        entries = [entry for tensors, texts in shards for entry in _unflatten(json.loads(texts["entries"]), tensors)]
        return replace(_assemble(index, main), shards=tuple(entries))
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        raise DamagedCheckpointError(f"its content has an invalid format ({type(error).__name__})") from error


def origin_of(folder: Path) -> tuple[str, str]:
    """Return the run and store of the folder's checkpoint, or empty strings if none is readable."""
    try:
        index = read_index(folder / INDEX_NAME)
    except DamagedCheckpointError:
        return "", ""
    return ("", "") if index is None else (index.run, index.store)


def read_anchors(folder: Path) -> tuple[CheckpointIndex, dict[int, torch.Tensor]]:
    """Map the verified global parameters of a checkpoint, even while its worker runs. Raises DamagedCheckpointError."""

    def read(index: CheckpointIndex) -> tuple[CheckpointIndex, dict[int, torch.Tensor]]:
        return index, _assemble(index, _read_tensors(folder, index.tensors_file, index.tensors_digest)[0]).anchors

    if (index := read_index(folder / INDEX_NAME)) is None:
        raise DamagedCheckpointError(f"it has no {INDEX_NAME}")
    return _read_newest(folder, index, read)


def _read_newest[Content](folder: Path, index: CheckpointIndex, read: Callable[[CheckpointIndex], Content]) -> Content:
    """Read the files of an index, or those of a newer one if another process has just finished a write."""
    try:
        return read(index)
    except DamagedCheckpointError:
        if (newer := read_index(folder / INDEX_NAME)) is None or newer.tensors_file == index.tensors_file:
            raise
    return _read_newest(folder, newer, read)


def read_record(folder: Path) -> SavedRecord | None:
    """Return the run record beside a checkpoint, if there is one. Raises DamagedCheckpointError."""
    return _read_json(folder / RECORD_NAME, SavedRecord, RECORD_NAME)


def read_counters(folder: Path, *, store: str, learner: str) -> SavedCounters | None:
    """Return the counters beside a checkpoint, unless they are damaged, or of another run or learner."""
    with suppress(DamagedCheckpointError):
        found = _read_json(folder / COUNTERS_NAME, SavedCounters, COUNTERS_NAME)
        if found is not None and (found.store, found.learner) == (store, learner):
            return found
    return None


def read_index(path: Path) -> CheckpointIndex | None:
    """Return a checkpoint's index, if there is one. Raises DamagedCheckpointError."""
    return _read_json(path, CheckpointIndex, "its index")


def _read_json[File: BaseModel](path: Path, model: type[File], what: str) -> File | None:
    try:
        lines = path.read_bytes().split(b"\n")
    except FileNotFoundError:
        return None
    except OSError as error:
        raise DamagedCheckpointError(f"{what} cannot be read ({error.strerror})") from error
    if len(lines) != 3 or digest_of(lines[1]).encode() != lines[0]:
        raise DamagedCheckpointError(f"{what} does not match its digest")
    try:
        return model.model_validate_json(lines[1])
    except ValidationError as error:
        fault = error.errors(include_url=False, include_input=False)[0]
        raise DamagedCheckpointError(
            f"{what} has an invalid format ({place_of(fault['loc'])}: {fault['msg']})"
        ) from error


def _check_owner(path: Path, index: CheckpointIndex, *, learner: str, run: str, manifest_digest: str) -> None:
    found = {"ID": index.learner, "run": index.run, "model": index.manifest_digest[:12]}
    for what, wanted in {"ID": learner, "run": run, "model": manifest_digest[:12]}.items():
        if found[what] != wanted:
            raise ConfigError(
                f"The checkpoint {path} belongs to {what} {found[what]}, but this worker has {what} {wanted}. Use "
                f"another checkpoint folder, or {EXPORT_FIRST} and then empty this one. {KEEP_LEDGER}"
            )


def _read_tensors(folder: Path, name: str, digest: str | None) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
    """Return a file's tensors and metadata."""
    path = folder / Path(name).name
    try:
        with safe_open(path, "pt") as file:  # first, because a running worker may delete it during the hashing
            if digest is not None and _digest(path) != digest:
                raise DamagedCheckpointError(f"{path.name} does not match its digest")
            return {key: file.get_tensor(key) for key in file.keys()}, file.metadata()  # noqa: SIM118 - no dict
    except (OSError, SafetensorError) as error:
        raise DamagedCheckpointError(f"{path.name} cannot be read ({error})") from error
    except RuntimeError as error:  # torch opens the file again to map it
        if path.exists():
            raise
        raise DamagedCheckpointError(f"{path.name} was deleted") from error


def _assemble(index: CheckpointIndex, tensors: Mapping[str, torch.Tensor]) -> Checkpoint:
    by_kind: dict[str, dict[str, torch.Tensor]] = {}
    for name, tensor in tensors.items():
        kind, _, rest = name.partition(".")
        by_kind.setdefault(kind, {})[rest] = tensor
    opened = {str(state.fragment): state.open.id for state in index.books if state.open and state.open.has_payload}
    try:
        payloads = {named: by_kind["payload"][fragment].numpy().tobytes() for fragment, named in opened.items()}
        optimizer_state = _unflatten(index.optimizer_state, tensors)
    except KeyError as error:
        raise DamagedCheckpointError(f"{index.tensors_file} lacks {error}") from error
    if not isinstance(optimizer_state, dict):
        raise DamagedCheckpointError("its optimizer state is not a dict")
    vectors = {
        kind: {int(fragment): vector for fragment, vector in by_kind.get(kind, {}).items()}
        for kind in ("theta", "anchor", "residual")
    }
    return Checkpoint(
        **{name: getattr(index, name) for name in _COPIED},
        thetas=vectors["theta"],
        anchors=vectors["anchor"],
        residuals=vectors["residual"],
        payloads=payloads,
        lives=by_kind.get("live", {}),
        lags=by_kind.get("lag", {}),
        buffers=by_kind.get("buffer", {}),
        optimizer_state=optimizer_state,
    )


# ------------------------------------------------------------------------------------------------------ optimizer state


def _flatten(tree: object, path: str, tensors: dict[str, torch.Tensor]) -> Any:
    """Convert a tree to JSON data, moving tensors into `tensors` by path. Raises ConfigError for other types."""
    match tree:
        case None | bool() | int() | float() | str():
            return tree
        case np.generic():
            return tree.item()
        case torch.Tensor():
            tensors[path] = tree.contiguous()
            return {"tensor": path} if tree.is_contiguous() else {"strided": [path, list(tree.stride())]}
        case dict():
            for key in tree:
                if not isinstance(key, int | str):
                    raise ConfigError(f"{path}: an optimizer whose state has keys like {key!r} cannot be checkpointed")
            return {"dict": [[key, _flatten(value, f"{path}.{key}", tensors)] for key, value in tree.items()]}
        case list() | tuple():
            kind = "list" if isinstance(tree, list) else "tuple"
            return {kind: [_flatten(value, f"{path}.{index}", tensors) for index, value in enumerate(tree)]}
    raise ConfigError(
        f"{path}: an optimizer whose state holds a {type(tree).__name__} cannot be checkpointed. Use one whose state "
        "is tensors and numbers, or start this worker without a checkpoint folder."
    )


def _tensor_bytes(tree: object) -> int:
    if isinstance(tree, dict | list | tuple):
        return sum(map(_tensor_bytes, tree.values() if isinstance(tree, dict) else tree))
    return tree.nbytes if isinstance(tree, torch.Tensor) else 0


def _unflatten(tree: Any, tensors: Mapping[str, torch.Tensor]) -> Any:
    if not isinstance(tree, dict):
        return tree
    ((kind, value),) = tree.items()
    if kind == "tensor":
        return tensors[value]
    if kind == "strided":
        saved, strides = tensors[value[0]], value[1]
        return saved.new_empty_strided(saved.shape, strides).copy_(saved)
    if kind == "dict":
        return {key: _unflatten(one, tensors) for key, one in value}
    values = [_unflatten(one, tensors) for one in value]
    return {"list": list, "tuple": tuple}[kind](values)


# ---------------------------------------------------------------------------------------------------------------- files


def _with_digest(text: bytes) -> bytes:
    return digest_of(text).encode() + b"\n" + text + b"\n"


def _digest(path: Path) -> str:
    digest = begin_digest()
    with path.open("rb") as file:
        while block := file.read(HASH_BYTES):
            digest.update(block)
    return digest.hexdigest()
