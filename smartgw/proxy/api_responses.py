"""Limits the responses of the gateway's own API that clients are still reading.

Each one holds memory and a connection to the API. The API cannot count them itself, because a
response that fits into the socket's buffer looks finished to it.
"""

from functools import partial
from typing import Final

from smartgw.base.allowance import PLATFORM_ACCOUNT, Allowance, anonymous_limit
from smartgw.base.errors import Reason
from smartgw.base.fair_share import connection_key
from smartgw.base.os import descriptors
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw_hosts.http.heads import ResponseHead

_MAX_PER_TENANT: Final = 32
_SMALL_BYTES: Final = 32 << 10
"""Complete responses up to this size are not counted, because a browser fetches many at once."""


class ApiResponses:
    """Counts unfinished responses by tenant, and those of anonymous callers by address."""

    def __init__(self, handler: ExchangeHandler) -> None:
        self._handler = handler
        self._max_per_address = anonymous_limit()
        self._anonymous = Allowance[Exchange](self._max_per_address)
        self._tenants = Allowance[Exchange](max(1, descriptors.auxiliary_file_limit() // 4))

    def admit(self, exchange: Exchange, head: ResponseHead, done: bool) -> Reason | None:
        """Count a response, or return the reason to reject it. `done`: its body is complete."""
        holder = head.captured.get(headers.ACCOUNT, b"").decode()
        if holder == PLATFORM_ACCOUNT or (done and head.length <= _SMALL_BYTES):
            return None
        allowance, limit = self._tenants, _MAX_PER_TENANT
        if not holder:
            holder = connection_key(exchange.client)
            allowance, limit = self._anonymous, self._max_per_address
        # A write has already taken effect, and the tenant's own quota limits its event streams.
        is_download = exchange.request.method == b"GET" and head.length > 0
        if is_download and allowance.usage(holder) >= limit:
            exchange.retry_after = 1
            exchange.detail = f"you have {limit} unfinished API responses; read or close them first"
            return Reason.RATE_LIMITED
        evicted = allowance.add(exchange, holder)
        if evicted is not None and evicted.ended:
            evicted.downstream.reset()
        elif evicted is not None:
            self._handler.fail(evicted, Reason.CLIENT_STALLED)
        return None

    def release(self, exchange: Exchange) -> None:
        """Stop counting an ended exchange once its response has been sent."""
        if exchange in self._anonymous or exchange in self._tenants:
            exchange.downstream.when_flushed(partial(self._discard, exchange))

    def _discard(self, exchange: Exchange) -> None:
        self._anonymous.discard(exchange)
        self._tenants.discard(exchange)
