"""Lets pages on any origin call the public and session operations (CORS).

Any origin is safe, because these operations take a bearer token, which a browser never adds by
itself. Cookies are not allowed.
"""

from collections.abc import Iterable
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Middleware

from smartgw.control.api.operations import Access, Operation
from smartgw.control.api.responses import Handler
from smartgw.routing.cors import MAX_AGE

RESPONSE_HEADERS: Final = {
    "Access-Control-Allow-Origin": "*",
    "Access-Control-Expose-Headers": "*",
}
_PREFLIGHT_HEADERS: Final = {
    # The wildcard does not cover Authorization (Fetch standard, "CORS protocol").
    "Access-Control-Allow-Headers": "Authorization, *",
    "Access-Control-Max-Age": str(MAX_AGE),
}


class CrossOrigin:
    """The CORS middlewares for the operations of one listener."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        # Undocumented operations, such as joining and signing in, are only for our own programs.
        self._allowed = [
            (operation.method, operation.pattern)
            for operation in operations
            if operation.documented and operation.current_access in (Access.OPEN, Access.SIGNED_IN)
        ]

    def response_headers(self) -> Middleware:
        """Return middleware that lets pages read responses. Put it first, to include errors."""

        @web.middleware
        async def allow_origin(request: web.Request, handler: Handler) -> web.StreamResponse:
            response = await handler(request)
            # Requests without Origin get the headers too, because their responses may be cached.
            if self._allows(request, _preflight_method(request) or request.method):
                response.headers.update(RESPONSE_HEADERS)
            return response

        return allow_origin

    def preflights(self) -> Middleware:
        """Return middleware that answers preflights, which never carry a token."""

        @web.middleware
        async def answer_preflight(request: web.Request, handler: Handler) -> web.StreamResponse:
            method = _preflight_method(request)
            if method is None or not self._allows(request, method):
                return await handler(request)
            headers = {"Access-Control-Allow-Methods": method, **_PREFLIGHT_HEADERS}
            return web.Response(status=204, headers=headers)

        return answer_preflight

    def _allows(self, request: web.Request, method: str) -> bool:
        wanted = "GET" if method == "HEAD" else method
        path = request.rel_url.raw_path
        return any(allowed == wanted and paths.fullmatch(path) for allowed, paths in self._allowed)


def _preflight_method(request: web.Request) -> str | None:
    """Return the method that a preflight asks about, or None for any other request."""
    if request.method != "OPTIONS" or "Origin" not in request.headers:
        return None
    return request.headers.get("Access-Control-Request-Method")
