"""Broker addresses: one host and three ports.

`tcp://HOST:PORT` means control on PORT, bulk on PORT + 1, events on PORT + 2; `tcp://HOST:A,B,C` names all three.
The scheme is optional. The addresses of an active broker and its standbys are separated by commas.
"""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass, replace
from typing import Annotated, Final, Self

from pydantic import AfterValidator, Field

from isles.proto.errors import ConfigError

_PATTERN: Final = re.compile(r"^(?i:tcp://)?(?P<host>\[[0-9a-fA-F:.]+\]|[A-Za-z0-9._-]+):(?P<ports>\d+(?:,\d+,\d+)?)$")
_SEPARATOR: Final = re.compile(r",(?!\d+\s*(?:,|$))")
"""A comma between two addresses, as opposed to one before a port."""
PORT_MAX: Final = 65_535
DEFAULT_BROKER: Final = "tcp://127.0.0.1:7700"
"""Default address for brokers and their clients."""


@dataclass(frozen=True)
class Address:
    """The three endpoints of one broker."""

    host: str
    control_port: int
    bulk_port: int
    events_port: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a user-supplied address. Raises ConfigError if it is invalid."""
        match = _PATTERN.match(text.strip())
        if match is None:
            raise ConfigError(
                f"{text!r} is not a valid broker address. Use tcp://HOST:PORT or tcp://HOST:PORT,PORT,PORT"
            )
        if match["host"][0] in "._-":
            raise ConfigError(f"{text!r}: the host must start with a letter or digit, not {match['host'][0]!r}")
        ports = [int(port) for port in match["ports"].split(",")]
        if len(ports) == 1:
            ports = [ports[0], ports[0] + 1, ports[0] + 2]
        if not all(0 < port <= PORT_MAX for port in ports):
            raise ConfigError(
                f"{text!r}: ports must be 1 to {PORT_MAX}, and a single PORT also uses PORT + 1 and PORT + 2"
            )
        return cls(match["host"], *ports)

    @classmethod
    def parse_all(cls, text: str) -> tuple[Self, ...]:
        """Parse comma-separated addresses, dropping repeats. Raises ConfigError if one is invalid."""
        parts = [part for part in _SEPARATOR.split(text) if part.strip()] or [text]
        return tuple(dict.fromkeys(cls.parse(part) for part in parts))

    def __str__(self) -> str:
        return f"tcp://{self.host}:{self.control_port},{self.bulk_port},{self.events_port}"

    @property
    def has_name(self) -> bool:
        """Whether the host is a DNS name, which may resolve to several addresses."""
        try:
            ipaddress.ip_address(self.host.strip("[]"))
        except ValueError:
            return True
        return False

    @property
    def control(self) -> str:
        return f"tcp://{self.host}:{self.control_port}"

    @property
    def bulk(self) -> str:
        return f"tcp://{self.host}:{self.bulk_port}"

    @property
    def events(self) -> str:
        return f"tcp://{self.host}:{self.events_port}"

    def of(self, channel: str) -> str:
        """Return the endpoint of a `Channel`."""
        return {"control": self.control, "bulk": self.bulk, "events": self.events}[channel]

    def from_here(self) -> Address:
        """Return the address for local clients, with a wildcard host replaced by loopback."""
        host = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(self.host, self.host)
        return replace(self, host=host)


def _check_address(text: str) -> str:
    try:
        Address.parse_all(text)
    except ConfigError as error:
        raise ValueError(str(error)) from error
    return text


BrokerAddress = Annotated[str, Field(max_length=2048), AfterValidator(_check_address)]
"""Setting type for a string that `Address.parse_all` accepts."""


def is_loopback(host: str) -> bool:
    """Return whether a socket bound to `host` is reachable only from this machine."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
