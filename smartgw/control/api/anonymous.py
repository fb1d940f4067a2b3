"""Limits the requests in progress whose caller has not been authenticated."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from aiohttp import web
from aiohttp.typedefs import Middleware

from smartgw.base.allowance import Allowance, anonymous_limit
from smartgw.base.fair_share import connection_key
from smartgw.control.api.quotas import CLIENT
from smartgw.control.api.responses import ApiError, Handler, rate_limited

_LEAVE: web.RequestKey[Callable[[], None]] = web.RequestKey("leave_anonymous_allowance")


@dataclass(frozen=True, slots=True, eq=False)
class _Place:
    request: web.Request
    eviction: asyncio.Timeout

    def awaits_body(self) -> bool:
        return not self.request.content.is_eof()


def _too_many() -> ApiError:
    message = "too many requests without a valid token are in progress; try again"
    return rate_limited(message, 1)


def anonymous_allowance() -> Middleware:
    """Return middleware that counts every request until `leave_anonymous_allowance` is called."""
    allowance = Allowance[_Place](anonymous_limit(), _Place.awaits_body)

    @web.middleware
    async def limit_anonymous(request: web.Request, handler: Handler) -> web.StreamResponse:
        place = _Place(request, asyncio.timeout(None))
        try:
            async with place.eviction:
                evicted = allowance.add(place, connection_key(request[CLIENT]))
                if evicted is place:
                    raise _too_many()
                if evicted is not None:
                    evicted.eviction.reschedule(0)
                on_leave: Callable[[], None] = partial(leave, place)
                request[_LEAVE] = on_leave
                return await handler(request)
        except TimeoutError:
            if not place.eviction.expired():
                raise
            raise _too_many() from None
        finally:
            request.pop(_LEAVE, None)
            allowance.discard(place)

    def leave(place: _Place) -> None:
        allowance.discard(place)
        if not place.eviction.expired():
            # An eviction may be scheduled, and must not hit a write.
            place.eviction.reschedule(None)

    return limit_anonymous


def leave_anonymous_allowance(request: web.Request) -> None:
    """Stop counting a request, because its credential has been checked."""
    if _LEAVE in request:
        request[_LEAVE]()
