"""Selects a route's upstream and rewrites the request for it."""

import random
import secrets
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.proxy import sticky
from smartgw.proxy.plugins.header_syntax import escape_path
from smartgw.proxy.plugins.headers import HeaderChanges, change_request
from smartgw.proxy.plugins.rewrite import placeholder_value
from smartgw.routing.app_config import AppState, StickyBy
from smartgw.routing.consumer import CallerRefusal
from smartgw.routing.rules.document import HOSTS, AppUpstream, StatusUpstream
from smartgw.routing.rules.paths import path_after
from smartgw.routing.rules.routed import PluginAnswer, Routed
from smartgw.routing.rules.weights import POINT_BITS, upstreams_at, upstreams_of
from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.routing.wellknown import is_reserved
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import first_value
from smartgw.transport.upstream.host_pool import HostPool
from smartgw_hosts.http.heads import RequestHead

INACTIVE_REASONS: Final = {
    AppState.SUSPENDED: Reason.APP_SUSPENDED,
    AppState.RETIRED: Reason.APP_RETIRED,
    AppState.UNREADABLE: Reason.NOT_READY,
}
"""The error reason for each inactive app state."""
_PREFIX: Final = b"x-forwarded-prefix"
_MAX_PREFIX_BYTES: Final = 2_048
_PHRASES: Final = {status.value: status.phrase for status in HTTPStatus}
_STATUS_LINES: Final = (b"Content-Type: text/plain; charset=utf-8", b"Cache-Control: no-store")


def prepare(exchange: Exchange, routed: Routed) -> Reason | None:
    """Strip the matched path prefix and list the upstreams in the order to try them.

    If the route selects a status upstream, its response is stored in `routed.answer` instead.

    Returns:
        The reason why the request cannot be sent to any upstream, or None.
    """
    match, vhost = routed.found, exchange.vhost
    assert vhost is not None
    if routed.scheme is not None:
        # After the plugins, so that a tenant cannot mislead a login service.
        exchange.forwarding = [_with_scheme(line, routed.scheme) for line in exchange.forwarding]
    if match is None:
        routed.fallbacks = [HOSTS]
    else:
        route = match.route
        if (
            route.strip_path
            and routed.target is None
            and not _set_forwarded_prefix(exchange, routed)
        ):
            return Reason.HEADERS_TOO_LARGE
        routed.target = target_of(exchange, routed)
        if len(route.to) == 1:
            routed.fallbacks = [route.to[0][0]]
        elif routed.upstream:
            routed.fallbacks = [routed.upstream]  # a plugin has selected it
        elif route.splits_requests:
            routed.fallbacks = [*upstreams_at(route.to, random.getrandbits(POINT_BITS))]
        else:
            caller, routed.caller = split_identity(exchange, vhost)
            split = route.follows or route.name
            routed.fallbacks = [*upstreams_of(route.to, vhost.app_id, split, caller)]
        rules = vhost.config.rules
        if rules is not None and routed.target is not None:
            routed.target = rules.safe_rewrite(exchange.request.target, routed.target)
        if rules is not None and rules.statuses is not None:
            _apply_statuses(routed, rules.statuses)
        if len(routed.fallbacks) > 1:
            # Fail over to other clusters only after trying every upstream in its own cluster.
            routed.fallbacks.append(routed.fallbacks[0])
    # Reserved paths must never reach a host, even as the result of a rewrite.
    reserved = routed.target is not None and is_reserved(routed.target)
    return Reason.RESERVED_PATH if reserved else None


def _with_scheme(line: bytes, scheme: bytes) -> bytes:
    """Replace the scheme at the end of a header line that the gateway has generated."""
    if line.startswith((b"X-Forwarded-Proto:", b"Forwarded:")):
        return line.rpartition(b"http")[0] + scheme
    return line


def _apply_statuses(routed: Routed, statuses: dict[str, int]) -> None:
    """Answer for a selected status upstream. It never falls back, and is never a fallback."""
    selected = routed.fallbacks[0]
    status = statuses.get(selected)
    if status is not None:
        body = f"{status} {_PHRASES.get(status, 'Error')}\n".encode()
        routed.answer = PluginAnswer(status, _STATUS_LINES, body)
        routed.upstream = selected
        routed.fallbacks = []
    elif len(routed.fallbacks) > 1:
        routed.fallbacks = [name for name in routed.fallbacks if name not in statuses]


def _set_forwarded_prefix(exchange: Exchange, routed: Routed) -> bool:
    """Set X-Forwarded-Prefix to the prefix that `strip_path` removes, unless a rule overrides it.

    Returns:
        False if the prefix is too long for a header.
    """
    request = exchange.request
    prefix = placeholder_value("prefix", exchange, routed).rstrip(b"/")
    if not prefix or request.target == b"*":
        return True
    outer = first_value(request.lines, _PREFIX)
    if routed.received is not None:
        replaced = any([_PREFIX in names for names in routed.guarded])
        if replaced or outer != first_value(routed.received.lines, _PREFIX):
            return True
    # An existing value can only come from a trusted proxy, and holds the prefix that the proxy
    # stripped.
    value = (outer or b"").rstrip(b"/") + escape_path(prefix)
    if len(value) > _MAX_PREFIX_BYTES:
        return False
    line = b"X-Forwarded-Prefix: " + value
    change_request(exchange, routed, HeaderChanges(frozenset((_PREFIX,)), [], [line]))
    return True


def target_of(exchange: Exchange, routed: Routed) -> bytes | None:
    """Return the target after plugins and `strip_path`, or None if it is unchanged."""
    match = routed.found
    target = exchange.request.target
    if routed.target is not None or match is None or not match.route.strip_path or target == b"*":
        return routed.target
    path, separator, query = target.partition(b"?")
    return path_after(path, match.matched_segments) + separator + query


def next_upstream(
    exchange: Exchange,
    routed: Routed,
    snapshot: Snapshot,
    refusal_at: Callable[[Exchange, VirtualHost], CallerRefusal | None],
) -> VirtualHost | Reason:
    """Return the next upstream that is available to the request, or why none is left.

    `refusal_at` is `DestinationGuards.refusal`.
    """
    vhost = exchange.vhost
    assert vhost is not None
    upstream: VirtualHost | Reason = Reason.NO_UPSTREAM
    while routed.fallbacks and not isinstance(upstream, VirtualHost):
        routed.upstream = routed.fallbacks.pop(0)
        upstream = resolve_upstream(routed, routed.upstream, vhost, snapshot)
        if isinstance(upstream, VirtualHost) and may_meet_guards(routed, vhost, upstream):
            refusal = refusal_at(exchange, upstream)
            if refusal is not None:
                upstream = refusal.reason
    return upstream


def may_meet_guards(routed: Routed, vhost: VirtualHost, destination: VirtualHost) -> bool:
    """Return False if `DestinationGuards.refusal` has nothing to check, which is much faster."""
    return routed.is_indirect or (destination.app_id != vhost.app_id and is_guarded(destination))


def is_guarded(app: VirtualHost) -> bool:
    """Return whether an app may refuse requests that other apps send to it."""
    config = app.config
    return (
        config.protection is not None or config.named_policy is not None or restricts_callers(app)
    )


def restricts_callers(app: VirtualHost) -> bool:
    """Return whether other apps' requests need a credential for an app.

    For an internal app, they count as callers inside the platform, who need none.
    """
    access = app.config.access
    return access is not None and not access.anyone and not is_internal(app)


def is_internal(app: VirtualHost) -> bool:
    """Return whether an app is internal, by its own record or because of a catalog."""
    access = app.config.access
    return app.config.catalog_only or (access is not None and access.internal)


def resolve_upstream(
    routed: Routed, name: str, vhost: VirtualHost, snapshot: Snapshot
) -> VirtualHost | Reason:
    """Return where an upstream in the rules of `vhost` leads, or why it leads nowhere."""
    if routed.deployed is not None:
        if routed.deployed.provider is not None:
            return vhost.for_upstream(routed.deployed.provider)
        deployed = snapshot.app(routed.deployed.app_id)
        return Reason.NO_UPSTREAM if deployed is None or skips_policy(vhost, deployed) else deployed
    rules, match = vhost.config.rules, routed.found
    route = "" if match is None else match.route.follows or match.route.name
    narrowed = None if rules is None else rules.narrowed.get(route)
    if narrowed is not None and name in narrowed:
        return vhost.for_upstream(narrowed[name])
    if name == HOSTS:
        return vhost
    upstream = None if rules is None else rules.upstreams.get(name)
    if upstream is None or isinstance(upstream, StatusUpstream):
        return Reason.UNRESOLVED_UPSTREAM
    if not isinstance(upstream, AppUpstream):
        return vhost.for_upstream(upstream)
    other = snapshot.app(upstream.app_id)
    if other is None and not snapshot.complete:
        return Reason.NOT_READY
    if other is None or other.tenant != vhost.tenant or other.config.catalog_only:
        return Reason.UNRESOLVED_UPSTREAM
    subset = None if other.config.rules is None else other.config.rules.for_other_apps
    return INACTIVE_REASONS.get(
        other.config.state, other if subset is None else other.for_upstream(subset)
    )


def skips_policy(source: VirtualHost, target: VirtualHost) -> bool:
    """Return whether `target` has a policy that the requests of `source` have not passed."""
    name = target.config.named_policy
    if name is None:
        return False
    same_tenant = (source.tenant or DEFAULT_TENANT) == (target.tenant or DEFAULT_TENANT)
    return not same_tenant or name != source.config.named_policy


def is_owned(exchange: Exchange) -> bool:
    """Return whether the target app can have an owner cluster.

    External URLs and model-serving apps have no owner.
    """
    external = exchange.target is not None and exchange.target.external
    return not external and exchange.deployed is None


def build_upstream_request(
    exchange: Exchange, routed: Routed, bases: Sequence[bytes]
) -> RequestHead:
    """Return the request to send upstream. `bases` are the base domains."""
    request, match, target_vhost = exchange.request, routed.found, exchange.target
    assert target_vhost is not None
    if (deployed := routed.deployed) is not None:
        if deployed.provider is not None:
            # `CallHandler.for_host` adds the provider's URL and key.
            path = b"/" + (request.target if routed.target is None else routed.target).lstrip(b"/")
            return request.copy(request.method, path, request.authority, request.lines)
        deployment_lines = deployed.lines if exchange.to_peer is None else [deployed.link_line]
        lines = [*request.lines, *deployment_lines]
        request = request.copy(request.method, request.target, request.authority, lines)
    url = cast("HostPool", exchange.pool).url if target_vhost.external else None
    target = request.target if routed.target is None else routed.target
    preserve_host = None if match is None else match.route.preserve_host
    host = b""
    if url is not None:
        if target != b"*":
            target = url.path.encode() + target
        if not preserve_host:
            host = (cast("HostPool", exchange.pool).host_header or url.authority).encode()
        if target_vhost.config.networks_for((url,)) is not None:
            lines = [*request.lines, cast("HostPool", exchange.pool).pools.dialer.tenant_via]
            request = request.copy(request.method, request.target, request.authority, lines)
    elif preserve_host is False:
        # The client's base domain, or the first one for a custom domain.
        domain = exchange.hostname.partition(b".")[2]
        host = target_vhost.hostname(domain if domain in bases else bases[0])
    if target[:1] not in (b"/", b"*"):
        target = b"/" + target
    if not host or host == request.authority:
        if target == request.target:
            return request
        return request.copy(request.method, target, request.authority, request.lines)
    lines = [b"Host: " + host if line[:5].lower() == b"host:" else line for line in request.lines]
    return request.copy(request.method, target, host, lines)


def caller_cookie_headers(exchange: Exchange, status: int, lines: list[bytes]) -> list[bytes]:
    """Return the cookie header that pins a new caller to its upstream or variant, if any.

    `status` and `lines` come from the response.
    """
    cookie = _new_cookie(exchange)
    if cookie is None:
        return []
    scheme = exchange.downstream.client_address.caller_scheme(exchange.request)
    return sticky.caller_cookie(cookie, status, lines, scheme)


def split_identity(exchange: Exchange, vhost: VirtualHost) -> tuple[str, bytes | None]:
    """Return the caller key for traffic splits and rollouts, and any new cookie."""
    affinity = vhost.config.sticky
    if affinity is not None and exchange.consumer is None:
        identity = sticky.identity_of(affinity, exchange.request)
        cookie: bytes | None = None
        if identity is None and affinity.by is StickyBy.COOKIE and not affinity.name:
            # The new cookie already applies to the request that creates it.
            identity = cookie = _new_cookie(exchange) or secrets.token_urlsafe(12).encode()
        if identity:
            return identity.decode(errors="surrogateescape"), cookie
    return exchange.caller, None


def _new_cookie(exchange: Exchange) -> bytes | None:
    routed, variant = exchange.routed, exchange.variant
    if variant is not None and variant.cookie is not None:
        return variant.cookie
    return None if routed is None else routed.caller
