"""HTTP health probe of a broker or relay. It needs no key, touches no store and reveals only the role.

GET /healthz    200, with the body `active` or `standby`
GET /active     the same, but 503 on a standby

Both answer 503 with the body `stalled` if the event loop hangs, which only a restart ends.
"""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Final

from isles.proto.errors import ConfigError

REQUEST_SECONDS: Final = 5.0
"""Silence after which a connection is closed, so that it does not hold a thread."""


@contextmanager
def serve_health(
    host: str, port: int | None, is_active: Callable[[], bool], is_stalled: Callable[[], bool] = lambda: False
) -> Iterator[None]:
    """Answer probes in the background, unless `port` is None. Raises ConfigError if the port is unavailable."""
    if port is None:
        yield
        return

    class Handler(BaseHTTPRequestHandler):
        timeout = REQUEST_SECONDS

        def handle(self) -> None:
            with suppress(OSError):  # a prober may disconnect before it has read the reply
                super().handle()

        def do_GET(self) -> None:
            path = self.path.partition("?")[0]
            role = "stalled" if is_stalled() else "active" if is_active() else "standby"
            if path not in ("/healthz", "/active"):
                self.send_error(HTTPStatus.NOT_FOUND, "Use /healthz or /active")
                return
            is_ok = role == "active" or (path, role) == ("/healthz", "standby")
            self.send_response(HTTPStatus.OK if is_ok else HTTPStatus.SERVICE_UNAVAILABLE)
            self.send_header("Content-Type", "text/plain")
            self.end_headers()
            self.wfile.write(f"{role}\n".encode())

        def log_message(self, *_: object) -> None:
            """Keep requests out of the JSON log on standard error."""

    class Server(ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        allow_reuse_address = daemon_threads = True

    try:
        server = Server((host.strip("[]"), port), Handler)
    except OSError as error:
        raise ConfigError(
            f"The health probe cannot listen on {host}:{port} ({error.strerror}). Choose another --health-port."
        ) from error
    with server:
        threading.Thread(target=server.serve_forever, name="health", daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
