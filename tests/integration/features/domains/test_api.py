"""Tests for the custom domain API when the operator enables it for signed-in sessions."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, cast

import pytest
from aiohttp import ClientSession

from smartgw.cli.main import main
from smartgw.features.apps.records import register
from smartgw.features.domains import cli, lifecycle
from smartgw.features.domains.api.claims import released_claim, requested_claim
from smartgw.features.domains.prober import ProofProber
from smartgw.features.domains.proofs import (
    PROVEN,
    DomainProof,
    ProofFinding,
    ProofVerdict,
    cname_target,
)
from smartgw.features.domains.records import ClusterCheck, get_claim
from smartgw.features.domains.service import DomainWatcher
from smartgw.settings.gateway import Settings
from tests.support.api import issuer as issuing
from tests.support.api.fakes import SETTINGS, FakeGateway, make_fake_api
from tests.support.api.server import serving
from tests.support.domains.fake_prober import GONE, FakeProber
from tests.support.domains.stores import WatchedStore

DOMAIN = "shop.example.com"
PATH = f"/api/v3/apps/shop/domains/{DOMAIN}"
RESERVED = {"mapped": False}


class Caller:
    """Calls, in any role, a gateway that lets sessions claim domains."""

    def __init__(
        self, session: ClientSession, address: str, dns: FakeProber, store: WatchedStore
    ) -> None:
        self.dns = dns
        self.store = store
        self._session = session
        self.address = address

    async def __call__(
        self, role: str, method: str, path: str = PATH, body: object = None, **conditions: str
    ) -> tuple[int, Any]:
        headers = {"Authorization": f"Bearer {issuing.token(role)}"}
        headers |= {name.replace("_", "-"): value for name, value in conditions.items()}
        url = f"http://{self.address}{path}"
        async with self._session.request(method, url, json=body, headers=headers) as response:
            return response.status, await response.json() if response.status != 204 else None


@pytest.fixture
async def call() -> AsyncIterator[Caller]:
    store, dns = WatchedStore(), FakeProber()
    watcher = DomainWatcher(store, cast(ProofProber, dns), "east", "g1", lambda: 1)
    store.watchers = [watcher]
    await store.write(register(app_id="shop"))
    settings = Settings.model_validate(
        SETTINGS.model_dump() | {"domains": {"allow_sessions": True}}
    )
    gateway = FakeGateway(store=store, domains=watcher, settings=settings)
    api, credentials = make_fake_api(gateway, issuing.auth())
    credentials.start()
    # This also applies when services must use the internal listener.
    async with serving(api.public(control=False)) as address, ClientSession() as session:
        yield Caller(session, address, dns, store)
    await credentials.stop()
    await watcher.stop()


async def test_a_session_can_claim_and_read_but_only_a_service_can_map(call: Caller) -> None:
    """Sessions may be allowed to claim and check domains, but never to map them."""
    status, rejection = await call("session", "PUT", body={})
    assert (status, rejection["error"]["reason"]) == (403, "not_allowed")
    status, claim = await call("session", "PUT", body=RESERVED)
    assert (status, claim["state"], claim["mapped"]) == (201, "pending", False)
    call.dns.tokens[DOMAIN].add(claim["records"][1]["value"].partition("=")[2])
    status, claim = await call("session", "POST", f"{PATH}/check")
    assert (status, claim["state"]) == (200, "proven")
    assert (await call("service", "PUT", body={}))[1]["state"] == "active"
    # Repeating the claim removes nothing.
    assert (await call("session", "PUT", body=RESERVED))[1]["state"] == "active"
    assert (await call("session", "GET"))[1]["state"] == "active"
    assert (await call("session", "DELETE"))[0] == 405


async def test_labels_are_hidden_from_sessions(call: Caller) -> None:
    labels = {"labels": {"customer": "42"}}
    assert (await call("session", "PUT", body=RESERVED | labels))[0] == 403
    assert (await call("service", "PUT", body=labels))[1]["labels"]
    assert (await call("session", "GET"))[1]["labels"] == {}


@pytest.mark.parametrize(
    ("base", "verdict", "is_verified"),
    [
        (SETTINGS.base_domain, ProofVerdict.PROVEN, True),
        ("former.example", ProofVerdict.PROVEN, False),
        (SETTINGS.base_domain, ProofVerdict.REACHABLE, False),
    ],
)
async def test_only_the_record_that_was_found_is_said_to_work(
    call: Caller, base: str, verdict: ProofVerdict, is_verified: bool
) -> None:
    """A domain stays live through a record under a former base domain, or behind a CDN."""
    await call("session", "PUT", body=RESERVED)
    await call("session", "POST", f"{PATH}/check")
    claim = get_claim(call.store.state, DOMAIN, "shop")
    assert claim is not None
    finding = ProofFinding(verdict, seen=cname_target(claim.token, base))
    check = ClusterCheck(time.time(), DomainProof.CNAME, finding)
    await call.store.write(replace(claim, checks=(("west", check),)))
    _, shown = await call("session", "GET")
    verified = [record["type"] for record in shown["records"] if record["verified"]]
    assert verified == ["CNAME"] * is_verified
    shown["status"]["live"] = True
    advice = next(cli._instructions([shown], show_all=True))
    assert ("no changes are needed" in advice) == is_verified
    assert ("set this record" in advice) != is_verified
    assert ("was not found" in advice) == (verdict is not ProofVerdict.PROVEN)
    shown["status"] |= {"live": False, "reason": "no_hosts"}
    while_down = "\n".join(cli._instructions([shown], show_all=True))
    assert ("keep this record" in while_down) == is_verified
    assert (f"which leads to {finding.seen}" in advice) == (base != SETTINGS.base_domain)


async def test_a_hint_names_the_cluster_that_misses_the_record(call: Caller) -> None:
    """One cluster sees a corrected record first, while the other still has the old hint."""
    await call("session", "PUT", body=RESERVED)
    claim = get_claim(call.store.state, DOMAIN, "shop")
    assert claim is not None
    call.dns.tokens[DOMAIN].add(claim.token)
    checks = {
        name: ClusterCheck(time.time(), DomainProof.TXT, observation)
        for name, observation in (("east", PROVEN), ("west", GONE))
    }
    await call.store.write(replace(claim, checks=tuple(checks.items())))
    _, domain_status = await call("session", "GET")
    assert domain_status["state"] == "pending"
    assert "verified by east, but not yet by west: no record" in domain_status["status"]["message"]


async def test_the_check_command_waits_for_a_fresh_result(
    call: Caller, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """When run too soon, the command waits instead of repeating the previous error."""
    monkeypatch.setattr(lifecycle, "MIN_CHECK_INTERVAL", 0.5)
    monkeypatch.setattr(cli, "_SETTLE_SECONDS", 0)
    monkeypatch.setenv("SMARTGW_ENDPOINT", call.address)
    monkeypatch.setenv("SMARTGW_TOKEN", issuing.token("service"))
    await call("service", "PUT", body={})
    _, claim = await call("session", "POST", f"{PATH}/check")
    assert claim["checks"]["east"]["reason"] == "nothing_there"
    call.dns.tokens[DOMAIN].add(claim["target"].partition(".")[0])
    command = ["domains", "check", DOMAIN, "--app", "shop"]
    await asyncio.to_thread(main, [*command, "--json"])
    assert json.loads(capsys.readouterr().out)["domains"][0]["state"] == "active"


async def test_the_check_command_fails_while_a_domain_is_pending(
    call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SMARTGW_ENDPOINT", call.address)
    monkeypatch.setenv("SMARTGW_TOKEN", issuing.token("service"))
    await call("service", "PUT", body={})
    assert await asyncio.to_thread(main, ["domains", "check", DOMAIN, "--app", "shop"]) == 1
    assert await asyncio.to_thread(main, ["domains", "show", DOMAIN, "--app", "shop"]) == 0


async def test_claims_by_sessions_are_limited_per_app(
    call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An existing claim can still be repeated at the limit."""
    monkeypatch.setattr("smartgw.features.domains.api.sessions._MAX_SESSION_CLAIMS", 1)
    assert (await call("session", "PUT", body=RESERVED))[0] == 201
    assert (await call("session", "PUT", body=RESERVED))[0] == 200
    other = PATH.replace("shop.example", "blog.example")
    assert (await call("session", "PUT", other, RESERVED))[0] == 403
    assert (await call("service", "PUT", other, RESERVED))[0] == 201


@pytest.mark.parametrize(("customer", "same_records"), [("42", True), ("43", False)])
async def test_only_the_same_customer_gets_the_records_of_a_deleted_domain(
    call: Caller, customer: str, *, same_records: bool
) -> None:
    """Leftover DNS records do not verify a domain for another customer of the app."""
    _, first = await call("service", "PUT", body={"labels": {"customer": "42"}})
    claim = get_claim(call.store.state, DOMAIN, "shop")
    assert claim is not None
    await call.store.write(released_claim(claim))
    _, second = await call("service", "PUT", body={"labels": {"customer": customer}})
    assert (second["target"] == first["target"]) is same_records


async def test_a_claim_changes_customers_only_when_confirmed_or_released(call: Caller) -> None:
    first, second = ({"labels": {"customer": customer}} for customer in ("42", "99"))
    await call("service", "PUT", body=first)
    assert (await call("service", "PUT", body=first))[0] == 200
    assert (await call("service", "PUT", body=second, If_None_Match="*"))[0] == 412
    status, rejection = await call("service", "PUT", body=second)
    assert (status, rejection["error"]["reason"]) == (409, "needs_force")
    _, claim = await call("service", "GET")
    assert claim["labels"] == first["labels"]
    assert (await call("service", "PUT", body=second, If_Match=f'"{claim["etag"]}"'))[0] == 200
    assert (await call("service", "PUT", f"{PATH}?force=true", first))[0] == 200
    stored = get_claim(call.store.state, DOMAIN, "shop")
    assert stored is not None
    await call.store.write(released_claim(stored))
    status, claim = await call("service", "PUT", body=second, If_None_Match="*")
    assert status == 201
    assert (claim["state"], claim["labels"]) == ("pending", second["labels"])


async def test_a_move_honors_conditions_and_labels(call: Caller) -> None:
    for app_id in ("shop", "old"):
        await call.store.write(register(app_id=app_id, tenant="acme"))
    claim = requested_claim(None, DOMAIN, "old", mapped=True, labels={"customer": "42"})
    await call.store.write(replace(claim, state=lifecycle.ClaimState.ACTIVE))
    move = {"from": "old", "labels": {"customer": "99"}}
    assert (await call("service", "PUT", body=move, If_Match="*"))[0] == 412
    assert (await call("service", "PUT", body=move))[0] == 409
    assert get_claim(call.store.state, DOMAIN, "shop") is None
    _, moved = await call("service", "PUT", f"{PATH}?force=true", move, If_None_Match="*")
    assert (moved["state"], moved["labels"]) == ("active", move["labels"])
