"""Sends NATS requests and matches their replies.

A request ends with its timeout or with its connection.
"""

import asyncio
import re
import secrets

from smartgw_hosts.bus.client import Bus, BusAway
from smartgw_hosts.bus.queue import Delivery

WAITING = 10_000
"""Questions under way at once."""
_NO_RESPONDERS = re.compile(rb"NATS/1\.0 503\b")


class AnswerLost(BusAway):
    """The request was sent, but there was no response. It may have been processed."""


class Nobody(BusAway):
    """The subject has no subscriber, so nothing was processed."""


class BusRequests:
    """Sends requests over `bus`. Create it before `bus.start()`.

    `inbox` is a subject of this gateway. Its NATS user must be allowed to subscribe to `<inbox>.>`.
    """

    def __init__(self, bus: Bus, inbox: str) -> None:
        self._bus = bus
        # Another process of the same name must not take our answers for its own.
        self._prefix = f"{inbox}.{secrets.token_hex(8)}."
        self._waiting: dict[str, asyncio.Future[Delivery]] = {}
        self._count = 0
        bus.follow(f"{self._prefix}*", self._answered, WAITING)

    async def ask(
        self, subject: str, payload: bytes = b"", *, headers: bytes = b"", timeout: float = 2.0
    ) -> Delivery:
        """Send a request and return the response.

        Raises AnswerLost, Nobody, or BusAway if the request was not sent.
        """
        if len(self._waiting) >= WAITING:
            raise BusAway("too many questions wait for an answer")
        self._count += 1
        reply = f"{self._prefix}{self._count}"
        answered = asyncio.get_running_loop().create_future()
        self._waiting[reply] = answered
        try:
            if not self._bus.publish(subject, payload, reply=reply, headers=headers):
                raise BusAway("no connection to the bus")
            async with asyncio.timeout(timeout):
                delivery: Delivery = await answered
        except TimeoutError:
            raise AnswerLost(f"no answer within {timeout:g} s") from None
        finally:
            del self._waiting[reply]
        if _NO_RESPONDERS.match(delivery.headers):
            raise Nobody("nobody answers there")
        return delivery

    def lost(self) -> None:
        """Fail all requests, because the connection has ended."""
        for answered in self._waiting.values():
            if not answered.done():
                answered.set_exception(AnswerLost("the connection to the bus was lost"))

    def _answered(self, delivery: Delivery) -> None:
        answered = self._waiting.get(delivery.subject)
        if answered is not None and not answered.done():
            answered.set_result(delivery)
