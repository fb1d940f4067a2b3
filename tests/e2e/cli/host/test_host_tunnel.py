"""`smartgw host --tunnel` serves an app without an open port or access to NATS."""

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from smartgw.cli.main import main
from smartgw.features.hosts.tokens import is_local_only
from smartgw_certs.local import new_local_ca
from smartgw_hosts import keyfile
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.ids import to_label
from smartgw_hosts.tunnel.agent import TunnelAgent
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.clusters.rules_clusters import TlsServer
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    Sidecar,
    identity_of,
    wait_until,
)
from tests.support.hosts.tunnel_hosts import node_example, tls_tunnel_settings
from tests.support.processes import servers
from tests.support.processes.servers import Nats
from tests.support.state.state_stores import BUCKET


@dataclass(frozen=True, slots=True)
class TunnelSetup:
    """A gateway that accepts tunnels over TLS, and an app."""

    cluster: Cluster
    gateway: Gateway
    app: Upstream
    url: str
    pin: str

    def enroll(self, name: str, key: Path) -> str:
        """Enroll a new key for an app and a host of this name. Return the app's hostname."""
        self.cluster.enroll(name, [name], key=keyfile.generate(key).public_key)
        return f"{name}.{BASE_DOMAIN}"

    def serves(self, hostname: str) -> bool:
        """Return whether the app responds."""
        return self.gateway.request(hostname).status == 200


@pytest.fixture(scope="module")
def tunnel_setup(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TunnelSetup]:
    nats = Nats(jetstream=True).start()
    changes, url, pin = tls_tunnel_settings(tmp_path_factory.mktemp("cluster"))
    cluster, app = Cluster(nats=nats), Upstream(serve)
    try:
        gateway = cluster.gateway({**changes, "state": {"bucket": BUCKET}})
        yield TunnelSetup(cluster, gateway, app, url, pin)
    finally:
        cluster.stop()
        nats.stop()
        app.close()


def test_host_connects_only_to_gateway_with_pinned_key(
    tunnel_setup: TunnelSetup, tmp_path: Path
) -> None:
    """The host connects if the cluster key matches, and sends nothing otherwise."""
    key = tmp_path / "far.seed"
    hostname = tunnel_setup.enroll("far", key)
    argv = (tunnel_setup.app.address, "--app", "far", "--id", "far", "--key", str(key))
    other = keyfile.load(key).public_key.text
    with host(*argv, "--tunnel", tunnel_setup.url, SMARTGW_HOST_PIN=other) as process:
        assert process.stderr is not None
        assert any("did not present the pinned key" in line for line in process.stderr)
        assert not tunnel_setup.serves(hostname)
    with host(*argv, "--tunnel", tunnel_setup.url, "--pin", tunnel_setup.pin) as process:
        wait_until(lambda: tunnel_setup.serves(hostname))
        process.terminate()
        assert process.wait() == 0


def test_upstream_options_apply_through_a_tunnel(tunnel_setup: TunnelSetup, tmp_path: Path) -> None:
    """A tunnel host supports a pinned key, a base path, a Host header and a health check."""
    key = tmp_path / "nas.seed"
    hostname = tunnel_setup.enroll("nas", key)
    app = TlsServer(tmp_path, new_local_ca("private", "localhost", time.time()))
    with host(
        f"https://127.0.0.1:{app.upstream.port}/base",
        "--upstream-key",
        app.key,
        "--host-header",
        "nas.lan",
        "--upstream-check",
        "/healthz",
        "--app",
        "nas",
        "--id",
        "nas",
        "--key",
        str(key),
        "--tunnel",
        tunnel_setup.url,
        "--pin",
        tunnel_setup.pin,
    ):
        wait_until(lambda: tunnel_setup.serves(hostname))
    app.upstream.close()
    seen = {(request.raw_target, request.header("host")) for request in app.upstream.requests}
    assert seen == {(b"/healthz", "nas.lan"), (b"/base/", "nas.lan")}


def test_check_diagnoses_tunnel_problems(
    tunnel_setup: TunnelSetup, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The check opens and closes a tunnel, and suggests a fix if it is rejected."""
    key = tmp_path / "checked.seed"
    tunnel_setup.enroll("checked", key)
    argv = ["host", tunnel_setup.app.address, "--app", "checked", "--key", str(key), "--check"]
    argv += ["--tunnel", tunnel_setup.url, "--pin", tunnel_setup.pin]
    assert main([*argv, "--id", "checked"]) == 0
    assert f"ok      tunnel      {tunnel_setup.url} accepts this host" in capsys.readouterr().out
    # The host left cleanly, so no problem is reported.
    wait_until(lambda: tunnel_setup.gateway.reason("checked") == "left")
    assert main([*argv, "--id", "unchecked"]) == 1
    output = capsys.readouterr().out
    assert "403 not_enrolled: no such host is enrolled with this key" in output
    assert "enroll the host with this key: smartgw hosts enroll" in output


def test_join_string_is_enough_to_run_a_host(
    tunnel_setup: TunnelSetup, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A join string enrolls one host permanently; revoking it closes the tunnels."""
    hostname = f"joined.{BASE_DOMAIN}"
    endpoint_args = ("--endpoint", f"127.0.0.1:{tunnel_setup.gateway.internal_port}", "--json")
    assert main(["invite", "host", "--app", "joined", *endpoint_args]) == 0
    created = json.loads(capsys.readouterr().out)
    assert main(["invite", "host", "--app", "joined", *endpoint_args[:2]]) == 0
    command = capsys.readouterr().out
    # The printed command can be pasted into a shell as is.
    shell = f"smartgw() {{ printf '%s\\n' \"$@\"; }}; {command}"
    words = subprocess.run(["sh", "-c", shell], capture_output=True, text=True, check=True).stdout
    assert re.fullmatch(r"host\n--join\nsmartgw-join:\S+\n", words)
    argv = ("--to", tunnel_setup.app.address, "--join", created["join"])
    with host(*argv, XDG_STATE_HOME=str(tmp_path / "first")):
        wait_until(lambda: tunnel_setup.serves(hostname))
    with host(*argv, XDG_STATE_HOME=str(tmp_path / "second")) as process:
        assert process.stderr is not None
        assert any("token_over" in line for line in process.stderr)
        wait_until(lambda: process.poll() == 1)
    with host(*argv, XDG_STATE_HOME=str(tmp_path / "first")):
        wait_until(lambda: tunnel_setup.serves(hostname))
        assert main(["tokens", "revoke", created["token_id"], *endpoint_args]) == 0
        wait_until(lambda: not tunnel_setup.serves(hostname))


def test_addresses_that_other_machines_cannot_join_are_recognized() -> None:
    """Gateways accept tunnels without TLS only from their own machine."""
    local = ("http://0.0.0.0:8080", "http://10.0.0.2:80", "https://0.0.0.0:8443", "https://[::]:1")
    assert all(map(is_local_only, local))
    assert not any(map(is_local_only, ("https://gw.example:8443", "https://10.0.0.2:8443")))


def smartgw(tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str], *argv: str) -> str:
    """Run a command against the gateway, and return its output."""
    assert main([*argv, "--endpoint", f"127.0.0.1:{tunnel_setup.gateway.internal_port}"]) == 0
    return capsys.readouterr().out


def join_string(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str], *options: str
) -> str:
    return str(
        json.loads(smartgw(tunnel_setup, capsys, "invite", "host", *options, "--json"))["join"]
    )


def test_a_joining_host_registers_its_app_and_prints_the_url(
    tunnel_setup: TunnelSetup, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The host is listed under its machine name, even with a new join string."""
    for _ in range(2):
        argv = (
            tunnel_setup.app.address,
            "--join",
            join_string(tunnel_setup, capsys, "--app", "printed"),
        )
        with host(*argv, XDG_STATE_HOME=str(tmp_path)) as process:
            assert process.stdout is not None
            url = f"http://printed.{BASE_DOMAIN}:{tunnel_setup.gateway.public[1]}/"
            assert process.stdout.readline() == f"{url}\n"
            wait_until(lambda: tunnel_setup.serves(f"printed.{BASE_DOMAIN}"))
    status, body = tunnel_setup.gateway.internal("/api/v3/apps/printed")
    assert status == 200
    assert json.loads(body)["limit"] is None
    listed = json.loads(smartgw(tunnel_setup, capsys, "hosts", "enrollments", "--json"))
    (host_id,) = (row["host_id"] for row in listed["enrollments"] if row["apps"] == ["printed"])
    assert host_id.startswith(to_label(socket.gethostname().partition(".")[0]))
    assert host_id in smartgw(tunnel_setup, capsys, "hosts", "enrollments")


def test_host_never_joins_the_wrong_cluster(
    tunnel_setup: TunnelSetup, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Every way of mixing up two clusters produces a clear error."""
    endpoint = ("--endpoint", f"127.0.0.1:{tunnel_setup.gateway.internal_port}")
    assert main(["invite", "host", "--app", "a", "--cluster", "north", *endpoint]) == 1
    assert "--url" in capsys.readouterr().err
    assert "north" not in smartgw(tunnel_setup, capsys, "hosts", "enrollments")
    argv = [
        "host",
        tunnel_setup.app.address,
        "--key",
        str(tmp_path / "a.seed"),
        "--check",
        "--join",
    ]
    with pytest.raises(SystemExit):
        main([*argv, join_string(tunnel_setup, capsys, "--app", "a"), "--cluster", "north"])
    assert "the join token is for cluster" in " ".join(capsys.readouterr().err.split())
    wrong_cluster_string = join_string(
        tunnel_setup, capsys, "--app", "a", "--cluster", "north", "--url", tunnel_setup.url
    )
    assert main([*argv, wrong_cluster_string, "--pin", tunnel_setup.pin]) == 1
    assert "wrong_cluster" in capsys.readouterr().out


def test_a_hundred_hosts_join_with_one_token_without_a_rejection(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str]
) -> None:
    """A hundred hosts can join with one token at once from the same address."""
    join_info = JoinToken.parse(
        join_string(tunnel_setup, capsys, "--app", "fleet", "--uses", "100")
    )

    def rejections() -> list[bytes]:
        lines = tunnel_setup.gateway.internal("/metrics")[1].splitlines()
        return [
            line for line in lines if line.startswith(b"smartgw_tunnel_handshakes_rejected_total")
        ]

    async def join_all() -> None:
        agents = [
            TunnelAgent(
                gateways=join_info.urls,
                to=("127.0.0.1", tunnel_setup.app.port),
                apps=join_info.apps,
                host_id=f"fleet-{number}",
                identity=identity_of(f"fleet-{number}"),
                pin=join_info.pins,
                token=join_info.secret,
            )
            for number in range(100)
        ]
        async with AsyncExitStack() as stack:
            await asyncio.gather(*map(stack.enter_async_context, agents))
            await asyncio.to_thread(
                wait_until, lambda: all(enrolled_id.tunnels >= 1 for enrolled_id in agents)
            )

    before = rejections()
    assert before
    asyncio.run(join_all())
    assert rejections() == before


@pytest.mark.needs("node")
def test_a_host_in_another_language_serves(tunnel_setup: TunnelSetup, tmp_path: Path) -> None:
    """The documented example works with the Node.js HTTP/2 server."""
    key = tmp_path / "node.seed"
    hostname = tunnel_setup.enroll("node", key)
    variables = {
        "GATEWAY": tunnel_setup.url,
        "PIN": tunnel_setup.pin,
        "HOST": "node",
        "APP": "node",
    }
    process = subprocess.Popen(
        ["node", "-e", node_example()], env={**os.environ, **variables, "KEY_FILE": str(key)}
    )
    try:
        wait_until(lambda: tunnel_setup.gateway.request(hostname).body == b"hello from node\n")
    finally:
        process.kill()
        process.wait()


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--tunnel", "https://gw.example"], "--tunnel also requires: --app, --id, --key"),
        (["--join", "smartgw-join:bm90aGluZw"], "invalid join token"),
        (["--key", "a", "--gateway", "http://10.0.0.2:9080", "--raw"], "cannot guard the writes"),
        (["--key", "a", "--gateway", "http://10.0.0.2:9080", "--http2"], "cannot guard the writes"),
        (
            *(["--tunnel", "https://a.example", "--app", "a", "--id", "a", "--key", "a", "--raw"],),
            "--raw cannot be used with --tunnel, because tunnels carry HTTP/2",
        ),
    ],
)
def test_invalid_arguments_are_reported(
    argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """An invalid join string is reported without echoing any part of it."""
    with pytest.raises(SystemExit) as exit_info:
        main(["host", "http://127.0.0.1:1", *argv])
    error = capsys.readouterr().err
    assert exit_info.value.code == 2
    assert expected in " ".join(error.split())
    assert "bm90aGluZw" not in error


def test_truncated_token_is_reported_without_usage(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["host", "docker", "--join", "smartgw-join:eyJj"])
    assert capsys.readouterr().err.startswith("smartgw host docker: error: argument --join:")


def test_invite_creates_tokens_for_agents(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str]
) -> None:
    """A Docker agent keeps its key, but the pods of a DaemonSet enroll again and again."""
    endpoint = f"127.0.0.1:{tunnel_setup.gateway.internal_port}"
    invite = ["invite", "host", "--endpoint", endpoint, "--app", "*", "--hostname", "*.Shop.test"]
    assert main(invite) != 0
    assert "--docker" in capsys.readouterr().err
    assert main([*invite, "--docker"]) == 0
    output, notes = capsys.readouterr()
    assert "docs/apps/docker.md" in notes
    assert "as a container" in notes
    command, _, text = output.strip().rpartition(" ")
    assert command == "smartgw host docker --join"
    assert JoinToken.parse(text).single_use
    assert main([*invite, "--kubernetes", "--json"]) == 0
    token = json.loads(capsys.readouterr().out)
    assert (token["uses"], token["ephemeral"], token["hostnames"]) == (400, True, ["*.shop.test"])
    assert int(token["expires"][:4]) >= time.gmtime().tm_year + 9


def test_draining_by_name_never_drains_another_gateway(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str]
) -> None:
    gateways = ["gateways", f"--endpoint=127.0.0.1:{tunnel_setup.gateway.internal_port}"]
    assert main([*gateways, "drain", "another"]) == 1
    name = re.findall(r"not found; choose from ([^\s,]+)", capsys.readouterr().err)[0]
    assert main([*gateways, "show", name]) == 0
    assert "drained" not in capsys.readouterr().out
    assert main([*gateways, "undrain", name]) == 0


def test_outdated_hosts_are_listed_until_they_are_upgraded(
    tunnel_setup: TunnelSetup, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A host reports the version of its installed package."""
    package = tmp_path / "smart_gateway-0.0.7.dist-info"
    package.mkdir()
    (package / "METADATA").write_text("Name: smart-gateway\nVersion: 0.0.7\n")
    token = join_string(tunnel_setup, capsys, "--app", "aged")
    argv = (tunnel_setup.app.address, "--join", token, "--id=aged", f"--key={tmp_path / 'key'}")

    def output(command: str) -> str:
        main([command, f"--endpoint=127.0.0.1:{tunnel_setup.gateway.internal_port}", "--json"])
        return capsys.readouterr().out

    with host(*argv, PYTHONPATH=os.pathsep.join([str(tmp_path), *sys.path])):
        wait_until(lambda: "hosts_outdated" in output("status"))
        wait_until(lambda: "Outdated hosts: aged" in smartgw(tunnel_setup, capsys, "hosts", "list"))
        assert '"0.0.7"' in output("hosts")
    with host(*argv):
        wait_until(lambda: '"0.0.7"' not in output("hosts"))
        assert "Outdated" not in smartgw(tunnel_setup, capsys, "hosts", "list")


def test_a_removed_python_is_reported_before_the_next_start(
    tunnel_setup: TunnelSetup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python = tmp_path / "bin/python"
    python.parent.mkdir()
    python.symlink_to(Path(sys.executable).resolve())
    for name in ("pyvenv.cfg", "lib"):
        (tmp_path / name).symlink_to(Path(sys.prefix, name))
    hostname = tunnel_setup.enroll("tunneled", tmp_path / "key")
    tunnel_setup.cluster.enroll("direct", ["direct"])
    argv = (tunnel_setup.app.address, "--app=tunneled", "--id=tunneled", f"--key={tmp_path}/key")
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr(servers, "can_fork", lambda command: False)
    with ExitStack() as running:
        cluster = Cluster(nats=running.enter_context(Nats(jetstream=True)))
        running.callback(cluster.stop)
        gateway = cluster.gateway()
        direct = Sidecar(tunnel_setup.cluster, "direct", ["direct"], tunnel_setup.app.port)
        running.callback(direct.start().stop)
        running.enter_context(host(*argv, "--tunnel", tunnel_setup.url, "--pin", tunnel_setup.pin))
        wait_until(lambda: tunnel_setup.serves(hostname))
        assert "python_changed" not in gateway.problems() | tunnel_setup.gateway.problems()
        python.unlink()
        wait_until(lambda: "python_changed" in gateway.problems())
        wait_until(lambda: "hosts direct, tunneled" in str(tunnel_setup.gateway.problems()))
        assert tunnel_setup.serves(hostname)
