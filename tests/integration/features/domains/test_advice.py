"""The records and next steps of a domain are enough to make it live."""

from collections.abc import AsyncIterator
from contextlib import closing
from typing import Any

import pytest
import pytest_asyncio

from smartgw.features.domains import lifecycle
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.gateways.gateway import seed_file
from tests.support.in_process.gateway import BASE_DOMAIN, InProcessGateway, in_process_gateway
from tests.support.processes.servers import free_port

pytestmark = pytest.mark.asyncio(loop_scope="module")

NAME_SERVERS = {"nameservers": ["ns.example.net."]}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[InProcessGateway]:
    """A gateway that also hosts the customers' zone."""
    key_file = seed_file(tmp_path_factory.mktemp("keys") / "encryption.seed", "advice")
    listen = {kind: [f"127.0.0.1:{free_port()}"] for kind in ("http", "https")}
    with closing(Resolver(respond_nxdomain)) as resolver, pytest.MonkeyPatch.context() as patch:
        patch.setattr(lifecycle, "MIN_CHECK_INTERVAL", 0)
        settings = {
            "acme.directories": ["local"],
            "domains.resolvers": ["{}:{}".format(*resolver.address)],
            "domains.probe": False,
        }
        async with in_process_gateway(
            settings,
            listen=listen | {"internal": f"127.0.0.1:{free_port()}"},
            encryption={"key_file": str(key_file)},
        ) as gateway:
            await gateway.ok("PUT dns/zones/example.com", NAME_SERVERS)
            for app, tenant in {"shop": "acme", "blog": "acme", "rival": "other"}.items():
                await gateway.ok(f"PUT apps/{app}", {"tenant": tenant})
            yield gateway


def required(claim: Any) -> list[tuple[str, str]]:
    return [(record["type"], record["host"]) for record in claim["records"] if record["required"]]


async def verify(gateway: InProcessGateway, claim: Any, proof: str) -> Any:
    """Publish a proof, and return the claim after a check."""
    record = next(record for record in claim["records"] if record["proof"] == proof)
    rdata = f'"{record["value"]}"' if proof == "txt" else f"{record['value']}."
    path = f"dns/zones/example.com/rrsets/{record['name']}/{record['type']}"
    await gateway.ok(f"PUT {path}", {"ttl": 60, "rdata": [rdata]})
    return await gateway.ok(f"POST apps/{claim['app_id']}/domains/{claim['domain']}/check")


async def test_a_wildcard_requires_the_record_for_its_certificate(
    gateway: InProcessGateway,
) -> None:
    path = "apps/shop/domains/*.shops.example.com"
    txt, routing = ("TXT", "_smartgw-challenge.shops"), ("CNAME", "*.shops")
    delegation = ("CNAME", "_acme-challenge.shops")
    assert required(await gateway.ok(f"PUT {path}", {})) == [txt, routing]
    await gateway.ok(f"PUT dns/zones/acme.verify.{BASE_DOMAIN}", NAME_SERVERS)
    claim = await gateway.ok(f"GET {path}")
    assert required(claim) == [delegation, routing]
    assert required(await verify(gateway, claim, "txt")) == [txt, delegation, routing]


async def test_the_first_response_has_the_records_of_a_subzone(gateway: InProcessGateway) -> None:
    await gateway.ok("PUT dns/zones/team.example.com", NAME_SERVERS)
    claim = await gateway.ok("PUT apps/shop/domains/team.example.com", {})
    assert (claim["zone"], required(claim)[0]) == (
        "team.example.com",
        ("TXT", "_smartgw-challenge"),
    )


async def test_a_domain_of_a_sibling_app_is_offered_the_move(gateway: InProcessGateway) -> None:
    path = "apps/{}/domains/www.example.com".format
    await verify(gateway, await gateway.ok(f"PUT {path('shop')}", {}), "cname")
    assert (await gateway.ok(f"PUT {path('rival')}", {}))["movable_from"] is None
    claim = await gateway.ok(f"PUT {path('blog')}", {})
    assert claim["movable_from"] == "shop"
    assert "no DNS change" in claim["status"]["next_step"]

    limited = {"name": "blog", "apps": ["blog"], "permissions": ["domains"]}
    bearer = (await gateway.ok("POST tokens", limited))["token"]
    response = await gateway.call(f"GET {path('blog')}", token=bearer)
    assert (response.status, response.body["movable_from"]) == (200, None)
    assert (await gateway.ok(f"PUT {path('blog')}", {"from": "shop"}))["state"] == "active"
