"""Applies rate limits and quotas to DNS queries over HTTP.

A query is charged to all of its budgets atomically. Other requests to these paths cost one unit.
"""

import math
import time
from collections.abc import Callable, Sequence

from aiohttp import web

from smartgw.base.clock import SECOND
from smartgw.base.wording import pluralize
from smartgw.control.api.authentication import Operator
from smartgw.control.api.responses import (
    CALLER,
    RATE_LIMIT_HEADERS,
    ApiError,
    ApiRateLimitHeaders,
    rate_limited,
)
from smartgw.control.workers.query_meter import WorkerMeter
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.proxy.limits.budgets import Budget, Charged, Refused, outcome
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.query_budgets import DESCRIPTIONS, QueryBudgets
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.proxy.limits.window import CHECK_FAILED, NEVER
from smartgw.settings.sections.rate_limits import RateLimitsConfig
from smartgw.transport.limit_headers import LimitHeaders, LimitPolicy

_MAX_SERVICES = 10_000
_MIN_OPERATOR_RATE = 100
"""Requests per second that the local operator always has, so that it can repair a low limit."""


class ServiceRates:
    """Rate limits for each platform service, and for each tenant across all its tokens.

    `rates` returns the current settings.
    """

    def __init__(self, rates: Callable[[], RateLimitsConfig]) -> None:
        self._rates = rates
        self._reset()

    def _reset(self) -> None:
        self._window = self._rates().window
        self._span = Span.of(self._window)
        self._table = WindowTable(self._span, _MAX_SERVICES)
        self._tenants = WindowTable(self._span, _MAX_SERVICES)

    def charge(self, caller: Caller, units: int = 1) -> tuple[ApiRateLimitHeaders, ApiError | None]:
        """Charge a service for one request, or for each DNS query in the request.

        Return the rate limit headers, and the error if the limit is exceeded.
        """
        now = time.monotonic_ns() // 1000
        if self._rates().window != self._window:
            self._reset()
        limit = self._rates().service_requests
        if caller is Operator.caller:
            limit = max(limit, math.ceil(_MIN_OPERATOR_RATE * self._window))
        if (tenants := caller.permissions.tenants) is None:
            window = self._table.find((caller.issuer, caller.subject), now)
        else:
            account = "controller" if caller.permissions.is_controller else "tenants"
            window = self._tenants.find((account, " ".join(sorted(tenants))), now)
        wait = window.charge(now, units, limit, self._span)
        reset = math.ceil(window.reset(now, limit, self._span) / SECOND)
        policy = LimitPolicy("service", limit, math.ceil(self._window))
        limit_headers = ApiRateLimitHeaders("service", LimitHeaders(policy, window.used, reset))
        if not wait:
            return limit_headers, None
        rate = f"{pluralize(limit, 'request')} in {self._rates().window:g} s"
        message = f"the rate limit per service is {rate}"
        if wait == NEVER:
            return limit_headers, ApiError(
                400, "too_many_queries", f"too many queries in one request ({units}): {message}"
            )
        return limit_headers, rate_limited(message, math.ceil(wait / SECOND))


CHARGED = web.RequestKey("charged", bool)
"""Whether the request has already been charged or rejected."""
CLIENT = web.RequestKey("client", str)
"""The client's address."""


class DnsQuota:
    """Charges DNS API callers against their budgets.

    `meter` returns the meter shared with the data path, and `rates` the current settings.
    """

    def __init__(
        self,
        meter: Callable[[], Meter | WorkerMeter],
        rates: Callable[[], RateLimitsConfig],
        services: ServiceRates,
    ) -> None:
        self._meter = meter
        self._rates = rates
        self._services = services
        self._budgets = QueryBudgets(rates())

    async def charge(self, request: web.Request, caller: Caller, units: int) -> None:
        """Charge the caller for `units` DNS queries.

        Raises:
            ApiError: 429 if over the limit, 503 if the counters are unavailable, or 400 if the
                batch is larger than the limit itself.
        """
        if caller.role is Role.SERVICE:
            self._charge_service(request, caller, units)
            return
        terms = self._current_budgets()
        budgets = terms.of_session(request[CLIENT], caller.issuer, caller.session_id, units)
        result = self._meter().charge_raw(budgets)
        wait, results = result if isinstance(result, tuple) else await result
        if wait == CHECK_FAILED:
            request[CHARGED] = True
            raise ApiError(
                503,
                "redis_unavailable",
                "your quota cannot be checked right now, so no queries were resolved; try again "
                "shortly",
                headers={"Retry-After": "1"},
            )
        refused = outcome(budgets, wait, results) if wait else None
        if isinstance(refused, Refused) and refused.wait is None:
            # This is charged as a single request, like any other invalid request.
            limit = min(budgets[index].limit for index in refused.which)
            message = f"too many queries in one request ({units}): the limit is {limit}"
            raise ApiError(400, "too_many_queries", message, pointer="/queries")
        request[CHARGED] = True
        request[RATE_LIMIT_HEADERS] = ApiRateLimitHeaders("session", terms.session_headers(results))
        if isinstance(refused, Refused):
            raise _rate_limit_error(budgets, refused)

    async def charge_failure(self, request: web.Request) -> None:
        """Charge one unit for a failed request, unless it is charged. Raises ApiError with 429."""
        if request.get(CHARGED):
            return
        request[CHARGED] = True
        caller = request.get(CALLER)
        if caller is not None and caller.role is Role.SERVICE:
            self._charge_service(request, caller, 1)
            return
        terms = self._current_budgets()
        budgets = [terms.of_address(request[CLIENT], 1)]
        # The request returns no data, so a local fallback is acceptable without Redis.
        result = await self._meter().charge_with_fallback(budgets)
        if isinstance(result, Charged | Refused):
            [balance] = result.left
            headers = terms.address_headers(balance.limit - balance.remaining, balance.reset)
            request[RATE_LIMIT_HEADERS] = ApiRateLimitHeaders("session", headers)
        if isinstance(result, Refused):
            raise _rate_limit_error(budgets, result)

    def _charge_service(self, request: web.Request, caller: Caller, units: int) -> None:
        request[RATE_LIMIT_HEADERS], refused = self._services.charge(caller, units)
        if refused is not None:
            # A batch that exceeds the limit itself is charged as one invalid request.
            request[CHARGED] = refused.status != 400
            raise refused
        request[CHARGED] = True

    def _current_budgets(self) -> QueryBudgets:
        if (rates := self._rates()) is not self._budgets.rates:
            self._budgets = QueryBudgets(rates)
        return self._budgets


def _rate_limit_error(budgets: Sequence[Budget], refused: Refused) -> ApiError:
    limits = ", ".join(
        DESCRIPTIONS[index]
        + ("" if budgets[index].window is None else f" in {budgets[index].window:g} s")
        + f" ({budgets[index].limit})"
        for index in refused.which
    )
    message = f"rate limit exceeded: {limits}; retry in {refused.wait} s; nothing was charged"
    return ApiError(429, "rate_limited", message, headers={"Retry-After": str(refused.wait)})
