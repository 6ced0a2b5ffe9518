"""Broker addresses: one host and three ports, or the URL of a WebSocket port.

`tcp://HOST:PORT` means control on PORT, bulk on PORT + 1, events on PORT + 2; `tcp://HOST:A,B,C` names all three.
That scheme is optional. `ws://HOST[:PORT][/PATH]` and `wss://...` carry all three channels over one HTTP port. The
addresses of an active broker and its standbys are separated by commas.
"""

import ipaddress
import re
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, Self

from pydantic import AfterValidator, Field

from isles.proto.errors import ConfigError

_PATTERN: Final = re.compile(r"^(?i:tcp://)?(?P<host>\[[0-9a-fA-F:.]+\]|[A-Za-z0-9._-]+):(?P<ports>\d+(?:,\d+,\d+)?)$")
_URL_PATTERN: Final = re.compile(
    r"(?P<scheme>(?i:wss?))://(?P<host>\[[0-9a-fA-F:.]+\]|[A-Za-z0-9][A-Za-z0-9._-]*)(?::(?P<port>[0-9]{1,5}))?"
    r"(?P<path>(?:/[A-Za-z0-9._~%+=-]+)*)/?"
)
_SEPARATOR: Final = re.compile(r",(?!\d+\s*(?:,|$))")
"""A comma between two addresses, as opposed to one before a port."""
PORT_MAX: Final = 65_535
DEFAULT_BROKER: Final = "tcp://127.0.0.1:7700"
"""Default address for brokers and their clients."""


@dataclass(frozen=True)
class WebSocketAddress:
    """The WebSocket port of one broker, or a reverse proxy in front of it."""

    is_secure: bool
    host: str
    port: int
    path: str
    """Empty, or a prefix such as `/isles`."""
    text: str = field(compare=False)
    """The address as it was written, without a final slash."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a user-supplied URL. Raises ConfigError if it is invalid."""
        if "@" in text:
            raise ConfigError("A broker address cannot contain a user or password. The key file is the only login")
        match = _URL_PATTERN.fullmatch(text.strip())
        if match is None or not 0 < int(match["port"] or 1) <= PORT_MAX:
            raise ConfigError(
                f"{text!r} is not a valid WebSocket address. Use wss://HOST[:PORT][/PATH], or ws:// without TLS"
            )
        is_secure = match["scheme"].lower() == "wss"
        port = int(match["port"] or (443 if is_secure else 80))
        return cls(is_secure, match["host"], port, match["path"], text.strip().rstrip("/"))

    def __str__(self) -> str:
        return self.text

    @property
    def server(self) -> str:
        return f"{self.host}:{self.port}"

    def of(self, channel: str) -> str:
        """Return the URL of a `Channel`."""
        return f"{'wss' if self.is_secure else 'ws'}://{self.server}{self.path}/{channel}"

    def with_host(self, host: str) -> WebSocketAddress:
        """Return this address with another host. Raises ConfigError if that is invalid."""
        scheme, _, rest = self.text.partition("://")
        found = self.parse(f"{scheme}://{host}{rest.removeprefix(self.host)}")
        if found.host != host:
            raise ConfigError(f"{host!r} is not a name or IP address")
        return found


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
                f"{text!r} is not a valid broker address. Use tcp://HOST:PORT or tcp://HOST:PORT,PORT,PORT, or "
                "wss://HOST/PATH for a WebSocket port"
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
    def parse_all(cls, text: str) -> tuple[Self | WebSocketAddress, ...]:
        """Parse comma-separated addresses of both kinds, dropping repeats. Raises ConfigError if one is invalid."""
        parts = [part for part in _SEPARATOR.split(text) if part.strip()] or [text]
        found: list[Self | WebSocketAddress] = [
            WebSocketAddress.parse(part) if part.strip().lower().startswith(("ws://", "wss://")) else cls.parse(part)
            for part in parts
        ]
        return tuple(dict.fromkeys(found))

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

    def port_of(self, channel: str) -> int:
        """Return the port of a `Channel`."""
        return {"control": self.control_port, "bulk": self.bulk_port, "events": self.events_port}[channel]

    def with_host(self, host: str) -> Address:
        """Return this address with another host. Raises ConfigError if that is invalid."""
        return self.parse(f"{host}:{self.control_port},{self.bulk_port},{self.events_port}")

    def from_here(self) -> Address:
        """Return the address for local clients, with a wildcard host replaced by loopback."""
        host = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(self.host, self.host)
        return replace(self, host=host)


AnyAddress = Address | WebSocketAddress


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
