"""Adds a custom domain to the demo, with a zone on the demo's DNS server (contract 12.1)."""

import threading
from contextlib import suppress
from typing import Final

from smartgw.cli.client import ApiEndpoint, ask, done
from smartgw.cli.errors import CommandError

DOMAIN: Final = "shop.example.test"
_ZONE: Final = "/api/v3/dns/zones/example.test"


def add_own_domain(gateway: ApiEndpoint, app_id: str) -> None:
    """Claim the domain and set its record, after the demo is ready."""
    threading.Thread(target=_add, args=(gateway, app_id), daemon=True).start()


def _add(gateway: ApiEndpoint, app_id: str) -> None:
    path = f"/api/v3/apps/{app_id}/domains/{DOMAIN}"
    # A demo that ends at this moment, or in which somebody has stopped a part, goes without.
    with suppress(CommandError):
        claim = done(ask(gateway, "PUT", path, {}), (200, 201))
        if claim["served"]:
            return
        record = next(one for one in claim["expected"] if one["proof"] == "cname")
        done(ask(gateway, "PUT", _ZONE, {"nameservers": ["ns1.example.test."]}), (200, 201))
        rrset = f"{_ZONE}/rrsets/{record['name']}./CNAME"
        wanted = {"ttl": 60, "rdata": [f"{record['value']}."]}
        done(ask(gateway, "PUT", rrset, wanted), (200, 201))
        done(ask(gateway, "POST", f"{path}/check"))
