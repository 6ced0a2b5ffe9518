"""Decide who may read the dashboard: the holders of its token."""

import hmac
import os
import re
from pathlib import Path
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from isles.proto.config.loader import DASHBOARD_TOKEN_VARIABLE
from isles.proto.errors import UsageError
from isles.proto.runtime.text_files import decode_text
from isles.proto.transport.address import is_loopback

TOKEN_PATTERN: Final = re.compile(r"[!-~]{1,1024}")
"""Pattern of tokens that are valid in an Authorization header."""
PUBLIC_PATHS: Final = frozenset({"/healthz", "/static/style.css", "/static/icon.svg"})
"""The health check and the sign-in page's assets, which reveal nothing about the run."""
COOKIE_SECONDS: Final = 30 * 86_400
"""Longer than most runs."""


def read_token(file: Path | None = None) -> str:
    """Return the token from `file`, else from the environment, else an empty string. Raises UsageError."""
    try:
        text = os.environ.get(DASHBOARD_TOKEN_VARIABLE, "") if file is None else decode_text(file.read_bytes(), file)
    except OSError as error:
        raise UsageError(f"Cannot read the token file {file}: {error}. Check the path.") from error
    token = text.strip()
    if (token or file is not None) and not TOKEN_PATTERN.fullmatch(token):
        raise UsageError(
            f"The token in {file or DASHBOARD_TOKEN_VARIABLE} must be 1 to 1,024 ASCII characters without spaces. "
            "Create one with `openssl rand -hex 24`."
        )
    return token


def require_token(token: str, sign_in_page: str, *, is_local_default: bool) -> Middleware:
    """Build a middleware that accepts a bearer token, or the cookie that signing in at `/` sets.

    `is_local_default` marks a token that was generated for loopback. It changes at each start, which a scrape
    configuration cannot follow, so it leaves `/metrics` open.
    """
    digest = hmac.new(token.encode(), b"isles dashboard cookie", "sha256").hexdigest()
    cookie = digest[8:]
    challenge = {"WWW-Authenticate": 'Bearer realm="isles"'}

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        host = re.sub(r":\d+$", "", request.host).lower()
        # Browsers share cookies between the ports of a host. A name for each generated token would pile them up.
        cookie_name = f"isles-{request.host[len(host) + 1 :] if is_local_default else digest[:8]}"
        offered = await _offered_token(request)
        if _matches(offered, token):
            response = web.Response(status=303, headers={"Location": "./"})  # takes the token out of the address bar
            response.set_cookie(cookie_name, cookie, max_age=COOKIE_SECONDS, httponly=True, samesite="Lax")
            return response
        scheme, _, bearer = request.headers.get("Authorization", "").partition(" ")
        has_token = scheme.lower() == "bearer" and _matches(bearer, token)
        is_wrong_form = bool(offered) and request.method == "POST"
        has_cookie = _matches(request.cookies.get(cookie_name, ""), cookie) and not is_wrong_form
        # The host name is checked because a website can point its own at loopback.
        is_open = is_local_default and request.path == "/metrics" and is_loopback(host)
        if has_token or has_cookie or is_open or request.path in PUBLIC_PATHS:
            return await handler(request)
        if request.path != "/":
            raise web.HTTPUnauthorized(text="Send the header `Authorization: Bearer TOKEN`.\n", headers=challenge)
        page = sign_in_page.replace('role="alert" hidden', 'role="alert"') if offered else sign_in_page
        raise web.HTTPUnauthorized(text=page, content_type="text/html", headers=challenge)

    return check


async def _offered_token(request: web.Request) -> str:
    """Return the token from the sign-in form or from the page's address."""
    if request.path != "/":
        return ""
    if request.method == "POST":
        return str((await request.post()).get("token", ""))
    return request.query.get("token", "").replace(" ", "+")  # a base64 token, pasted without escaping


def _matches(given: str, secret: str) -> bool:
    return given.isascii() and hmac.compare_digest(given.strip(), secret)
