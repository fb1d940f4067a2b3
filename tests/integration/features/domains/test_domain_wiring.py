"""Tests domain proofs through a whole gateway, which also hosts the customers' zone."""

import itertools
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from smartgw.features.domains import lifecycle, proofs, service
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.domains.records import ClusterCheck, DomainClaim, get_claim, prober_key
from smartgw.features.gateways.clusters.feature import ClustersFeature
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import BY_GATEWAY
from smartgw.state.kinds import key_of
from smartgw_hosts.ownership.clusters import parse
from tests.support.api import issuer as issuing
from tests.support.clusters.cluster_lists import cluster_list_entry
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.gateways.features import find_feature
from tests.support.in_process.gateway import (
    BASE_DOMAIN,
    InProcessGateway,
    Response,
    in_process_gateway,
)
from tests.support.in_process.local_plane import static_response_rules, until

pytestmark = pytest.mark.asyncio(loop_scope="module")

ZONE = "dns/zones/example.com"
TENANTS = {"shop": "acme", "blog": "acme", "rival": "other"}
FILES: dict[str, str] = {}
"""The content of the customers' web server, by path."""
_numbers = itertools.count()


class Domain:
    """A domain that no other test uses, and its owner."""

    def __init__(self, gateway: InProcessGateway) -> None:
        self.gateway = gateway
        self.name = f"d{next(_numbers)}.example.com"

    def path(self, app: str) -> str:
        return f"apps/{app}/domains/{self.name}"

    async def claim(self, app: str, **body: object) -> Any:
        return await self.gateway.ok(f"PUT {self.path(app)}", body)

    async def check(self, app: str) -> str:
        """Request a check, and return the state of the claim."""
        return str((await self.gateway.ok(f"POST {self.path(app)}/check"))["state"])

    async def set_record(self, name: str, kind: str, value: str) -> str:
        """Create a record, and return its path."""
        path = f"{ZONE}/rrsets/{name}/{kind}"
        rdata = {"TXT": json.dumps(value), "CNAME": f"{value}."}.get(kind, value)
        await self.gateway.ok(f"PUT {path}", {"ttl": 60, "rdata": [rdata]})
        return path

    async def publish(self, claim: Any, proof: str) -> str:
        """Publish a proof as the API describes it, and return the path of its DNS record."""
        record = next(record for record in claim["records"] if record["proof"] == proof)
        if proof != "file":
            return await self.set_record(record["name"], record["type"], record["value"])
        FILES[record["name"].partition(self.name)[2]] = record["value"]
        return await self.set_record(self.name, "A", "127.0.0.1")

    async def activate(self, app: str, proof: str = "txt") -> str:
        """Have an app serve the domain, and return the path of the proof's record."""
        record = await self.publish(await self.claim(app), proof)
        assert await self.check(app) == "active"
        return record

    async def served_by(self) -> str | None:
        """Return the app that responds to a visitor."""
        response = await self.gateway.request("GET /", host=self.name.replace("*", "any"))
        return response.body.decode() if response.status == 200 else None

    def stored(self, app: str) -> DomainClaim:
        claim = get_claim(self.gateway.core.state, self.name, app)
        assert claim is not None
        return claim


async def serve_file(request: web.BaseRequest) -> web.Response:
    return web.Response(text=FILES.get(request.path), status=200 if request.path in FILES else 404)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway() -> AsyncIterator[InProcessGateway]:
    with closing(Resolver(respond_nxdomain)) as resolver, pytest.MonkeyPatch.context() as patch:
        settings = {
            "domains.resolvers": ["{}:{}".format(*resolver.address)],
            "domains.private_networks": ["127.0.0.0/8"],
            "domains.probe": False,
        }
        async with RawTestServer(serve_file) as site, in_process_gateway(settings) as gateway:
            assert site.port is not None
            patch.setattr(proofs, "FileCheck", partial(proofs.FileCheck, port=site.port))
            patch.setattr(proofs, "wrong_names", lambda *_: ())  # hints double the lookups
            patch.setattr(lifecycle, "MIN_CHECK_INTERVAL", 0)
            patch.setattr(service, "STAGGER_SECONDS", 0)
            for zone in ("example.com", BASE_DOMAIN):
                await gateway.ok(f"PUT dns/zones/{zone}", {"nameservers": ["ns.example.net."]})
            addresses = {"ttl": 60, "rdata": ["127.0.0.2", "10.0.0.1"]}
            await gateway.ok(f"PUT dns/zones/{BASE_DOMAIN}/rrsets/*.{BASE_DOMAIN}/A", addresses)
            for app, tenant in TENANTS.items():
                await add_app(gateway, app, tenant)
            yield gateway


@pytest_asyncio.fixture(loop_scope="module")
async def domain(gateway: InProcessGateway) -> AsyncIterator[Domain]:
    yield Domain(gateway)
    # Otherwise each change of the directory would check the claims of earlier tests again.
    assert gateway.core.store is not None
    await gateway.core.store.commit(
        lambda state: dict.fromkeys(map(key_of, state.all_of(DomainClaim))), BY_GATEWAY
    )


async def add_app(gateway: InProcessGateway, app: str, tenant: str) -> None:
    await gateway.ok(f"PUT apps/{app}", {"tenant": tenant})
    await gateway.ok(f"PUT apps/{app}/rules", static_response_rules(app))


def refusal(response: Response) -> tuple[int, str]:
    return response.status, response.body["error"]["reason"]


# ---- proofs ----


@pytest.mark.parametrize("proof", ["txt", "cname", "delegation", "file"])
async def test_a_proof_verifies_only_its_own_claim_and_only_while_it_exists(
    domain: Domain, proof: str
) -> None:
    claim = await domain.claim("shop")
    await domain.claim("rival")
    assert (await domain.check("shop"), await domain.served_by()) == ("pending", None)
    record = await domain.publish(claim, proof)
    assert (await domain.check("rival"), await domain.check("shop")) == ("pending", "active")
    assert (domain.stored("shop").proof, await domain.served_by()) == (proof, "shop")
    if proof == "file":
        FILES.clear()
    else:
        await domain.gateway.ok(f"DELETE {record}")
    assert (await domain.check("shop"), await domain.served_by()) == ("failing", "shop")


async def test_a_wildcard_needs_a_proof_for_all_of_its_names(domain: Domain) -> None:
    parent, domain.name = domain.name, f"*.{domain.name}"
    claim = await domain.claim("shop")
    for name in (parent, domain.name):
        record = await domain.set_record(name, "CNAME", claim["target"])
        assert await domain.check("shop") == "pending"
        await domain.gateway.ok(f"DELETE {record}")
    await domain.activate("shop")
    assert await domain.served_by() == "shop"


async def test_a_file_is_fetched_only_from_the_allowed_networks(domain: Domain) -> None:
    async with domain.gateway.changed({"domains.private_networks": []}):
        await domain.publish(await domain.claim("shop"), "file")
        assert await domain.check("shop") == "pending"
    assert await domain.check("shop") == "active"


@pytest.mark.parametrize(("address", "is_proven"), [("127.0.0.2", True), ("127.0.0.3", False)])
async def test_a_file_proof_lasts_once_the_domain_points_to_the_gateways(
    domain: Domain, address: str, *, is_proven: bool
) -> None:
    await domain.activate("shop", "file")
    await domain.set_record(domain.name, "A", address)
    await domain.check("shop")
    verdict = dict(domain.stored("shop").checks)["east"].finding.verdict
    assert (verdict == "proven") is is_proven


async def test_a_shared_target_verifies_for_its_own_app_while_it_is_enabled(
    gateway: InProcessGateway, domain: Domain
) -> None:
    await add_app(gateway, "sharing", "acme")
    target = (await gateway.ok("PUT apps/sharing/domain-target", {"enabled": True}))["target"]
    await domain.set_record(domain.name, "CNAME", target)
    for app, state in (("shop", "pending"), ("sharing", "active")):
        await domain.claim(app)
        assert await domain.check(app) == state
    await gateway.ok("PUT apps/sharing/domain-target", {"enabled": False})
    later = Domain(gateway)
    await later.set_record(later.name, "CNAME", target)
    await later.claim("sharing")
    assert (await domain.check("sharing"), await later.check("sharing")) == ("active", "pending")


@pytest.mark.parametrize(
    ("was_served", "leads_to_rival", "state"),
    [(True, False, "active"), (True, True, "failing"), (False, False, "pending")],
)
async def test_reaching_the_gateways_only_keeps_a_domain_that_was_not_reassigned(
    domain: Domain,
    monkeypatch: pytest.MonkeyPatch,
    state: str,
    *,
    was_served: bool,
    leads_to_rival: bool,
) -> None:
    async def reaches_gateways(name: str) -> bool:
        return name == domain.name

    monkeypatch.setattr(domain.gateway.core.extensions, "reaches_gateways", reaches_gateways)
    await domain.claim("shop")
    if was_served:
        record = await domain.activate("shop", "cname")
        await domain.check("shop")
        assert dict(domain.stored("shop").checks)["east"].finding.verdict == "proven"
        await domain.gateway.ok(f"DELETE {record}")
    if leads_to_rival:
        await domain.publish(await domain.claim("rival", mapped=False), "cname")
    assert await domain.check("shop") == state


async def test_a_new_claim_is_checked_without_a_request(domain: Domain) -> None:
    await domain.activate("shop")
    await domain.gateway.ok(f"DELETE {domain.path('shop')}")
    assert await domain.served_by() is None
    await domain.claim("shop")
    await until(lambda: domain.stored("shop").served)
    assert prober_key("east", "g1") in domain.gateway.core.state.records


# ---- the quorum ----


def list_clusters(domain: Domain, patch: pytest.MonkeyPatch, clusters: Sequence[str]) -> None:
    """Give the gateway a directory. A cluster with the prefix `-` is listed as gone."""
    entries = [
        cluster_list_entry(name.lstrip("-"), number, state="gone" if "-" in name else "active")
        for number, name in enumerate(clusters, 1)
    ]
    view = ClusterView(Mode.FRESH, "east", parse(json.dumps({"clusters": entries}).encode()))
    patch.setattr(find_feature(domain.gateway.core.features, ClustersFeature), "view", view)


@pytest.mark.parametrize(
    ("clusters", "quorum", "also_proven_by", "state"),
    [
        ("east -west", None, "", "active"),
        ("east west", None, "", "pending"),
        ("east west -north", None, "north", "pending"),
        ("east west north", None, "west", "active"),
        ("east west north", 3, "west", "pending"),
        ("east west", 1, "", "active"),
        ("-east west", 1, "", "pending"),
    ],
)
async def test_enough_of_the_listed_clusters_must_find_a_proof(
    domain: Domain, clusters: str, quorum: int | None, also_proven_by: str, state: str
) -> None:
    def add_results(config: ConfigState) -> StateChange:
        claim = get_claim(config, domain.name, "shop")
        assert claim is not None
        found = ClusterCheck(time.time(), proofs.DomainProof.TXT, proofs.PROVEN)
        checks = (*claim.checks, *((cluster, found) for cluster in also_proven_by.split()))
        return {key_of(claim): replace(claim, checks=checks)}

    store = domain.gateway.core.store
    assert store is not None
    async with domain.gateway.changed({"domains.quorum": quorum} if quorum else {}):
        with pytest.MonkeyPatch.context() as patch:
            list_clusters(domain, patch, clusters.split())
            await domain.publish(await domain.claim("shop"), "txt")
            await store.commit(add_results, BY_GATEWAY)
            assert await domain.check("shop") == state


async def test_one_cluster_verifies_nothing_while_the_directory_has_never_been_read(
    domain: Domain, monkeypatch: pytest.MonkeyPatch
) -> None:
    await (served := Domain(domain.gateway)).activate("shop")
    clusters = find_feature(domain.gateway.core.features, ClustersFeature)
    monkeypatch.setattr(clusters, "view", ClusterView(Mode.UNKNOWN, "east"))
    await domain.publish(await domain.claim("shop"), "txt")
    assert (await domain.check("shop"), await served.check("shop")) == ("pending", "active")


async def test_a_claim_stops_waiting_for_a_cluster_that_is_removed(
    domain: Domain, monkeypatch: pytest.MonkeyPatch
) -> None:
    feature = find_feature(domain.gateway.core.features, DomainsFeature)
    list_clusters(domain, monkeypatch, ["east", "west"])
    await feature.check(time.monotonic())
    await domain.publish(await domain.claim("shop"), "txt")
    assert await domain.check("shop") == "pending"
    list_clusters(domain, monkeypatch, ["east"])
    await feature.check(time.monotonic())
    await until(lambda: domain.stored("shop").served)


# ---- a domain that another app has ----


async def by_check(domain: Domain, proof: str) -> None:
    await domain.publish(await domain.claim("rival"), proof)
    await domain.check("rival")


async def by_mapping(domain: Domain, proof: str) -> None:
    holder = await domain.served_by()
    await domain.publish(await domain.claim("rival", mapped=False), proof)
    assert (await domain.check("rival"), await domain.served_by()) == ("proven", holder)
    response = await domain.gateway.call(f"PUT {domain.path('rival')}", {})
    await domain.gateway.core.settle()
    if await domain.served_by() != "rival":
        assert refusal(response) == (409, "name_taken")
        message = response.body["error"]["message"]
        assert ("shop" in message, "remove the verification records" in message) == (False, True)


@pytest.mark.parametrize("contest", [by_check, by_mapping])
@pytest.mark.parametrize(
    ("held_by", "is_removed", "proof", "winner"),
    [
        ("txt", False, "delegation", "shop"),
        ("txt", True, "delegation", "rival"),
        ("txt", True, "file", "shop"),
        ("file", False, "txt", "rival"),
    ],
)
async def test_only_a_dns_proof_takes_a_domain_and_only_from_an_app_without_one(
    domain: Domain,
    contest: Callable[[Domain, str], Awaitable[None]],
    held_by: str,
    proof: str,
    winner: str,
    *,
    is_removed: bool,
) -> None:
    record = await domain.activate("shop", held_by)
    if is_removed:
        await domain.gateway.ok(f"DELETE {record}")
    await contest(domain, proof)
    assert await domain.served_by() == winner
    assert domain.stored("shop").taken is (winner == "rival")


async def test_a_proven_claim_is_served_once_the_holder_releases_it(domain: Domain) -> None:
    await domain.activate("shop")
    await by_check(domain, "delegation")
    assert domain.stored("rival").state == "proven"
    await domain.gateway.ok(f"DELETE {domain.path('shop')}")
    await until(lambda: domain.stored("rival").served)


async def test_a_tenant_cannot_free_the_domain_of_its_suspended_app(
    gateway: InProcessGateway, domain: Domain
) -> None:
    await add_app(gateway, "abusive", "acme")
    record = await domain.activate("abusive")
    claim = await domain.claim("shop")
    await gateway.ok("PATCH apps/abusive", {"state": "suspended"})
    await gateway.ok(f"DELETE {record}")
    await domain.publish(claim, "delegation")
    assert (await domain.check("shop"), domain.stored("abusive").served) == ("proven", True)
    await gateway.ok(f"DELETE {domain.path('shop')}")
    await by_check(domain, "txt")
    assert await domain.served_by() == "rival"


async def test_a_suspended_tenant_gains_no_domain_until_it_is_resumed(
    gateway: InProcessGateway, domain: Domain
) -> None:
    await add_app(gateway, "waiting", "barred")
    record = await domain.activate("shop")
    await domain.publish(await domain.claim("waiting"), "delegation")
    await gateway.ok("PUT tenants/barred", {"suspended": True})
    await gateway.ok(f"DELETE {record}")
    assert (await domain.check("waiting"), await domain.served_by()) == ("proven", "shop")
    await gateway.ok(f"DELETE {domain.path('shop')}")
    assert await domain.check("waiting") == "proven"
    await gateway.ok("PUT tenants/barred", {"suspended": False})
    await until(lambda: domain.stored("waiting").served)


async def test_a_move_needs_access_to_both_apps_and_keeps_the_records(
    gateway: InProcessGateway, domain: Domain
) -> None:
    await domain.activate("shop")
    narrow = await gateway.ok("POST tokens", {"name": "blog", "tenant": "acme", "apps": ["blog"]})
    move = f"PUT {domain.path('blog')}", {"from": "shop"}
    assert (await gateway.call(*move, token=narrow["token"])).status in (403, 404)
    listed = await gateway.call(f"GET domains?match={domain.name}", token=narrow["token"])
    assert (listed.body["domains"], await domain.served_by()) == ([], "shop")
    await gateway.ok(*move)
    assert (await domain.check("blog"), await domain.served_by()) == ("active", "blog")
    # The record that stays in DNS now belongs to the new app alone.
    await domain.claim("shop")
    assert await domain.check("shop") == "pending"


async def test_a_hostname_of_an_app_can_be_neither_claimed_nor_moved(
    gateway: InProcessGateway, domain: Domain
) -> None:
    await gateway.ok("PUT apps/named", {"tenant": "acme", "hostnames": [domain.name]})
    for app, body in (("named", {}), ("shop", {"from": "named"})):
        assert refusal(await gateway.call(f"PUT {domain.path(app)}", body)) == (409, "name_taken")
    await by_check(domain, "txt")
    assert domain.stored("rival").state == "proven"


# ---- the API ----


@pytest.mark.parametrize("name", [f"blog.{BASE_DOMAIN}", issuing.API, "co.uk", "*.co.uk"])
async def test_reserved_names_cannot_be_claimed(gateway: InProcessGateway, name: str) -> None:
    assert refusal(await gateway.call(f"PUT apps/shop/domains/{name}", {})) == (400, "bad_domain")


async def test_an_apex_is_told_only_the_allowed_addresses_of_the_gateways(domain: Domain) -> None:
    domain.name = "example.com"
    records = (await domain.claim("shop"))["records"]
    assert [record["value"] for record in records if record["type"] == "A"] == ["127.0.0.2"]


async def test_checks_are_spaced_and_only_the_holders_affect_the_certificate(
    domain: Domain, monkeypatch: pytest.MonkeyPatch
) -> None:
    await domain.activate("shop")
    await domain.claim("rival")
    recheck = AsyncMock()
    monkeypatch.setattr(domain.gateway.core.extensions.statuses, "recheck", recheck)
    for app, rechecks in (("rival", 0), ("shop", 1)):
        await domain.check(app)
        assert recheck.await_count == rechecks
    monkeypatch.setattr(lifecycle, "MIN_CHECK_INTERVAL", 3_600)
    for app in ("shop", "rival"):
        response = await domain.gateway.call(f"POST {domain.path(app)}/check")
        assert refusal(response) == (429, "checked_too_recently")


async def test_sessions_need_the_setting_and_pay_a_query_for_each_call(
    gateway: InProcessGateway, domain: Domain
) -> None:
    send = partial(gateway.request, token=issuing.token("session", sid=domain.name))
    path, reserve = f"/api/v3/{domain.path('shop')}", {"mapped": False}
    assert (await send(f"PUT {path}", body=reserve)).status == 401
    async with gateway.changed({"domains.allow_sessions": True, "rate_limits.dns_queries": 4}):
        responses = [
            await send(f"PUT {path}", body=reserve),
            await send(f"PUT {path}", body=reserve | {"from": "blog"}),
            await send(f"GET {path}"),
            await send(f"POST {path}/check"),
            await send(f"GET {path}"),
        ]
    assert [response.status for response in responses] == [201, 403, 200, 200, 429]
