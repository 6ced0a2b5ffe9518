"""Locate a broker and connect to it as an operator.

Commands take either a run folder, which contains the operator key, or `--broker` and `--key`.
"""

import secrets
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from isles.proto.config.loader import variable_name
from isles.proto.errors import UsageError
from isles.proto.transport.address import DEFAULT_BROKER
lazy from isles.ops.run_dir import RunFolder
lazy from isles.proto.auth.key_files import client_file
lazy from isles.proto.client.connection import Connection
lazy from isles.proto.messages import Hello
lazy from isles.proto.runtime.clock import SystemClock
lazy from isles.proto.transport.dial import dial
lazy from isles.proto.transport.interface import ClientTransport

OPERATOR_NAME: Final = "operator"
"""Name of the key in a run folder that commands use."""
KEY_VARIABLE: Final = variable_name("operator.key")


def operator_hello(name: str = "operator") -> Hello:
    """Build an operator HELLO with a random ID and incarnation, so that it displaces no other session."""
    token = secrets.token_hex(8)
    return Hello(role="operator", id=f"{name}-{token[:8]}", incarnation=token)


@dataclass(frozen=True)
class BrokerEndpoint:
    """A broker's address and the client key file for it. `key` is None for a broker without authentication."""

    address: str
    key: Path | None = None

    def dial(self) -> ClientTransport:
        """Open a ZeroMQ transport. Raises ConfigError for an invalid address or key file."""
        return dial(self.address, self.key)

    def connect(self, name: str = OPERATOR_NAME) -> Connection:
        """Create an operator connection without sending any message. Raises like `dial`."""
        return Connection(operator_hello(name), self.dial(), SystemClock())

    @property
    def flags(self) -> list[str]:
        """Command-line flags that select this broker."""
        return ["--broker", self.address, *([] if self.key is None else ["--key", str(self.key)])]


def key_option(text: str = "Operator key file, created by `isles keys new`.") -> click.Option:
    """Build the `--key` option that accompanies `--broker`."""
    return click.Option(
        ["--key"],
        default=None,
        type=click.Path(dir_okay=False, path_type=Path),
        envvar=KEY_VARIABLE,
        show_envvar=True,
        metavar="FILE",
        help=text,
    )


def key_in(run_dir: Path) -> Path | None:
    """Return the operator key file of a run folder, or None if the run has no keys."""
    path = client_file(RunFolder(run_dir).keys, OPERATOR_NAME)
    return path if path.exists() else None


def find_endpoint(broker: str | None, key: Path | None, run_dir: Path | None) -> BrokerEndpoint:
    """Resolve the broker from an address or a run folder. Raises UsageError if the folder's run is not running."""
    if broker is not None and run_dir is not None:
        raise click.UsageError("Pass either --broker or --run-dir, not both.")
    if run_dir is None:
        return BrokerEndpoint(broker or DEFAULT_BROKER, key)
    return BrokerEndpoint(running_broker(run_dir), key or key_in(run_dir))


def running_broker(run_dir: Path) -> str:
    """Return the broker address of a run folder. Raises UsageError if the run is not running."""
    folder = RunFolder(run_dir)
    if not folder.is_locked():
        if not run_dir.is_dir():
            raise UsageError(
                f"There is no folder {run_dir}. Pass the run folder of `isles up`, or an address with --broker."
            )
        raise UsageError(
            f"No `isles up` is running in {run_dir}. Start it first, or pass an address with --broker. The results of "
            "its last start are in its summary.json."
        )
    return folder.read_state().address
