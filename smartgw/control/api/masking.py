"""Hides password hashes from the callers that cannot change them."""

from aiohttp import web
from aiohttp.typedefs import Handler

from smartgw.base.permissions import Permission
from smartgw.control.api.responses import CALLER
from smartgw.proxy.plugins.scrypt import mask_hashes


@web.middleware
async def hide_hashes_from_readers(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Mask the hashes in every JSON response, including errors, unless the caller may write.

    Rules appear in many responses, such as dry runs and rollouts, so no endpoint does this itself.
    A writer needs the real hashes, because it edits a document by sending all of it back.
    """
    response = await handler(request)
    caller = request.get(CALLER)
    if caller is None or Permission.WRITE in caller.permissions.granted:
        return response
    if not isinstance(response, web.Response) or response.content_type != "application/json":
        return response
    if isinstance(body := response.body, bytes) and b"$" in body:
        response.body = mask_hashes(body)
    return response
