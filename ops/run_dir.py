"""The folder of a local run: its lock, its layout and the state kept between starts.

config.toml         resolved configuration       logs/<process>.jsonl   structured log
state.json          address, time, restarts      logs/<process>.err     stdout and stderr, if any
store/              broker store                 model.safetensors      final global parameters
workers/<id>/       learner checkpoints          summary.json           run summary
keys/               one key per process          relays/                relay stores and settings
model/              result of --model            models/tokens-<N>/     models kept by --save-every
models/best/        lowest validation loss       logs/up.out            output of a detached launcher
finished-<round>/   result before training on    next-run               path of the run that took the keys
phase.json          how the last start is going
"""

import contextlib
import json
import math
import secrets
import shlex
import shutil
import socket
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import IO, Any, Final, Literal, Self

from isles.ops.crash import Crash
from isles.ops.format import bytes_text
from isles.proto.config.loader import FORMER_KEYS
from isles.proto.config.settings import RunSettings
from isles.proto.errors import UsageError
from isles.proto.observability.printed_errors import last_words, read_last_lines
from isles.proto.observability.rotation import part_numbers
from isles.proto.runtime import atomic_files
from isles.proto.runtime.advice import advised
from isles.proto.runtime.file_locks import take_lock, try_lock
from isles.proto.runtime.private_folders import IGNORE_FILE, make_private
from isles.proto.transport.address import Address

PORT_TRIES: Final = 64
"""Attempts to find three consecutive free ports."""
FIRST_PORTS: Final = range(18_000, 29_000, 3)
"""Below the ephemeral range, where any outgoing connection could take a port before the broker binds it."""
EPOCH_FILE: Final = "tokens_per_epoch"
"""Lets a resumed run speak of epochs."""
COMMAND_FILE: Final = "script-command"
FLAGS_FILE: Final = "start-flags"
"""The flags of the last start that are no settings. An event command may hold a secret, so only its owner reads it."""
STOP_FILE: Final = "stop-requested"
STAGED_KEYS: Final = "keys.tmp"
EARLIER_KEYS: Final = "earlier-keys"
"""Holds the key folders that `--after` has replaced."""
FIRST_NAMES: Final = frozenset(
    {
        IGNORE_FILE,
        "lock",
        "logs",
        "workers",
        "store",
        "keys",
        "state.json.tmp",
        EPOCH_FILE,
        FLAGS_FILE,
        STOP_FILE,
        STAGED_KEYS,
        EARLIER_KEYS,
    }
)
"""Entries that a run folder may contain before its state is first written."""


@dataclass
class State:
    """Launcher state that persists between starts of a run."""

    address: str = ""
    wall_seconds: float = 0.0
    """Total running time over all starts."""
    restarts: dict[str, int] = field(default_factory=dict)
    num_starts: int = 0
    worker_settings: dict[str, str] = field(default_factory=dict)
    """Per-worker overrides: `us-1.step_seconds` -> value as text."""
    relays: dict[str, str] = field(default_factory=dict)
    """Relay -> address."""
    has_script: bool = False
    """Whether the workers were a user's script."""


@dataclass(frozen=True)
class Phase:
    """How the last start of a run is going, or how it has ended, for the status and the dashboard."""

    name: Literal["starting", "running", "failed", "script ended", "exited"]
    """`starting` lasts until the first step or crash. `exited` is any other end, which the store itself explains."""
    text: str = ""
    """Why the run has ended."""
    unix: float = 0.0
    crashes: tuple[Crash, ...] = ()


class RunFolder:
    """A run folder. Use it as a context manager to lock it. Raises UsageError for problems that the user can fix."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock: IO[str] | None = None
        self._made: list[Path] = []
        """Paths that this process created, parents first."""

    @property
    def config(self) -> Path:
        return self.path / "config.toml"

    @property
    def store(self) -> Path:
        return self.path / "store"

    @property
    def workers(self) -> Path:
        return self.path / "workers"

    @property
    def keys(self) -> Path:
        return self.path / "keys"

    def name_of(self, run: str) -> str:
        """Return the name under which to show a run: that of its run folder, unless it was given another."""
        is_unnamed = run == RunSettings.model_fields["id"].default
        return self.path.resolve().name if is_unnamed and self.store.is_dir() else run

    def relay_store(self, relay: str) -> Path:
        """Return the folder that holds a relay's outbox and cache."""
        return self.path / "relays" / relay

    def relay_config(self, relay: str) -> Path:
        return self.path / "relays" / f"{relay}.toml"

    def make_relays(self) -> None:
        """Create the `relays` folder. Raises UsageError on failure."""
        folder = self.path / "relays"
        try:
            folder.mkdir(exist_ok=True)
        except OSError as error:
            raise UsageError(f"Cannot create {folder}: {error.strerror or error}.") from error

    @property
    def logs(self) -> Path:
        return self.path / "logs"

    @property
    def model(self) -> Path:
        return self.path / "model.safetensors"

    @property
    def model_dir(self) -> Path:
        return self.path / "model"

    @property
    def result(self) -> Path:
        """The model folder, or the parameters of a run that has none."""
        return self.model_dir if self.model_dir.is_dir() else self.model

    @property
    def intermediate_models(self) -> Path:
        return self.path / "models"

    @property
    def summary(self) -> Path:
        return self.path / "summary.json"

    @property
    def phase(self) -> Path:
        return self.path / "phase.json"

    @property
    def output(self) -> Path:
        return self.logs / "up.out"

    @property
    def stop_request(self) -> Path:
        return self.path / STOP_FILE

    def log(self, process: str) -> Path:
        return self.logs / f"{process}.jsonl"

    def errors(self, process: str) -> Path:
        """Return the file with a process's stdout and stderr, useful if it fails before it can log."""
        return self.logs / f"{process}.err"

    def __enter__(self) -> Self:
        try:
            self._refuse_foreign()
            entries = (self.logs, self.workers, self._lock_file, self.path / IGNORE_FILE)
            self._made = [path for path in (*reversed(self.path.parents), self.path, *entries) if not path.exists()]
            if self.store.is_dir() or not self.config.exists():  # a project may have a config.toml of its own
                make_private(self.path)
            for folder in (self.logs, self.workers):
                folder.mkdir(parents=True, exist_ok=True)
            lock = self._lock_file.open("a", encoding="utf-8")
        except OSError as error:
            raise UsageError(
                f"The run folder {self.path} cannot be written: {error.strerror or error}. Choose another with "
                "--run-dir."
            ) from error
        try:
            is_ours = take_lock(lock)
        except OSError as error:
            lock.close()
            raise UsageError(
                f"The run folder {self.path} cannot be locked ({error.strerror}). Choose a --run-dir on a file system "
                "that supports locks."
            ) from error
        if not is_ours:
            lock.close()
            raise UsageError(
                f"Another `isles up` is running in {self.path}. Stop it with {advised('stop')}, or choose another "
                "folder with --run-dir."
            )
        self._lock = lock
        return self

    def __exit__(self, *_exception: object) -> None:
        if self._lock is not None:
            self.remove_unused()
            self._lock.close()
            self._lock = None

    @property
    def _lock_file(self) -> Path:
        return self.path / "lock"

    def remove_unused(self) -> None:
        """Remove the paths created for a run that never started, for example because of invalid settings."""
        if self.config.exists() or (self.path / "state.json").exists():
            return
        for path in reversed(self._made):
            with contextlib.suppress(OSError):  # keep folders that are not empty
                path.rmdir() if path.is_dir() else path.unlink()

    def _refuse_foreign(self) -> None:
        """Reject a folder with unrelated files, so that a mistyped path overwrites nothing."""
        if not self.path.is_dir() or self.config.exists() or (self.path / "state.json").exists():
            return
        foreign = sorted(found.name for found in self.path.iterdir() if found.name not in FIRST_NAMES)
        if foreign:
            raise UsageError(
                f"{self.path} is not a run folder and is not empty (it contains {foreign[0]!r}). Choose another with "
                "--run-dir."
            )

    def check_disk_space(self, needed_bytes: int) -> None:
        """Raise UsageError if less than `needed_bytes` is free, in which case the broker would accept no uploads."""
        free_bytes = shutil.disk_usage(self.path).free
        if free_bytes < needed_bytes:
            raise UsageError(
                f"The disk under {self.path} has {bytes_text(free_bytes)} free, and the broker accepts no uploads "
                f"below {bytes_text(needed_bytes)}. Free disk space, choose another --run-dir, or lower the limit "
                "with --set broker.disk_free_bytes_min=BYTES."
            )

    def is_locked(self) -> bool:
        """Return whether another process holds the folder's lock."""
        try:
            with self._lock_file.open("r", encoding="utf-8") as lock:
                return not try_lock(lock, is_shared=True)
        except FileNotFoundError:
            return False
        except OSError:  # callers change the folder only if it is known to be free
            return True

    def read_state(self) -> State:
        """Read the saved state, or return a fresh one for a new folder."""
        path = self.path / "state.json"
        if not path.exists():
            return State()
        try:
            return State(**json.loads(path.read_text(encoding="utf-8")))
        except (OSError, ValueError, TypeError) as error:
            raise UsageError(f"{path} is damaged ({error}). Delete it; the run's data is in the store.") from error

    def write_state(self, state: State) -> None:
        atomic_write(self.path / "state.json", json.dumps(asdict(state), indent=2) + "\n")

    def read_phase(self) -> Phase | None:
        """Return None if no launcher has started the run, or the file is damaged."""
        try:
            found = json.loads(self.phase.read_text(encoding="utf-8"))
            name, crashes = found["name"], tuple(Crash(**one) for one in found.get("crashes", ()))
            return Phase(name, str(found["text"]), float(found["unix"]), crashes)
        except OSError, ValueError, TypeError, KeyError, AttributeError:
            return None

    def write_phase(self, phase: Phase) -> None:
        with contextlib.suppress(UsageError):  # a full disk must not end the run
            atomic_write(self.phase, json.dumps(asdict(phase), indent=2) + "\n")

    def read_epoch_size(self) -> float:
        """Return the tokens of an epoch if the budget was last given in epochs, otherwise 0."""
        try:
            size = float((self.path / EPOCH_FILE).read_text(encoding="utf-8"))
        except OSError, ValueError:
            return 0.0
        return size if 0 < size < math.inf else 0.0

    def write_epoch_size(self, tokens_per_epoch: float) -> None:
        if tokens_per_epoch:
            atomic_write(self.path / EPOCH_FILE, f"{tokens_per_epoch}\n")
        else:
            (self.path / EPOCH_FILE).unlink(missing_ok=True)

    def read_start_flags(self) -> str:
        """Return the flags of the last start that are not stored as settings, quoted for a shell."""
        try:
            return (self.path / FLAGS_FILE).read_text(encoding="utf-8")
        except OSError, ValueError:
            return ""

    def write_start_flags(self, flags: Sequence[str]) -> None:
        with contextlib.suppress(OSError, ValueError):  # they serve only a hint
            (self.path / FLAGS_FILE).unlink(missing_ok=True)
            if flags:
                atomic_files.atomic_write(self.path / FLAGS_FILE, shlex.join(flags), mode=0o600, is_durable=False)

    def read_command(self) -> str:
        """Return the script's command for a hint, quoted for a shell. Releases up to 0.14.0 did not keep it."""
        try:
            return (self.logs / COMMAND_FILE).read_text(encoding="utf-8")
        except OSError, ValueError:
            return "python SCRIPT ..."

    def write_command(self, words: Sequence[str]) -> None:
        """Keep a command that has no secret."""
        with contextlib.suppress(OSError, ValueError):  # it serves only a hint
            atomic_files.atomic_write(self.logs / COMMAND_FILE, shlex.join(words), mode=0o600, is_durable=False)

    def read_summary(self) -> dict[str, Any] | None:
        """Read the summary of the last completed start. Return None if it is missing or unreadable."""
        try:
            summary = json.loads(self.summary.read_text(encoding="utf-8"))
        except OSError, ValueError:
            return None
        if not isinstance(summary, dict):
            return None
        if isinstance(settings := summary.get("settings"), dict):
            summary["settings"] = {FORMER_KEYS.get(key, key): value for key, value in settings.items()}
        return summary

    def last_output(self, process: str) -> str:
        """Return the last words that a process printed, if any."""
        return last_words(read_last_lines(self.errors(process)))

    def tidy(self) -> None:
        """Delete empty `.err` files."""
        for path in self.logs.glob("*.err"):
            if path.stat().st_size == 0 and not part_numbers(path):
                path.unlink()


def atomic_write(path: Path, text: str) -> None:
    """Write a file atomically. Raises UsageError on failure."""
    try:
        atomic_files.atomic_write(path, text, is_durable=False)
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror or error}") from error


def choose_address(kept: str, host: str = "127.0.0.1", taken: AbstractSet[int] = frozenset()) -> Address:
    """Return the address `kept` if its ports are free, otherwise one with three consecutive free ports.

    Ports in `taken` are about to be bound and count as used. Raises UsageError if no ports are found.
    """
    if kept:
        address = Address.parse(kept)
        ports = ports_of(address)
        if taken.isdisjoint(ports) and all(_is_free(host, port) for port in ports):
            return Address(host, *ports)
    for _ in range(PORT_TRIES):
        first = secrets.choice(FIRST_PORTS)
        ports = (first, first + 1, first + 2)
        if taken.isdisjoint(ports) and all(_is_free(host, port) for port in ports):
            return Address(host, *ports)
    raise UsageError(f"Cannot find three consecutive free ports on {host}. Choose the first one with --port.")


def ports_of(address: Address) -> tuple[int, int, int]:
    """Return the control, bulk and events ports."""
    return (address.control_port, address.bulk_port, address.events_port)


def bind_error(host: str, port: int) -> OSError | None:
    """Return the reason why a broker could not listen here, or None if it can."""
    try:
        with _probe(host, port):
            return None
    except OSError as error:
        return error


def _is_free(host: str, port: int) -> bool:
    return bind_error(host, port) is None


@contextlib.contextmanager
def _probe(host: str, port: int) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        # Match the broker's sockets, which can bind a port whose connections are in TIME_WAIT.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host.strip("[]"), port))
        yield probe
