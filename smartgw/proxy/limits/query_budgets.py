"""The budgets that DNS queries over HTTP are charged to, and the headers that report them."""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from smartgw.base.client_ip import client_ip_key, identity_key
from smartgw.base.clock import SECOND
from smartgw.proxy.limits.budgets import Budget
from smartgw.transport.limit_headers import LimitHeaders, LimitPolicy

if TYPE_CHECKING:
    from smartgw.settings.sections.rate_limits import RateLimitsConfig

DESCRIPTIONS: Final = ("requests from your address", "queries in your session", "queries per day")
"""What each budget of `QueryBudgets.of_session` counts."""
_DAY: Final = 86_400


class QueryBudgets:
    """The budgets under one version of the settings."""

    def __init__(self, rates: RateLimitsConfig) -> None:
        self.rates = rates
        self._window = rates.window
        seconds = math.ceil(rates.window)
        self._address = LimitPolicy("gateway", rates.api_requests, seconds)
        self._session = LimitPolicy("session", rates.dns_queries, seconds, b"X-RateLimit-Identity")
        self._day = LimitPolicy(
            "session-day", rates.dns_queries_per_day, _DAY, b"X-RateLimit-Identity-Quota"
        )

    def of_address(self, client: str, units: int) -> Budget:
        """Return a client address's budget, shared by all the gateway's own hostnames."""
        # Use the same key as the data path, which passes the client address in a header.
        return _budget(self._address, client_ip_key(client), self._window, units)

    def of_session(self, client: str, issuer: str, session_id: str, units: int) -> list[Budget]:
        """Return the address's budget, followed by the session's window and daily quota."""
        session = identity_key(issuer, session_id)
        return [
            self.of_address(client, units),
            _budget(self._session, session, self._window, units),
            _budget(self._day, session, None, units),
        ]

    def address_headers(self, used: int, seconds: int) -> LimitHeaders:
        """Return the headers for an address whose usage decreases in `seconds`."""
        return LimitHeaders(self._address, used, seconds)

    def session_headers(self, results: Sequence[int]) -> LimitHeaders:
        """Return the headers for the raw results of a charge to `of_session`."""
        headers = self.address_headers(results[0], -(-results[1] // SECOND))
        headers.budgets = [self._session, self._day]
        headers.results = results[2:]
        return headers


def _budget(policy: LimitPolicy, holder: str, window: float | None, units: int) -> Budget:
    return Budget((policy.name, "", holder), policy.limit, window, units)
