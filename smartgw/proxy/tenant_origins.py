"""Keeps one tenant's pages from using a visitor's cookies at another tenant's app.

All apps below a base domain are one site to a browser, so `SameSite` does not separate them.
"""

from typing import Final

from smartgw.base.errors import Reason
from smartgw.base.header_names import LINE_NAMES
from smartgw.base.hostnames import hostname_of
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.routing import cors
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


def check_origin(exchange: Exchange, origin: bytes, snapshot: Snapshot) -> Reason | None:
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
    if origin == b"null":
        # A form hides its origin under the referrer policy no-referrer, and so does a redirect
        # through another site. Browsers send SameSite cookies with both.
        is_own_page = first_value(lines, b"sec-fetch-site") in (b"same-origin", b"none")
        if is_own_page or not _shares_site(snapshot, vhost, exchange.hostname):
            return None
    elif not _belongs_to_other_tenant(snapshot, vhost, origin, exchange):
        return None
    if request.method not in _READS or request.upgrade:
        exchange.detail = _FROM_HIDDEN_ORIGIN if origin == b"null" else _FROM_OTHER_TENANT
        return Reason.NOT_ALLOWED
    if first_value(lines, b"sec-fetch-mode") != b"navigate":
        exchange.request = with_lines(request, lines)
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
