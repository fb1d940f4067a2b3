"""End-to-end tests of the demo's output, the apps it serves, and its cleanup."""

import http.client
import json
import os
import signal
import socket
import ssl
import stat
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, WSMsgType

from smartgw.cli.main import main
from tests.support.demo.running_demo import Demo, demo_request, is_open, leaked_resources, pids
from tests.support.gateways.gateway import wait_until
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT, alive


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    options = ("--port", "0", "--hosts", "2", "--clusters", "1")
    with Demo(tmp_path_factory.mktemp("demo"), *options) as running:
        yield running.ready()


def test_demo_json_describes_the_running_services(demo: Demo) -> None:
    """demo.json is written before READY."""
    facts = demo.manifest()
    (cluster,) = facts.pop("clusters")
    assert list(facts.pop("tokens")) == ["service", "session", "caller", "key"]
    assert facts == {
        "pid": demo.process.pid,
        "machine": "east",
        "base_domain": "smart-app.localhost",
        "apps": [
            {"app_id": "shop", "hostname": "shop.smart-app.localhost", "owner": "east"},
            {"app_id": "blog", "hostname": "blog.smart-app.localhost", "owner": "east"},
        ],
        "ca": str(demo.folder / "ca.pem"),
    }
    assert list(cluster) == [
        "id",
        "http",
        "https",
        "internal",
        "nats",
        "dns",
        "api_hostname",
        "pids",
    ]
    assert all(is_open(cluster[key]) for key in ("http", "https", "internal", "nats"))
    assert all(map(alive, [cluster["pids"]["machine"], *cluster["pids"]["hosts"].values()]))
    assert list(cluster["pids"]["hosts"]) == ["east-1", "east-2", "laptop"]


def test_demo_prints_commands_and_urls_to_try(demo: Demo) -> None:
    """The demo prints commands to copy and pages to open, followed by READY."""
    port = demo.manifest()["clusters"][0]["http"].rpartition(":")[2]
    text = "".join(demo.lines)
    assert f"  http://shop.smart-app.localhost:{port}/\n" in text
    assert f"  curl http://shop.smart-app.localhost:{port}/echo " in text
    assert demo.lines[-1] == "READY\n"
    start = demo.lines.index("Things to try\n") + 1
    commands = demo.lines[start : demo.lines.index("\n", start)]
    assert len({line.index("  # ") for line in commands}) == 1, "comments are aligned"


@pytest.mark.smoke
def test_demo_serves_https(demo: Demo) -> None:
    """The demo serves HTTP/2 with a certificate from its CA (`ca` in demo.json)."""
    facts = demo.manifest()
    port = int(facts["clusters"][0]["https"].rpartition(":")[2])
    context = ssl.create_default_context(cafile=facts["ca"])
    context.set_alpn_protocols(["h2"])
    hostname = "shop.smart-app.localhost"
    with (
        socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT) as plain,
        context.wrap_socket(plain, server_hostname=hostname) as tls,
    ):
        assert tls.selected_alpn_protocol() == "h2"


@pytest.mark.needs("dig")
def test_app_hostnames_resolve(demo: Demo) -> None:
    """Every app hostname resolves, over both DNS and HTTP."""
    port = demo.manifest()["clusters"][0]["dns"].rpartition(":")[2]
    wire = ["dig", "@127.0.0.1", "-p", port, "shop.smart-app.localhost", "+short"]
    result = subprocess.run(wire, capture_output=True, text=True, timeout=WAIT_TIMEOUT)
    assert result.stdout == "127.0.0.1\n"

    def output_of(*words: str) -> str:
        # A metered query is rejected if Valkey does not answer in time, as on a busy machine.
        for _ in range(10):
            code, output, errors = run(*words, "--dir", str(demo.folder))
            if "quota cannot be checked" not in errors:
                break
        assert code == 0, errors
        return output

    for words, expected in (
        (
            ("debug", "dig", "to-come.smart-app.localhost"),
            "to-come.smart-app.localhost. 300 A 127.0.0.1\n",
        ),
        # The remaining count depends on whether a new window began since the previous query.
        (
            ("debug", "dig", "elsewhere.test", "--token", demo.manifest()["tokens"]["session"]),
            " of 120 queries left for this session\n",
        ),
        (("zones", "show", "smart-app.localhost", "--type", "NS"), " ns.smart-app.localhost.\n"),
    ):
        assert expected in output_of(*words)


def test_secrets_are_readable_only_by_their_owner(demo: Demo) -> None:
    """Keys and configurations that the demo generates are mode 0600."""
    for name in ("hosts/east-1.seed", "hosts/east-1.token", "chat.header", "demo.json"):
        assert stat.S_IMODE((demo.folder / name).stat().st_mode) == 0o600


def test_demo_tokens_are_valid(demo: Demo) -> None:
    """demo.json has a service token and a session token without control access."""
    facts = demo.manifest()
    statuses = {
        role: api(facts, "/api/v3/status", {"Authorization": f"Bearer {token}"})
        for role, token in facts["tokens"].items()
    }
    assert statuses == {"service": 200, "session": 401, "caller": 401, "key": 401}
    assert api(facts, "/api/v3/status", {}) == 401
    assert api(facts, "/api/v3/hosts", {}) == 401


def api(facts: dict[str, Any], path: str, headers: dict[str, str]) -> int:
    """Return the status of a GET request to the gateway's own hostname."""
    (cluster,) = facts["clusters"]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    connection = http.client.HTTPConnection(cluster["https"], timeout=WAIT_TIMEOUT)
    try:
        connection.connect()
        connection.sock = context.wrap_socket(
            connection.sock, server_hostname=cluster["api_hostname"]
        )
        connection.request("GET", path, headers={"Host": cluster["api_hostname"], **headers})
        return connection.getresponse().status
    finally:
        connection.close()


def test_page_shows_the_serving_host(demo: Demo) -> None:
    """`/` shows the app ID, cluster, host ID, client address and a counter."""
    status, body = demo_request(demo.manifest(), "/", app="blog")
    text = body.decode()
    assert status == 200
    assert "<h1>blog</h1>" in text
    assert "<dd>east</dd>" in text
    assert "<dd>east-1</dd>" in text or "<dd>east-2</dd>" in text
    assert "<dd>127.0.0.1</dd>" in text
    assert '<output id="count"' in text


def test_echo_returns_the_request_as_received(demo: Demo) -> None:
    """`/echo` returns the method, raw target, ordered headers, body length and SHA-256."""
    status, body = demo_request(demo.manifest(), "/echo?a=%2F%27&", "PUT", body=b"abc")
    echo = json.loads(body)
    assert status == 200
    assert (echo["method"], echo["target"]) == ("PUT", "/echo?a=%2F%27&")
    assert ["Host", "shop.smart-app.localhost"] in echo["headers"]
    assert echo["body_length"] == 3
    assert echo["body_sha256"].startswith("ba7816bf")


@pytest.mark.smoke
def test_the_counter_is_kept_per_cluster(demo: Demo) -> None:
    """`POST /counter` adds one and returns the count, whichever host serves it."""
    counts = [
        json.loads(demo_request(demo.manifest(), "/counter", "POST")[1])["count"] for _ in range(20)
    ]
    assert counts == list(range(counts[0], counts[0] + 20))


@pytest.mark.smoke
def test_tunnel_host_serves_its_app(demo: Demo) -> None:
    """The tunnel host's app is served like any other."""
    assert json.loads(demo_request(demo.manifest(), "/echo", app="wiki")[1])["host_id"] == "laptop"


def test_status_bytes_and_slow_endpoints(demo: Demo) -> None:
    """`/slow?ms=`, `/status/<code>`, `/bytes/<n>`."""
    facts = demo.manifest()
    assert demo_request(facts, "/status/418")[0] == 418
    assert demo_request(facts, "/status/204") == (204, b"")
    assert demo_request(facts, "/status/100")[0] == 400
    assert len(demo_request(facts, "/bytes/200001")[1]) == 200_001
    start_time = time.monotonic()
    assert demo_request(facts, "/slow?ms=150")[0] == 200
    assert time.monotonic() - start_time >= 0.15


async def test_events_and_websockets_pass(demo: Demo) -> None:
    """`/sse` sends one event per second, and `/ws` echoes WebSocket messages."""
    facts = demo.manifest()
    origin = f"http://{facts['clusters'][0]['http']}"
    headers = {"Host": "shop.smart-app.localhost"}
    async with ClientSession(headers=headers) as session:
        start_time = time.monotonic()
        async with session.get(f"{origin}/sse") as events:
            assert events.content_type == "text/event-stream"
            text = b""
            while b"id: 2\n" not in text:
                text += await events.content.readany()
        assert time.monotonic() - start_time > 0.9
        async with session.ws_connect(f"{origin}/ws") as echo:
            await echo.send_str("hello")
            assert (await echo.receive()).data == "hello"
            await echo.send_bytes(b"\x00\xff")
            message = await echo.receive()
            assert (message.type, message.data) == (WSMsgType.BINARY, b"\x00\xff")


def test_smartgw_status_finds_the_demo(demo: Demo) -> None:
    """`smartgw status --hosts` shows hosts and their states."""
    code, output, errors = run("status", "--hosts", "--dir", str(demo.folder))
    assert code == 0, errors
    assert "east-1" in output
    assert "healthy" in output


def test_only_one_demo_runs_per_directory(demo: Demo) -> None:
    """A second demo exits with 1 and suggests a fix."""
    with Demo(demo.folder) as second:
        _, errors = second.process.communicate(timeout=WAIT_TIMEOUT)
        assert second.process.returncode == 1
        assert "choose another directory with --dir" in errors
    assert (demo.folder / "demo.json").exists()


def test_installation_commands_use_the_demo_and_not_a_real_machine(
    demo: Demo, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """No command needs an option to find the demo."""
    real = tmp_path / "real"
    real.mkdir()
    (real / "smartgw.toml").write_text('[listen]\ninternal = "127.0.0.1:1"\n')
    monkeypatch.setattr("smartgw.client.local_gateway.SYSTEM_DIRECTORY", real)
    (tmp_path / ".demo").symlink_to(demo.folder)
    monkeypatch.chdir(tmp_path)
    errors = ""
    for command, expected in (
        ("gateways", "east-gateway"),
        ("invite gateway", "smartgw join"),
        ("invite host --app mine", "--join smartgw-join:"),
        ("backup create demo.backup", "you need only the backup key"),
        ("backup create other.backup --dir .demo", "you need only the backup key"),
        ("certs root", (demo.folder / "ca.pem").read_text()),
        ("config set rate_limits.requests=7000", "rate_limits.requests"),
        ("config show rate_limits.requests", "7000"),
        ("gateways undrain", "back in use"),
        ("gateways rotate backup-key --key-file new.key", "new.key"),
    ):
        code = main(command.split())
        captured = capsys.readouterr()
        assert code == 0, (command, captured)
        assert expected in captured.out
        errors += captured.err
    assert f"Using the demo in .demo, not the machine in {real}." in errors
    assert main(["gateways", "leave"]) == 1
    assert '"east-gateway" is the last machine' in capsys.readouterr().err


@pytest.mark.slow
def test_a_killed_demo_leaves_nothing_running_and_can_be_resumed(tmp_path: Path) -> None:
    """This also covers Ctrl-C, a port in use, and a path too long for Unix sockets."""
    folder = tmp_path / ("a long name " * 8).strip()
    with socket.create_server(("0.0.0.0", 0)) as taken:
        port = taken.getsockname()[1]
        options = ("--port", str(port), "--hosts", "1", "--clusters", "1")
        with Demo(folder, *options) as demo:
            first = demo.ready().manifest()
            assert demo_request(first, "/", app="nobody")[0] == 404, "the gateway is ready"
            used = first["clusters"][0]["http"].removeprefix("127.0.0.1:")
            assert demo.lines[0] == f"Using port {used}, because {port} was in use\n"
            assert run("apps", "suspend", "shop", "--dir", str(folder))[0] == 0
            processes = pids(first)
            assert len(processes) >= 6  # a supervisor, a gateway, NATS, Valkey and two hosts
    assert leaked_resources(first, processes) == []

    with Demo(folder, *options) as demo:
        second = demo.ready().manifest()
        assert second["tokens"]["key"] == first["tokens"]["key"]
        assert demo_request(second, "/echo")[0] == 503
        wait_until(lambda: demo_request(second, "/echo", app="blog")[0] == 200)
        processes = pids(second)
        os.kill(second["clusters"][0]["pids"]["hosts"]["east-1"], signal.SIGKILL)
        wait_until(lambda: "east-1" in demo.process.errors)
        demo.process.send_signal(signal.SIGINT)
        _, errors = demo.process.communicate(timeout=WAIT_TIMEOUT)
        assert demo.process.returncode == 0
    fix = f"to restart it, run: kill -USR1 {demo.process.pid}"
    assert errors == f"east-1 was killed by signal 9; {fix}\n"
    assert leaked_resources(second, processes) == []
    assert not (folder / "demo.json").exists()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_demo_resumes_after_an_upgrade_and_a_key_rotation(tmp_path: Path) -> None:
    options = ("--port", "0", "--clusters", "1")
    with Demo(tmp_path, *options) as demo:
        facts = demo.ready().manifest()
        for command in ("upgrade", "gateways rotate"):
            assert main([*command.split(), "--dir", str(tmp_path)]) == 0
        processes = pids(facts)
    assert leaked_resources(facts, processes) == []
    with Demo(tmp_path, *options) as demo:
        assert demo.ready().manifest()["tokens"]["key"] == facts["tokens"]["key"]
        wait_until(lambda: demo_request(facts, "/echo")[0] == 200)
