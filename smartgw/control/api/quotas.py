"""Applies rate limits and quotas to DNS queries over HTTP.

A query is charged to all of its budgets atomically. Other requests to these paths cost one unit.
"""

import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from aiohttp import web

from smartgw.base.client_ip import client_ip_key, identity_key
from smartgw.base.clock import SECOND
from smartgw.base.wording import pluralize
from smartgw.control.api.authentication import Operator
from smartgw.control.api.responses import (
    CALLER,
    RATE_LIMIT_HEADERS,
    ApiError,
    ApiRateLimitHeaders,
    Handler,
    rate_limited,
)
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.proxy.limits.budgets import METERED_PATHS, Budget, BudgetBalance, Charged, Refused
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.proxy.limits.window import NEVER
from smartgw.settings.sections.rate_limits import RateLimitsConfig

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
        remaining = max(0, limit - window.used)
        reset = math.ceil(window.reset(now, limit, self._span) / SECOND)
        headers = {
            "X-RateLimit-Limit": str(limit),
            "X-RateLimit-Remaining": str(remaining),
            "X-RateLimit-Reset": str(reset),
            "RateLimit-Policy": f'"service";q={limit};w={math.ceil(self._rates().window)}',
            "RateLimit": f'"service";r={remaining};t={reset}',
        }
        limit_headers = ApiRateLimitHeaders("service", headers)
        if not wait:
            return limit_headers, None
        rate = f"{pluralize(limit, 'request')} in {self._rates().window:g} s"
        message = f"the rate limit per service is {rate}"
        if wait == NEVER:
            return limit_headers, ApiError(
                400, "too_many_queries", f"too many queries in one request ({units}): {message}"
            )
        return limit_headers, rate_limited(message, math.ceil(wait / SECOND))


DAY: Final = 86_400
PATHS: Final = frozenset(path.decode() for path in METERED_PATHS)
CHARGED = web.RequestKey("charged", bool)
"""Whether the request has already been charged or rejected."""
CLIENT = web.RequestKey("client", str)
"""The client's address."""
_CLIENT_HEADER: Final = "X-Smartgw-Client"
_BUDGET_NAMES: Final = ("gateway", "session", "session-day")
_BUDGET_DESCRIPTIONS: Final = (
    "requests from your address",
    "queries in your session",
    "queries per day",
)
_HEADER_PREFIXES: Final = ("X-RateLimit", "X-RateLimit-Identity", "X-RateLimit-Identity-Quota")


class DnsQuota:
    """Charges DNS API callers against their budgets.

    `meter` returns the meter shared with the data path, and `rates` the current settings.
    """

    def __init__(
        self,
        meter: Callable[[], Meter],
        rates: Callable[[], RateLimitsConfig],
        services: ServiceRates,
    ) -> None:
        self._meter = meter
        self._rates = rates
        self._services = services

    async def charge(self, request: web.Request, caller: Caller, units: int) -> None:
        """Charge the caller for `units` DNS queries.

        Raises:
            ApiError: 429 if over the limit, 503 if the counters are unavailable, or 400 if the
                batch is larger than the limit itself.
        """
        if caller.role is Role.SERVICE:
            self._charge_service(request, caller, units)
            return
        budgets = (self._address_budget(request, units), *self._session_budgets(caller, units))
        outcome = await self._meter().charge(budgets)
        if isinstance(outcome, Refused) and outcome.wait is None:
            # This is charged as a single request, like any other invalid request.
            limit = min(budgets[index].limit for index in outcome.which)
            message = f"too many queries in one request ({units}): the limit is {limit}"
            raise ApiError(400, "too_many_queries", message, pointer="/queries")
        request[CHARGED] = True
        if isinstance(outcome, Charged):
            request[RATE_LIMIT_HEADERS] = self._limit_headers(outcome.left)
        elif isinstance(outcome, Refused):
            request[RATE_LIMIT_HEADERS] = self._limit_headers(outcome.left)
            raise _rate_limit_error(budgets, outcome)
        else:
            raise ApiError(
                503,
                "redis_unavailable",
                "your quota cannot be checked right now, so no queries were resolved; try again "
                "shortly",
                headers={"Retry-After": "1"},
            )

    async def charge_one(self, request: web.Request) -> None:
        """Charge one unit for a request that resolves nothing. Raises ApiError with 429."""
        request[CHARGED] = True
        caller = request.get(CALLER)
        if caller is not None and caller.role is Role.SERVICE:
            self._charge_service(request, caller, 1)
            return
        budgets = (self._address_budget(request, 1),)
        # The request returns no data, so a local fallback is acceptable without Redis.
        outcome = await self._meter().charge_with_fallback(budgets)
        if isinstance(outcome, Charged | Refused):
            request[RATE_LIMIT_HEADERS] = self._limit_headers(outcome.left)
        if isinstance(outcome, Refused):
            raise _rate_limit_error(budgets, outcome)

    def middleware(self, *, internal: bool) -> Any:
        """Return the middleware that charges every request to the metered paths.

        On the `internal` listener, the client address is taken from the connection.
        """

        @web.middleware
        async def charge_failed_requests(
            request: web.Request, handler: Handler
        ) -> web.StreamResponse:
            forwarded_client = None if internal else request.headers.get(_CLIENT_HEADER)
            request[CLIENT] = forwarded_client or request.remote or "unix"
            if request.rel_url.raw_path not in PATHS:
                # The data path has already charged one unit for any other spelling of a metered
                # path.
                return await handler(request)
            try:
                return await handler(request)
            except Exception:
                if not request.get(CHARGED):
                    await self.charge_one(request)
                raise

        return charge_failed_requests

    # ---- budgets ----

    def _address_budget(self, request: web.Request, units: int) -> Budget:
        """Return a client address's budget, shared by all the gateway's own hostnames."""
        rates = self._rates()
        # Use the same key as the data path, which passes the client address in a header.
        key = (_BUDGET_NAMES[0], "", client_ip_key(request[CLIENT]))
        return Budget(key, rates.api_requests, rates.window, units)

    def _session_budgets(self, caller: Caller, units: int) -> tuple[Budget, Budget]:
        rates = self._rates()
        session_key = identity_key(caller.issuer, caller.session_id)
        return (
            Budget((_BUDGET_NAMES[1], "", session_key), rates.dns_queries, rates.window, units),
            Budget(
                (_BUDGET_NAMES[2], "", session_key),
                rates.dns_queries_per_day,
                window=None,
                units=units,
            ),
        )

    def _charge_service(self, request: web.Request, caller: Caller, units: int) -> None:
        request[RATE_LIMIT_HEADERS], refused = self._services.charge(caller, units)
        if refused is not None:
            # A batch that exceeds the limit itself is charged as one invalid request.
            request[CHARGED] = refused.status != 400
            raise refused
        request[CHARGED] = True

    def _limit_headers(self, balances: Sequence[BudgetBalance]) -> ApiRateLimitHeaders:
        window = math.ceil(self._rates().window)
        headers: dict[str, str] = {}
        policies, remaining = [], []
        for prefix, name, balance in zip(_HEADER_PREFIXES, _BUDGET_NAMES, balances, strict=False):
            for suffix, number in (
                ("Limit", balance.limit),
                ("Remaining", balance.remaining),
                ("Reset", balance.reset),
            ):
                headers[f"{prefix}-{suffix}"] = str(number)
            seconds = DAY if name == _BUDGET_NAMES[2] else window
            policies.append(f'"{name}";q={balance.limit};w={seconds}')
            remaining.append(f'"{name}";r={balance.remaining};t={balance.reset}')
        headers["RateLimit-Policy"] = ", ".join(policies)
        headers["RateLimit"] = ", ".join(remaining)
        return ApiRateLimitHeaders("session", headers)


def _rate_limit_error(budgets: Sequence[Budget], refused: Refused) -> ApiError:
    limits = ", ".join(
        _BUDGET_DESCRIPTIONS[index]
        + ("" if budgets[index].window is None else f" in {budgets[index].window:g} s")
        + f" ({budgets[index].limit})"
        for index in refused.which
    )
    message = f"rate limit exceeded: {limits}; retry in {refused.wait} s; nothing was charged"
    return ApiError(429, "rate_limited", message, headers={"Retry-After": str(refused.wait)})
