"""Tests that a whole gateway answers from its zones and follows its DNS settings."""

import asyncio
import base64
import socket
from collections.abc import AsyncIterator
from contextlib import closing
from functools import partial
from typing import Any

import dns.asyncquery
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
import pytest_asyncio

from smartgw.base.permissions import TENANT_HEADER
from smartgw.features.dns.feature import DnsFeature
from smartgw.features.dns.settings import DnsConfig
from smartgw.settings.values import split_host_port
from tests.support.api import issuer as issuing
from tests.support.dns.resolvers import Resolver, respond_with_address, respond_with_loopback
from tests.support.gateways.features import find_feature
from tests.support.in_process.gateway import InProcessGateway, Response, in_process_gateway
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

pytestmark = pytest.mark.asyncio(loop_scope="module")

ZONE = {"nameservers": ["ns.example.net."]}
WITHOUT_RECURSION = ("UDP", "TCP", "session's JSON", "session's batch", "session's message")
WITH_RECURSION = ("service's JSON", "service's batch", "service's message")
WAYS = (*WITHOUT_RECURSION, *WITH_RECURSION)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway() -> AsyncIterator[InProcessGateway]:
    async with in_process_gateway({}, dns={"listen": [f"127.0.0.1:{free_port()}"]}) as gateway:
        yield gateway


def server_address(gateway: InProcessGateway) -> tuple[str, int]:
    return split_host_port(gateway.core.settings.section(DnsConfig).listen[0])


async def look_up(gateway: InProcessGateway, name: str, way: str) -> str:
    """Return the last record of the answer for a name's address, or else the response code."""
    query = dns.message.make_query(name, "A")
    role, _, form = way.rpartition("'s ")
    token = issuing.token(role, sid="s1")
    if form == "JSON":
        body = (await gateway.request(f"GET /api/v3/dns/resolve?name={name}", token=token)).body
    elif form == "batch":
        batch = {"queries": [{"name": name}]}
        response = await gateway.request("POST /api/v3/dns/resolve/batch", token=token, body=batch)
        (body,) = response.body["results"]
    else:
        if form == "message":
            headers = {"Content-Type": "application/dns-message"}
            response = await gateway.request(
                "POST /dns-query", token=token, headers=headers, body=query.to_wire()
            )
            message = dns.message.from_wire(response.body)
        else:
            host, port = server_address(gateway)
            send = dns.asyncquery.udp if form == "UDP" else dns.asyncquery.tcp
            message = await send(query, host, WAIT_TIMEOUT, port)
        return str(message.answer[-1][0]) if message.answer else dns.rcode.to_text(message.rcode())
    return body["Answer"][-1]["data"] if body.get("Answer") else dns.rcode.to_text(body["Status"])


async def answers(gateway: InProcessGateway, name: str, ways: tuple[str, ...] = WAYS) -> set[str]:
    return {await look_up(gateway, name, way) for way in ways}


async def test_every_way_of_asking_follows_the_changes_of_a_zone(gateway: InProcessGateway) -> None:
    zone, record = "dns/zones/example.com", "dns/zones/example.com/rrsets/www.example.com/A"
    for call, body, expected in (
        (f"PUT {zone}", ZONE, "NXDOMAIN"),
        (f"PUT {record}", {"ttl": 60, "rdata": ["192.0.2.1"]}, "192.0.2.1"),
        (f"PUT {record}", {"ttl": 60, "rdata": ["192.0.2.2"]}, "192.0.2.2"),
        (f"DELETE {zone}", None, "REFUSED"),
    ):
        await gateway.ok(call, body)
        assert await answers(gateway, "wWw.Example.com") == {expected}, call


async def test_queries_do_not_wait_for_the_control_plane(gateway: InProcessGateway) -> None:
    await gateway.ok("PUT dns/zones/busy.example", ZONE)
    host, port = server_address(gateway)
    query = dns.message.make_query("busy.example", "SOA")
    for send in (dns.query.udp, dns.query.tcp):  # both block the gateway's event loop
        assert send(query, host, WAIT_TIMEOUT, port).answer


async def test_only_services_reach_the_current_resolvers_and_only_for_other_zones(
    gateway: InProcessGateway,
) -> None:
    await gateway.ok("PUT dns/zones/example.org", ZONE)
    for handler, address in (
        (respond_with_address, "198.51.100.7"),
        (respond_with_loopback, "127.0.0.1"),
    ):
        with closing(Resolver(handler)) as resolver:
            await gateway.set({"dns.resolvers": ["{}:{}".format(*resolver.address)]})
            assert await answers(gateway, "elsewhere.example", WITHOUT_RECURSION) == {"REFUSED"}
            assert await answers(gateway, "missing.Example.ORG") == {"NXDOMAIN"}
            assert resolver.queries == []
            assert await answers(gateway, "elsewhere.example", WITH_RECURSION) == {address}
    await gateway.set({"dns.resolvers": None})
    assert await answers(gateway, "elsewhere.example") == {"REFUSED"}


async def test_queries_are_counted_by_role(gateway: InProcessGateway) -> None:
    feature = find_feature(gateway.core.features, DnsFeature)
    before = (await feature.status())["dns"]["resolved"]
    for role, count in (("session", 2), ("service", 3)):
        body, token = {"queries": [{"name": "z"}] * count}, issuing.token(role, sid="s1")
        await gateway.request("POST /api/v3/dns/resolve/batch", token=token, body=body)
        assert (await feature.status())["dns"]["resolved"][role] == before[role] + count


@pytest.mark.parametrize("limit", [1, 0])
async def test_the_response_rate_limit_applies_to_udp_only(
    gateway: InProcessGateway, limit: int
) -> None:
    await gateway.ok("PUT dns/zones/example.info", ZONE)
    loop, query = asyncio.get_running_loop(), dns.message.make_query("example.info", "SOA")
    async with gateway.changed({"dns.response_rate_limit": limit}), asyncio.timeout(WAIT_TIMEOUT):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            client.connect(server_address(gateway))
            for _ in range(20):
                client.send(query.to_wire())
            # Half of the excess responses are dropped, so not all of them can be awaited.
            responses = [dns.message.from_wire(await loop.sock_recv(client, 512)) for _ in range(8)]
        assert any(response.flags & dns.flags.TC for response in responses) is bool(limit)
        for _ in range(4):
            assert await look_up(gateway, "missing.example.info", "TCP") == "NXDOMAIN"


def respond_with_private_name_server(query: dns.message.Message) -> dns.message.Message:
    response, question = respond_with_loopback(query), query.question[0]
    if question.rdtype == dns.rdatatype.NS:
        response.answer.append(dns.rrset.from_text(question.name, 60, "IN", "NS", "ns.example."))
    return response


async def test_lookups_use_the_current_resolvers_and_ask_no_private_name_server(
    gateway: InProcessGateway,
) -> None:
    client = find_feature(gateway.core.features, DnsFeature).nameserver.new_client()
    with closing(Resolver(respond_with_private_name_server)) as resolver:
        async with gateway.changed({"domains.resolvers": ["{}:{}".format(*resolver.address)]}):
            assert client.resolvers == [resolver.address]
            assert (await client.query("shop.example.net", "TXT", "example.net")).servers == {}
    assert "ns.example. IN A" in resolver.queries


RESOLVE = "/api/v3/dns/resolve?name="
MESSAGE = base64.urlsafe_b64encode(dns.message.make_query("a.example.org", "A", id=0).to_wire())


async def get(
    gateway: InProcessGateway, target: str, token: str, headers: dict[str, str] | None = None
) -> Response:
    return await gateway.request(f"GET {target}", token=token, headers=headers)


@pytest.mark.parametrize(
    "claims",
    [
        {"role": "session"},
        {"role": "service"},
        {"role": "service", "permissions": ["read"], "tenants": ["default"]},
        {"role": "service", "tenants": ["default"]},
    ],
    ids=["session", "service", "tenant", "controller"],
)
@pytest.mark.parametrize(
    ("target", "status"),
    [
        (f"{RESOLVE}a.example.org", 200),
        (f"{RESOLVE}a%2Eexample.org&type=TXT&do=1", 200),
        (f"/dns-query?dns={MESSAGE.decode().rstrip('=')}", 200),
        (f"{RESOLVE}a..b", 400),
        (f"{RESOLVE}a&other=1", 400),
        (f"{RESOLVE}a&name=b", 400),
        ("/api/v3/dns/resolve", 400),
        ("/dns-query?dns=AAAA", 400),
    ],
)
async def test_a_query_is_answered_for_sessions_and_services(
    gateway: InProcessGateway, claims: dict[str, Any], target: str, status: int
) -> None:
    response = await get(gateway, target, issuing.token(**claims))
    assert response.status == status


@pytest.mark.parametrize(
    ("claims", "headers", "status"),
    [
        ({"role": "caller"}, {}, 401),
        ({"role": "session", "exp": 1}, {}, 401),
        ({"role": "session"}, {"X-API-Key": "second"}, 200),
        ({"role": "session"}, {"X-Forwarded-Proto": "http"}, 403),
        ({"role": "service", "tenants": ["default"]}, {TENANT_HEADER: "other"}, 403),
    ],
)
async def test_a_query_needs_a_valid_token_over_https(
    gateway: InProcessGateway, claims: dict[str, Any], headers: dict[str, str], status: int
) -> None:
    token = issuing.token(**claims)
    response = await get(gateway, f"{RESOLVE}a", token, headers)
    assert response.status == status


@pytest.mark.parametrize("scope", [{"permissions": ["domains"]}, {"apps": ["shop"]}], ids=str)
async def test_a_narrow_token_cannot_query(
    gateway: InProcessGateway, scope: dict[str, Any]
) -> None:
    await gateway.ok("PUT apps/shop", {})
    created = await gateway.ok("POST tokens", {"name": f"only-{min(scope)}", **scope})
    response = await get(gateway, f"{RESOLVE}a", created["token"])
    assert response.status == 403


async def test_a_revoked_token_cannot_query(gateway: InProcessGateway) -> None:
    created = await gateway.ok("POST tokens", {"name": "revoked"})
    query = partial(get, gateway, f"{RESOLVE}a", created["token"])
    response = await query()
    assert response.status == 200
    await gateway.ok("DELETE tokens/revoked")
    response = await query()
    assert response.status == 401


async def test_a_stale_gateway_answers_no_query(
    gateway: InProcessGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway.core.credentials, "_stale_since", lambda: 1.0)
    response = await get(gateway, f"{RESOLVE}a", issuing.token("session"))
    assert response.body["error"]["reason"] == "state_stale"


async def test_a_query_counts_toward_its_tenants_concurrent_requests(
    gateway: InProcessGateway,
) -> None:
    await gateway.ok("PUT tenants/busy", {"quotas": {"concurrent_requests": 1}})
    created = await gateway.ok("POST tokens", {"name": "busy", "tenant": "busy"})
    query = partial(get, gateway, f"{RESOLVE}a", created["token"])
    with gateway.core.api.admission.request(frozenset(["busy"]), internal=False):
        response = await query()
    assert response.status == 429
    response = await query()
    assert response.status == 200
