"""Gateways with shared state, and configuration changes that are visible to clients."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Config, Gateway, wait_until
from tests.support.processes.servers import Nats

CHANGES = "/api/v3/changes?wait=60"
ROLLBACKS = "/api/v3/rollbacks?wait=60"


@contextmanager
def gateways_with_shared_state(
    folder: Path, *settings: Config, nats: Nats | None = None
) -> Iterator[list[Gateway]]:
    """Start gateways `gw-0`, `gw-1` and so on, each with folders for its state and plugins."""
    server = nats or Nats(jetstream=True).start()
    cluster = Cluster(nats=server)
    try:
        gateways = [
            Gateway(cluster, with_own_folders(folder, f"gw-{n}", overrides))
            for n, overrides in enumerate(settings)
        ]
        cluster.start(*gateways)
        wait_until(
            lambda: all(len(gateway_reports(overrides)) == len(gateways) for overrides in gateways),
            description="reports",
        )
        yield gateways
    finally:
        cluster.stop()
        server.stop()


def with_own_folders(folder: Path, name: str, settings: Config) -> Config:
    """Return settings for a gateway whose files are in `folder / name`."""
    (folder / name / "plugins").mkdir(parents=True)
    state: Any = settings.get("state", {})
    processes: Any = settings.get("processes", {})
    return {
        "gateway": name,
        "plugins": {"dir": str(folder / name / "plugins")},
        "log": {"audit": str(folder / name / "audit.log")},
        **settings,
        "processes": {"shutdown_delay": 0, **processes},
        "state": {"bucket": "smartgw", "dir": str(folder / name / "state"), **state},
    }


def call(gateway: Gateway, method: str, path: str, body: object = None, status: int = 200) -> Any:
    """Call the API, assert the status, and return the response body or its error."""
    actual_status, text = gateway.internal(path, method, body)
    assert actual_status == status, text
    document = json.loads(text or "{}")
    return document.get("error", document)


def apply(gateway: Gateway, status: int = 200, **change: object) -> Any:
    """Apply a change, and wait for all gateways."""
    return call(gateway, "POST", CHANGES, change, status)


def gateway_reports(gateway: Gateway) -> dict[str, Any]:
    """Return the reports that a gateway has received, by gateway ID."""
    return {
        row["gateway"]: row["config"]
        for row in call(gateway, "GET", "/api/v3/gateways")["gateways"]
        if row["config"]
    }


def respond_with(text: object, *plugins: object) -> dict[str, Any]:
    """Return rules that run some plugins and then respond with a fixed text."""
    return {"plugins": [*plugins, {"respond": {"status": 200, "body": str(text)}}]}


def fetch_text(gateway: Gateway, app: str) -> str:
    """Return the text that an app responds with, or the status of an error."""
    document = gateway.request(f"{app}.{BASE_DOMAIN}")
    return document.body.decode().strip() if document.status == 200 else str(document.status)
