"""Tests model catalogs in a two-cluster demo: `python -m tests.e2e.drills.models [NAME]`.

`client` runs the OpenAI client against a cluster that hosts the model and one that forwards to a
peer. The package is installed in a temporary directory. `weights` checks the distribution of 10,000
calls.
"""

from __future__ import annotations

import http.client
import json
import re
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from smartgw.cli.client import ApiEndpoint, send_api_request
from smartgw.commands.demo.cluster import BASE_DOMAIN, CHAT
from tests.e2e.drills.demo_environment import DemoEnvironment
from tests.e2e.drills.model_clients import install
from tests.support.gateway import wait_until
from tests.support.paths import DATA_DIR
from tests.support.upstreams import Connection, Upstream

CLIENT = DATA_DIR / "models/catalog.py"
CALLS = 10_000


def transcribe(connection: Connection) -> None:
    """Respond to each upload with a transcription that contains the upload's length."""
    while True:
        text = json.dumps({"text": str(len(connection.request().body))})
        connection.reply(text.encode(), "200 OK", "Content-Type: application/json")


def register(
    demo: DemoEnvironment, app_id: str, models: Mapping[str, object], **extra_fields: object
) -> None:
    """Register a catalog, and wait until all gateways serve it."""
    token = demo.facts["tokens"]["service"]
    gateway = ApiEndpoint(demo.facts["clusters"][0]["internal"], token)
    record = {"catalog": {"models": models}, **extra_fields}
    answer = send_api_request(gateway, "PUT", f"/api/v3/apps/{app_id}", record)
    assert answer.status in (200, 201), answer.body
    for cluster in demo.facts["clusters"]:
        wait_until(lambda http=cluster["http"]: lists_models(http, app_id), description=app_id)  # type: ignore[misc]


def lists_models(address: str, app_id: str) -> bool:
    """Return whether a gateway lists the models of a catalog."""
    connection = http.client.HTTPConnection(address)
    connection.request("GET", "/v1/models", headers={"Host": f"{app_id}.{BASE_DOMAIN}"})
    return connection.getresponse().status == 200


def check_client(demo: DemoEnvironment) -> str:
    """Call the demo's models the way OpenAI's examples do."""
    app = Upstream(transcribe)
    demo.host("scribe", app.port)
    uploads = {"paths": {"POST /v1/audio/transcriptions": 5}}
    studio = {"whisper": [{"id": "w", "app": "scribe"}], "gone": [{"id": "g", "app": "nobody"}]}
    register(demo, "studio", studio, llm=uploads)
    register(demo, "poor", {"parrot": [{"id": "p", "app": CHAT}]}, budget={"caller": 130})
    environment = install(demo.folder / "packages", "openai")
    urls = [f"http://{cluster['http']}" for cluster in demo.facts["clusters"]]
    argv = [sys.executable, str(CLIENT), BASE_DOMAIN, *urls]
    done = subprocess.run(argv, env=environment, capture_output=True, text=True)
    app.close()
    assert done.returncode == 0, done.stdout + done.stderr
    return f"{len(done.stdout.splitlines())} right answers and exceptions"


def check_weights(demo: DemoEnvironment) -> str:
    """Split calls 90/10 and compare the requests received with the metrics."""
    app = Upstream(transcribe)
    demo.host("both", app.port)
    deployments = [{"id": "stable", "app": "both", "weight": 9}, {"id": "canary", "app": "both"}]
    register(
        demo, "drawn", {"m": deployments}, limit=1_000_000, budget={"app": None, "caller": None}
    )
    cluster, token = demo.facts["clusters"][0], demo.facts["tokens"]["service"]
    calls_by_deployment(cluster, token)  # counting starts at the first scrape
    connection = http.client.HTTPConnection(cluster["http"])
    body = json.dumps({"model": "m", "input": "x"}).encode()
    for _ in range(CALLS):
        connection.request("POST", "/v1/embeddings", body, {"Host": f"drawn.{BASE_DOMAIN}"})
        answer = connection.getresponse()
        assert answer.status == 200, answer.read()
        answer.read()
    wait_until(
        lambda: calls_by_deployment(cluster, token).total() == CALLS,
        description="all calls in the metrics",
    )
    found = calls_by_deployment(cluster, token)
    app.close()
    assert found == Counter(
        request.header("x-smartgw-deployment") for request in app.requests if request.body
    )
    assert abs(found["canary"] - CALLS / 10) <= CALLS / 100, found
    return f"{found['stable']:,} and {found['canary']:,} of {CALLS:,} calls, as in the metrics"


def calls_by_deployment(cluster: Mapping[str, Any], token: str) -> Counter[str]:
    """Return the number of calls per deployment according to the metrics."""
    connection = http.client.HTTPConnection(cluster["internal"])
    connection.request("GET", "/metrics/apps", headers={"Authorization": f"Bearer {token}"})
    text = connection.getresponse().read().decode()
    line = r'smartgw_upstream_requests_total\{app="drawn",route="m",upstream="(\w+)"\} (\d+)'
    return Counter({name: int(count) for name, count in re.findall(line, text)})


def main(names: list[str]) -> None:
    """Run the named parts, or all of them by default."""
    parts = {"client": check_client, "weights": check_weights}
    with (
        tempfile.TemporaryDirectory() as folder,
        DemoEnvironment(Path(folder), "--clusters", "2") as demo,
    ):
        for name in names or parts:
            print(f"{name}: {parts[name](demo)}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
