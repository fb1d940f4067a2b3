"""Limits the requests in progress whose caller has not been authenticated.

Every request needs a place in the allowance until its credential has been checked, even one of the
operator's. A handler must therefore call `wait_outside_allowance` before it awaits anything slow.
"""

import asyncio
from dataclasses import dataclass

from aiohttp import web
from aiohttp.typedefs import Middleware

from smartgw.base.allowance import Allowance, anonymous_limit, waiting_limit
from smartgw.base.client_ip import client_ip_key
from smartgw.base.fair_share import FairShare, connection_key
from smartgw.control.api.quotas import CLIENT
from smartgw.control.api.responses import ApiError, Handler, rate_limited


@dataclass(slots=True, eq=False)
class _Place:
    """A request's place, which is in the allowance or, once it has a `group`, in `waiting`."""

    request: web.Request
    network: str
    eviction: asyncio.Timeout
    allowance: Allowance[_Place]
    waiting: FairShare
    group: str | None = None

    def awaits_body(self) -> bool:
        return not self.request.content.is_eof()

    def wait(self, group: str) -> None:
        self.leave()
        if not self.waiting.allows(waiting_limit(), group, self.network):
            raise rate_limited("too many requests are waiting to be authenticated; try again", 1)
        self.waiting.add(group, self.network)
        self.group = group

    def leave(self) -> None:
        self.release()
        if not self.eviction.expired():
            # An eviction may be scheduled, and must not hit a write.
            self.eviction.reschedule(None)

    def release(self) -> None:
        self.allowance.discard(self)
        if self.group is not None:
            self.waiting.remove(self.group, self.network)
            self.group = None


_PLACE = web.RequestKey("anonymous_place", _Place)


def _too_many() -> ApiError:
    message = "too many requests without a valid token are in progress; try again"
    return rate_limited(message, 1)


def anonymous_allowance() -> Middleware:
    """Return middleware that counts every request until `leave_anonymous_allowance` is called."""
    allowance = Allowance[_Place](anonymous_limit(), _Place.awaits_body)
    waiting = FairShare()

    @web.middleware
    async def limit_anonymous(request: web.Request, handler: Handler) -> web.StreamResponse:
        client = request[CLIENT]
        place = _Place(request, client_ip_key(client), asyncio.timeout(None), allowance, waiting)
        try:
            async with place.eviction:
                evicted = allowance.add(place, connection_key(client))
                if evicted is place:
                    raise _too_many()
                if evicted is not None:
                    evicted.eviction.reschedule(0)
                request[_PLACE] = place
                return await handler(request)
        except TimeoutError:
            if not place.eviction.expired():
                raise
            raise _too_many() from None
        finally:
            request.pop(_PLACE, None)
            place.release()

    return limit_anonymous


def wait_outside_allowance(request: web.Request, group: str) -> None:
    """Count a request among those that wait for slow work, until it ends or is authenticated.

    A waiting request still holds a connection to the API, so the work's own limits are not enough.
    Read the body first, because a waiting request is never evicted.

    Args:
        group: The tenant that the work is for, or a name for the platform's work that is not a
            valid tenant ID. A group gets at most half of the places, and an address a third.

    Raises:
        ApiError: 429 if the group or the client's address has its share of the places.
    """
    if _PLACE in request:
        request[_PLACE].wait(group)


def leave_anonymous_allowance(request: web.Request) -> None:
    """Stop counting a request, because its credential has been checked."""
    if _PLACE in request:
        request[_PLACE].leave()
