"""The HTTP client that calls login services for the `forward_auth` plugin."""

import asyncio
import errno
import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import aiohttp

from smartgw.base.fair_share import FairShare
from smartgw.base.http_client import new_session, read_body
from smartgw.proxy.plugins.forward_auth import AuthRequest, ServiceFailure
from smartgw.proxy.plugins.plugin import ResultCallback
from smartgw.routing.rules.egress import Networks
from smartgw.routing.rules.routed import PluginAnswer
from smartgw.transport.exchange import Exchange
from smartgw.transport.upstream.dialer import Dialer, url_owner
from smartgw_hosts.http.connection_auth import authenticates_connection
from smartgw_hosts.http.syntax import LINE_BYTES, HeadLimits
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import spawn

_TIMEOUT_SECONDS: Final = 5.0
_STATUSES: Final = range(200, 600)
_MAX_BODY: Final = 1 << 20
_MAX_IN_FLIGHT: Final = 2_000
"""Maximum auth requests in flight across all apps."""
_MAX_SERVICES: Final = 64
"""Maximum idle services whose connections are kept open."""
_MAX_CONNECTIONS: Final = 50
"""Maximum connections per tenant and service."""

_Service = tuple[bool, str, int, Networks | None, str, bool]
"""`(tls, host, port, allowed networks, tenant, single-use connections)`."""
_DEFAULT_BOUNDS: Final = HeadLimits()
_LOG_INTERVAL_SECONDS: Final = 10.0
_log = RateLimitedLogger(_LOG_INTERVAL_SECONDS, logging.getLogger(__name__))


class _ForbiddenAddress(OSError):
    """The service's address is one that rules may not reach."""


class LoginServices:
    """The connections to login services."""

    def __init__(self, dialer: Dialer) -> None:
        """`dialer` decides which addresses may be connected to."""
        self._dialer = dialer
        self._in_flight = FairShare()
        self._tasks: set[asyncio.Task[None]] = set()
        self._sessions: dict[_Service, aiohttp.ClientSession] = {}
        self._busy: Counter[_Service] = Counter()

    def submit(
        self,
        exchange: Exchange,
        auth_request: AuthRequest,
        callback: ResultCallback,
        bounds: HeadLimits = _DEFAULT_BOUNDS,
    ) -> object:
        """Start an auth request, whose result is passed to `callback`.

        Returns None, or a failure if too many requests are in flight. `bounds` limits the service's
        response head.
        """
        assert exchange.vhost is not None
        app = exchange.vhost.app_id
        if not self._in_flight.allows(_MAX_IN_FLIGHT, exchange.tenant, app):
            failure = ServiceFailure("has too many requests waiting")
            _report(app, auth_request, failure)
            return failure
        self._in_flight.add(exchange.tenant, app)
        spawn(self._tasks, self._run(exchange, auth_request, callback, app, bounds), name="login")
        return None

    async def stop(self) -> None:
        """Cancel all auth requests and close all connections."""
        for task in self._tasks:
            task.cancel()
        sessions, self._sessions = self._sessions, {}
        for session in sessions.values():
            await session.close()

    async def _run(
        self,
        exchange: Exchange,
        auth_request: AuthRequest,
        callback: ResultCallback,
        app: str,
        bounds: HeadLimits,
    ) -> None:
        log_detail = ""
        service = _service_key(auth_request)
        self._busy[service] += 1
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                result = await self._send(auth_request, bounds)
        except (TimeoutError, aiohttp.ClientError, OSError, ValueError) as error:
            cause, log_detail = _diagnose(
                error, bounds, is_tenant=auth_request.networks is not None
            )
            result = ServiceFailure(cause)
            # Break the errors' reference cycles, which would keep the client connection alive.
            error.__traceback__ = None
            if error.__cause__ is not None:
                error.__cause__.__traceback__ = None
        finally:
            self._in_flight.remove(exchange.tenant, app)
            self._release(service)
        if isinstance(result, ServiceFailure):
            _report(app, auth_request, result, log_detail)
        callback(exchange, result)

    def _release(self, service: _Service) -> None:
        """Record a finished request, and close the oldest idle session if there are too many."""
        self._busy[service] -= 1
        if self._busy[service]:
            return
        del self._busy[service]
        if len(self._sessions) - len(self._busy) > _MAX_SERVICES:
            oldest = next(key for key in self._sessions if key not in self._busy)
            spawn(self._tasks, self._sessions.pop(oldest).close(), name="login")

    async def _send(
        self, auth_request: AuthRequest, bounds: HeadLimits
    ) -> PluginAnswer | ServiceFailure:
        url = auth_request.url
        if ":" in url.host or url.host.replace(".", "").isdigit():
            # aiohttp skips the resolver for anything resembling an IP address, such as 127.1.
            self._allowed(auth_request, (url.host,))
        request_lines = (
            auth_request.lines
            if auth_request.networks is None
            else (*auth_request.lines, self._dialer.tenant_via)
        )
        headers = []
        for line in request_lines:
            name, _, value = line.partition(b":")
            headers.append((name.decode("ascii"), value.strip(b" \t").decode(errors="replace")))
        session = self._session(auth_request)
        async with session.request(
            auth_request.method,
            str(url),
            headers=headers,
            allow_redirects=False,
            max_line_size=bounds.field_line,
            max_field_size=bounds.field_line,
            # aiohttp's pure Python parser also counts the status line and the empty line.
            max_headers=bounds.fields + 2,
        ) as response:
            body = await read_body(response, _MAX_BODY)
            if len(body) > _MAX_BODY:
                return ServiceFailure(f"sent a body of more than {_MAX_BODY} bytes")
            lines = [b"%b: %b" % field for field in response.raw_headers]
            if response.status not in _STATUSES or b"".join(lines).translate(None, LINE_BYTES):
                # aiohttp is more lenient than apps and clients.
                return ServiceFailure("sent an invalid status or header")
            return PluginAnswer(response.status, tuple(lines), body)

    def _allowed(self, auth_request: AuthRequest, addresses: Sequence[str]) -> Sequence[str]:
        """Return the permitted IP addresses. Raises OSError if there are none."""
        dialer = self._dialer
        try:
            permitted = dialer.allowed(
                auth_request.url, addresses, auth_request.networks, allow_cluster_ips=True
            )
        except ValueError as refusal:
            raise _ForbiddenAddress(str(refusal)) from None
        allowed = [ip for ip in permitted if not dialer.is_own_listener(ip, auth_request.url.port)]
        if not allowed:
            raise _ForbiddenAddress("the address belongs to this gateway")
        return allowed

    def _session(self, auth_request: AuthRequest) -> aiohttp.ClientSession:
        """Return a service's HTTP session. Sessions are separate to isolate slow services."""
        key = _service_key(auth_request)
        session = self._sessions.pop(key, None)
        if session is None:
            # The session outlives the request, so it must not keep the request's headers.
            target = replace(auth_request, lines=())

            async def resolve(host: str) -> Sequence[str]:
                addresses = await self._dialer.urls.resolve(host, url_owner(target.tenant))
                return self._allowed(target, addresses)

            session = new_session(
                resolve,
                tls=self._dialer.tls_for_urls(None),
                keep_alive=not _needs_own_connection(auth_request),
                max_connections=_MAX_CONNECTIONS,
                skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            )
        # Reinsert at the end to keep the sessions in least-recently-used order.
        self._sessions[key] = session
        return session


def _diagnose(error: Exception, bounds: HeadLimits, *, is_tenant: bool) -> tuple[str, str]:
    """Return the cause of a failure for clients, and further details for the log.

    aiohttp's own messages may quote the URL's query or a header value, so neither text uses them.
    """
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        reason = getattr(error.certificate_error, "verify_message", "")
        return "has a certificate that is not trusted", reason
    if isinstance(error, aiohttp.ClientSSLError):
        return "failed the TLS handshake", ""
    cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
    if isinstance(cause, _ForbiddenAddress) or isinstance(error, aiohttp.ClientConnectorDNSError):
        # Use the same message for both cases, so that a tenant cannot discover which internal names
        # exist.
        hint = "" if is_tenant else " (check its URL and host_networks)"
        return f"has no address that the gateway may connect to{hint}", str(cause)
    if isinstance(cause, TimeoutError):
        return f"did not respond within {_TIMEOUT_SECONDS:g} s", ""
    if isinstance(cause, OSError) and cause.errno == errno.ECONNREFUSED:
        return "refused the connection", ""
    if isinstance(error, aiohttp.ClientConnectorError):
        return "is unreachable", str(cause)
    if isinstance(error, aiohttp.ClientResponseError):
        if f"more than {bounds.field_line} bytes" in error.message:
            return f"sent a header over {bounds.field_line} bytes (limits.header_line_bytes)", ""
        if "Too many headers" in error.message:
            return f"sent more than {bounds.fields} headers (limits.headers)", ""
        return "sent an invalid HTTP response", ""
    if isinstance(error, aiohttp.ClientConnectionError | aiohttp.ClientPayloadError):
        return "closed the connection before its response was complete", ""
    return "could not be reached", type(error).__name__


def _report(
    app: str, auth_request: AuthRequest, failure: ServiceFailure, log_detail: str = ""
) -> None:
    """Log a failure. The URL's path and query are left out, because they may contain a secret."""
    origin = replace(auth_request.url, path="")
    text = f"forward_auth of app {app}: the login service {origin} {failure.cause}"
    _log(logging.WARNING, f"{app} {failure.cause}", f"{text}: {log_detail}" if log_detail else text)


def _service_key(auth_request: AuthRequest) -> _Service:
    url = auth_request.url
    return (
        url.https,
        url.host,
        url.port,
        auth_request.networks,
        auth_request.tenant,
        _needs_own_connection(auth_request),
    )


def _needs_own_connection(auth_request: AuthRequest) -> bool:
    """Return whether the request uses connection-based authentication, such as NTLM."""
    return authenticates_connection(b"\r\n".join((b"", *auth_request.lines)))
