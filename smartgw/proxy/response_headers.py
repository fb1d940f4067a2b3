"""Adds the gateway's headers to a host's response, and removes those that a host may not set.

A response head's `marked` holds the indexes of the lines that may need editing: rate limits,
cookies and CORS. These attributes of `Exchange` recur:

- `to_peer`: set if we sent the request to another gateway, and None for a local host.
- `forward_token`: set if another gateway sent the request to us.
- `vhost`: the app that the client called. `target` is the app whose host has responded.
- `routed`: what routes and plugins have decided for the request, or None if none apply.
- `limits`: the rate limit headers, which are None until the request has been charged.
- `call`: set if the request is metered, as calls to models are.
"""

import logging
from functools import partial
from typing import Final

from smartgw.proxy import upstreams
from smartgw.proxy.limits.filter import Limits
from smartgw.proxy.local_reply import add_forward_status
from smartgw.proxy.plugins.caching import made_private
from smartgw.proxy.targets import Targets
from smartgw.routing import cors
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange
from smartgw_hosts.http.heads import ResponseHead

_MAX_COOKIE_WARNINGS: Final = 100

_log = logging.getLogger(__name__)


def is_private(exchange: Exchange) -> bool:
    """Return whether a response is not for everyone, so that a shared cache must not store it.

    A `consumer` has presented an API key or a token, and a `user` was authenticated by a plugin.
    Their responses may be personal even where the public is admitted too.
    """
    if exchange.consumer is not None:
        return True
    routed = exchange.routed
    if routed is not None and (routed.is_restricted or routed.user != b""):
        return True
    # A client of the private listener needs no credential for a closed app.
    access = None if exchange.vhost is None else exchange.vhost.config.access
    return access is not None and access.closed


class ResponseHeaders:
    """Edits the rate limit, caching, cookie, CORS and request ID headers of responses."""

    def __init__(self, targets: Targets, limits: Limits, cluster: str) -> None:
        self._targets = targets
        self._limits = limits
        self._cluster = cluster
        self._warned_of_cookies: set[str] = set()

    def add(self, exchange: Exchange, head: ResponseHead) -> None:
        """Add the gateway's headers to a response head.

        The gateway that reached the host adds the rate limit and sticky session headers. The
        gateway that the client is connected to adds the rest. Usually, one gateway does both.
        """
        if head.marked:
            self.strip_wide_cookie_domains(exchange, head)
        lines = head.lines
        vhost = exchange.vhost
        assert vhost is not None
        from_local_host = exchange.to_peer is None
        if from_local_host:
            # A forwarded response already has the serving cluster's rate limit headers.
            if exchange.limits is not None:
                exchange.limits.add_to(lines)
            if exchange.target is not None and exchange.target.config.sticky is not None:
                self._targets.sticky.add_headers(exchange, self._cluster, lines)
        if exchange.forward_token is None:  # the response goes straight to the client
            if exchange.routed is not None or exchange.variant is not None:
                # These cookies keep the caller on one side of a traffic split or staged rollout.
                lines += upstreams.caller_cookie_headers(exchange, head.status, lines)
            # The app's CORS config applies unless a plugin has opened the route to all origins.
            if exchange.routed is None or not exchange.routed.public_cors:
                origin = exchange.request.captured.get(headers.ORIGIN)
                cors.apply_config(vhost.config, origin, lines, head.marked)
            if is_private(exchange):
                lines[:] = made_private(lines)
            lines.append(b"X-Request-Id: " + exchange.request_id)
            return
        # The forwarding gateway adds the remaining headers. It needs a status from us only if our
        # cluster lists differ, or if the request is metered.
        view = exchange.view or self._targets.view
        if (
            view.directory_hash != exchange.forward_token.directory_hash
            or exchange.call is not None
        ):
            add_forward_status(exchange, exchange.forward_token, view, lines)

    def remove_host_limits(self, exchange: Exchange, head: ResponseHead) -> None:
        """Remove a host's rate limit headers, unless the gateway has no limit to report."""
        indexes = headers.rate_limit_indexes(head)
        if not indexes:
            return
        limits = exchange.limits or self._limits.headers_for(exchange)
        # A limit of 0 means unlimited. A metered request has budgets to report in any case.
        gateway_has_limit = limits.policy.limit != 0 or exchange.call is not None
        if gateway_has_limit:
            headers.remove_lines(head, indexes)

    def strip_wide_cookie_domains(self, exchange: Exchange, head: ResponseHead) -> None:
        """Apply `narrow_cookie` to each cookie of a response."""
        lines = head.lines
        for index in head.marked:
            lines[index] = self.narrow_cookie(exchange, lines[index])

    def narrow_cookie(self, exchange: Exchange, line: bytes) -> bytes:
        """Remove the Domain of a cookie that browsers would send to another tenant's app.

        A header line without a Domain attribute is returned unchanged.
        """
        if line.lower().find(b"domain") < 0:
            return line
        vhost = exchange.vhost
        snapshot = self._targets.snapshot
        tenant = "" if vhost is None else vhost.tenant
        covers_other_tenants = partial(snapshot.covers_other_tenants, tenant)
        # An app can opt in to cookies for a base domain, but only while no tenant has a name there.
        may_cover_base_domains = (
            vhost is not None and vhost.config.wide_cookies and not snapshot.parents.tenant_labels
        )
        forbidden_domains = () if may_cover_base_domains else self._targets.base_domains
        narrowed = headers.without_wide_domain(line, forbidden_domains, covers_other_tenants)
        if vhost is not None and narrowed != line:
            self._warn_of_cookie(vhost.app_id)
        return narrowed

    def _warn_of_cookie(self, app_id: str) -> None:
        """Log once for each app that its cookie was changed, for a limited number of apps."""
        warned = self._warned_of_cookies
        if app_id not in warned and len(warned) < _MAX_COOKIE_WARNINGS:
            warned.add(app_id)
            _log.warning(
                "removed the Domain of a cookie from app %a, so other hostnames will not receive "
                "it; to share a login, give the apps hostnames in a domain that contains neither "
                "a base domain nor another tenant's hostname, and set the cookie for that domain",
                app_id,
            )
