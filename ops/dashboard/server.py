"""The dashboard's HTTP routes.

Handlers read only the latest view, so no request reaches the broker. Each response is encoded once for all viewers.
"""

import asyncio
import gzip
import json
from collections.abc import Callable
from functools import cached_property
from importlib.metadata import distribution
from pathlib import Path
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler
from blake3 import blake3

from isles.ops.dashboard import exporter
from isles.ops.dashboard.access import require_token
from isles.ops.dashboard.documents import events_document, history_document, state_document
from isles.ops.dashboard.viewers import Viewers
from isles.ops.monitor.view import RunView

STATIC: Final = Path(__file__).with_name("static")
CONTENT_TYPES: Final = {".css": "text/css", ".html": "text/html", ".js": "text/javascript", ".svg": "image/svg+xml"}
HEADERS: Final = {
    # Plotly needs inline styles.
    "Content-Security-Policy": "default-src 'self'; style-src 'self' 'unsafe-inline'; base-uri 'none'; "
    "form-action 'self'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "private, no-cache",
}
LONG_POLL_SECONDS: Final = 2.0
"""Longest wait for a newer view. Short, so that the page can tell an idle run from a lost connection."""
CHECK_SECONDS: Final = 0.05
"""Interval at which a waiting request checks for a newer view."""


class Body:
    """A response body with its ETag and compressed form."""

    def __init__(self, data: bytes, content_type: str) -> None:
        self._data = data
        self._headers = {"Content-Type": content_type, "ETag": f'W/"{blake3(data).hexdigest(12)}"'}

    @cached_property
    def _compressed(self) -> bytes:
        return gzip.compress(self._data, compresslevel=2)

    def respond(self, request: web.Request) -> web.Response:
        headers = self._headers | {"Vary": "Accept-Encoding"}
        if request.headers.get("If-None-Match") == headers["ETag"]:
            return web.Response(status=304, headers=headers)
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            return web.Response(body=self._compressed, headers=headers | {"Content-Encoding": "gzip"})
        return web.Response(body=self._data, headers=headers)


def make_app(latest: Callable[[], RunView], viewers: Viewers, token: str, *, is_local_default: bool) -> web.Application:
    """Build the application. `latest` must not block. The last two arguments are those of `require_token`."""
    send_state = _json_route(latest, state_document)

    async def state(request: web.Request) -> web.StreamResponse:
        if page := request.query.get("page"):
            viewers.note(page, request.query.get("after", ""))
        for _ in range(round(LONG_POLL_SECONDS / CHECK_SECONDS)):
            if request.query.get("after") != str(latest().revision):
                break
            await asyncio.sleep(CHECK_SECONDS)
        return await send_state(request)

    sign_in_page = (STATIC / "sign-in.html").read_text(encoding="utf-8")
    app = web.Application(middlewares=[require_token(token, sign_in_page, is_local_default=is_local_default)])
    app.on_response_prepare.append(_add_headers)
    plotly = Path(str(distribution("plotly").locate_file("plotly/package_data/plotly.min.js")))
    assets = [plotly, *(path for path in STATIC.iterdir() if path.suffix in CONTENT_TYPES.keys() - {".html"})]
    routes: dict[str, Handler] = {
        "/": _file_route(STATIC / "index.html"),
        "/api/state": state,
        "/api/history": _json_route(lambda: latest().history, history_document),
        "/api/events": _json_route(lambda: latest().events, events_document),
        "/metrics": _route(latest, exporter.render, exporter.CONTENT_TYPE),
        "/healthz": _health,
        **{f"/static/{path.name}": _file_route(path) for path in assets},
    }
    app.add_routes(web.get(path, handler) for path, handler in routes.items())
    return app


def _route[T](read: Callable[[], T], encode: Callable[[T], bytes], content_type: str) -> Handler:
    """Build a handler that encodes again only when `read` returns another object."""
    cached: tuple[T, Body] | None = None

    async def handle(request: web.Request) -> web.Response:
        nonlocal cached
        value = read()
        if cached is None or cached[0] is not value:
            cached = value, Body(encode(value), content_type)
        return cached[1].respond(request)

    return handle


def _json_route[T](read: Callable[[], T], convert: Callable[[T], object]) -> Handler:
    return _route(read, lambda value: json.dumps(convert(value), separators=(",", ":")).encode(), "application/json")


def _file_route(path: Path) -> Handler:
    return _route(lambda: path, Path.read_bytes, f"{CONTENT_TYPES[path.suffix]}; charset=utf-8")


async def _health(_request: web.Request) -> web.Response:
    return web.Response(text="ok\n")


async def _add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(HEADERS)
