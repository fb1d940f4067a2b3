"""Tests infra/prometheus and infra/grafana with a real Prometheus."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

from smartgw.client.client import ApiEndpoint, response_body
from smartgw.client.client import send_api_request as ask_api
from tests.support.api import issuer
from tests.support.api.api_keys import register
from tests.support.apps.upstreams import per_request
from tests.support.clients.raw_http import Downstream
from tests.support.clusters.federation import Federation
from tests.support.gateways.budget_gateway import CHAT, model
from tests.support.gateways.exposition import scrape
from tests.support.gateways.gateway import wait_until
from tests.support.paths import REPO
from tests.support.processes.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.needs("prometheus", "promtool")]

INFRA = REPO / "infra"
RULES = INFRA / "prometheus/rules_test.yml"
DASHBOARDS = sorted((INFRA / "grafana").glob("*.json"))
APP = "app-1"
MODEL_APP = "app-2"


class Prometheus(Server):
    """Scrapes the gateways every second."""

    def __init__(self, federation: Federation) -> None:
        super().__init__()
        scrape_config = yaml.safe_load((INFRA / "prometheus/prometheus.yml").read_text())
        scrape_config["global"] = {"scrape_interval": "1s"}
        gateways = [
            {"targets": [f"127.0.0.1:{gateway.internal_port}"], "labels": {"cluster": cluster}}
            for cluster, gateway in federation.gateways.items()
        ]
        for job in scrape_config["scrape_configs"]:
            job["static_configs"] = gateways
        (self.folder / "smartgw.token").write_text(issuer.token("service"))
        shutil.copy(INFRA / "prometheus/rules.yml", self.folder)
        (self.folder / "prometheus.yml").write_text(yaml.safe_dump(scrape_config))

    def command(self) -> list[str]:
        return [
            *("prometheus", f"--config.file={self.folder}/prometheus.yml"),
            *(
                f"--storage.tsdb.path={self.folder}/data",
                f"--web.listen-address=127.0.0.1:{self.port}",
            ),
        ]

    def ready(self) -> bool:
        return "Server is ready" in self.log()

    def call_api(self, path: str, **parameters: str) -> Any:
        """Call the Prometheus API and return the response's data."""
        endpoint = ApiEndpoint(f"127.0.0.1:{self.port}")
        return response_body(ask_api(endpoint, "GET", f"/api/v1/{path}?{urlencode(parameters)}"))[
            "data"
        ]

    def has_data(self, query: str) -> bool:
        """Whether a query yields a number."""
        return any(
            sample["value"][1] != "NaN" for sample in self.call_api("query", query=query)["result"]
        )


def queries(dashboard: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each dashboard query, with variables substituted, and its panel title."""
    for panel in dashboard["panels"]:
        for target in panel["targets"]:
            text = target["expr"].replace("$cluster", ".*").replace("$apps", ".*")
            text = text.replace("$model", ".*").replace("$app", APP)
            yield panel["title"], text.replace("$__rate_interval", "30s")


def values(
    prometheus: Prometheus, dashboard: Mapping[str, Any]
) -> Iterator[tuple[str, Sequence[str]]]:
    """Yield each variable of a dashboard that Prometheus fills, with its values."""
    for variable in dashboard["templating"]["list"]:
        found = re.fullmatch(r"label_values\((\w+).*, (\w+)\)", variable["query"])
        if found is not None:
            yield (
                variable["name"],
                prometheus.call_api(f"label/{found[2]}/values", **{"match[]": found[1]}),
            )


def test_promtool_accepts_every_metric() -> None:
    subprocess.run(["promtool", "check", "metrics"], input=scrape(), text=True, check=True)


def test_alerts_fire() -> None:
    subprocess.run(["promtool", "test", "rules", RULES], check=True)


def test_every_dashboard_query_has_data(tmp_path: Path) -> None:
    dashboards = [json.loads(path.read_text()) for path in DASHBOARDS]
    without_data = [query for dashboard in dashboards for query in queries(dashboard)]
    assert without_data
    call = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "stream": True}
    addresses = iter(IPv4Network("127.9.0.0/16"))
    settings = issuer.settings(tmp_path)
    with (
        Federation(tmp_path, ("c1", "c2"), settings=settings) as federation,
        Prometheus(federation) as prometheus,
    ):
        # The low limit produces errors and a problem.
        register(federation.gateways["c1"], APP, limit=5)
        catalog = {"models": {"m": [{"id": "one", "app": MODEL_APP}]}}
        register(federation.gateways["c1"], "models", catalog=catalog)
        for cluster in federation.clusters:
            federation.host(cluster, APP)
            federation.host(cluster, MODEL_APP, per_request(model))

        def all_have_data() -> bool:
            # A rate needs samples that differ, so the traffic continues between scrapes.
            for gateway in federation.gateways.values():
                hostname = federation.hostname(APP)
                gateway.request(hostname)
                # A new client is within its limit, so its request reaches a host.
                with Downstream(gateway.public, source=str(next(addresses))) as client:
                    client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
                    assert client.read_response().status == 200
                gateway.request(
                    federation.hostname("models"), CHAT, "POST", body=json.dumps(call).encode()
                )
            without_data[:] = [
                (title, query) for title, query in without_data if not prometheus.has_data(query)
            ]
            return not without_data

        wait_until(lambda: prometheus.has_data("min(up) == 1 and count(up) == 4"))
        wait_until(all_have_data, description=lambda: without_data)
        for dashboard in dashboards:
            assert [name for name, found in values(prometheus, dashboard) if not found] == []
