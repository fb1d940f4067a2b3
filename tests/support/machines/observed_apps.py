"""Apps with steady clients on an installation made by `init`, and what each view says of them."""

import itertools
import json
import os
import re
import ssl
import threading
import urllib.request
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.clients.raw_http import InvalidResponse
from tests.support.clients.tls import TlsDownstream, shared_ca
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import SMARTGW, Program

Behavior = Callable[[Connection, Request], object]
PATIENCE_SECONDS = 3
"""How long an ordinary client waits for a response."""
_CHECKOUT_PROBLEMS = ("not_compiled",)


def respond(connection: Connection, request: Request) -> None:
    connection.reply()


@dataclass
class App:
    """An app with its own server and tunneled host.

    Attributes:
        behavior: Handles the server's next requests.
        results: Whether each of the latest requests of `Site.visit` succeeded.
    """

    id: str
    hostname: str
    behavior: Behavior = respond
    results: deque[bool] = field(default_factory=lambda: deque(maxlen=3))
    server: Upstream = field(init=False)
    host: Program = field(init=False)

    def clients_get(self, *, success: bool) -> bool:
        return list(self.results) == [success] * 3


@dataclass(frozen=True)
class Views:
    """What the installation says at one moment. Problems of severity `info` are left out.

    Attributes:
        states: For each view that lists apps, the state of each app.
        alarms: For each view that lists problems, the text of the critical ones.
        problems: For each view that lists problems, their severities and IDs. `status` prints
            the IDs of only the first ten.
        apps_down: The value of `smartgw_apps{state="down"}`.
        output: What `smartgw status` and `smartgw apps` print.
    """

    states: dict[str, dict[str, str]]
    alarms: dict[str, str]
    problems: dict[str, set[tuple[str, str]]]
    apps_down: int
    output: str


class Site:
    """The installation. Everything that it starts is stopped by `cleanup`."""

    def __init__(self, machine: InstalledMachine, folder: Path, cleanup: ExitStack) -> None:
        self.machine = machine
        self.folder = folder
        self.stopped = threading.Event()
        self.webhook_events: list[Any] = []
        self._cleanup = cleanup
        self._clients: list[threading.Thread] = []
        self._token = json.loads(self.run("invite", "host", "--app=*", "--uses=99", "--json"))
        wait_until(lambda: machine.run("certs", "root")[0] == 0)
        roots = self.run("certs", "root") + shared_ca().root.decode()
        self._tls = ssl.create_default_context(cadata=roots)
        self.run("webhooks", "create", self.serve(self._receive_event).address, "--event=problem")

    def run(self, *args: str) -> str:
        """Run a command that must succeed, and return its output."""
        code, output, errors = self.machine.run(*args)
        assert code == 0, errors
        return output

    def serve(self, behavior: Behavior) -> Upstream:
        server = Upstream(per_request(behavior))
        self._cleanup.callback(server.close)
        return server

    def add_app(self, app_id: str, **settings: Any) -> App:
        app = App(app_id, settings.get("hostnames", [f"{app_id}.{DOMAIN}"])[0])
        self.machine.api.put(f"/api/v3/apps/{app_id}", settings)
        app.server = self.serve(lambda *args: app.behavior(*args))
        self.start_host(app)
        return app

    def set_rules(self, app: App, **rules: object) -> None:
        self.machine.api.put(f"/api/v3/apps/{app.id}/rules", rules)

    def start_host(self, app: App) -> None:
        options = ["--app", app.id, "--id", f"{app.id}-1", "--shutdown-timeout", "10m"]
        app.host = Program(
            [*SMARTGW, "host", app.server.address, "--join", self._token["join"], *options],
            env={**os.environ, "XDG_STATE_HOME": str(self.folder / app.id)},
        )
        self._cleanup.callback(app.host.communicate)
        self._cleanup.callback(app.host.kill)

    def send(self, app: App, path: str, method: str = "GET", source: str = "") -> TlsDownstream:
        """Send a request over HTTPS, and return the connection."""
        address = self.machine.address, self.machine.ports.https
        client = TlsDownstream(address, app.hostname, context=self._tls, source=source)
        length = "Content-Length: 0\r\n" if method == "POST" else ""
        client.send(f"{method} {path} HTTP/1.1\r\nHost: {app.hostname}\r\n{length}\r\n".encode())
        return client

    def fetch(
        self,
        app: App,
        path: str = "/",
        method: str = "GET",
        *,
        patience: float = PATIENCE_SECONDS,
        source: str = "",
    ) -> int | None:
        """Return the status of a complete response, or None if the client got none."""
        with suppress(OSError, InvalidResponse), self.send(app, path, method, source) as client:
            client.socket.settimeout(patience)
            response = client.read_response()
            return response.status if response.complete else None
        return None

    def repeat(self, action: Callable[[], object], pause: float = 1) -> None:
        """Run a client until the test ends."""

        def run() -> None:
            while not self.stopped.wait(pause):
                action()

        self._clients.append(threading.Thread(target=run, daemon=True))
        self._clients[-1].start()

    def visit(self, app: App) -> None:
        """Keep reading from and writing to an app, and record the results."""
        requests = itertools.cycle((("/", "GET"), ("/products", "GET"), ("/orders", "POST")))
        self.repeat(lambda: app.results.append(self.fetch(app, *next(requests)) == 200))

    def stop_clients(self) -> None:
        self.stopped.set()
        for client in self._clients:
            client.join()

    def api_states(self) -> dict[str, str]:
        return _states(self.machine.api.get("/api/v3/apps")["apps"])

    def views(self) -> Views:
        api = self.machine.api
        status = self.machine.run("status")[1]
        apps = self.run("apps")
        url = f"http://127.0.0.1:{self.machine.ports.internal}/metrics"
        with urllib.request.urlopen(url) as response:
            metrics = response.read().decode()
        # The dashboard shows the API's list of problems.
        listed = [row for row in api.get("/api/v3/problems")["problems"] if not row["resolved_at"]]
        delivered = self._open_by_webhook()
        printed = re.findall(r"^(critical|warning) +(.*(?:\n +.*)*)", status, re.MULTILINE)
        problems = {
            "status": {(level, text.rpartition("#")[2]) for level, text in printed if "#" in text},
            "API": {(row["severity"], row["id"]) for row in listed},
            "webhook": {(row["severity"], row["id"]) for row in delivered},
            "alerts": {
                (labels["severity"], labels["id"])
                for labels, value in _samples(metrics, "smartgw_problems")
                if value > 0
            },
        }
        counts = {labels["state"]: value for labels, value in _samples(metrics, "smartgw_apps")}
        return Views(
            states={
                "apps": dict(re.findall(r"^(\S+) +(\w+)", apps, re.MULTILINE)[1:]),
                "API": self.api_states(),
                "dashboard": _states(api.get("/api/v3/traffic/apps")["apps"]),
            },
            alarms={
                "status": " ".join(text for level, text in printed if level == "critical"),
                "API": _critical_text(listed),
                "webhook": _critical_text(delivered),
            },
            problems={
                view: {row for row in rows if row[0] != "info" and row[1] not in _CHECKOUT_PROBLEMS}
                for view, rows in problems.items()
            },
            apps_down=int(counts["down"]),
            output=f"{status}\n{apps}",
        )

    def _receive_event(self, connection: Connection, request: Request) -> None:
        self.webhook_events.append(json.loads(connection.read_body(request).body))
        connection.reply()

    def _open_by_webhook(self) -> list[Any]:
        latest = {
            (event["data"]["id"], *event["data"]["subject"].values()): event
            for event in self.webhook_events.copy()
        }
        return [event["data"] for event in latest.values() if event["type"] == "problem.opened"]


def _states(apps: list[Any]) -> dict[str, str]:
    return {app["app_id"]: app["status"]["state"] for app in apps}


def _critical_text(problems: list[Any]) -> str:
    critical = (row for row in problems if row["severity"] == "critical")
    return " ".join(f"{row['message']} {row['effect']}" for row in critical)


def _samples(metrics: str, name: str) -> Iterator[tuple[dict[str, str], float]]:
    for labels, value in re.findall(rf"^{name}{{(.*)}} (\S+)$", metrics, re.MULTILINE):
        yield dict(re.findall(r'(\w+)="(.*?)"', labels)), float(value)


@contextmanager
def run_site(folder: Path) -> Iterator[Site]:
    """Run an installation with the default settings, and plugins in `folder / "plugins"`."""
    (folder / "plugins").mkdir()
    env = {"SMARTGW_PLUGINS__DIR": str(folder / "plugins")}
    with InstalledMachine(folder, env=env) as machine, ExitStack() as cleanup:
        machine.init()
        site = Site(machine, folder, cleanup)
        try:
            yield site
        finally:
            site.stop_clients()
