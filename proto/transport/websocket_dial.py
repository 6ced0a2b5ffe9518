"""Open one WebSocket to a broker, and name the hop that fails."""

import asyncio
import os
import socket
import ssl
from http import HTTPStatus
from typing import Any, Final

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidProxyStatus, InvalidStatus, ProxyError, WebSocketException

from isles.proto.messages import Channel
from isles.proto.transport.hop_failures import Hop, HopFailure
from isles.proto.transport.websocket_options import CA_VARIABLE, WebSocketOptions
from isles.proto.transport.websocket_tunnel import SUBPROTOCOL, TunnelEnd, abort, connection_options

CAUSE_CHARACTERS_MAX: Final = 160
"""Length of a quoted error, which may repeat a peer's bytes."""

_TRUST: Final = f"for a private CA, create the invite with --ca-file or set {CA_VARIABLE}"
_UPGRADE: Final = "make the reverse proxy use HTTP/1.1 and pass on the headers Upgrade and Connection"
_PATH: Final = "check the address's path, and that the reverse proxy forwards all below it to the WebSocket port"
_BEHIND: Final = "check that the broker is running with --websocket-port, and that the reverse proxy forwards to it"
_LOGIN: Final = "exempt this path from the reverse proxy's login and address rules; the broker checks keys itself"
STATUS_ADVICE: Final = {400: _UPGRADE, 401: _LOGIN, 403: _LOGIN, 426: _UPGRADE, 505: _UPGRADE}
"""Remedies for an HTTP status in place of the upgrade. For others, it depends on the class of the status."""


class DialError(Exception):
    """A WebSocket could not be opened."""

    def __init__(self, failure: HopFailure) -> None:
        super().__init__(str(failure))
        self.failure = failure


class ClientEnd(TunnelEnd, ClientConnection):
    """The client's end of one tunnel.

    Behind an HTTP proxy, the library calls `connection_made` only after TLS. It fails on a loss that comes earlier.
    """

    _is_made = False
    _is_lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._is_made = True
        if self._is_lost:
            super().connection_lost(None)

    def eof_received(self) -> None:
        if self._is_made:  # otherwise `connection_lost` follows
            super().eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        if self._is_made:
            super().connection_lost(exc)


class _Connect(connect):
    def process_redirect(self, exc: Exception) -> Exception:
        """Follow no redirect. The proxy and the trusted certificates were chosen for the given address."""
        return exc


async def open_websocket(options: WebSocketOptions, channel: Channel, timeout_seconds: float) -> ClientEnd:
    """Open the WebSocket of one channel. Raises DialError."""
    address, proxy = options.address, options.proxy
    made: list[ClientEnd] = []

    def create_connection(*arguments: Any, **keywords: Any) -> ClientConnection:
        made.append(ClientEnd(*arguments, **keywords))
        return made[0]

    keywords: dict[str, Any] = connection_options() | {"create_connection": create_connection}
    if address.is_secure:
        keywords["ssl"] = options.tls
    if proxy is not None and proxy.scheme == "https":
        keywords["proxy_ssl"] = options.tls
    try:
        remote = await _Connect(
            address.of(channel),
            proxy=None if proxy is None else proxy.url,
            open_timeout=timeout_seconds,
            user_agent_header="isles",
            **keywords,
        )
    except (OSError, EOFError, ValueError, WebSocketException) as error:
        # The library creates the connection once it has reached the server, and gives it a transport after TLS.
        if not made:
            failure = _unreached(options, error) if proxy is None else _proxy_failure(options, error)
        elif address.is_secure and not hasattr(made[0], "transport"):
            failure = _tls_failure(options, error)
        else:
            failure = _upgrade_failure(options, error)
        raise DialError(failure) from None
    if remote.subprotocol != SUBPROTOCOL:
        abort(remote.transport)
        raise DialError(HopFailure("websocket", f"{address} is a WebSocket server, but not a broker", _PATH))
    return made[0]


def _unreached(options: WebSocketOptions, error: Exception) -> HopFailure:
    advice = "check the address and that the server is running; if this network needs a proxy, set HTTPS_PROXY"
    return HopFailure("connect", f"cannot connect to {options.address.server} ({_cause(error)})", advice)


def _proxy_failure(options: WebSocketOptions, error: Exception) -> HopFailure:
    proxy, server = options.proxy, options.address.server
    assert proxy is not None
    hop: Hop = "proxy"
    login = f"put a valid USER:PASSWORD@ before the host in {proxy.variable}, with special characters percent-encoded"
    allow = "check the address, that the server is running, and that the proxy allows this host and port"
    if isinstance(error, InvalidProxyStatus):
        status = error.response.status_code
        text = f"the proxy {proxy} answered {_status(status)} for {server}"
        hop, advice = (hop, login) if status in (401, 407) else ("connect", allow)
    elif isinstance(error, ProxyError) and getattr(error.__cause__, "error_code", None) is not None:  # a SOCKS reply
        hop, text, advice = "connect", f"the proxy {proxy} cannot reach {server} ({_cause(error)})", allow
    elif isinstance(error, ProxyError):
        text, advice = f"the proxy {proxy} refused the request ({_cause(error)})", f"check its scheme, or {login}"
    elif isinstance(error, ssl.SSLError):
        text = f"TLS with the proxy {proxy} failed ({_cause(error)})"
        advice = f"most proxies need http:// in {proxy.variable}; {_TRUST}"
    else:
        text = f"no connection to {server} through the proxy {proxy} ({_cause(error)})"
        advice = f"check {proxy.variable} and that the proxy is running, or add {options.address.host} to NO_PROXY"
    return HopFailure(hop, text, advice)


def _tls_failure(options: WebSocketOptions, error: Exception) -> HopFailure:
    server = options.address.server
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = f"use a host name that the certificate lists, and check its dates; {_TRUST}"
        return HopFailure("tls", f"the certificate of {server} is not trusted ({_cause(error)})", advice)
    advice = "check the port; the broker's own WebSocket port has no TLS and needs ws://"
    return HopFailure("tls", f"TLS with {server} failed ({_cause(error)})", advice)


def _upgrade_failure(options: WebSocketOptions, error: Exception) -> HopFailure:
    address = options.address
    if not isinstance(error, InvalidStatus):
        advice = "check the port: it must be the broker's --websocket-port or a reverse proxy, and TLS needs wss://"
        return HopFailure("websocket", f"{address.server} did not open a WebSocket ({_cause(error)})", advice)
    status = error.response.status_code
    advice = STATUS_ADVICE.get(status, _BEHIND if status >= 500 else _PATH)
    if 300 <= status < 400:
        advice = "redirects are not followed, so give the final address, which usually starts with wss://"
    elif status == 400 and not address.is_secure:
        advice = f"use wss:// if this port has TLS, or {advice}"
    return HopFailure("websocket", f"{address} answered {_status(status)}", advice)


def _status(code: int) -> str:
    return f"HTTP {code} {next((one.phrase for one in HTTPStatus if one == code), '')}".strip()


def _cause(error: BaseException) -> str:
    """Describe an error briefly, in words that stay the same between attempts."""
    if isinstance(error, WebSocketException) and error.__cause__ is not None:
        error = error.__cause__
    if isinstance(error, TimeoutError | asyncio.CancelledError):
        text = "no answer in time"
    elif isinstance(error, ssl.SSLError):
        text = getattr(error, "verify_message", None) or getattr(error, "reason", None) or str(error)
    elif isinstance(error, socket.gaierror):
        text = f"the name cannot be resolved: {error.strerror}"
    elif isinstance(error, OSError) and error.errno:
        text = os.strerror(error.errno)
    else:
        text = str(error) or "the connection was closed"
    return "".join(filter(str.isprintable, text))[:CAUSE_CHARACTERS_MAX].rstrip(".")
