"""Carries billing information to the cluster that serves a forwarded request.

A forwarded request identifies the serving app and the upstream path. After routing or a rewrite,
neither shows what the client originally called, so the sender adds `x-smartgw-charge`. Like
`x-smartgw-deployment`, the header is read only on a request with a valid forward token.
"""

from typing import Final
from urllib.parse import quote, unquote

from smartgw.routing.app_config import AppState
from smartgw.routing.rules.routed import Routed
from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.transport.exchange import Exchange

PAID: Final = 0
"""The price of a request that another cluster has charged already."""


def charge_line(exchange: Exchange) -> bytes | None:
    """Return the charge header for a forwarded request, or None if it is not needed.

    The value is the percent-encoded app ID, followed by the format or price of a metered call.
    """
    vhost = exchange.vhost
    target_vhost = exchange.target
    call = exchange.call
    assert vhost is not None
    assert target_vhost is not None
    routed = exchange.routed
    target = None if routed is None else routed.target
    same_app = target_vhost.app_id == vhost.app_id
    if call is None:
        if same_app or target_vhost.config.access is None:
            return None
        operation = ""
    elif call.paid:
        operation = f" {PAID}"
    elif target is None and (same_app or exchange.deployed is not None):
        return None
    else:
        operation = f" {call.format_name or call.units}"
    return f"x-smartgw-charge: {quote(vhost.app_id)}{operation}".encode()


def receive_charge(exchange: Exchange, value: bytes) -> None:
    """Record the value of `x-smartgw-charge` from a peer."""
    app_id, _, operation = value.partition(b" ")
    routed = exchange.routed = exchange.routed or Routed(None, ())
    routed.charged_app = unquote(app_id.decode("latin-1"))
    routed.operation = operation


def charged_app(routed: Routed, serving: VirtualHost, snapshot: Snapshot) -> VirtualHost | None:
    """Return the app whose limits and budgets apply to a request forwarded to `serving`.

    Returns:
        None if this gateway does not know that app yet. The request must then be rejected, because
        it would otherwise be free.
    """
    app_id = routed.charged_app if routed.deployed is None else routed.deployed.catalog_id
    if not app_id or serving.config.state is not AppState.ACTIVE:
        return serving  # an inactive app refuses the request with its own reason
    return snapshot.app(app_id)
