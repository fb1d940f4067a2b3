"""Explains the calls that fail for lack of a quorum, where trying again cannot help."""

from collections.abc import Callable
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Middleware

from smartgw.base.permissions import Permission
from smartgw.control.api.responses import CALLER, Handler, Unavailable, not_stored
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.state.interface import StateUnavailable
from smartgw.state.quorum import FOR_TENANTS, LostQuorum

_OUTCOMES: Final = {
    None: "",
    False: " This change was not stored.",
    True: " This change may have been stored anyway, so check it once changes work again.",
}
"""By `Unavailable.sent`."""


def quorum_advice(lost_quorum: Callable[[], LostQuorum | None]) -> Middleware:
    """Return middleware that rewords every `state_unavailable` error while there is no quorum."""

    @web.middleware
    async def advise(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            return await handler(request)
        except (StateUnavailable, Unavailable) as failure:
            if (lost := lost_quorum()) is None:
                raise
            error = failure if isinstance(failure, Unavailable) else not_stored(failure)
            if not _may_see_machines(request.get(CALLER)):
                lost = FOR_TENANTS
            if request.method in ("GET", "HEAD"):
                cause = f"the shared state cannot be read: {lost.why}"
                outcome = ""
            else:
                cause = f"changes are blocked: {lost.why}"
                outcome = _OUTCOMES[error.sent]
            # The rest of the message may list the parts of a change that were already stored.
            message = error.message.replace(error.cause, cause)
            raise error.with_message(f"{message}.{outcome} {lost.next}") from None

    return advise


def _may_see_machines(caller: Caller | None) -> bool:
    return (
        caller is not None
        and caller.role is Role.SERVICE
        and caller.permissions.can_access(None)
        and Permission.READ in caller.permissions.granted
    )
