"""The host and the remote CLI of macOS and Windows work with a real gateway."""

import json
import os
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.hosts.container_agent import agent_options
from tests.support.hosts.tunnel_hosts import tls_tunnel_settings
from tests.support.processes.servers import Nats
from tests.support.state.state_stores import BUCKET

SYSTEMS = {
    name: [sys.executable, "-m", "tests.support.processes.other_system", name]
    for name in ("darwin", "win32")
}
if windows_python := os.environ.get("WINDOWS_PYTHON"):
    SYSTEMS["wine"] = [*shlex.split(windows_python), "-m", "smartgw"]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    nats = Nats(jetstream=True).start()
    changes, _, _ = tls_tunnel_settings(tmp_path_factory.mktemp("cluster"))
    cluster = Cluster(nats=nats)
    try:
        yield cluster.gateway({**changes, "state": {"bucket": BUCKET}})
    finally:
        cluster.stop()
        nats.stop()


def run(system: str, *argv: str, stdin: str = "", code: int = 0) -> str:
    result = subprocess.run([*SYSTEMS[system], *argv], input=stdin, capture_output=True, text=True)
    assert result.returncode == code, result.stderr
    return result.stderr if code else result.stdout


def wait_for_line(process: subprocess.Popen[str], text: str) -> None:
    assert process.stdout is not None
    output = ""
    while text not in output:
        line = process.stdout.readline()
        assert line, output
        output += line


@pytest.mark.parametrize("system", SYSTEMS)
def test_log_in_serve_and_stop_with_ctrl_c(
    system: str, gateway: Gateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrived = threading.Event()
    released = threading.Event()

    class App(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            if self.path == "/held":
                arrived.set()
                released.wait(60)
            self.send_response(200)
            self.send_header("Content-Length", "500000")
            self.end_headers()
            self.wfile.write(bytes(500_000))

    home = f"Z:{tmp_path}" if system == "wine" else str(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", home)
    monkeypatch.setenv("XDG_STATE_HOME", home)
    endpoint = f"http://127.0.0.1:{gateway.internal_port}"
    assert "Logged in" in run(system, "login", endpoint, stdin=gateway.operator_token())
    hostname = f"{system}.{BASE_DOMAIN}"
    with ThreadingHTTPServer(("127.0.0.1", 0), App) as app, ThreadPoolExecutor() as threads:
        threads.submit(app.serve_forever, 0.05)
        with subprocess.Popen(
            [*SYSTEMS[system], "host", str(app.server_port), "--app", system],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as host:
            try:
                wait_for_line(host, hostname)
                wait_until(lambda: gateway.request(hostname).status == 200)
                for _ in range(5):
                    assert gateway.request(hostname).body == bytes(500_000)
                status = subprocess.run(
                    [*SYSTEMS[system], "status", "--json"], input=b"", capture_output=True
                )
                assert system in str(json.loads(status.stdout))
                held = threads.submit(gateway.request, hostname, "/held")
                assert arrived.wait(60)
                host.send_signal(signal.SIGINT)
                wait_for_line(host, "shutting down")
                released.set()
                assert held.result().status == 200
                assert host.wait(60) == 0
            finally:
                released.set()
                host.kill()
                app.shutdown()


@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_serve_a_directory(
    system: str, gateway: Gateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app_id = f"filed-{system}"
    _, token, *key = agent_options(gateway, tmp_path, app_id)
    # Hiding a token in the arguments needs the real system's C library.
    monkeypatch.setenv("SMARTGW_HOST_JOIN", token)
    command = [*SYSTEMS[system], "host", "directory", *key]
    with closing(Upstream(serve)) as app, subprocess.Popen([*command, str(tmp_path)]) as host:
        try:
            (tmp_path / f"{app_id}.toml").write_text(f"port = {app.port}")
            wait_until(lambda: gateway.request(f"{app_id}.{BASE_DOMAIN}").status == 200)
            host.send_signal(signal.SIGINT)
            assert host.wait(60) == 0
        finally:
            host.kill()


@pytest.mark.parametrize("command", ["init", "host 3000 --install", "host docker"])
def test_commands_that_need_linux_say_so(command: str) -> None:
    error = run("darwin", *command.split(), code=1)
    assert "Linux" in error
    assert len(error.splitlines()) == 1


def test_the_build_hook_loads_without_unix_modules() -> None:
    """Installing from a clone builds a wheel."""
    hide = "import sys; sys.modules.update(fcntl=None, pwd=None, resource=None)"
    subprocess.run([sys.executable, "-c", f"{hide}; import infra.release.build_hook"], check=True)


@pytest.mark.parametrize("system", SYSTEMS)
def test_rules_and_zones_need_no_gateway_libraries(system: str) -> None:
    rules = {"plugins": [{"rate_limit": {"requests": 1, "window": 1}}, {"compress": {}}]}
    assert "no routes" in run(system, "apps", "rules", "test", "shop", "-", stdin=json.dumps(rules))
    assert "usage:" in run(system, "zones", "import", "--help")
