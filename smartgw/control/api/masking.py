"""Hides password hashes from the callers that cannot change them."""

from aiohttp import web
from aiohttp.typedefs import Handler

from smartgw.base.permissions import Permission
from smartgw.control.api.responses import CALLER
from smartgw.proxy.auth.jwt import Caller
from smartgw.proxy.plugins.scrypt import mask_hashes


@web.middleware
async def hide_hashes_from_readers(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Mask the hashes in every JSON response, including errors, unless the caller may write.

    Rules appear in many responses, such as dry runs and rollouts, so no endpoint does this itself.
    A writer needs the real hashes, because it edits a document by sending all of it back.
    """
    response = await handler(request)
    caller = request.get(CALLER)
    if caller is None or not isinstance(response, web.Response):
        return response
    if response.content_type == "application/json" and isinstance(response.body, bytes):
        response.body = hide_hashes(response.body, caller)
    return response


def hide_hashes(body: bytes, caller: Caller) -> bytes:
    """Return a JSON body as the caller may see it."""
    if b"$" not in body or Permission.WRITE in caller.permissions.granted:
        return body
    return mask_hashes(body)
