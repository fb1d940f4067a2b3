"""Tests against an external parent zone served by Knot, which also acts as resolver."""

import pytest

from smartgw.features.dns.survey import Answers, ZoneSurvey, parent_view
from smartgw_dns.authority import NameServerClient
from smartgw_dns.dnssec.signer import ds_of
from smartgw_dns.dnssec.signing import ParentView
from smartgw_dns.zones.catalog import DS, ZoneCatalog
from smartgw_dns.zones.master import rdata_text
from tests.support.dns.servers import Knot
from tests.support.dns.signed_zones import KEYS
from tests.support.dns.zones import SOA, wire, zone

KEY = KEYS[0].dnskey
APEX = f"$TTL 900\n{SOA}@ NS ns.test.\n"
PARENT = f"""{APEX}ns A 127.0.0.1
ours.co NS ns.elsewhere.
ours.co DS {rdata_text(DS, ds_of(wire("ours.co.test."), KEY, 4))}
other NS ns.elsewhere.
other DS 1 13 2 {"ab" * 32}
open NS ns.elsewhere.
"""


@pytest.mark.extended
async def test_each_server_of_the_parent_is_queried() -> None:
    """A DS of any digest type counts, and a server without an address is inconclusive."""

    async def no_resolver(*_: object) -> Answers:
        return {}

    async with Knot({"test.": PARENT, "lame.": f"{APEX}@ NS gone.test.\n"}) as knot:

        async def view(name: str) -> ParentView:
            catalog, resolvers = ZoneCatalog.of([zone("", name)]), [(knot.address, knot.port)]
            authority = NameServerClient(lambda: catalog, resolvers, lambda _: None, port=knot.port)
            answers = await ZoneSurvey(lambda: catalog, authority, no_resolver).parent(wire(name))
            return parent_view(wire(name), [KEY], answers)

        no_ds = {"ns.test": frozenset[bytes]()}
        assert await view("ours.co.test.") == ParentView({"ns.test": frozenset({KEY})}, 900)
        assert await view("other.test.") == ParentView(no_ds, 900, foreign=True)
        assert await view("open.test.") == await view("missing.test.") == ParentView(no_ds)
        assert await view("a.lame.") == ParentView({**no_ds, "gone.test": None})
        assert not (await view("a.unknown.")).complete
