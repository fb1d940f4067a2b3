"""A new host neither exposes a private app nor replaces an app by mistake."""

import json
import os
import pty
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.host import service
from smartgw.cli.main import main
from smartgw.client import terminal
from tests.e2e.cli.host.test_host_service import calls
from tests.e2e.cli.host.test_host_tunnel import TunnelSetup, join_string, smartgw, tunnel_setup
from tests.support.cli.host import host
from tests.support.upstreams import Upstream, serve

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
