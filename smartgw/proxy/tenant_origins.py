"""Keeps one tenant's pages from using a visitor's cookies at another tenant's app.

All apps below a base domain are one site to a browser, so `SameSite` does not separate them.
"""

from typing import Final

from smartgw.base.errors import Reason
from smartgw.base.header_names import LINE_NAMES
from smartgw.base.hostnames import hostname_of
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.routing import cors
from smartgw.routing.rules.routed import PluginAnswer
from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import first_value, with_lines

_READS: Final = (b"GET", b"HEAD")
_FROM_OTHER_TENANT: Final = (
    "a page of another tenant cannot use this app's cookies; if you trust that page, run: "
    "smartgw apps set APP --origins ORIGIN"
)
_FROM_HIDDEN_ORIGIN: Final = (
    "a page that hides its origin cannot use this app's cookies, because it could be another "
    "tenant's; give that page the referrer policy strict-origin"
)
# The prefix keeps a neighbor from setting these. The first is older and expires sooner, so a
# browser that discards cookies never keeps it without the second.
_ANY_SITE_COOKIE: Final = b"__Host-smartgw-any-site=1"
_SAME_SITE_COOKIE: Final = b"__Host-smartgw-same-site=1"
_QUESTION_LINES: Final = (
    b"Set-Cookie: %b; Max-Age=10; Path=/; Secure; HttpOnly; SameSite=None" % _ANY_SITE_COOKIE,
    b"Set-Cookie: %b; Max-Age=15; Path=/; Secure; HttpOnly; SameSite=Lax" % _SAME_SITE_COOKIE,
    b"Cache-Control: no-store",
)


def check_origin(
    exchange: Exchange, origin: bytes, snapshot: Snapshot
) -> Reason | PluginAnswer | None:
    """Refuse a write or an upgrade that another tenant's page sends with cookies.

    A read continues without its cookies, because the app may let any origin see the response.
    """
    vhost = exchange.vhost
    assert vhost is not None
    request = exchange.request
    if origin.endswith(b"//" + request.authority) or cors.allows(vhost.config, origin):
        return None
    lines = [line for line in request.lines if LINE_NAMES[line] != b"cookie"]
    if len(lines) == len(request.lines):
        return None
    is_write = request.method not in _READS or bool(request.upgrade)
    if origin == b"null":
        # A form hides its origin under the referrer policy no-referrer, and so does a redirect
        # through another site. Browsers send SameSite cookies with both.
        site = first_value(lines, b"sec-fetch-site")
        is_own_page = site in (b"same-origin", b"none")
        if is_own_page or not _shares_site(snapshot, vhost, exchange.hostname):
            return None
        is_tab = first_value(lines, b"sec-fetch-dest") == b"document"
        if is_write and is_tab and site == b"cross-site":
            return _ask_browser(exchange, lines)
    elif not _belongs_to_other_tenant(snapshot, vhost, origin, exchange):
        return None
    if is_write:
        exchange.detail = _FROM_HIDDEN_ORIGIN if origin == b"null" else _FROM_OTHER_TENANT
        return Reason.NOT_ALLOWED
    if first_value(lines, b"sec-fetch-mode") != b"navigate":
        exchange.request = with_lines(request, lines)
    return None


def _ask_browser(exchange: Exchange, other_lines: list[bytes]) -> Reason | PluginAnswer | None:
    """Admit a form from a hidden origin if it has only cookies that any site could send.

    The return from a login or a payment looks like a neighbor's form that was redirected through
    another site, except that only the neighbor's gets SameSite cookies. To see which this is, we
    set two cookies and have the browser repeat the request.

    This works only for a tab. A frame on another site would accept just the first cookie, and the
    neighbor's next form would then pass.
    """
    request = exchange.request
    cookies = [
        pair.strip(b" \t")
        for line in request.lines
        if LINE_NAMES[line] == b"cookie"
        for pair in line.partition(b":")[2].split(b";")
    ]
    if _SAME_SITE_COOKIE in cookies:
        exchange.detail = _FROM_HIDDEN_ORIGIN
        return Reason.NOT_ALLOWED
    if _ANY_SITE_COOKIE not in cookies:
        # Without the dot, a target such as //example.com would name another host.
        location = b"Location: /." + request.target
        return PluginAnswer(307, (location, *_QUESTION_LINES))
    if own := b"; ".join(pair for pair in cookies if pair != _ANY_SITE_COOKIE):
        # The line's type may mark it as never indexed (see http2_fields.py).
        kind = next(type(line) for line in request.lines if LINE_NAMES[line] == b"cookie")
        other_lines.append(kind(b"Cookie: " + own))
    exchange.request = with_lines(request, other_lines)
    return None


def _belongs_to_other_tenant(
    snapshot: Snapshot, vhost: VirtualHost, origin: bytes, exchange: Exchange
) -> bool:
    hostname = hostname_of(origin.partition(b"://")[2])
    if hostname is None or hostname == exchange.hostname or hostname in snapshot.own:
        return False
    app = _app_at(snapshot, hostname, exchange.downstream.client_address.listener)
    if app is not None:
        return (app.tenant or DEFAULT_TENANT) != (vhost.tenant or DEFAULT_TENANT)
    # A page outlives its app, and a remote gateway knows only the apps of its own tenants.
    return any(hostname.endswith(b"." + base) for base in snapshot.bases)


def _app_at(snapshot: Snapshot, hostname: bytes, listener: bytes) -> VirtualHost | None:
    """Return the app that has a hostname. A default app does not own every name that it matches."""
    if listener:
        app = snapshot.lookup(hostname, listener)
        if app is not None and snapshot.is_declared(app.app_id, hostname, listener):
            return app
    if (app := snapshot.lookup_internal(hostname)) is not None:
        return app
    app = snapshot.lookup_wildcard(hostname, private=True)
    return app if app is not None and snapshot.is_declared(app.app_id, hostname, b"") else None


def _shares_site(snapshot: Snapshot, vhost: VirtualHost, hostname: bytes) -> bool:
    """Return whether other tenants may have pages on the same site as a hostname.

    The last two labels stand in for the site, which can only include too many hostnames.
    """
    site = b".".join(hostname.split(b".")[-2:])
    has_base_domain = any((b"." + base).endswith(b"." + site) for base in snapshot.bases)
    return has_base_domain or snapshot.covers_other_tenants(vhost.tenant, site)
