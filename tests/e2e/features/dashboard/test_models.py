"""A catalog's models and budgets in the API, the CLI and the dashboard, across two clusters."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.api import issuer
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import PHONE_WIDTH, open_dashboard
from tests.support.clusters.federation import Federation
from tests.support.gateways.budget_gateway import CHAT, model, stream
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.gateways.tenant_gateways import GatewayApi
from tests.support.processes.programs import run

pytestmark = pytest.mark.slow

ACME = issuer.token(tenants=["acme"], exp=1 << 34)
MODELS = "traffic/apps/chat/models"
GPU = {"id": "gpu", "app": "pool"}


def overloaded(connection: Connection, request: Request) -> None:
    connection.read_body(request)
    connection.reply(b"{}", "503 Service Unavailable")


def failing_stream(connection: Connection, request: Request) -> None:
    connection.read_body(request)
    stream(connection, [b'data: {"error": {"message": "out of memory"}}\n\n'])


def chat(gateway: Gateway, app_id: str, name: str, key: str) -> None:
    body = {"model": name, "stream": True, "max_tokens": 3, "messages": [{"content": "hi"}]}
    response = gateway.request(
        f"{app_id}.{BASE_DOMAIN}",
        CHAT,
        "POST",
        f"Authorization: Bearer {key}",
        body=json.dumps(body).encode(),
    )
    assert response.status == 200, response.body


def deployments(api: GatewayApi, *fields: str) -> dict[str, tuple[Any, ...]]:
    return {
        f"{entry['name']}/{row['id']}": tuple(row[field] for field in fields)
        for entry in api.call_ok("GET", MODELS, token=ACME)["models"]
        for row in entry["deployments"]
    }


def used_units(api: GatewayApi) -> list[int]:
    return [row["used"] for row in api.call("GET", "budgets?app=chat").body.get("budgets", ())]


@pytest.fixture(scope="module")
def east(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayApi]:
    """A gateway with two workers. Two tenants have called a shared pool in the other cluster."""
    folder = tmp_path_factory.mktemp("models")
    settings = issuer.settings(folder) | {"east": {"processes": {"workers": 2}}}
    with Federation(folder, ("east", "west"), settings=settings) as federation:
        east, west = map(GatewayApi, federation.gateways.values())
        models = {
            "large": [GPU, {"id": "next", "app": "unstarted", "weight": 0}],
            "small": [{"id": "cpu", "app": "busy"}, GPU | {"priority": 1}],
            "tiny": [
                {"id": "cpu", "app": "broken"},
                {"id": "spare", "url": "https://provider.example/v1", "priority": 1},
            ],
        }
        access = {"callers": ["keys"], "budget": {"day": 1000}}
        apps = {
            "pool": {},
            "busy": {"tenant": "acme"},
            "broken": {"tenant": "acme"},
            "unstarted": {"tenant": "acme"},
            "chat": {"tenant": "acme", "catalog": {"models": models, "default": "large"}, **access},
            "rival": {"tenant": "rival", "catalog": {"models": {"large": [GPU]}}, **access},
        }
        east.call_ok("POST", "changes?wait=30", {"apps": apps})
        east.call_ok("PUT", "budget-groups/research?tenant=acme", {"month": 5000})
        alice = {"labels": {"name": "alice"}, "apps": ["chat"], "budget_group": "research"}
        key = east.call_ok("POST", "keys?wait=30", alice, ACME)
        rival = east.call_ok("POST", "keys?wait=30", {"tenant": "rival", "apps": ["rival"]})
        federation.clusters["west"].host(per_request(model), ["pool"], wait=False)
        federation.clusters["east"].host(per_request(overloaded), ["busy"], wait=False)
        federation.clusters["west"].host(per_request(failing_stream), ["broken"], wait=False)
        wait_until(lambda: list(deployments(east, "state").values()).count(("live",)) == 4)

        chat(west.gateway, "rival", "large", rival["key"])
        for api in [east] * 6 + [west] * 2:
            chat(api.gateway, "chat", "large", key["key"])
        chat(east.gateway, "chat", "small", key["key"])
        chat(east.gateway, "chat", "tiny", key["key"])
        wait_until(
            lambda: sum(calls for (calls,) in deployments(east, "calls").values()) >= 11,
            description=lambda: deployments(east, "calls"),
        )
        # Nine calls cost four units each, and the failed stream costs one.
        wait_until(lambda: used_units(east) == [37, 37], description=lambda: used_units(east))
        yield east


def test_each_deployment_counts_the_catalogs_calls_once(east: GatewayApi) -> None:
    """A fallback does not hide the deployment that failed."""
    assert deployments(east, "state", "calls", "failed") == {
        "large/gpu": ("live", 8, 0),
        "large/next": ("down", 0, 0),
        "small/cpu": ("degraded", 1, 1),
        "small/gpu": ("live", 1, 0),
        "tiny/cpu": ("degraded", 1, 1),
        "tiny/spare": ("unknown", 0, 0),
    }
    timed = [name for name, (median,) in deployments(east, "first_token_p50_ms").items() if median]
    assert timed == ["large/gpu", "small/gpu"]
    assert east.call("GET", "traffic/apps/rival/models", token=ACME).status == 404
    page = east.call_ok("GET", f"{MODELS}?limit=1&cursor=1")
    assert [entry["name"] for entry in page["models"]] == ["small"]


def test_the_cli_shows_the_same_facts(east: GatewayApi) -> None:
    result = run("models", "show", "chat", "--endpoint", f"127.0.0.1:{east.gateway.internal_port}")
    assert result[0] == 0, result
    output = " ".join(result[1].split())
    assert "alice day 1,000 963" in output
    assert "large gpu 8 0" in output
    assert 'large next 0 0 - - down: App "unstarted" has no hosts' in output


@pytest.mark.parametrize("token", [None, ACME], ids=["operator", "tenant"])
async def test_the_page_of_a_catalog(
    east: GatewayApi, chromium: Chromium, token: str | None, tmp_path: Path
) -> None:
    async with open_dashboard(chromium, east.gateway, token, route="apps/chat") as dashboard:
        await dashboard.wait_text('App "unstarted" has no hosts', "table[aria-label=Models]")
        first_row = " ".join((await dashboard.text("table[aria-label=Models] tbody tr")).split())
        assert "Live 8 0" in first_row
        assert "p95" in first_row
        await dashboard.wait_text("https://provider.example/v1")
        for text in ("alice", "37 of 1,000", "research", "4,963"):
            await dashboard.wait_text(text, "table[aria-label=Budgets]")
        assert await dashboard.can_click("pool") == (token is None)
        await dashboard.screenshot(tmp_path / "catalog.png")
        await dashboard.assert_accessible()
        await dashboard.screenshot(tmp_path / "catalog-phone.png", PHONE_WIDTH, "dark")
        await dashboard.assert_accessible()
        if token:
            await dashboard.assert_never_received("rival")
