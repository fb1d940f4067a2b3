"""Restarts two llama-server processes in turn under load from OpenAI's client.

One server is behind a sidecar and the other behind a tunnel. They serve one model as two
deployments, and another model as two hosts of one deployment.
"""

import json
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.api.api_keys import make_key
from tests.support.gateways.budget_gateway import BudgetGateway
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, Sidecar, wait_until
from tests.support.hosts.tunnel_hosts import TunnelHostProcess
from tests.support.paths import DATA_DIR
from tests.support.processes.third_party import (
    GGUF,
    OPENAI,
    CommandServer,
    install,
)

pytestmark = [pytest.mark.external, pytest.mark.needs("llama-server")]

CATALOG = "team"
MODELS = {
    "two-deployments": [{"id": "direct", "app": "direct"}, {"id": "tunnel", "app": "tunnel"}],
    "two-hosts": [{"id": "both", "app": "both"}],
}
CALLS_PER_STEP = 8
STEP_TIMEOUT = 60.0

Record = dict[str, Any]


class ModelServer(CommandServer):
    """A llama-server process that always listens on the same port."""

    def __init__(self, host_id: str, model_file: Path) -> None:
        options = ["--threads", "1", "--parallel", "4", "--ctx-size", "4096"]
        super().__init__(["llama-server", "--model", str(model_file), "--port", "{port}", *options])
        self.host_id = host_id


class Clients(CommandServer):
    """The load generator, which prints a line for each call."""

    def ready(self) -> bool:
        return bool(self.log())


class JsonLines:
    """A file of JSON lines that another process is writing."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._records: list[Record] = []

    def read(self) -> list[Record]:
        """Return all complete lines so far."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            for line in file.read().split(b"\n")[:-1]:
                self._offset += len(line) + 1
                self._records.append(json.loads(line))
        return list(self._records)


class Load:
    """The clients' results and the gateway's access log."""

    def __init__(self, clients: Clients, access_log: Path) -> None:
        self._clients = clients
        self._calls = JsonLines(clients.folder / "log")
        self._access_log = JsonLines(access_log)

    def calls(self) -> list[Record]:
        assert self._clients.running, self._clients.log()[-2000:]
        return self._calls.read()

    def logged(self) -> list[Record]:
        return [
            log_entry for log_entry in self._access_log.read() if log_entry["app_id"] == CATALOG
        ]

    def wait_for(self, server: ModelServer) -> None:
        """Wait until a server has answered more calls for each model."""
        before = len(self.logged())

        def served() -> bool:
            answered = Counter(
                log_entry["route"]
                for log_entry in self.logged()[before:]
                if log_entry["host_id"] == server.host_id and log_entry["status"] == 200
            )
            return all(answered[model] >= CALLS_PER_STEP for model in MODELS)

        wait_until(
            served,
            timeout=STEP_TIMEOUT,
            description=lambda: f"{server.host_id}: {self.calls()[-6:]}",
        )


def verify(load: Load) -> None:
    """Check every call that has ended so far."""
    calls = load.calls()
    failed = [call for call in calls if call["error"]]
    # A call has an id once the client has received the head of a successful response.
    unexpected = [call for call in failed if call["mode"] == "plain" or call["id"] is None]
    errors = [log_entry for log_entry in load.logged() if log_entry["status"] != 200]
    assert not unexpected, f"{len(unexpected)} calls failed: {unexpected[:5]}, logged: {errors[:5]}"

    ids = {call["id"] for call in calls}
    wait_until(
        lambda: ids <= {log_entry["request_id"] for log_entry in load.logged()},
        description="the access log",
    )
    logged = {log_entry["request_id"]: log_entry for log_entry in load.logged()}
    # All calls are alike, so this is also the usage of streams that did not ask for it.
    (usage,) = {tuple(call["usage"]) for call in calls if call["usage"]}
    for call in calls:
        entry = logged[call["id"]]
        if call["error"]:
            assert 0 < entry["units"] <= entry["reserved_units"], entry
        else:
            assert (entry["input_tokens"], entry["output_tokens"]) == usage, entry
            assert entry["units"] == sum(usage), entry


def verify_usage_report(gateway: Gateway, load: Load) -> None:
    """Wait until the usage report shows exactly what the access log shows."""
    report_columns = ("units", "input", "output")
    log_columns = ("units", "input_tokens", "output_tokens")

    def totals(rows: list[Record], columns: tuple[str, ...]) -> list[int]:
        return [sum(row.get(column) or 0 for row in rows) for column in columns]

    def reported() -> list[int]:
        report = json.loads(gateway.internal("/api/v3/usage")[1])
        return totals(report["usage"], report_columns)

    wait_until(
        lambda: reported() == totals(load.logged(), log_columns),
        timeout=STEP_TIMEOUT,
        description=lambda: (
            f"{report_columns}: {reported()} reported, {totals(load.logged(), log_columns)} logged"
        ),
    )


def test_only_streams_that_had_begun_fail_and_charges_match_usage(tmp_path: Path) -> None:
    packages, model_file = tmp_path / "packages", tmp_path / "model.gguf"
    environment = install(packages, OPENAI, GGUF)
    write_model = [sys.executable, str(DATA_DIR / "models/tiny_model.py"), str(model_file)]
    subprocess.run(write_model, env=environment, check=True)

    with BudgetGateway(tmp_path) as metered, ExitStack() as stack:
        cluster, url = metered.cluster, f"http://127.0.0.1:{metered.gateway.port}"
        direct = stack.enter_context(ModelServer(cluster.new_host_id(), model_file))
        tunneled = stack.enter_context(ModelServer(cluster.new_host_id(), model_file))
        stack.enter_context(
            Sidecar(cluster, direct.host_id, ["direct", "both"], direct.port, raw=False)
        )
        stack.enter_context(
            TunnelHostProcess(cluster, "tunnel", tunneled.host_id, tunneled.port, url, "--app=both")
        )
        _, key = make_key(metered.gateway, "*")
        budget = dict.fromkeys(("app", "caller"), 1_000_000_000)
        metered.put(
            CATALOG, catalog={"models": MODELS}, callers=["keys"], limit=1_000_000, budget=budget
        )

        script = ["env", f"PYTHONPATH={packages}", sys.executable, str(DATA_DIR / "models/load.py")]
        with Clients([*script, f"{url}/v1", f"{CATALOG}.{BASE_DOMAIN}", key, *MODELS]) as clients:
            load = Load(clients, metered.log)
            load.wait_for(direct)
            load.wait_for(tunneled)
            for stop in (ModelServer.terminate, ModelServer.kill):
                for server, other in ((direct, tunneled), (tunneled, direct)):
                    stop(server)
                    load.wait_for(other)
                    server.start()
                    load.wait_for(server)
                    verify(load)
        verify_usage_report(metered.gateway, load)
