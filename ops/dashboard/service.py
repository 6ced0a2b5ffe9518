"""Serve the dashboard from a background thread, for `isles dashboard` and `isles up`."""

import asyncio
import errno
import secrets
import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

from aiohttp import web

from isles.ops.dashboard import DEFAULT_HOST, DEFAULT_PORT
from isles.ops.dashboard.access import read_token
from isles.ops.dashboard.server import make_app
from isles.ops.dashboard.viewers import Viewers
from isles.ops.monitor.phases import with_health
from isles.ops.monitor.source import RunSource
from isles.ops.monitor.view import Health, RunView
from isles.proto.errors import UsageError
from isles.proto.transport.address import is_loopback

NEARBY_PORTS: Final = 10
"""Ports tried from the default upwards, so that several runs on one machine get predictable addresses."""
REQUEST_GRACE_SECONDS: Final = 0.1
"""Time that open requests get at shutdown. The page retries them."""
STOP_SECONDS: Final = 10.0


class Dashboard:
    """An HTTP server for the page and `/metrics` that listens from construction until `close`.

    Args:
        latest: Returns the current view without blocking.
        host: Address to listen on.
        port: Port to listen on. 0 selects any free port; None selects the default or the next free one.
        token: Secret that clients must present. If it is empty, a random one is generated and included in `url`.
            On loopback, that one does not guard `/metrics`.

    Raises:
        UsageError: If the address cannot be bound.
    """

    def __init__(
        self, latest: Callable[[], RunView], *, host: str = DEFAULT_HOST, port: int | None = None, token: str = ""
    ) -> None:
        with ExitStack() as stack:
            listener = stack.enter_context(_listen(host.strip("[]"), port))
            bound, self.port = listener.getsockname()[:2]
            generated = "" if token else secrets.token_urlsafe(24)
            shown = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}.get(bound, f"[{bound}]" if ":" in bound else bound)
            self.url = f"http://{shown}:{self.port}/" + (f"?token={generated}" if generated else "")
            stop = threading.Event()
            self._latest, self._viewers = latest, Viewers()
            app = make_app(latest, self._viewers, token or generated, is_local_default=not token and is_loopback(bound))
            serving = _serve(app, listener, stop)
            thread = threading.Thread(target=asyncio.run, args=(serving,), name="isles-dashboard", daemon=True)
            thread.start()
            stack.callback(thread.join, STOP_SECONDS)
            stack.callback(stop.set)
            self._resources = stack.pop_all()

    @classmethod
    def for_run(cls, run_dir: Path, is_stopping: Callable[[], bool]) -> Self:
        """Follow a run folder and serve it on loopback, with the token from the environment if there is one.

        Once `is_stopping`, the run is shown as stopped, since processes that end on request are no fault. `close`
        first lets the open pages fetch the run's end, which they keep showing.
        """
        with ExitStack() as stack:
            source = stack.enter_context(RunSource(run_dir))
            self = cls(lambda: _as_stopped(source.view) if is_stopping() else source.view, token=read_token())
            self._resources.callback(self._show_end, source)
            self._resources.push(stack.pop_all())
            return self

    def _show_end(self, source: RunSource) -> None:
        if not self._viewers.is_empty:
            source.read_end()
            self._viewers.wait_until_shown(self._latest().revision)

    def close(self) -> None:
        self._resources.close()


def _as_stopped(view: RunView) -> RunView:
    if view.health.verdict in ("finished", "failed"):
        return view
    health = Health("stopped", "`isles up` was told to stop the run. Start it again with the same folder to resume.")
    return replace(with_health(view, health), is_live=False, revision=view.revision + 1)


async def _serve(app: web.Application, listener: socket.socket, stop: threading.Event) -> None:
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=REQUEST_GRACE_SECONDS)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        while not stop.is_set():
            await asyncio.sleep(REQUEST_GRACE_SECONDS)
    finally:
        await runner.cleanup()


def _listen(host: str, port: int | None) -> socket.socket:
    ports = [*range(DEFAULT_PORT, DEFAULT_PORT + NEARBY_PORTS), 0] if port is None else [port]
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    is_dual = host == "::" and socket.has_dualstack_ipv6()
    while True:
        candidate = ports.pop(0)
        try:
            return socket.create_server((host, candidate), family=family, dualstack_ipv6=is_dual)
        except (OSError, TypeError) as error:  # TypeError: a host name that cannot be encoded
            is_port = getattr(error, "errno", None) in (errno.EADDRINUSE, errno.EACCES)
            if is_port and ports:
                continue
            cause = str(getattr(error, "strerror", error)).partition(" (while")[0]
            remedy = "Choose another port, or 0 for a free one." if is_port else "Pass an address of this machine."
            raise UsageError(f"The dashboard cannot listen on {host} port {candidate}: {cause}. {remedy}") from error
