"""Checks with a real Prometheus that every dashboard query has data and that alerts fire.

`python -m tests.e2e.drills.dashboards` scrapes the demo using the files in infra/prometheus and
infra/grafana, changing only addresses and intervals. The drill is skipped, with exit code 0, unless
`prometheus` and `promtool` are installed (Debian package prometheus).
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import yaml

from smartgw.cli.client import ApiEndpoint, response_body
from smartgw.cli.client import send_api_request as ask_api
from smartgw.commands.demo.cluster import CATALOG
from smartgw.commands.demo.model import MODEL
from tests.support.budget_gateway import CHAT
from tests.support.demo import Demo, demo_request
from tests.support.gateway import wait_until
from tests.support.paths import REPO
from tests.support.servers import Server

INFRA = REPO / "infra"
RULES = INFRA / "prometheus/rules_test.yml"
DASHBOARDS = sorted((INFRA / "grafana").glob("*.json"))
APP = "shop"
REQUESTS = 650
"""Exceeds the per-minute caller limit so that some requests produce errors."""


class Prometheus(Server):
    """Scrapes the demo's gateways every second."""

    def __init__(self, facts: dict[str, Any]) -> None:
        super().__init__()
        scrape_config = yaml.safe_load((INFRA / "prometheus/prometheus.yml").read_text())
        scrape_config["global"] = {"scrape_interval": "1s"}
        gateways = [
            {"targets": [cluster["internal"]], "labels": {"cluster": cluster["id"]}}
            for cluster in facts["clusters"]
        ]
        for job in scrape_config["scrape_configs"]:
            job["static_configs"] = gateways
        (self.folder / "smartgw.token").write_text(facts["tokens"]["service"])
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


def main() -> int:
    """Run `promtool` and then the queries, and return 0 if all checks pass."""
    missing = [name for name in ("prometheus", "promtool") if shutil.which(name) is None]
    if missing:
        print(f"skipped: {', '.join(missing)} is missing; apt-get install prometheus")
        return 0
    alerts = subprocess.run(["promtool", "test", "rules", str(RULES)]).returncode
    folder = Path(tempfile.mkdtemp(prefix="smartgw-dashboards-"))
    try:
        with Demo(folder, "--clusters", "2", "--port", "0") as demo:
            facts = demo.ready().manifest()
            with Prometheus(facts) as prometheus:
                empty = [*queries_without_data(prometheus, facts)]
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    count = sum(len([*queries(json.loads(path.read_text()))]) for path in DASHBOARDS)
    for empty_query in empty:
        print(f"no data: {empty_query}")
    print(
        f"{count - len(empty)} of {count} queries have data; alerts {'fail' if alerts else 'fire'}"
    )
    return int(bool(empty) or alerts != 0)


def queries_without_data(prometheus: Prometheus, facts: dict[str, Any]) -> Iterator[str]:
    """Send requests, and yield the queries without data."""
    # Gateways start collecting per-app metrics at the first scrape.
    wait_until(
        lambda: prometheus.has_data("min(up) == 1 and count(up) == 4"), description="scrapes"
    )
    for number in range(REQUESTS):
        demo_request(facts, "/", app=APP, cluster_index=number % 2)
    # A rate needs two different samples, so the model is called before and after a scrape.
    call = {"model": MODEL, "messages": [{"role": "user", "content": "hi"}], "stream": True}
    for _ in range(3):
        demo_request(facts, CHAT, "POST", app=CATALOG, body=json.dumps(call).encode())
        wait_until(lambda: prometheus.has_data("gen_ai_server_request_duration_seconds_count"))
    for path in DASHBOARDS:
        dashboard = json.loads(path.read_text())
        for title, query in queries(dashboard):
            until = time.monotonic() + 10
            while not prometheus.has_data(query) and time.monotonic() < until:
                time.sleep(0.5)
            if not prometheus.has_data(query):
                yield f"{path.name}: {title}: {query}"
        for name, found in values(prometheus, dashboard):
            if not found:
                yield f"{path.name}: ${name}"


if __name__ == "__main__":
    sys.exit(main())
