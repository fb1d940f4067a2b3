"""Restarts two llama-server processes in turn under load from OpenAI's client.

One server is behind a sidecar and the other behind a tunnel. They serve one model as two
deployments, and another model as two hosts of one deployment. Run it with
`python -m tests.e2e.drills.model_restarts [ROUNDS]`.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from smartgw.commands.demo.cluster import BASE_DOMAIN
from tests.e2e.drills.demo_environment import DemoEnvironment, Program
from tests.e2e.drills.model_clients import install
from tests.e2e.drills.models import register
from tests.support.gateway import wait_until
from tests.support.paths import DATA_DIR
from tests.support.servers import free_port

CATALOG = "team"
MODELS = {
    "two-deployments": [{"id": "direct", "app": "direct"}, {"id": "tunnel", "app": "tunnel"}],
    "two-hosts": [{"id": "both", "app": "both"}],
}
CALLS_PER_STEP = 8
STEP_TIMEOUT = 60.0
GRACE_PERIOD = 3.0

Record = dict[str, Any]


class ModelServer:
    """A llama-server process that always listens on the same port."""

    def __init__(self, demo: DemoEnvironment, host_id: str, model_file: Path) -> None:
        self.host_id = host_id
        self.port = free_port()
        self._beside = demo
        self._command = ["llama-server", "--model", str(model_file), "--port", str(self.port)]
        self._command += ["--threads", "1", "--parallel", "4", "--ctx-size", "4096"]
        self.start()

    def start(self) -> None:
        self._program = self._beside.start(self._command).wait_for_port(self.port)

    def stop(self, stop_signal: signal.Signals) -> None:
        """Stop the server as a supervisor does, with SIGKILL after a grace period."""
        self._program.process.send_signal(stop_signal)
        # After SIGTERM, llama-server neither finishes the calls in progress nor exits.
        with suppress(subprocess.TimeoutExpired):
            self._program.process.wait(GRACE_PERIOD)
        self._beside.end(self._program)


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


def run_cli(demo: DemoEnvironment, *arguments: str) -> str:
    done = demo.smartgw(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def join_by_tunnel(demo: DemoEnvironment, server: ModelServer) -> None:
    printed = run_cli(demo, "join-tokens", "create", "--app", "tunnel", "--app", "both")
    join = re.search(r"smartgw-join:\S+", printed)
    assert join is not None, printed
    command = [sys.executable, "-m", "smartgw", "host", f"http://127.0.0.1:{server.port}/v1"]
    command += [
        "--join",
        join[0],
        "--id",
        server.host_id,
        "--key",
        str(demo.folder / "tunnel.seed"),
    ]
    command += ["--gateway-ca", str(demo.folder / "demo/ca.pem")]
    demo.start(command).wait_for_output("accepted this host's tunnel")


class Load:
    """The clients' results and the gateway's access log."""

    def __init__(self, clients: Program, access_log: Path) -> None:
        self._clients = clients
        self._calls = JsonLines(clients.log)
        self._access_log = JsonLines(access_log)

    def calls(self) -> list[Record]:
        assert self._clients.process.poll() is None, self._clients.output()[-2000:]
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


def verify(load: Load) -> str:
    """Check every call that has ended so far, and return a summary."""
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
    complete = len(calls) - len(failed)
    return (
        f"{complete:,} complete calls were charged the {complete * sum(usage):,} tokens that the "
        f"servers reported; {len(failed)} streams were cut after they had begun"
    )


def verify_usage_report(demo: DemoEnvironment, load: Load) -> None:
    """Wait until `smartgw usage` shows exactly what the access log shows."""
    report_columns = ("units", "input", "output")
    log_columns = ("units", "input_tokens", "output_tokens")

    def totals(rows: list[Record], columns: tuple[str, ...]) -> list[int]:
        return [sum(row.get(column) or 0 for row in rows) for column in columns]

    def reported() -> list[int]:
        report = json.loads(run_cli(demo, "usage", "--app", CATALOG, "--json"))
        return totals(report["usage"], report_columns)

    wait_until(
        lambda: reported() == totals(load.logged(), log_columns),
        timeout=STEP_TIMEOUT,
        description=lambda: (
            f"{report_columns}: {reported()} reported, {totals(load.logged(), log_columns)} logged"
        ),
    )


def run(demo: DemoEnvironment, rounds: int) -> str:
    environment = install(demo.folder / "packages", "openai", "gguf")
    model_file = demo.folder / "model.gguf"
    write_model = [sys.executable, str(DATA_DIR / "models/tiny_model.py"), str(model_file)]
    subprocess.run(write_model, env=environment, check=True)

    direct = ModelServer(demo, "gpu-direct", model_file)
    tunneled = ModelServer(demo, "gpu-tunnel", model_file)
    demo.host("direct", direct.port, "--app", "both", "--id", direct.host_id)
    join_by_tunnel(demo, tunneled)
    register(
        demo,
        CATALOG,
        MODELS,
        limit=1_000_000,
        budget=dict.fromkeys(("app", "caller"), 1_000_000_000),
    )
    run_cli(demo, "apps", "set", CATALOG, "--callers", "keys")
    key = run_cli(demo, "api-keys", "create", "--app", CATALOG).split()[0]

    cluster = demo.facts["clusters"][0]
    command = [sys.executable, str(DATA_DIR / "models/load.py"), f"http://{cluster['http']}/v1"]
    clients = demo.start([*command, f"{CATALOG}.{BASE_DOMAIN}", key, *MODELS], environment)
    load = Load(clients, demo.folder / "demo" / f"{cluster['id']}-access.log")
    load.wait_for(direct)
    load.wait_for(tunneled)
    for stop_signal in (signal.SIGTERM, signal.SIGKILL) * rounds:
        for server, other in ((direct, tunneled), (tunneled, direct)):
            server.stop(stop_signal)
            load.wait_for(other)
            server.start()
            load.wait_for(server)
            print(f"{stop_signal.name} to {server.host_id}: {verify(load)}", flush=True)
    summary = verify(load)
    demo.end(clients)
    verify_usage_report(demo, load)
    return f"{4 * rounds} restarts: {summary}"


def main(rounds: int = 3) -> None:
    if shutil.which("llama-server") is None:
        print("skipped: llama-server is not installed")
        return
    with (
        tempfile.TemporaryDirectory() as folder,
        DemoEnvironment(Path(folder), "--clusters", "1") as demo,
    ):
        print(run(demo, rounds))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
