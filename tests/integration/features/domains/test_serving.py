"""Tests pausing and redirecting custom domains through a whole gateway."""

import asyncio
import itertools
from dataclasses import replace

import pytest
import pytest_asyncio

from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import get_claim
from smartgw.features.domains.service import DomainWatcher
from smartgw.state.going_back import go_back
from smartgw.state.interface import BY_GATEWAY
from smartgw.state.kinds import key_of
from tests.support.api import issuer as issuing
from tests.support.in_process.gateway import in_process_gateway
from tests.support.in_process.local_plane import static_response_rules

pytestmark = pytest.mark.asyncio(loop_scope="module")

_numbers = itertools.count()
PAUSED = (503, "domain_paused")
SERVED = (200, "shop")


async def _never(*_, **__):
    return None


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DomainWatcher, "run_check", _never)
        patch.setattr(
            "smartgw.features.domains.api.endpoints.Domains._look_up_zone", lambda *_: _zone()
        )
        patch.setattr("smartgw.features.domains.addresses.GatewayAddresses.refresh", _never)
        settings = {"domains.probe": False, "domains.allow_sessions": True}
        async with in_process_gateway(settings) as gateway:
            for app in ("shop", "blog"):
                await gateway.ok(f"PUT apps/{app}", {"tenant": "acme"})
                await gateway.ok(f"PUT apps/{app}/rules", static_response_rules(app))
            yield gateway


async def _zone():
    return ""


class Domain:
    def __init__(self, gateway, name):
        self.gateway = gateway
        self.name = name
        self.path = f"apps/shop/domains/{name}"

    @property
    def claim(self):
        return get_claim(self.gateway.core.state, self.name, "shop")

    async def put(self, **body):
        return await self.gateway.ok(f"PUT {self.path}", body)

    async def apply(self, **entry):
        change = {"domains": {self.name: {"app": "shop", **entry}}}
        return await self.gateway.ok("POST changes", change)

    async def set_state(self, state):
        await self.gateway.core.store.write(replace(self.claim, state=state), intent=BY_GATEWAY)
        await self.gateway.core.settle()

    async def visit(self, target="/"):
        """Return the status, and the app that answered, the redirect or the reason."""
        host = self.name.replace("*", "any")
        response = await self.gateway.request(f"GET {target}", host=host)
        if response.status == 200:
            return 200, response.body.decode()
        return response.status, response.body["error"]["reason"]


async def live_domain(gateway, name=""):
    domain = Domain(gateway, name or f"d{next(_numbers)}.example.com")
    await domain.put()
    await domain.set_state(ClaimState.ACTIVE)
    return domain


async def location(domain, target="/"):
    """Return where a visitor is redirected to, or None."""
    address = domain.gateway.core.settings.listen.http[0]
    headers = {"Host": domain.name, "X-Forwarded-Proto": "https"}
    url = f"http://{address}{target}"
    async with domain.gateway._session.get(url, headers=headers, allow_redirects=False) as response:
        assert response.status in (200, 308)
        return response.headers.get("Location")


@pytest.mark.parametrize("name", ["", "*.wild.example.com"])
async def test_a_paused_domain_keeps_its_claim_until_it_is_resumed(gateway, name):
    domain, neighbor = await live_domain(gateway, name), await live_domain(gateway)
    before = await domain.put()

    paused = await domain.put(mapped=False)

    assert (paused["mapped"], paused["state"]) == (False, "active")
    assert (await gateway.ok(f"GET {domain.path}"))["status"]["reason"] == "domain_paused"
    assert paused["records"] == before["records"]
    assert (await domain.visit(), await neighbor.visit()) == (PAUSED, SERVED)
    assert (await domain.put())["mapped"] is False
    assert await domain.visit() == PAUSED
    assert (await domain.put(mapped=True))["mapped"] is True
    assert await domain.visit() == SERVED


async def test_a_wider_wildcard_neither_serves_nor_pauses_a_domain(gateway):
    wildcard = await live_domain(gateway, "*.sites.example.com")
    exact = await live_domain(gateway, "one.sites.example.com")
    await exact.put(mapped=False)
    assert (await exact.visit(), await wildcard.visit()) == (PAUSED, SERVED)
    await exact.put(mapped=True)
    await wildcard.put(mapped=False)
    assert (await exact.visit(), await wildcard.visit()) == (SERVED, PAUSED)


async def test_a_sign_up_maps_a_reserved_domain_but_not_a_paused_one(gateway):
    domain = Domain(gateway, "reserved.example.com")
    assert (await domain.put(mapped=False))["mapped"] is False
    assert (await domain.put())["mapped"] is True
    await domain.put(mapped=False)
    await domain.set_state(ClaimState.EXPIRED)
    assert (await domain.put())["mapped"] is False


async def test_a_session_can_neither_pause_nor_redirect(gateway):
    domain, token = await live_domain(gateway), issuing.token("session")
    for body, status in (({}, 200), ({"redirect_to": None}, 403)):
        line = f"PUT /api/v3/{domain.path}"
        response = await gateway.request(line, token=token, body={"mapped": False, **body})
        assert response.status == status
    assert await domain.visit() == SERVED


async def test_a_pause_survives_a_move_and_going_back(gateway):
    domain = await live_domain(gateway)
    earlier = domain.claim
    moved = f"apps/blog/domains/{domain.name}"
    await gateway.ok(f"PUT {moved}", {"from": "shop", "mapped": False})
    assert await domain.visit() == PAUSED
    for _ in ("blog", "shop"):
        change, kept = go_back(gateway.core.state, {key_of(earlier): earlier})
        assert change[key_of(earlier)].paused
        assert [item.message for item in kept] == [f"domain {domain.name} stays paused"]
        await domain.put(**{"from": "blog"})
        assert await domain.visit() == PAUSED


async def test_apply_changes_a_pause_only_if_it_names_the_field(gateway):
    domain, target = await live_domain(gateway), await live_domain(gateway)
    pausing = {"domains": {domain.name: {"app": "shop", "mapped": False}}}
    refused = await gateway.call("POST changes", pausing)
    assert (refused.status, await domain.visit()) == (409, SERVED)
    assert "would take it offline" in refused.body["error"]["message"]
    assert "set mapped = true" in refused.body["error"]["message"]
    await gateway.ok("POST changes", pausing | {"force": True})
    await domain.apply(mapped=False)
    await domain.apply(redirect_to=target.name)
    assert await domain.visit() == PAUSED
    await domain.apply(mapped=True, redirect_to=target.name)
    assert await location(domain) == f"https://{target.name}/"
    await domain.apply()
    assert await domain.visit() == SERVED


async def test_only_the_rollback_of_the_pause_itself_resumes_and_says_so(gateway):
    async def change(method, **body):
        return (await gateway.ok(f"{method} {domain.path}?wait=5", body))["generation"]

    async def roll_back(generation):
        result = await gateway.ok("POST rollbacks", {"generation": generation, "force": True})
        return " ".join(warning["message"] for warning in result.get("warnings", ()))

    domain, target = await live_domain(gateway), await live_domain(gateway)
    redirect = await change("PUT", redirect_to=target.name)
    pause = await change("PUT", mapped=False)
    warnings = await roll_back(redirect)
    assert "stays paused" in warnings
    assert "no longer paused" not in warnings
    assert (await domain.visit(), domain.claim.redirect_to) == (PAUSED, "")

    await roll_back(await change("DELETE"))
    assert domain.claim.paused
    assert "no longer paused" in await roll_back(pause)
    assert not domain.claim.paused


async def test_www_redirects_while_the_app_serves_the_target(gateway):
    www, bare = await live_domain(gateway, "www.example.org"), Domain(gateway, "example.org")
    await bare.put()
    assert (await www.put(redirect_to="Example.org."))["redirect_to"] == "example.org"
    assert await location(www) is None

    await bare.set_state(ClaimState.ACTIVE)
    await www.put()
    assert await location(www, "/cart?item=1") == "https://example.org/cart?item=1"
    assert await location(bare) is None

    await www.put(redirect_to=None)
    await bare.put(redirect_to=www.name)
    assert (await location(www), await location(bare)) == (None, "https://www.example.org/")
    await bare.put(mapped=False)
    assert await bare.visit() == PAUSED


async def test_a_redirect_stays_in_its_app_and_ends(gateway):
    first, second = await live_domain(gateway), await live_domain(gateway)
    await first.put(redirect_to=second.name)
    for target, status in (
        (first.name, 409),
        (second.name, 409),
        ("elsewhere.example.net", 409),
        ("https://example.org/", 400),
        ("*.example.org", 400),
    ):
        response = await gateway.call(f"PUT {second.path}", {"redirect_to": target})
        assert response.status == status, target


async def test_the_commands_pause_resume_and_redirect(gateway, capsys):
    domain, target = await live_domain(gateway), await live_domain(gateway)
    assert await gateway.run("domains", "pause", domain.name.upper(), target.name) == 0
    assert (await domain.visit(), await target.visit()) == (PAUSED, PAUSED)
    assert await gateway.run("domains", "redirect", domain.name, "--to", target.name) == 0
    assert await domain.visit() == PAUSED
    assert await gateway.run("domains", "resume", domain.name, target.name) == 0
    assert await location(domain, "/a?b") == f"https://{target.name}/a?b"
    assert await gateway.run("domains", "redirect", target.name, "--to", domain.name) == 1
    assert "would form a loop" in capsys.readouterr().err
    assert await gateway.run("domains", "redirect", domain.name, "--off") == 0
    assert await domain.visit() == SERVED
    assert await gateway.run("domains", "delete", domain.name) == 0
    assert await gateway.run("domains", "resume", domain.name, "--app", "shop") == 1
    assert domain.claim.has_ended


async def test_visits_to_a_paused_domain_or_suspended_app_are_not_billed(gateway):
    domain = await live_domain(gateway)

    async def usage(refusals):
        """Return the calls and bytes, once this many refusals have been counted."""
        async with asyncio.timeout(20):
            while True:
                total = (await gateway.ok(f"GET usage?hostname={domain.name}"))["total"]
                if total["calls"] + total["refusals"] >= refusals:
                    return total["calls"], total["bytes_sent"]
                await asyncio.sleep(0.05)

    await domain.put(mapped=False)
    assert await domain.visit() == PAUSED
    await domain.put(mapped=True)
    await gateway.ok("PATCH apps/shop", {"state": "suspended"})
    try:
        assert await domain.visit() == (503, "app_suspended")
    finally:
        await gateway.ok("PATCH apps/shop", {"state": "active"})
    assert await usage(refusals=2) == (0, 0)


async def test_sessions_cannot_store_idempotent_responses_without_limit(gateway, monkeypatch):
    monkeypatch.setattr("smartgw.control.api.idempotency.MAX_TENANT_BYTES", 1)
    statuses = []
    for name in ("first", "second"):
        response = await gateway.request(
            f"PUT /api/v3/apps/blog/domains/{name}.example.com",
            token=issuing.token("session", sub=name),
            headers={"Idempotency-Key": name},
            body={"mapped": False},
        )
        statuses.append(response.status)
    assert statuses == [201, 429]


async def test_only_the_operator_is_told_how_to_raise_a_quota(gateway):
    await gateway.ok("PUT tenants/small", {"quotas": {"domains": 0}})
    await gateway.ok("PUT apps/tiny", {"tenant": "small"})
    line = "PUT apps/tiny/domains/tiny.example.com"
    for token, advice in (
        ("", "raise the limit: smartgw tenants set small --quota domains=N"),
        (issuing.token(tenants=["small"]), "ask support for a higher limit."),
    ):
        refused = await gateway.call(line, {}, token=token)
        assert refused.body["error"]["message"].endswith(advice)
