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
from tests.e2e.drills.beside import Beside
from tests.e2e.drills.model_clients import install
from tests.support.gateway import wait_until
from tests.support.paths import DATA_DIR
from tests.support.upstreams import Connection, Upstream

CLIENT = DATA_DIR / "models/catalog.py"
CALLS = 10_000


def scribe(connection: Connection) -> None:
    """Respond to each upload with a transcription that contains the upload's length."""
    while True:
        text = json.dumps({"text": str(len(connection.request().body))})
        connection.reply(text.encode(), "200 OK", "Content-Type: application/json")


def register(beside: Beside, app_id: str, models: Mapping[str, object], **members: object) -> None:
    """Register a catalog, and wait until all gateways serve it."""
    token = beside.facts["tokens"]["service"]
    gateway = ApiEndpoint(beside.facts["clusters"][0]["internal"], token)
    wanted = {"catalog": {"models": models}, **members}
    answer = send_api_request(gateway, "PUT", f"/api/v3/apps/{app_id}", wanted)
    assert answer.status in (200, 201), answer.body
    for cluster in beside.facts["clusters"]:
        wait_until(lambda http=cluster["http"]: listed(http, app_id), description=app_id)  # type: ignore[misc]


def listed(address: str, app_id: str) -> bool:
    """Return whether a gateway lists the models of a catalog."""
    connection = http.client.HTTPConnection(address)
    connection.request("GET", "/v1/models", headers={"Host": f"{app_id}.{BASE_DOMAIN}"})
    return connection.getresponse().status == 200


def use(beside: Beside) -> str:
    """Call the demo's models the way OpenAI's examples do."""
    app = Upstream(scribe)
    beside.host("scribe", app.port)
    uploads = {"paths": {"POST /v1/audio/transcriptions": 5}}
    studio = {"whisper": [{"id": "w", "app": "scribe"}], "gone": [{"id": "g", "app": "nobody"}]}
    register(beside, "studio", studio, llm=uploads)
    register(beside, "poor", {"parrot": [{"id": "p", "app": CHAT}]}, budget={"caller": 130})
    environment = install(beside.folder / "packages", "openai")
    urls = [f"http://{cluster['http']}" for cluster in beside.facts["clusters"]]
    argv = [sys.executable, str(CLIENT), BASE_DOMAIN, *urls]
    done = subprocess.run(argv, env=environment, capture_output=True, text=True)
    app.close()
    assert done.returncode == 0, done.stdout + done.stderr
    return f"{len(done.stdout.splitlines())} right answers and exceptions"


def draw(beside: Beside) -> str:
    """Split calls 90/10 and compare the requests received with the metrics."""
    app = Upstream(scribe)
    beside.host("both", app.port)
    two = [{"id": "stable", "app": "both", "weight": 9}, {"id": "canary", "app": "both"}]
    register(beside, "drawn", {"m": two}, limit=1_000_000, budget={"app": None, "caller": None})
    cluster, token = beside.facts["clusters"][0], beside.facts["tokens"]["service"]
    counted(cluster, token)  # counting starts at the first scrape
    connection = http.client.HTTPConnection(cluster["http"])
    body = json.dumps({"model": "m", "input": "x"}).encode()
    for _ in range(CALLS):
        connection.request("POST", "/v1/embeddings", body, {"Host": f"drawn.{BASE_DOMAIN}"})
        answer = connection.getresponse()
        assert answer.status == 200, answer.read()
        answer.read()
    wait_until(
        lambda: counted(cluster, token).total() == CALLS, description="all calls in the metrics"
    )
    found = counted(cluster, token)
    app.close()
    assert found == Counter(one.one("x-smartgw-deployment") for one in app.requests if one.body)
    assert abs(found["canary"] - CALLS / 10) <= CALLS / 100, found
    return f"{found['stable']:,} and {found['canary']:,} of {CALLS:,} calls, as in the metrics"


def counted(cluster: Mapping[str, Any], token: str) -> Counter[str]:
    """Return the number of calls per deployment according to the metrics."""
    connection = http.client.HTTPConnection(cluster["internal"])
    connection.request("GET", "/metrics/apps", headers={"Authorization": f"Bearer {token}"})
    text = connection.getresponse().read().decode()
    line = r'smartgw_upstream_requests_total\{app="drawn",route="m",upstream="(\w+)"\} (\d+)'
    return Counter({name: int(count) for name, count in re.findall(line, text)})


def main(names: list[str]) -> None:
    """Run the named parts, or all of them by default."""
    parts = {"client": use, "weights": draw}
    with tempfile.TemporaryDirectory() as folder, Beside(Path(folder), "--clusters", "2") as beside:
        for name in names or parts:
            print(f"{name}: {parts[name](beside)}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
