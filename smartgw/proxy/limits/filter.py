"""Applies rate limits to a request.

A window belongs to an app, to unknown hostnames, or to the gateway's own hostnames. The filter
works out the caller's window, asks the `Counter` that the `CounterSelector` chooses, and turns the
outcome into headers or a rejection.
"""

import math
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from smartgw.base.client_ip import client_ip_key
from smartgw.base.clock import SECOND
from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.base.wording import pluralize
from smartgw.proxy.limits.counter import (
    API_CHARGED_WINDOW,
    APP,
    CORS_WINDOW,
    CREDENTIAL_WINDOW,
    GATEWAY_WINDOW,
    UNKNOWN,
    Charge,
    CounterOutcome,
    LocalCounter,
    monotonic_us,
)
from smartgw.proxy.limits.redis_counter import RedisCounter
from smartgw.proxy.limits.selector import CounterSelector
from smartgw.proxy.limits.span import Span
from smartgw.routing.snapshot import VirtualHost
from smartgw.transport.exchange import SAFE_METHODS, Exchange
from smartgw.transport.exchange_handler import ExchangeHandler, FilterAction
from smartgw.transport.headers import CALLER, ORIGIN, first_value
from smartgw.transport.limit_headers import LimitHeaders, LimitPolicy
from smartgw_hosts.http.heads import ResponseHead

if TYPE_CHECKING:
    from smartgw.settings.gateway import Settings

# These caches are only optimizations, so they are simply cleared when full.
_MAX_POLICIES: Final = 1_024

_MAX_ACCEPTED_JWTS: Final = 10_000
_CORS_LIMIT_FACTOR: Final = 2
"""Allows a preflight for each request within the limit, and as many again for rejections."""

RATE_LIMIT_EXEMPT_REASONS = frozenset(
    (
        Reason.NOT_READY,
        Reason.NO_UPSTREAM,
        *(reason for reason, answer in ERROR_SPECS.items() if answer.close),
    )
)
"""Errors that take precedence over rate limiting. A malformed request gets its own error, and a
hostname that has not loaded yet must not appear unknown.
"""


class Limits:
    """Applies rate limits. A request may have to wait for its counter.

    Attributes:
        selector: owns the counters.
        meter: charges several budgets atomically.
        api_tokens: the ID of each API token, by the hex SHA-256 of its secret.
        _accepted_jwts: the hex SHA-256 of the JWTs that the API has accepted from services, with
            the most recently used one last.
    """

    def __init__(self, settings: Settings, handler: ExchangeHandler) -> None:
        """`handler` resumes requests that waited."""
        rates = settings.rate_limits
        self._handler = handler
        self._counters = handler.counters
        self._seconds = math.ceil(rates.window)
        self.selector = CounterSelector(
            LocalCounter(Span.of(rates.window), rates.max_callers),
            handler.counters,
            self._resume,
            handler.crashed,
            has_several_workers=settings.processes.workers > 1,
        )
        self.meter = self.selector.meter
        self.api_tokens: dict[str, str] = {}
        self._accepted_jwts: dict[str, None] = {}
        self._policies: dict[tuple[str, int], LimitPolicy] = {}
        self._unknown_limit = self._gateway_limit = self._app_limit = self._credential_limit = 0

    def configure(self, settings: Settings) -> None:
        """Apply new limits, keeping the existing counts unless the window changes."""
        rates = settings.rate_limits
        if Span.of(rates.window).length != self.selector.local.span.length:
            self.selector.set_window(rates.window)
            self._seconds = math.ceil(rates.window)
            self._policies.clear()
        self._app_limit = rates.requests
        self._unknown_limit = rates.unknown_hostname_requests
        self._gateway_limit = rates.api_requests
        self._credential_limit = rates.service_requests

    # ---- filter interface ----

    def charge(self, exchange: Exchange, units: int = 1) -> Reason | FilterAction | None:
        """Charge a request to its window.

        With `units=0` the request is free, but its response still reports the remaining quota.

        Returns:
            None to continue, RATE_LIMITED, or WAIT if `ExchangeHandler.resume` will be called
            later.
        """
        charge = self._charge_for(exchange.vhost, exchange.client)
        return self._count(exchange, charge, units) if charge.limit else None

    def precheck(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Check the limit without charging it, because the API charges these requests itself.

        The request is rejected if the quota is used up, so that a flood does not reach the API. The
        return value is the same as for `charge`.
        """
        if exchange.request.method == b"OPTIONS":
            # The API does not charge preflights, so only a limited number of them can be free.
            if not self._admit_for_cors(exchange):
                return self.charge(exchange)
            exchange.limits = self.headers_for(exchange)
            return None
        limit = self._charge_for(exchange.vhost, exchange.client).limit
        charge = Charge(API_CHARGED_WINDOW, "", client_ip_key(exchange.client), limit)
        return self._count(exchange, charge, 0)

    def charge_unenforced(self, exchange: Exchange) -> None:
        """Charge a request that gets the same response whether or not it is over the limit."""
        charge = self._charge_for(exchange.vhost, exchange.client)
        if charge.limit:
            charge.store_tenant = exchange.tenant
            now = monotonic_us()
            self.selector.select(charge, now).record(charge, now)
            exchange.limits = self._local_headers(charge)

    def headers_for(self, exchange: Exchange) -> LimitHeaders:
        """Return rate limit headers for an uncharged request, from local counts."""
        return self._local_headers(self._charge_for(exchange.vhost, exchange.client))

    def headers_for_client(self, client: str) -> LimitHeaders:
        """Return rate limit headers for a client that has not sent a valid request."""
        return self._local_headers(self._charge_for(None, client))

    def handle_api_response(self, exchange: Exchange, head: ResponseHead) -> Reason | None:
        """Apply the rate limit after the gateway's API has responded.

        The API reports the type of the caller. A service has its own API window, so the unit
        charged to its address is refunded. Other callers are rejected if their window was full,
        because credentials alone do not lift the limit. An accepted preflight is never rejected,
        because the browser would then hide the 429 from the page.
        """
        caller = head.captured.get(CALLER)
        is_accepted_preflight = exchange.request.method == b"OPTIONS" and head.status == 204
        if caller == b"service" or head.status == 401:
            self._record_verdict(exchange, is_accepted=caller == b"service")
        if caller == b"service":
            if exchange.charged:
                charge = self._charge_for(exchange.vhost, exchange.client)
                self.selector.exact.refund(charge, exchange.charged)
        elif exchange.retry_after and not is_accepted_preflight:
            self._counters.rate_limited_requests[GATEWAY_WINDOW.name] += 1
            return Reason.RATE_LIMITED
        if caller is not None:
            # The API sets its own rate limit headers for the windows that it charged.
            exchange.limits = None
        return None

    def peek(self, vhost: VirtualHost | None, client: str) -> tuple[int, int, float]:
        """Return a caller's limit, usage and seconds until reset, without charging."""
        charge = self._charge_for(vhost, client)
        used, reset = self._local_usage(charge)
        return charge.limit, used, reset / SECOND

    async def peek_cluster(self, vhost: VirtualHost | None, client: str) -> tuple[int, int, float]:
        """Like `peek`, but include the requests to other gateways if Redis is available."""
        limit, used, seconds = self.peek(vhost, client)
        exact = self.selector.exact
        if limit and isinstance(exact, RedisCounter):
            used_in_cluster, reset = await exact.read(self._charge_for(vhost, client))
            if used_in_cluster > used:
                return limit, used_in_cluster, reset / SECOND
        return limit, used, seconds

    def detail(self, vhost: VirtualHost | None, client: str, wait: int) -> str:
        """Return the text of a 429 response. The next request is allowed in `wait` seconds."""
        return self._describe_limit(self._charge_for(vhost, client), wait)

    # ---- counting a request ----

    def _count(
        self, exchange: Exchange, charge: Charge, units: int
    ) -> Reason | FilterAction | None:
        charge.exchange = exchange
        charge.store_tenant = exchange.tenant
        charge.units = units
        now = monotonic_us()
        outcome = self.selector.select(charge, now).charge(charge, now)
        return self._apply(exchange, charge, outcome)

    def _resume(self, charge: Charge, outcome: CounterOutcome) -> None:
        exchange = charge.exchange
        assert exchange is not None
        result = self._apply(exchange, charge, outcome)
        if not isinstance(result, FilterAction) and not exchange.stopped:
            self._handler.resume(exchange, result)

    def _apply(
        self, exchange: Exchange, charge: Charge, outcome: CounterOutcome
    ) -> Reason | FilterAction | None:
        if outcome is CounterOutcome.PENDING:
            return FilterAction.WAIT
        exchange.limits = self._build_headers(charge, charge.used, charge.reset)
        exchange.charged = charge.charged_at
        return None if outcome is CounterOutcome.ADMITTED else self._reject(exchange, charge)

    def _reject(self, exchange: Exchange, charge: Charge) -> Reason | None:
        """Reject a request that does not fit in its window.

        Some requests to the gateway's own hostnames continue, because their response depends on
        the API (see `handle_api_response`).
        """
        # A negative wait means that the limit is 0.
        wait = self.selector.local.span.length if charge.wait < 0 else charge.wait
        exchange.retry_after = -(-wait // SECOND)
        exchange.detail = self._describe_limit(charge, exchange.retry_after)
        if charge.kind is GATEWAY_WINDOW and self._may_reach_api(
            exchange, api_enforces_limit=False
        ):
            return None
        if charge.kind is API_CHARGED_WINDOW and self._may_reach_api(
            exchange, api_enforces_limit=True
        ):
            # Let the API reject it, so that the response covers every exhausted budget.
            exchange.retry_after = 0
            return None
        self._counters.rate_limited_requests[charge.kind.name] += 1
        return Reason.RATE_LIMITED

    def _may_reach_api(self, exchange: Exchange, *, api_enforces_limit: bool) -> bool:
        """Return whether a request that is over its limit is passed to the API anyway.

        Only the API knows whether credentials belong to a service, and whether a page on another
        origin may read the rejection. Credential checks are rate limited, because each one can cost
        a signature verification. Each API token, and each JWT that the API has accepted before, has
        its own limit, so that others at the same address cannot lock it out.
        """
        request = exchange.request
        digest = _credential_digest(exchange)
        if digest is None:
            changes_nothing = api_enforces_limit or request.method in SAFE_METHODS
            return ORIGIN in request.captured and changes_nothing and self._admit_for_cors(exchange)
        if digest in self._accepted_jwts:
            caller = digest
        else:
            caller = self.api_tokens.get(digest) or client_ip_key(exchange.client)
        charge = Charge(CREDENTIAL_WINDOW, "", caller, self._credential_limit)
        return self.selector.local.charge(charge, monotonic_us()) is CounterOutcome.ADMITTED

    def _record_verdict(self, exchange: Exchange, *, is_accepted: bool) -> None:
        """Remember a JWT that the API has accepted, or forget one that it has rejected."""
        digest = _credential_digest(exchange)
        if digest is None or digest in self.api_tokens:
            return
        self._accepted_jwts.pop(digest, None)
        if is_accepted:
            self._accepted_jwts[digest] = None
            if len(self._accepted_jwts) > _MAX_ACCEPTED_JWTS:
                del self._accepted_jwts[next(iter(self._accepted_jwts))]

    def _admit_for_cors(self, exchange: Exchange) -> bool:
        """Count a request that reaches the API only because of CORS. Return whether it may.

        These have their own window, so that they cannot use up a service's credential checks.
        """
        limit = _CORS_LIMIT_FACTOR * self._gateway_limit
        charge = Charge(CORS_WINDOW, "", client_ip_key(exchange.client), limit)
        return self.selector.local.charge(charge, monotonic_us()) is CounterOutcome.ADMITTED

    # ---- windows and headers ----

    def _charge_for(self, vhost: VirtualHost | None, client: str) -> Charge:
        caller = client_ip_key(client)
        if vhost is None:
            return Charge(UNKNOWN, "", caller, self._unknown_limit)
        if not vhost.app_id:
            return Charge(GATEWAY_WINDOW, "", caller, self._gateway_limit)
        limit = vhost.config.limit
        if limit is None:
            limit = self._app_limit
        return Charge(APP, vhost.app_id, caller, limit, vhost.tenant)

    def _local_usage(self, charge: Charge) -> tuple[int, int]:
        now = monotonic_us()
        return self.selector.select(charge, now).peek(charge, now)

    def _local_headers(self, charge: Charge) -> LimitHeaders:
        used, reset = self._local_usage(charge)
        return self._build_headers(charge, used, reset)

    def _describe_limit(self, charge: Charge, wait: int) -> str:
        return (
            f"the rate limit for {charge.kind.description} is "
            f"{pluralize(charge.limit, 'request')} in "
            f"{self._seconds} s; retry in {wait} s"
        )

    def _build_headers(self, charge: Charge, used: int, reset: int) -> LimitHeaders:
        """Return the rate limit headers. `reset` is microseconds until the quota increases."""
        key = charge.kind.name, charge.limit
        policy = self._policies.get(key)
        if policy is None:
            if len(self._policies) >= _MAX_POLICIES:
                self._policies.clear()
            policy = self._policies[key] = LimitPolicy(*key, self._seconds)
        seconds = -(-reset // SECOND)
        # Clamp the value from Redis to the window length.
        if not 0 <= seconds <= self._seconds:
            seconds = self._seconds
        return LimitHeaders(policy, used, seconds)


def _credential_digest(exchange: Exchange) -> str | None:
    """Return the hex SHA-256 of the credential in the Authorization header, if there is one."""
    authorization = first_value(exchange.request.lines, b"authorization")
    if authorization is None:
        return None
    return sha256(authorization.partition(b" ")[2]).hexdigest()
