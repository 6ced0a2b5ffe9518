"""Choose the proxy and the TLS settings for a WebSocket address. This module loads no WebSocket library."""

import ipaddress
import os
import ssl
import urllib.request
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import metadata
from typing import Final, Self
from urllib.parse import unquote, urlsplit

lazy from packaging.version import Version

from isles.proto.errors import ConfigError
from isles.proto.runtime.extras import install_text, require
from isles.proto.transport.address import WebSocketAddress

CA_VARIABLE: Final = "SSL_CERT_FILE"
"""OpenSSL's variable for a file of trusted certificates."""
PROXY_PORTS: Final = {"http": 80, "https": 443, "socks4": 1080, "socks4a": 1080, "socks5": 1080, "socks5h": 1080}
"""The supported proxy schemes, with their default ports."""
WEBSOCKETS_MIN: Final = (17, 4)
"""Oldest supported release of websockets. Other packages often install an older one."""


def require_websockets(purpose: str, library: str = "websockets") -> None:
    """Raise ConfigError if a library of the extra `websocket` is missing or too old."""
    require(library, "packaging", purpose=purpose, extra="websocket")
    with suppress(metadata.PackageNotFoundError):  # a bundled copy has no metadata
        if library == "websockets" and Version(found := metadata.version(library)).release < WEBSOCKETS_MIN:
            needed, remedy = ".".join(map(str, WEBSOCKETS_MIN)), f"Run {install_text('websocket')}."
            raise ConfigError(f"{purpose} needs {library} {needed} or newer, but {found} is installed. {remedy}")


@dataclass(frozen=True)
class Proxy:
    """A forward proxy. Its text and its repr omit the credentials."""

    variable: str
    """Name of the environment variable that gave it."""
    scheme: str
    host: str
    port: int
    credentials: str = field(default="", repr=False)
    """`USER:PASSWORD@`, percent-encoded, or empty."""

    @classmethod
    def parse(cls, variable: str, text: str) -> Self:
        """Parse a proxy variable as curl does. Raises ConfigError without the value, which may hold a password."""
        with suppress(ValueError):
            url = urlsplit(text.strip() if "://" in text else f"http://{text.strip()}")
            scheme = "socks5h" if url.scheme == "socks" else url.scheme
            if scheme in PROXY_PORTS and url.hostname and url.path in ("", "/") and not (url.query or url.fragment):
                host = f"[{url.hostname}]" if ":" in url.hostname else url.hostname
                credentials = f"{url.username}:{url.password or ''}@" if url.username else ""
                unquote(credentials, errors="strict")  # the library's error would show a byte of the password
                return cls(variable, scheme, host, url.port or PROXY_PORTS[scheme], credentials)
        raise ConfigError(
            f"{variable} is not a valid proxy. Use SCHEME://[USER:PASSWORD@]HOST:PORT with one of "
            f"{', '.join(PROXY_PORTS)}, and percent-encode special characters in the password."
        )

    @property
    def url(self) -> str:
        """The URL with credentials. Never log it."""
        return f"{self.scheme}://{self.credentials}{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.host}:{self.port} ({self.variable})"


def find_proxy(address: WebSocketAddress) -> Proxy | None:
    """Return the environment's proxy for an address, or None to connect directly. Lower-case variables win."""
    found = urllib.request.getproxies_environment()
    if _is_exempt(address, found.get("no", "")):
        return None
    for kind in ("https", "all") if address.is_secure else ("http", "https", "all"):
        if kind in found:
            variable = f"{kind}_proxy"
            return Proxy.parse(variable if os.environ.get(variable) else variable.upper(), found[kind])
    return None


def _is_exempt(address: WebSocketAddress, no_proxy: str) -> bool:
    """Match NO_PROXY, whose entries are `*`, domains with their subdomains, `HOST:PORT`, IP addresses or networks."""
    host = address.host.lower()
    for entry in no_proxy.lower().replace(",", " ").split():
        with suppress(ValueError):
            if ipaddress.ip_address(host.strip("[]")) in ipaddress.ip_network(entry.strip("[]"), strict=False):
                return True
        suffix = "." + entry.removeprefix("*").lstrip(".")
        if entry == "*" or f".{host}".endswith(suffix) or f".{host}:{address.port}".endswith(suffix):
            return True
    return False


def tls_context(ca: str | None) -> ssl.SSLContext:
    """Build a verifying context that trusts the system's authorities, SSL_CERT_FILE and the PEM text `ca`."""
    context = ssl.create_default_context()
    path = os.environ.get(CA_VARIABLE)
    source = f"{CA_VARIABLE} = {path}"
    try:
        if path:
            context.load_verify_locations(path)  # OpenSSL would ignore an unusable file
        source = "the invite's `ca`"
        if ca:
            context.load_verify_locations(cadata=ca)
    except (OSError, TypeError) as error:
        raise ConfigError(f"Cannot load certificates from {source} ({error}). Give them in PEM format.") from None
    return context


@dataclass(frozen=True)
class WebSocketOptions:
    """All that is needed to open WebSockets to one address."""

    address: WebSocketAddress
    proxy: Proxy | None
    tls: ssl.SSLContext | None
    """For the address and for an https:// proxy. None if neither uses TLS."""

    @classmethod
    def of(cls, address: WebSocketAddress, ca: str | None = None) -> Self:
        """Read the environment. Raises ConfigError for a missing library, or an unusable proxy or certificate."""
        require_websockets(f"The address {address}")
        proxy = find_proxy(address)
        if proxy is not None and proxy.scheme.startswith("socks"):
            require_websockets(f"The proxy {proxy}", "python_socks")
        has_tls = address.is_secure or (proxy is not None and proxy.scheme == "https")
        return cls(address, proxy, tls_context(ca) if has_tls else None)
