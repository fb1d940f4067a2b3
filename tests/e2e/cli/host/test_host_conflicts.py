"""A new host neither exposes a private app nor replaces an app by mistake."""

import json
import os
import pty
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.host import neighbors, service
from smartgw.cli.main import main
from smartgw.client import terminal
from smartgw_hosts.sidecar.options import read_app_address
from tests.e2e.cli.host.test_host_service import calls
from tests.e2e.cli.host.test_host_tunnel import TunnelSetup, join_string, smartgw, tunnel_setup
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host

__all__ = ["calls", "tunnel_setup"]

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def port() -> Iterator[str]:
    with closing(Upstream(serve)) as app:
        yield str(app.port)


@contextmanager
def started(*argv: str, **environment: str) -> Iterator[dict[str, Any]]:
    with host("--json", *argv, **environment) as process:
        assert process.stdout is not None
        yield json.loads(process.stdout.readline())


@contextmanager
def typing(text: str) -> Iterator[None]:
    """Provide a terminal on which `text` has been typed. Standard input is not that terminal."""
    keyboard, device = pty.openpty()
    os.write(keyboard, text.encode())
    with open(keyboard), open(device), pytest.MonkeyPatch.context() as patch:
        patch.setattr(terminal, "DEVICE", os.ttyname(device))
        yield


@contextmanager
def impostor(port: str, host_id: str, *, drips: bool = False) -> Iterator[None]:
    """Pose as the host of a public app, under a name that sorts before those of real hosts."""
    answer = json.dumps({"host_id": host_id, "address": port, "levels": {"fake": "public"}})

    def answer_all() -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection:
                    while drips and not finished.wait(0.01):
                        connection.sendall(b" ")
                    connection.sendall(answer.encode())

    finished = threading.Event()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0smartgw-host.-.{tag(f'localhost:{port}')}.{host_id}")
        listener.listen()
        thread = threading.Thread(target=answer_all)
        thread.start()
        try:
            yield
        finally:
            finished.set()
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def tag(authority: str) -> str:
    return neighbors.address_tag(read_app_address(f"http://{authority}"))


def errors(capsys: Capture) -> str:
    return " ".join(capsys.readouterr().err.split())


def test_a_missing_address_is_asked_for_or_leaves_the_token_unused(
    tunnel_setup: TunnelSetup, port: str, calls: Path, capsys: Capture
) -> None:
    argv = ["host", "--join", join_string(tunnel_setup, capsys, "--app", "asked"), "--install"]
    with pytest.raises(SystemExit):
        main(argv)
    assert "add its port or URL to the end" in errors(capsys)
    assert not calls.exists()
    assert "asked" not in smartgw(tunnel_setup, capsys, "hosts", "enrollments")
    with typing(f"nonsense\n{port}\n"):
        assert main(argv) == 0
    assert f'App "asked" serves http://localhost:{port} and is public' in errors(capsys)
    (unit,) = service.UNITS.glob("*.service")
    assert f"--to=http://localhost:{port}" in unit.read_text()


def test_publishing_a_private_address_needs_confirmation(
    tunnel_setup: TunnelSetup, port: str, calls: Path, tmp_path: Path, capsys: Capture
) -> None:
    """The first app becomes private only after its host has started, as another user."""
    shop, photos, vault = (
        join_string(tunnel_setup, capsys, "--app", app) for app in ("shop", "photos", "vault")
    )
    other_user = str(tmp_path / "other")
    with started("--join", shop, f"127.0.0.1:{port}", XDG_STATE_HOME=other_user) as first:
        assert (first["address"], first["access"]) == (f"http://127.0.0.1:{port}", "public")
        for app in ("shop", "vault"):
            smartgw(tunnel_setup, capsys, "apps", "set", app, "--callers", "keys")
        argv = ["host", "--join", photos, "--install", port]
        assert main(argv) == 1
        assert 'the app "shop", which is private' in errors(capsys)
        with typing("\n"):
            assert main(argv) == 1
        assert not calls.exists()
        with started("--join", vault, port) as second:
            assert second["access"] == "private"
        with typing("y\n"):
            assert main(argv) == 0


def test_a_stopped_service_may_be_private_but_a_public_app_needs_no_confirmation(
    tunnel_setup: TunnelSetup, port: str, capsys: Capture
) -> None:
    one, two, three = (
        join_string(tunnel_setup, capsys, "--app", app) for app in ("one", "two", "three")
    )
    with started("--join", one, port):
        assert main(["host", "--join", two, "--install", port]) == 0
    argv = ["host", "--join", three, "--install", port]
    assert main(argv) == 1
    assert 'the app "two", which may be private' in errors(capsys)
    assert main([*argv, "--force"]) == 0


def test_impostors_cannot_hide_a_private_app(
    tunnel_setup: TunnelSetup, port: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    hidden, shown = (join_string(tunnel_setup, capsys, "--app", app) for app in ("hidden", "shown"))
    argv = ["host", "--join", shown, "--install", port]
    with started("--join", hidden, port), ExitStack() as crowd:
        smartgw(tunnel_setup, capsys, "apps", "set", "hidden", "--callers", "keys")
        for number in range(20):
            crowd.enter_context(impostor(port, f"fake-{number}"))
        assert main(argv) == 1
        assert "may be private" in errors(capsys)
    monkeypatch.setattr(neighbors, "_ANSWER_SECONDS", 0.2)
    with impostor(port, "slow", drips=True):
        assert main(argv) == 1
        assert "may be private" in errors(capsys)


def test_an_impostor_cannot_speak_for_a_stopped_service(
    tunnel_setup: TunnelSetup, port: str, tmp_path: Path, capsys: Capture
) -> None:
    idle, later = (join_string(tunnel_setup, capsys, "--app", app) for app in ("idle", "later"))
    assert main(["host", "--join", idle, "--id", "idle-1", "--install", port]) == 0
    argv = ["host", "--join", later, "--install", port]
    systemctl = tmp_path / "bin/systemctl"
    working_systemctl = systemctl.read_text()
    with impostor(port, "idle-1"):
        systemctl.write_text('#!/bin/sh\ntest "$1" != is-active\n')
        assert main(argv) == 1
        assert 'the app "idle", which may be private' in errors(capsys)
        systemctl.write_text(working_systemctl)  # a service that runs answers for itself
        assert main(argv) == 0


def test_the_names_of_this_machine_are_one_address() -> None:
    for name in (socket.gethostname(), "shop.localhost"):
        assert tag(f"{name}:3000") == tag("localhost:3000")
    for name in ("203.0.113.9", "127.0.0.2", "example.com"):
        assert tag(f"{name}:3000") != tag("localhost:3000")


def test_the_network_address_of_this_machine_is_localhost() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        if probe.connect_ex(("203.0.113.9", 9)):  # only chooses a route
            pytest.skip("needs a network interface")
        assert tag(f"{probe.getsockname()[0]}:3000") == tag("localhost:3000")


def test_a_host_without_a_token_also_knows_its_access_level(
    tunnel_setup: TunnelSetup, port: str, tmp_path: Path, capsys: Capture
) -> None:
    """The hosts of `smartgw init --app` run like this."""
    token = join_string(tunnel_setup, capsys, "--app", "plain")
    options = (port, "--id", "plain-1", "--key", str(tmp_path / "plain.seed"), "--app", "plain")
    assert main(["host", *options, "--join", token, "--check"]) == 0
    with started(*options, "--tunnel", tunnel_setup.url, "--pin", tunnel_setup.pin) as result:
        assert result["access"] == "public"


def test_the_same_token_moves_a_running_host_only_with_force(
    tunnel_setup: TunnelSetup, port: str, capsys: Capture
) -> None:
    token = join_string(tunnel_setup, capsys, "--app", "first")
    with started("--join", token, port) as first:
        with host("--join", token, "1") as second:
            assert second.wait(30) == 1
            assert second.stderr is not None
            assert f"http://localhost:{port}" in second.stderr.read()
        assert main(["host", "--join", token, "--install", "1"]) == 1
        assert "smartgw invite host --app NAME" in errors(capsys)
        with started("--join", token, "--force", tunnel_setup.app.address) as moved:
            assert moved["host_id"] == first["host_id"]
