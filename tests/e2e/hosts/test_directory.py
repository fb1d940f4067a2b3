"""`smartgw host directory` with a real gateway."""

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import UnixStreamServer
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.hosts.container_agent import agent_options
from tests.support.hosts.tunnel_hosts import tls_tunnel_settings


@dataclass
class Site:
    gateway: Gateway
    apps: Path
    port: int
    agent: subprocess.Popen[bytes]

    def write(self, app: str, *lines: str) -> None:
        (self.apps / f"{app}.toml").write_text("\n".join([f"port = {self.port}", *lines]))

    def status(self, app: str) -> int:
        return self.gateway.request(f"{app}.{BASE_DOMAIN}").status

    def record(self, app: str) -> Any:
        return json.loads(self.gateway.internal(f"/api/v3/apps/{app}")[1])

    def times(self, app: str) -> tuple[object, ...]:
        return tuple(map(self.record(app).get, ("sleep_after", "expire_after", "expires_at")))

    def wait_for_problem(self, text: str) -> None:
        def problems() -> str:
            return self.gateway.internal("/api/v3/problems")[1].decode()

        wait_until(lambda: text in problems(), description=problems)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder, apps = tmp_path_factory.mktemp("agent"), tmp_path_factory.mktemp("apps")
    cluster = Cluster()
    try:
        gateway = cluster.gateway(tls_tunnel_settings(folder)[0])
        options = agent_options(gateway, folder, "pr-*")
        command = [sys.executable, "-m", "smartgw", "host", "directory", *options, str(apps)]
        with closing(Upstream(serve)) as app, subprocess.Popen(command) as agent:
            try:
                yield Site(gateway, apps, app.port, agent)
            finally:
                agent.terminate()
    finally:
        cluster.stop()


def test_files_add_change_and_remove_apps_and_a_broken_one_is_reported(site: Site) -> None:
    site.write("pr-1")
    site.write("pr-2", "wieght = 5")
    site.write("bank")
    wait_until(lambda: site.status("pr-1") == 200)
    site.wait_for_problem("file pr-2.toml: unknown key 'wieght'; did you mean weight?")
    site.wait_for_problem("file bank.toml: the agent's enrollment does not allow")
    assert site.status("pr-2") == site.status("bank") == 404
    with closing(Upstream(serve)) as other:
        (site.apps / "pr-1.toml").write_text(f"port = {other.port}")
        wait_until(lambda: site.status("pr-1") == 200 and other.requests)
        (site.apps / "pr-1.toml").unlink()
        wait_until(lambda: any(host["reason"] == "left" for host in site.gateway.hosts().values()))


def test_files_set_the_times_and_an_operators_change_lasts(site: Site) -> None:
    site.write("pr-3", 'sleep-after = "15m"', 'expire-after = "1d"')
    wait_until(lambda: site.times("pr-3") == (900, 86_400, None))
    assert site.gateway.internal("/api/v3/apps/pr-3", "PATCH", {"expire_after": None})[0] == 200
    site.write("pr-3", 'expire-after = "1d"', "expires-at = 2100-01-01T00:00:00Z")
    wait_until(lambda: site.times("pr-3")[2])
    assert site.times("pr-3")[:2] == (None, None)
    site.write("pr-3")
    wait_until(lambda: site.times("pr-3") == (None, None, None))


def test_a_file_cannot_delete_an_app_that_its_agent_has_not_registered(site: Site) -> None:
    assert site.gateway.internal("/api/v3/apps/pr-4", "PUT", {})[0] == 201
    site.write("pr-4", 'sleep-after = "15m"', "expire-after = 1")
    site.wait_for_problem("smartgw apps set pr-4 --expire-after")
    wait_until(lambda: site.times("pr-4") == (900, None, None))


def test_an_app_on_a_unix_socket(site: Site) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(204)
            self.end_headers()

    with TemporaryDirectory() as folder, UnixStreamServer(f"{folder}/s", Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            (site.apps / "pr-6.toml").write_text(f'address = "unix:{folder}/s"')
            wait_until(lambda: site.status("pr-6") == 204)
        finally:
            server.shutdown()


def test_an_app_that_its_file_lets_expire_stays_away(site: Site) -> None:
    site.write("pr-7", "expire-after = 2")
    site.wait_for_problem("pr-7 was deleted and is not served")
    assert site.status("pr-7") == 404


def test_a_deleted_app_does_not_return_because_of_its_file(site: Site) -> None:
    site.write("pr-5")
    wait_until(lambda: site.status("pr-5") == 200)
    assert site.gateway.internal("/api/v3/apps/pr-5?force=true", "DELETE")[0] in (200, 204)
    site.write("pr-5", "weight = 5")
    site.wait_for_problem("pr-5 was deleted and is not served")
    assert site.status("pr-5") == 404
    assert site.gateway.internal("/api/v3/apps/pr-5", "PUT", {})[0] == 201
    wait_until(lambda: site.status("pr-5") == 200)


@pytest.mark.extended
def test_one_process_serves_a_thousand_apps_in_100_mib(site: Site) -> None:
    apps = [f"pr-many-{number}" for number in range(1_000)]
    for app in apps:
        site.write(app)
    for app in apps:
        wait_until(lambda app=app: site.status(app) == 200)  # type: ignore[misc]
    status = Path(f"/proc/{site.agent.pid}/status").read_text()
    peak_kib = int(status.partition("VmHWM:")[2].split()[0])
    print(f"\nPeak resident memory: {peak_kib / 1024:.1f} MiB")
    assert peak_kib <= 100 * 1024
    for app in apps:
        (site.apps / f"{app}.toml").unlink()
