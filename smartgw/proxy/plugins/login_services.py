"""Sends the auth requests of the `forward_auth` plugin over the gateway's upstream connections.

An auth request is an exchange of its own. It has the same pools, queues and parser as a request to
an upstream URL, but `LoginServices` receives its response instead of the proxy.
"""

import errno
import logging
import os
from dataclasses import replace
from typing import Final, cast

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.fair_share import FairShare
from smartgw.proxy.plugins.forward_auth import AuthRequest, ServiceFailure
from smartgw.proxy.plugins.plugin import ResultCallback
from smartgw.routing.rules.egress import Networks
from smartgw.routing.rules.routed import PluginAnswer
from smartgw.transport.exchange import SAFE_METHODS, Exchange, UpstreamStream, placeholder_request
from smartgw.transport.exchange_handler import ResponseHandler
from smartgw.transport.timeouts import NEVER
from smartgw.transport.upstream.dialer import DNS_FAILURE, TLS_FAILURE, UNTRUSTED_CERTIFICATE
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw.transport.upstream.pool import ExchangePool, PoolEndpoint
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts.cache import KIB
from smartgw_hosts.http.heads import PASS, HeaderClassifier, HeadLimits, RequestHead, ResponseHead
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_TIMEOUT_SECONDS = 5.0
_CONNECT_SECONDS: Final = 4.0
"""A service has no alternative to move on to, so TCP gets the time to repeat a lost packet."""
_MAX_BODY: Final = 1 << 20
_MAX_IN_FLIGHT = 2_000
"""Maximum auth requests in flight across all apps."""
_MAX_CONNECTIONS = 50
"""Maximum connections per tenant and service."""

type _Service = tuple[bool, str, int, Networks | None, str]
"""`(tls, host, port, allowed networks, tenant)`."""
_CLOSED: Final = "closed the connection before its response was complete"
_INVALID: Final = "sent an invalid HTTP response"
_LOG_INTERVAL_SECONDS: Final = 10.0
_log = RateLimitedLogger(_LOG_INTERVAL_SECONDS, logging.getLogger(__name__))


class _AuthExchange(Exchange):
    """An auth request, made on behalf of the client's request `parent`.

    Attributes:
        deadline: monotonic time by which the whole response must have arrived.
        answer: the response head, once it has arrived.
        body: the response body so far.
        is_retry: the request has already been sent once.
    """

    def __init__(
        self,
        services: LoginServices,
        parent: Exchange,
        auth_request: AuthRequest,
        callback: ResultCallback,
        head: RequestHead,
        now: float,
    ) -> None:
        super().__init__(parent.downstream, head, now, _TIMEOUT_SECONDS)
        self.services = services
        self.parent = parent
        self.auth_request = auth_request
        self.callback = callback
        self.deadline = self.response_deadline
        self.answer: ResponseHead | None = None
        self.body = bytearray()
        self.is_retry = False
        self.client = parent.client
        self.tenant = parent.tenant
        self.target = parent.vhost
        self.request_id = parent.request_id
        self.routed = parent.routed  # makes the connection check for credentials such as NTLM
        self.end_request()

    def identity_lines(self, request: RequestHead) -> list[bytes]:
        return []  # the plugin has chosen all headers

    def pause_request(self) -> None:
        """Do nothing, because the client's body is not sent."""

    def resume_request(self) -> None:
        """Do nothing, like `pause_request`."""

    def expire(self, now: float) -> None:
        self.services.fail(self, f"did not respond within {self.timeout:g} s")

    def cancel(self) -> None:
        self.services.release(self)


class _ServicePool(ExchangePool):
    """One tenant's connections to one service. It exists only while it is in use."""

    def __init__(self, services: LoginServices, pools: Pools, auth_request: AuthRequest) -> None:
        super().__init__(pools)
        self._services = services
        # The pool outlives the request, so it must not keep the request's headers.
        self._url = auth_request.url
        self._networks = auth_request.networks
        self._tenant = auth_request.tenant
        self._failure = Verdict(Proof.UNREACHABLE)
        self.key: _Service = _service_key(auth_request)
        self.endpoints.append(PoolEndpoint(self))

    @property
    def limit(self) -> int:
        return _MAX_CONNECTIONS

    @property
    def exempts_streams(self) -> bool:
        return False

    @property
    def watches_progress(self) -> bool:
        return False

    async def connect(self, endpoint: PoolEndpoint, prove: bool) -> UpstreamConnection:
        connection = await self.pools.dialer.dial_url(
            self._url,
            None,
            self._networks,
            self._tenant,
            allow_cluster_ips=True,
            min_timeout=_CONNECT_SECONDS,
        )
        connection.handler = self._services
        connection.names = self._services.names
        return connection

    def adopt(self, endpoint: PoolEndpoint, connection: UpstreamConnection) -> None:
        endpoint.adopt(connection, self.pools.idle)

    def opened(
        self, endpoint: PoolEndpoint, connection: UpstreamConnection | None, verdict: Verdict
    ) -> bool:
        self._failure = verdict
        failed = super().opened(endpoint, connection, verdict)
        self._services.forget_if_unused(self)
        return failed

    def start(self, exchange: Exchange, connection: UpstreamConnection) -> None:
        exchange.upstream = connection
        connection.send_request(exchange, exchange.request, None)

    def give_up(self, exchange: Exchange, reason: Reason) -> None:
        if reason is Reason.OVERLOADED:
            cause, detail = "is unreachable", "the gateway cannot open any more connections"
        else:
            cause = _connect_failure(self._failure, is_tenant=self._networks is not None)
            detail = self._failure.detail
        # This may run inside `submit`, before the plugin has begun to wait.
        self.pools.loop.call_soon(
            self._services.fail, cast("_AuthExchange", exchange), cause, detail
        )

    def done(self, exchange: Exchange) -> None:
        super().done(exchange)
        self._services.forget_if_unused(self)

    def lost(self) -> None:
        super().lost()
        self._services.forget_if_unused(self)

    # A service has no alternative and a short timeout, so it needs no health checks or evictions.

    def mark_suspect(self, endpoint: PoolEndpoint, error: str) -> None:
        return

    def all_suspect(self) -> bool:
        return True

    def unanswered(
        self, endpoint: PoolEndpoint, connection: UpstreamConnection, now: float
    ) -> float:
        return NEVER

    def reached_limit(self) -> CapacityLimit | None:
        return None


class LoginServices(ResponseHandler):
    """The connections to login services, and the auth requests in progress."""

    def __init__(self, pools: Pools) -> None:
        self.counters = pools.handler.counters
        self.flush_queue = pools.handler.flush_queue
        self.names = HeaderClassifier(lambda name: PASS, 64 * KIB, volatile=(b"Set-Cookie",))
        self._pools = pools
        self._by_service: dict[_Service, _ServicePool] = {}
        self._in_flight = FairShare()
        self._requests: set[_AuthExchange] = set()

    def submit(
        self, exchange: Exchange, auth_request: AuthRequest, callback: ResultCallback
    ) -> object:
        """Start an auth request, whose result is passed to `callback` unless `exchange` ends.

        Returns None, or a failure if too many requests are in flight.
        """
        assert exchange.vhost is not None
        assert exchange.routed is not None
        app = exchange.vhost.app_id
        if not self._in_flight.allows(_MAX_IN_FLIGHT, exchange.tenant, app):
            failure = ServiceFailure("has too many requests waiting")
            _report(app, auth_request, failure)
            return failure
        pools = self._pools
        head = _request_head(auth_request, pools.dialer.tenant_via)
        auth = _AuthExchange(self, exchange, auth_request, callback, head, pools.loop.time())
        pool = self._by_service.get(_service_key(auth_request))
        if pool is None:
            pool = _ServicePool(self, pools, auth_request)
            self._by_service[pool.key] = pool
        auth.pool = pool
        pool.outstanding += 1
        self._in_flight.add(exchange.tenant, app)
        self._requests.add(auth)
        pools.checker.add(auth)
        exchange.routed.cancel_io = auth.cancel
        _send(auth)
        return None

    def stop(self) -> None:
        """Cancel all auth requests and close all connections."""
        for auth in list(self._requests):
            self.release(auth)
        for pool in self._by_service.values():
            pool.endpoints[0].retired = True
            pool.endpoints[0].close_idle()

    def release(self, auth: _AuthExchange) -> None:
        """End an auth request without a result. Further calls do nothing."""
        if auth.ended:
            return
        auth.end()
        assert auth.pool is not None
        assert auth.routed is not None
        auth.routed.cancel_io = None
        self._requests.discard(auth)
        self._pools.checker.discard(auth)
        self._in_flight.remove(auth.tenant, auth.app_id)
        _abort_connection(auth)
        auth.pool.done(auth)

    def fail(self, auth: _AuthExchange, cause: str, log_detail: str = "") -> None:
        """End an auth request with a failure, unless it has ended."""
        if not auth.ended:
            failure = ServiceFailure(cause)
            _report(auth.app_id, auth.auth_request, failure, log_detail)
            self._finish(auth, failure)

    def forget_if_unused(self, pool: _ServicePool) -> None:
        """Remove a pool that has neither a request nor a connection."""
        if not pool.outstanding and not pool.is_open() and self._by_service.get(pool.key) is pool:
            del self._by_service[pool.key]
            self._pools.with_idle.pop(pool.endpoints[0], None)

    def _finish(self, auth: _AuthExchange, result: object) -> None:
        if not auth.ended:
            self.release(auth)
            auth.callback(auth.parent, result)

    # ---- called by upstream connections ----

    def interim(self, exchange: Exchange, head: ResponseHead) -> None:
        """Ignore a 1xx response."""

    def switch(self, exchange: Exchange, head: ResponseHead, stream: UpstreamStream) -> None:
        self.fail(cast("_AuthExchange", exchange), _INVALID)

    def reply(self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool) -> None:
        cast("_AuthExchange", exchange).answer = head
        if payload:
            self.reply_body(exchange, payload)
        if done:
            self.reply_end(exchange, [])

    def reply_body(self, exchange: Exchange, payload: bytes) -> None:
        auth = cast("_AuthExchange", exchange)
        if len(auth.body) + len(payload) > _MAX_BODY:
            self.fail(auth, f"sent a body of more than {_MAX_BODY} bytes")
        else:
            auth.body.extend(payload)

    def reply_end(
        self,
        exchange: Exchange,
        trailers: list[bytes],
        nominated: frozenset[bytes] = frozenset(),
    ) -> None:
        auth = cast("_AuthExchange", exchange)
        head = auth.answer
        assert head is not None
        self._finish(auth, PluginAnswer(head.status, tuple(head.lines), bytes(auth.body)))

    def retry_unprocessed(self, exchange: Exchange) -> None:
        self._retry(cast("_AuthExchange", exchange))

    def upstream_failed(self, exchange: Exchange, reason: Reason, detail: str) -> None:
        auth = cast("_AuthExchange", exchange)
        if reason is Reason.UPSTREAM_MALFORMED:
            self.fail(auth, _parse_failure(detail, self._pools.dialer.bounds))
        elif auth.answer is None and auth.request.method in SAFE_METHODS:
            self._retry(auth)
        else:
            self.fail(auth, _CLOSED)

    def crashed(self, exchange: Exchange, error: Exception) -> None:
        auth = cast("_AuthExchange", exchange)
        self.release(auth)
        self._pools.handler.crashed(auth.parent, error)

    def _retry(self, auth: _AuthExchange) -> None:
        """Send a request once more, because a service may close an idle connection at any time."""
        if auth.is_retry:
            self.fail(auth, _CLOSED)
        else:
            auth.is_retry = True
            _abort_connection(auth)
            _send(auth)


def _request_head(auth_request: AuthRequest, tenant_via: bytes) -> RequestHead:
    head = placeholder_request()
    head.method = auth_request.method
    head.target = auth_request.url.path.encode()
    head.lines = list(auth_request.lines)
    if auth_request.networks is not None:
        head.lines.append(tenant_via)
    if head.method == b"POST":
        head.lines.append(b"Content-Length: 0")
    return head


def _send(auth: _AuthExchange) -> None:
    """Send a request on an idle connection, or queue it for the next one."""
    pool = cast("_ServicePool", auth.pool)
    stream = pool.acquire(auth)
    if stream is not None:
        pool.start(auth, cast("UpstreamConnection", stream))


def _abort_connection(auth: _AuthExchange) -> None:
    upstream = auth.upstream
    if upstream is not None:
        auth.upstream = None
        upstream.reset()


def _connect_failure(verdict: Verdict, *, is_tenant: bool) -> str:
    """Return what clients are told about a failed connection attempt."""
    if verdict.detail.startswith(UNTRUSTED_CERTIFICATE):
        return "has a certificate that is not trusted"
    if verdict.detail.startswith(TLS_FAILURE):
        return "failed the TLS handshake"
    if verdict.reason is Proof.ADDRESS_REFUSED or verdict.detail.startswith(DNS_FAILURE):
        # Use the same message for both cases, so that a tenant cannot discover which internal names
        # exist.
        hint = "" if is_tenant else " (check its URL and host_networks)"
        return f"has no address that the gateway may connect to{hint}"
    if verdict.reason is Proof.NO_KEEPALIVE:
        return _CLOSED
    if verdict.detail == os.strerror(errno.ECONNREFUSED):
        return "refused the connection"
    return "is unreachable"


def _parse_failure(detail: str, bounds: HeadLimits) -> str:
    """Return what clients are told about an invalid response. `detail` may quote the response."""
    if detail == f"a header line is longer than {bounds.field_line} bytes":
        return f"sent a header over {bounds.field_line} bytes (limits.header_line_bytes)"
    if detail in (f"more than {bounds.fields} headers", "the response has too many headers"):
        return f"sent more than {bounds.fields} headers (limits.headers)"
    if detail.startswith(("the head is longer than", "the response headers are too large")):
        return f"sent more than {bounds.head} bytes of headers (limits.header_bytes)"
    return _INVALID


def _report(
    app: str, auth_request: AuthRequest, failure: ServiceFailure, log_detail: str = ""
) -> None:
    """Log a failure. The URL's path and query are left out, because they may contain a secret."""
    origin = replace(auth_request.url, path="")
    text = f"forward_auth of app {app}: the login service {origin} {failure.cause}"
    _log(logging.WARNING, f"{app} {failure.cause}", f"{text}: {log_detail}" if log_detail else text)


def _service_key(auth_request: AuthRequest) -> _Service:
    url = auth_request.url
    return url.https, url.host, url.port, auth_request.networks, auth_request.tenant
