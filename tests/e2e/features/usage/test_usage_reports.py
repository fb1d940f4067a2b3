"""Usage reports and model metrics of two clusters with two tenants."""

import csv
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.client.client import ApiEndpoint, ApiResponse, send_api_request
from tests.support.api import issuer as issuing
from tests.support.api.api_keys import make_key, register
from tests.support.apps.upstreams import per_request
from tests.support.clusters.federation import Federation
from tests.support.gateways.budget_gateway import CHAT, model
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until

CALLS = 6
"""The number of calls per model and gateway. Each call has 2 input and 3 output tokens."""
PRICE = ("--price", "input=1.5", "output=4")


class Site:
    """The catalog of the tenant `acme` and the plain app of `beta`, both served in cluster c2."""

    def __init__(self, clusters: Federation) -> None:
        self.entry_gateway, self.serving_gateway = clusters.gateways.values()
        for app in ("llama", "plain"):
            clusters.clusters["c2"].host(per_request(model), app)
        register(self.entry_gateway, "llama", exposure="internal")
        register(self.entry_gateway, "plain", tenant="beta", protocol="llm")
        deployments = [{"id": "gpu", "app": "llama"}]
        catalog = {"models": {"big": deployments, "=small": deployments}}
        register(self.entry_gateway, "acme", tenant="acme", catalog=catalog, callers=["keys"])
        assert self.run("models", "set", "acme", "big", *PRICE) == 0
        self.key_id, self.key = make_key(self.entry_gateway, "acme", tenant="acme")

    def run(self, *args: str) -> int:
        address = f"127.0.0.1:{self.entry_gateway.internal_port}"
        return main([*args, "--endpoint", address, "--token", issuing.token()])

    def call(self, gateway: Gateway, app: str, name: str, **fields: Any) -> int:
        body = {"model": name, "messages": [{"role": "user", "content": "hi"}], **fields}
        headers = [f"Authorization: Bearer {self.key}"] if app == "acme" else []
        hostname = f"{app}.{BASE_DOMAIN}"
        return gateway.request(
            hostname, CHAT, "POST", *headers, body=json.dumps(body).encode()
        ).status

    def usage(self, query: str = "", **claims: Any) -> ApiResponse:
        endpoint = ApiEndpoint(
            f"127.0.0.1:{self.entry_gateway.internal_port}", issuing.token(**claims)
        )
        return send_api_request(endpoint, "GET", f"/api/v3/usage?{query}")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("usage")
    settings = issuing.settings(folder) | {"c2": {"processes": {"workers": 2}}}
    with Federation(folder, ("c1", "c2"), settings=settings) as clusters:
        site = Site(clusters)

        def knows_both_gateways() -> bool:
            return (
                len(json.loads(site.entry_gateway.internal("/api/v3/gateways")[1])["gateways"]) == 2
            )

        # Wait until every worker of both gateways has applied all writes.
        wait_until(knows_both_gateways)
        status, body = site.entry_gateway.internal("/api/v3/apps/marker?wait=30", "PUT", {})
        assert (status, len(json.loads(body)["acked"])) == (201, 2)
        for gateway in (site.entry_gateway, site.serving_gateway):
            for _ in range(CALLS):
                assert site.call(gateway, "acme", "big", stream=True) == 200
                assert site.call(gateway, "acme", "=small") == 200
        for number in range(60):
            assert site.call(site.serving_gateway, "plain", f"invented-{number}") == 200
            assert site.call(site.serving_gateway, "acme", f"invented-{number}") == 404

        def is_counted() -> bool:
            total = site.usage().body["total"]
            return bool((total["calls"], total["refusals"]) == (4 * CALLS + 60, 60))

        wait_until(is_counted, description="the usage of the other cluster")
        yield site


def test_usage_is_reported_by_model_and_caller(site: Site) -> None:
    rows = site.usage("app=acme&group_by=model,caller").body["usage"]
    columns = ("model", "caller", "calls", "refusals", "input", "output", "cost")
    assert [tuple(row[name] for name in columns) for row in rows] == [
        ("(other)", site.key_id, 0, 60, 0, 0, 0),
        ("=small", site.key_id, 12, 0, 24, 36, 0),
        ("big", site.key_id, 12, 0, 24, 36, 0.00018),
    ]
    assert site.usage("model=big").body["total"]["calls"] == 12
    assert site.usage("group_by=color").status == 400


def test_unknown_model_names_share_a_row(site: Site) -> None:
    rows = site.usage("app=plain&group_by=model").body["usage"]
    calls = {row["model"]: row["calls"] for row in rows}
    assert sum(calls.values()) == 60
    assert calls["invented-0"] == 1
    assert calls["(other)"] >= 60 - 2 * 16


def test_a_tenant_sees_only_its_own_usage(site: Site) -> None:
    for tenant, app, calls in (("acme", "acme", 4 * CALLS), ("beta", "plain", 60)):
        report = site.usage(tenants=[tenant]).body
        assert {(row["tenant"], row["app_id"]) for row in report["usage"]} == {(tenant, app)}
        assert report["total"]["calls"] == calls
    for query in ("app=acme", "tenant=acme", f"caller={site.key_id}"):
        report = site.usage(query, tenants=["beta"]).body
        assert (report["usage"], report["total"]["calls"]) == ([], 0)
    assert site.usage(tenants=["acme"], permissions=["write"]).status == 403


def test_the_next_owner_of_an_app_does_not_get_its_usage(site: Site) -> None:
    assert site.entry_gateway.internal("/api/v3/apps/plain", "DELETE")[0] in (200, 204)
    register(site.entry_gateway, "plain", tenant="gamma", protocol="llm")
    assert site.usage(tenants=["gamma"]).body["usage"] == []
    assert site.usage(tenants=["beta"]).body["total"]["calls"] == 60


def test_the_command_prints_a_table_and_csv(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    assert site.run("usage", "--app", "acme", "--by", "model") == 0
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert " ".join(lines[0]) == "MODEL CALLS REFUSED UNITS INPUT OUTPUT COST RECEIVED SENT"
    assert lines[-1][:7] == ["total", "24", "60", "120", "48", "72", "0.000180"]
    assert site.run("usage", "--app", "acme", "--by", "model", "--csv") == 0
    rows = csv.DictReader(capsys.readouterr().out.splitlines())
    costs = {row["model"]: row["cost"] for row in rows}
    assert costs == {"(other)": "0", "'=small": "0", "big": "0.00018"}


def test_keys_are_shown_and_selected_by_name(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    assert site.run("api-keys", "set", site.key_id, "--name", "alice") == 0
    capsys.readouterr()
    assert site.run("usage", "--caller", "alice", "--by", "caller") == 0
    assert f"alice ({site.key_id})" in capsys.readouterr().out
    assert site.run("usage", "--app", "acme", "--by", "hostname,caller", "--csv") == 0
    (row,) = csv.DictReader(capsys.readouterr().out.splitlines())
    assert (row["hostname"], row["caller_name"]) == (f"acme.{BASE_DOMAIN}", "alice")


def test_a_deployment_has_its_own_price(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    deployment = "gpu=llama,price.input=1000,price.output=2000"
    assert (
        site.run("models", "create", "priced", "big", deployment, "--callers=anyone", *PRICE) == 0
    )
    capsys.readouterr()
    assert site.run("models") == 0
    assert "gpu=llama:1,price.input=1000" in capsys.readouterr().out
    wait_until(lambda: site.call(site.serving_gateway, "priced", "big") == 200, timeout=60)
    wait_until(lambda: site.usage("app=priced").body["total"]["output"] == 3, timeout=60)
    assert site.usage("app=priced").body["total"]["cost"] == 0.008


def test_the_serving_cluster_has_the_metrics(site: Site) -> None:
    def samples(gateway: Gateway, name: str) -> list[float]:
        text = gateway.internal("/metrics/apps")[1].decode()
        labels = 'app="acme",deployment="gpu",.*gen_ai_request_model="big".*'
        return [float(value) for value in re.findall(rf"^{name}{{{labels}}} (.*)", text, re.M)]

    for name in ("request_duration", "time_to_first_token", "time_per_output_token"):
        assert samples(site.serving_gateway, f"gen_ai_server_{name}_seconds_count") == [2 * CALLS]
        assert samples(site.entry_gateway, f"gen_ai_server_{name}_seconds_count") == []
    assert samples(site.serving_gateway, "gen_ai_client_token_usage_sum") == [24, 36]
