"""Serves the dashboard's files and its sign-in links."""

import gzip
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from hashlib import sha256
from pathlib import Path
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler
lazy import brotli

from smartgw.base.permissions import Permission
from smartgw.control.api.access import AccessGuard
from smartgw.control.api.authentication import CODE_SECONDS, STORED_ISSUERS, DashboardSignIn
from smartgw.control.api.operations import Access
from smartgw.control.api.responses import (
    ApiError,
    StaticResponse,
    allow,
    forbidden,
    json_response,
    require_https,
)

_CONTENT_TYPES: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".json": "application/json",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
}
_ENCODERS: Final[dict[str, Callable[[bytes], bytes]]] = {
    # A higher quality saves under 1%, and takes up to fourteen times as long.
    "br": lambda plain: brotli.compress(plain, quality=5, lgwin=18),
    "gzip": lambda plain: gzip.compress(plain, 6, mtime=0),
    "": lambda plain: plain,
}
"""The content codings in order of preference. Browsers accept `br` only from secure origins."""
_FOLDER: Final = Path(__file__).parent / "files"
FILES: Final = {
    path.relative_to(_FOLDER).as_posix(): path
    for path in _FOLDER.rglob("*")
    if path.suffix in _CONTENT_TYPES
}
"""Static files by their path under `/dashboard/`. No other files are served."""
_FILE_ROUTES: Final = ("/", "/dashboard/{name:.+}")
_VERSIONED_ROUTE: Final = "/dashboard/v-{version:[0-9a-f]+}/{name:.+}"
_RESPONSE_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self'; font-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-cache",
    "Vary": "Accept-Encoding",
}


def mount_internal(
    application: web.Application, guard: AccessGuard, sign_in: DashboardSignIn
) -> None:
    """Add the files and the sign-in links to the internal listener."""
    for route in _FILE_ROUTES:
        application.router.add_get(route, _serve_file)
    application.router.add_post(
        "/dashboard/{what:code|write}", partial(_create_code, guard=guard, sign_in=sign_in)
    )
    application.router.add_post("/dashboard/token", partial(_redeem_code, sign_in=sign_in))
    application.middlewares.append(_redirect_browsers)


def mount_public(application: web.Application, is_enabled: Callable[[], bool]) -> None:
    """Add the files to the gateway's own hostnames. `is_enabled` follows reloads.

    Every request here counts toward `rate_limits.api_requests`. The page therefore refers to its
    files by versioned URLs, which browsers cache without revalidating them.
    """

    async def serve(request: web.Request) -> web.StreamResponse:
        if not is_enabled():
            raise web.HTTPNotFound
        if request.method not in ("GET", "HEAD"):
            raise web.HTTPMethodNotAllowed(request.method, ("GET", "HEAD"))
        require_https(request)
        version = _version()
        response = await _serve_file(request, version)
        # During an upgrade, the page may have come from a gateway with other files.
        if request.match_info.get("version") == version:
            response.headers["Cache-Control"] = "max-age=31536000, immutable"
        # An app that opens the dashboard must not keep a handle with which to navigate its window.
        response.headers["Cross-Origin-Opener-Policy"] = "same-origin"
        return response

    for route in (_VERSIONED_ROUTE, *_FILE_ROUTES):
        application.router.add_route("*", route, serve)


@web.middleware
async def _redirect_browsers(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Redirect browsers from unknown paths to the dashboard."""
    try:
        return await handler(request)
    except web.HTTPNotFound:
        browser = "text/html" in request.headers.get("Accept", "")
        if not browser or request.method != "GET" or request.path.startswith("/api/"):
            raise
        return web.Response(status=302, headers={"Location": "/"})


async def _create_code(
    request: web.Request, guard: AccessGuard, sign_in: DashboardSignIn
) -> web.Response:
    caller = await guard.admit(request, Access.SERVICE)
    assert caller is not None
    allow(caller.permissions, Permission.READ, tenant=None)
    if sign_in.caller(request.headers["Authorization"], time.time()) is not None:
        # Otherwise, a session token could be used to renew itself forever.
        message = "a dashboard session cannot create another session; run: smartgw dashboard"
        raise ApiError(403, "read_only", message)
    if caller.issuer in STORED_ISSUERS:
        # A link's session is not stored, so it would outlive the token's revocation.
        raise forbidden(
            "this token cannot create a sign-in link; enter it on the dashboard's sign-in page, or "
            "run `smartgw dashboard --context local` on the gateway's machine"
        )
    code = sign_in.code(time.time(), caller if request.match_info["what"] == "write" else None)
    return json_response({"code": code, "seconds": CODE_SECONDS})


async def _redeem_code(request: web.Request, sign_in: DashboardSignIn) -> web.Response:
    # The code is sent in a header, which a cross-origin page cannot do without a preflight.
    code = request.headers.get("Authorization", "").removeprefix("Bearer ")
    token = sign_in.token(code, time.time())
    if token is None:
        raise ApiError(
            403,
            "invalid_login_code",
            "this link has already been used or is more than 2 minutes old; run: smartgw dashboard",
        )
    return json_response({"token": token})


@dataclass(frozen=True, slots=True)
class _Content:
    body: bytes
    etag: str


@cache
def _version() -> str:
    """Return a digest of all files."""
    digest = sha256()
    for name, path in sorted(FILES.items()):
        digest.update(name.encode() + sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]


@lru_cache(maxsize=(len(FILES) + 1) * len(_ENCODERS))
def _compress(path: Path, modified: int, version: str, coding: str) -> _Content:
    """Compress each version of a file only once, because anyone may request it."""
    plain = path.read_bytes()
    if version:
        plain = plain.replace(b'="dashboard/', f'="dashboard/v-{version}/'.encode())
    digest = sha256(plain).hexdigest()[:20]
    return _Content(_ENCODERS[coding](plain), f"{digest}-{coding}" if coding else digest)


async def _serve_file(request: web.Request, version: str = "") -> web.StreamResponse:
    """Serve a file. With a `version`, the page refers to the other files by versioned URLs."""
    path = FILES.get(request.match_info.get("name", "index.html"))
    if path is None:
        raise web.HTTPNotFound
    coding = next(name for name in _ENCODERS if name in request.headers.get("Accept-Encoding", ""))
    # No thread: a browser's parallel requests would wait, and fill the anonymous allowance.
    content = _compress(
        path, path.stat().st_mtime_ns, version if path.suffix == ".html" else "", coding
    )
    headers = {**_RESPONSE_HEADERS, "ETag": f'"{content.etag}"'}
    if any(tag.value == content.etag for tag in request.if_none_match or ()):
        return web.Response(status=304, headers=headers)
    if coding:
        headers["Content-Encoding"] = coding
    charset = "" if path.suffix == ".woff2" else "; charset=utf-8"
    headers["Content-Type"] = _CONTENT_TYPES[path.suffix] + charset
    return StaticResponse(request, content.body, headers)
