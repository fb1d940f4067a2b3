"""Serves a catalog to clients that call the gateway by its address (contract 13.14)."""

from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.transport.exchange import Exchange


def default_catalog(exchange: Exchange, snapshot: Snapshot, app_id: str) -> VirtualHost | None:
    """Return the catalog `app_id` for a `/v1/` request to an IP address or `localhost`.

    Other unknown hostnames stay unknown, so that DNS rebinding cannot reach the catalog.
    """
    hostname = exchange.hostname
    is_address = hostname.startswith(b"[") or hostname.replace(b".", b"").isdigit()
    if not (is_address or hostname == b"localhost"):
        return None
    if not exchange.request.target.startswith(b"/v1/"):
        return None
    vhost = snapshot.public_app(app_id)
    terms = None if vhost is None else vhost.policy.terms
    return None if terms is None or terms.catalogue is None else vhost
