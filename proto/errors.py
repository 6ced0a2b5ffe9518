"""Exception hierarchy of isles.

    IslesError
    |-- UsageError                  invalid flag, file or model
    |   |-- ConfigError
    |   |   |-- OfflineError
    |   |   `-- GpuUnavailableError
    |   |-- ManifestError
    |   |-- SameBatchesError
    |   |-- ScriptError
    |   |-- SplitError
    |   `-- StoreLockedError
    |-- RemoteDataError             invalid data from a peer
    |   |-- MessageError
    |   |-- PayloadError
    |   `-- ManifestMismatchError
    |-- RefusedError                the broker refused this process
    |   |-- FencedError
    |   `-- QuarantinedError
    |-- StoreError                  disk failure or corrupt store
    |   `-- StoreFullError
    |-- UnreachableError
    |   |-- BrokerLostError
    |   `-- HangError
    |-- OutOfMemoryError
    |-- RestartError
    |-- NonFiniteError
    `-- RangeError

Each exception takes one argument: a message stating the failure, the offending value and the remedy. Commands print it
and exit with the class's `exit_code`.
"""

import sys
from collections.abc import Iterable
from typing import Final

from isles.proto.runtime.advice import advised
lazy from isles.proto.transport.hop_failures import HOP_FAILURES

EXPORT_FIRST: Final = "first save its model with " + advised("export", "CHECKPOINT_FOLDER", "--output", "PATH")
"""Precedes any advice to give up a checkpoint whose run the broker may not have."""
KEEP_LEDGER: Final = "Keep any privacy*.json, or move it to the new folder: it is a site's privacy ledger."
"""Follows any advice to empty or replace a checkpoint folder, which may hold the only copy."""


class IslesError(Exception):
    """Base class of all isles errors; never raised directly.

    Takes the error message as its only argument. `exit_code` is the exit status of a command that fails with the error.
    """

    exit_code = 1


class UsageError(IslesError, ValueError):
    """A flag, file or model is invalid and must be fixed before retrying."""

    exit_code = 2


class ConfigError(UsageError):
    """A setting is unknown, out of range, or contradicts another one."""


class OfflineError(ConfigError):
    """A setting may be wrong, or may name something on the Hub or another server that is out of reach."""


class GpuUnavailableError(ConfigError):
    """The machine has a GPU and torch is built for it, but the driver offers none. A new process may find it."""

    exit_code = 13


class ManifestError(UsageError):
    """The model cannot be split into fragments as requested."""


class SameBatchesError(UsageError):
    """A worker trains on the same batches as another."""


class ScriptError(UsageError):
    """A script does something that would make the run's result wrong. It fails the run, even after the budget."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        sys.audit("isles.ScriptError", self)  # a launcher learns of it even if the script catches it


class SplitError(UsageError):
    """The processes of a custom task divide its data differently into training and validation rows."""


class StoreLockedError(UsageError):
    """Another broker process owns this store folder."""


class RemoteDataError(IslesError):
    """A peer sent invalid data, which was discarded."""


class MessageError(RemoteDataError):
    """A message header is malformed."""


class PayloadError(RemoteDataError):
    """A payload is malformed or was corrupted in transit."""


class ManifestMismatchError(RemoteDataError):
    """The local model does not match the run's model."""

    exit_code = 2


class RefusedError(IslesError):
    """The broker refused this process. Restarting it unchanged will not help."""

    exit_code = 3


class FencedError(RefusedError):
    """A newer incarnation of this process exists, so this one must exit."""

    exit_code = 4


class QuarantinedError(RefusedError):
    """Too many consecutive contributions of this worker were rejected.

    It can rejoin when the quarantine expires or an operator lifts it.
    """

    exit_code = 9


def refusal_error(code: str) -> type[RefusedError]:
    """Return the exception class for the broker's refusal `code`."""
    return {"fenced": FencedError, "quarantined": QuarantinedError}.get(code, RefusedError)


class StoreError(IslesError):
    """A disk operation failed on the broker, or its store is unreadable."""

    exit_code = 6


class StoreFullError(StoreError):
    """The store's disk is full. No acknowledged data is lost, and the broker can restart once space is freed."""

    exit_code = 7


class UnreachableError(IslesError):
    """A peer did not respond before the timeout."""

    exit_code = 5


class BrokerLostError(UnreachableError, SystemExit):
    """A worker had no broker for `worker.broker_timeout_seconds`, so it wrote its checkpoint and stopped.

    It is also a `SystemExit`, so a script that does not catch it ends with the same exit code as `isles worker`.
    """

    exit_code = code = 12


class HangError(UnreachableError):
    """A thread, device or rank of this worker did not respond. Waiting for another machine will not help."""


def unanswered(address: object, timeout_seconds: float) -> UnreachableError:
    """Build the error for a broker at `address` that did not respond within `timeout_seconds`."""
    failure = f"No broker answered at {address} within {timeout_seconds:g} s."
    doctor = advised("doctor", "--broker", address)
    if cause := HOP_FAILURES.explain(str(address)):
        return UnreachableError(f"{failure} {cause} {doctor} checks each hop.")
    ports = "WebSocket port is" if str(address).lower().startswith(("ws://", "wss://")) else "three ports are"
    return UnreachableError(f"{failure} Check that it is running and that its {ports} reachable, or run {doctor}.")


class OutOfMemoryError(IslesError):
    """The model and its batches do not fit in memory; a restart with the same settings would fail again."""

    exit_code = 10
    remedy = (
        "Lower --batch-size (and raise --gradient-accumulation), set a lower --memory-limit, run fewer workers per "
        "device, or shard the model with --parallel fsdp. In a new run, use --lora-rank, --load-in-4bit or a lower "
        "--context."
    )


class RestartError(IslesError):
    """A worker with several ranks ran out of memory and saved a leaner memory plan. Restart it to use that plan."""

    exit_code = 11


class NonFiniteError(IslesError, ArithmeticError):
    """This process computed NaN or infinity; the value was not sent."""


class RangeError(IslesError, ArithmeticError):
    """This process computed values too large for the chosen codec; nothing was sent."""


def shown(value: object) -> str:
    """Return the repr of `value` for an error message, truncated to 80 characters."""
    try:
        return f"{value!r:.80}"
    except ValueError:  # a hexadecimal literal can exceed Python's limit for decimal conversion
        return "a number of thousands of digits"


def printable(text: str) -> str:
    """Escape the terminal control characters in text from a client."""
    return "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text)


def place_of(keys: Iterable[int | str]) -> str:
    """Join `keys` into a dotted path such as `faults.3.kind` for an error message.

    Keys are untrusted, so each is escaped and truncated to 64 characters.
    """
    texts = (text if (text := str(key)).isprintable() else ascii(text)[1:-1] for key in keys)
    return ".".join(text[:64] for text in texts)
