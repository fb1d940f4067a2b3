"""Tests the parameters that all lists share, and input that would otherwise be ignored."""

import pytest
import pytest_asyncio

from smartgw_hosts.protocol.identity import Identity
from tests.support.gateways.machine_setup import seed_file
from tests.support.in_process.gateway import in_process_gateway

pytestmark = pytest.mark.asyncio(loop_scope="module")

APP_LISTS = ["apps", "domains", "keys", "join-tokens", "tokens", "changes", "enrollments"]
LISTS = [*APP_LISTS, "secrets", "policies", "webhooks", "tenants"]


def host_key(name):
    return Identity.from_seed(name.encode().ljust(32)).public_key.text


async def _never(*_, **__):
    return None


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(tmp_path_factory):
    seed = str(seed_file(tmp_path_factory.mktemp("keys") / "seed", "filters"))
    machine = {"encryption": {"key_file": seed}, "identity": {"seed_file": seed}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("smartgw.features.domains.service.DomainWatcher.run_check", _never)
        patch.setattr("smartgw.features.domains.addresses.GatewayAddresses.refresh", _never)
        patch.setattr("smartgw.features.webhooks.feature.WebhooksFeature.apply", lambda *_: None)
        async with in_process_gateway({"domains.probe": False}, **machine) as gateway:
            for name in ("acme", "rival"):
                for line, body in (
                    (f"PUT tenants/{name}", {}),
                    (f"PUT apps/{name}", {"tenant": name}),
                    (f"PUT apps/{name}/domains/{name}-example.com", {}),
                    (f"POST apps/{name}/join-tokens", {}),
                    ("POST keys", {"apps": [name], "tenant": name}),
                    ("POST tokens", {"name": name, "apps": [name]}),
                    (f"PUT enrollments/east/{name}", {"key": host_key(name), "apps": [name]}),
                    (f"PUT secrets/s?tenant={name}", {"value": "x"}),
                    (
                        f"PUT policies/p?tenant={name}",
                        {"plugins": [{"body_limit": {"max_bytes": 9}}]},
                    ),
                    ("POST webhooks", {"url": "https://hooks.invalid/", "tenant": name}),
                ):
                    await gateway.ok(line, body)
            yield gateway


@pytest.mark.parametrize(
    "query",
    [
        *(f"{name}?tenant=" for name in (*LISTS, "traffic/apps")),
        *(f"{name}?app=" for name in APP_LISTS),
        "domains?app_id=",
    ],
)
async def test_a_list_has_only_the_selected_customer(gateway, query):
    body = str(await gateway.ok(f"GET {query}acme"))
    assert "acme" in body
    assert "rival" not in body


async def test_enrollments_with_a_wildcard_belong_to_the_tenant_that_it_names(gateway):
    await gateway.ok("PUT enrollments/east/pool", {"key": host_key("pool"), "apps": ["web-*@acme"]})
    for query, hosts in (
        ("tenant=acme", ["acme", "pool"]),
        ("tenant=acme&app=acme", ["acme"]),
        ("tenant=acme&app=rival", []),
        ("tenant=acme&cluster=west", []),
    ):
        listed = (await gateway.ok(f"GET enrollments?{query}"))["enrollments"]
        assert [item["host_id"] for item in listed] == hosts


@pytest.mark.parametrize("name", ["hosts", "requests", "certificates", "budget-groups"])
async def test_the_other_lists_accept_the_filter(gateway, name):
    assert "rival" not in str(await gateway.ok(f"GET {name}?tenant=acme"))


async def test_pages_of_changes_neither_skip_nor_repeat_while_more_arrive(gateway):
    await gateway.ok("POST changes", {"apps": {f"bulk{number}": {} for number in range(9)}})
    expected = (await gateway.ok("GET changes?limit=1000"))["changes"]
    paged, cursor = [], ""
    while cursor is not None:
        page = await gateway.ok(f"GET changes?limit=7&cursor={cursor}")
        paged += page["changes"]
        cursor = page["next_cursor"]
        await gateway.ok(f"PUT apps/later{len(paged)}", {})
    assert paged == expected


async def test_a_body_is_refused_where_it_would_be_ignored(gateway):
    await gateway.ok("PUT apps/kept", {})
    assert (await gateway.call("DELETE apps/kept", {"dry_run": True})).status == 400
    assert (await gateway.call("DELETE apps/kept", {})).status == 204


async def test_an_edit_of_a_read_only_field_that_sounds_like_a_guard_is_refused(gateway):
    app = await gateway.ok("PUT apps/open", {})
    assert (await gateway.call("PUT apps/open", app | {"internal": True})).status == 400
    hidden = await gateway.ok("PUT apps/open", app | {"exposure": "internal"})
    assert (await gateway.call("PUT apps/open", hidden | {"internal": False})).status == 400
    assert (await gateway.ok("PUT apps/open", hidden | {"exposure": "public"}))["internal"] is False
