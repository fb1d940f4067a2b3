"""`smartgw host --install` and `--uninstall`, with a recording `systemctl`."""

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.cli.host import access, service
from smartgw.cli.main import main
from smartgw.client import systemd
from smartgw_hosts.joining.token import JoinToken
from tests.e2e.cli.host.test_host_tunnel import TunnelSetup, join_string, smartgw, tunnel_setup
from tests.support.apps.upstreams import Upstream
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.hosts.container_agent import listing_engine
from tests.support.processes.servers import WAIT_TIMEOUT

__all__ = ["tunnel_setup"]


@pytest.fixture(autouse=True)
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the service's files, and return the file that lists the calls of systemd's tools."""
    log = tmp_path / "calls"
    for name in ("bin", "units"):
        (tmp_path / name).mkdir()
    for program in ("systemctl", "useradd"):
        (tmp_path / "bin" / program).write_text(
            f'#!/bin/sh\ntest "$1" = show && exec echo StatusText={access.STARTED_STATUS}\n'
            f'echo "$*" >> {log}\n'
        )
        (tmp_path / "bin" / program).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(service, "SYSTEMD_RUNNING", tmp_path)
    monkeypatch.setattr(service, "UNITS", tmp_path / "units")
    monkeypatch.setattr(service, "STATE", tmp_path / "state")
    # No service user is created, and the checkout may be readable only by its owner.
    monkeypatch.setattr(systemd, "check_code_readable", lambda _user: None)
    monkeypatch.chdir(tmp_path)
    return log


def install(capsys: pytest.CaptureFixture[str], *argv: str) -> service.Service:
    assert main(["host", *argv, "--install", "--json"]) == 0
    return service.Service(json.loads(capsys.readouterr().out)["host_id"])


def command_of(installed: service.Service) -> list[str]:
    text = installed.unit.read_text()
    line = text.partition("ExecStart=")[2].partition("\n")[0]
    return shlex.split(line.replace("%%", "%").replace("$$", "$"))


def listen_for_notifications(manager: socket.socket) -> str:
    """Bind a socket to an abstract name, and return that name as `NOTIFY_SOCKET` spells it."""
    manager.bind("")
    manager.settimeout(WAIT_TIMEOUT)
    return f"@{manager.getsockname()[1:].decode()}"


def test_the_installed_command_serves_the_app(
    tunnel_setup: TunnelSetup,
    tmp_path: Path,
    calls: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    token = join_string(tunnel_setup, capsys, "--app", "unit", "--uses", "2")
    (tmp_path / "api.key").write_text("sesame\n")
    (tmp_path / "api.key").chmod(0o600)
    monkeypatch.setenv("SMARTGW_HOST_REGION", '100% "$HOME"')
    argv = (tunnel_setup.app.address, "--join", token, "--header-file", "X-Key=api.key")
    assert main(["host", *argv, "--install"]) == 1
    error = " ".join(capsys.readouterr().err.split())
    (tmp_path / "api.key").chmod(0o644)
    first = install(capsys, *argv)
    monkeypatch.delenv("SMARTGW_HOST_REGION")
    second = install(capsys, "1", "--join", token, "--id", "second-unit", "--skip-checks")
    assert first.name != second.name
    assert first.user != second.user
    assert f"chgrp {first.user} " in error
    for installed in (first, second):
        assert f"\nUser={installed.user}\n" in installed.unit.read_text()
        assert f"--home-dir {installed.directory} {installed.user}\n" in calls.read_text()
    unit = first.unit.read_text()
    assert "smartgw-join" not in unit
    assert JoinToken.parse(token).secret not in unit
    assert {path.stat().st_mode & 0o077 for path in (first.token, first.key, first.directory)} == {
        0
    }
    assert f"enable {first.name}\nrestart {first.name}\n" in calls.read_text()
    if shutil.which("systemd-analyze"):
        verified = subprocess.run(["systemd-analyze", "verify", first.unit], capture_output=True)
        assert (verified.returncode, verified.stderr) == (0, b"")

    shutil.rmtree(tmp_path / "home")
    command = command_of(first)
    assert '--region=100% "$HOME"' in command
    assert "\nNotifyAccess=all\n" in unit
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager,
        subprocess.Popen(
            command,
            cwd="/",
            stdout=subprocess.DEVNULL,
            env=os.environ | {"NOTIFY_SOCKET": listen_for_notifications(manager)},
        ) as process,
    ):
        try:
            assert manager.recv(4096).decode() == f"STATUS={access.STARTED_STATUS}"
            wait_until(lambda: tunnel_setup.serves(f"unit.{BASE_DOMAIN}"))
        finally:
            process.kill()
    assert tunnel_setup.app.requests[-1].header("x-key") == "sesame"

    for _ in range(2):
        assert main(["host", "--uninstall", first.host_id]) == 0
    assert calls.read_text().count(f"disable --now {first.name}") == 1
    assert list(service.UNITS.glob("*.service")) == [second.unit]
    assert list(service.STATE.iterdir()) == [second.directory]
    assert f"Stopping {first.name}, which first finishes its requests." in capsys.readouterr().err
    enrolled = smartgw(tunnel_setup, capsys, "hosts", "enrollments", "--json")
    assert (first.host_id in enrolled, second.host_id in enrolled) == (False, True)


def test_the_docker_agent_is_checked_and_installed(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check names a wrong label, and the unit's command serves the other container."""
    token = join_string(tunnel_setup, capsys, "--docker", "--app", "boxed-*")
    labels = {"smartgw.app": "boxed-shop", "smartgw.port": str(tunnel_setup.app.port)}
    bank = {**labels, "smartgw.app": "bank"}
    listing = listing_engine(shop=labels, bank=bank, typo={"smartgw.ap": "x"})
    with closing(Upstream(listing)) as engine:
        monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{engine.port}")
        installed = install(capsys, "docker", "--join", token, "--allow-sleep")
        assert "--allow-sleep" in command_of(installed)
        assert main(["host", "docker", "--join", token, "--check"]) == 1
        output = capsys.readouterr().out
        assert "containers ready: 1; apps: boxed-shop" in output
        assert "accepts this host" in output
        assert "container bank: the join token allows boxed-*, but not the app 'bank'" in output
        assert "container typo: unknown label 'smartgw.ap'; did you mean smartgw.app?" in output

        unit = installed.unit.read_text()
        (setting,) = shlex.split(unit.partition("\nEnvironment=")[2].partition("\n")[0])
        monkeypatch.delenv("DOCKER_HOST")
        with subprocess.Popen(["env", setting, *command_of(installed)], cwd="/") as process:
            try:
                wait_until(lambda: tunnel_setup.serves(f"boxed-shop.{BASE_DOMAIN}"))
            finally:
                process.terminate()
        assert process.returncode == 0


def test_a_directory_is_checked_and_installed(
    tunnel_setup: TunnelSetup, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    token = join_string(tunnel_setup, capsys, "--directory", "--app", "filed-*")
    (tmp_path / "my apps").mkdir(mode=0o750)
    (tmp_path / "my apps/filed-shop.toml").write_text(f"port = {tunnel_setup.app.port}")
    assert main(["host", "directory", "--join", token, "--check", "my apps"]) == 0
    assert "apps: filed-shop" in capsys.readouterr().out
    assert main(["host", "directory", "--join", token, "--install", "my apps"]) == 1
    assert "chmod g+rx" in " ".join(capsys.readouterr().err.split())
    (tmp_path / "my apps").chmod(0o755)
    installed = install(capsys, "directory", "--join", token, "my apps")
    assert "DOCKER_HOST" not in installed.unit.read_text()
    assert service.describe(installed.host_id).endswith(f"at {tmp_path / 'my apps'})")
    with subprocess.Popen(command_of(installed), cwd="/") as process:
        try:
            wait_until(lambda: tunnel_setup.serves(f"filed-shop.{BASE_DOMAIN}"))
        finally:
            process.terminate()
    assert process.returncode == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="changing a file's group requires root")
def test_the_docker_agent_joins_the_sockets_group_but_never_roots(
    tunnel_setup: TunnelSetup,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    argv = ("docker", "--join", join_string(tunnel_setup, capsys, "--docker", "--app", "group"))
    path = tmp_path / "docker.sock"
    path.touch()
    path.chmod(0o660)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{path}")
    monkeypatch.setattr(systemd, "is_hidden", lambda _: False)
    assert main(["host", *argv, "--install"]) == 1
    assert "could not use" in " ".join(capsys.readouterr().err.split())
    os.chown(path, 0, 997)
    assert "\nSupplementaryGroups=997\n" in install(capsys, *argv).unit.read_text()


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--docker"], "did you mean docker?"),
        (["docker", "3000"], "too many arguments"),
        (["docker", "--http2"], "unrecognized arguments: --http2"),
        (["kubernetes", "--install"], "unrecognized arguments: --install"),
        (["3000", "--node", "a"], "unrecognized arguments: --node"),
    ],
)
def test_an_agent_rejects_the_options_that_it_cannot_honor(
    argv: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["host", *argv])
    assert message in " ".join(capsys.readouterr().err.split())


def test_installing_again_restarts_only_after_a_change(
    tunnel_setup: TunnelSetup, calls: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    argv = (tunnel_setup.app.address, "--join", join_string(tunnel_setup, capsys, "--app", "again"))
    installed = install(capsys, *argv)
    assert install(capsys, *argv) == installed
    assert calls.read_text().endswith(f"\nstart {installed.name}\n")
    assert install(capsys, *argv, "--weight", "7") == installed
    assert calls.read_text().endswith(f"\nrestart {installed.name}\n")


def test_installing_with_another_port_replaces_the_service(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(port: int, *options: str, code: int = 0) -> str:
        argv = ["host", f"http://127.0.0.1:{port}", "--join", token, "--install", *options]
        assert main([*argv, "--skip-checks"]) == code
        return " ".join(capsys.readouterr().err.split())

    def ports() -> list[int]:
        units = "".join(unit.read_text() for unit in service.UNITS.glob("*.service"))
        return sorted(map(int, re.findall(r"--to=http://127.0.0.1:(\d+)", units)))

    token = join_string(tunnel_setup, capsys, "--app", "moved", "--uses", "9")
    run(1)
    assert "no longer serves http://127.0.0.1:1" in run(2)
    token = join_string(tunnel_setup, capsys, "--app", "moved", "--uses", "9")
    run(3)
    assert ports() == [3]

    assert "add --id" in run(1, "--app-version", "2", code=1)
    assert "still serves http://127.0.0.1:3. Keep it running." in run(4, "--app-version", "2")
    run(5, "--id", "replica")
    assert "replica (moved at http://127.0.0.1:5)" in run(6, code=1)
    run(6, "--id", "replica")
    run(3, "--weight", "7")
    token = join_string(tunnel_setup, capsys, "--app", "unrelated")
    assert not re.search("(no longer|still) serves", run(7))
    assert ports() == [3, 4, 6, 7]


@pytest.mark.parametrize("output", [(), ("--json",)])
def test_only_an_apps_first_host_may_be_installed_before_its_app(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str], output: tuple[str, ...]
) -> None:
    app = tunnel_setup.cluster.new_app()
    token = join_string(tunnel_setup, capsys, "--app", app, "--uses", "2")
    argv = ["host", "1", "--join", token, "--install", "--deploy-timeout", "0s", *output]
    assert main([*argv, "--id", f"{app}-blue"]) == 0
    assert "warning: cannot connect" in capsys.readouterr().err
    assert main([*argv, "--id", f"{app}-green"]) == 1
    assert "To stop it" not in capsys.readouterr().err
    assert service.Service(f"{app}-green").unit.exists()


@pytest.mark.parametrize("is_running", [True, False])
def test_only_a_running_host_is_said_to_still_serve(
    tunnel_setup: TunnelSetup,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    is_running: bool,
) -> None:
    app = tunnel_setup.cluster.new_app()
    token = join_string(tunnel_setup, capsys, "--app", app, "--uses", "2")
    argv = [tunnel_setup.app.address, "--join", token]
    blue = install(capsys, *argv, "--id", f"{app}-blue")
    monkeypatch.setattr("smartgw.cli.host.install.is_running", lambda _: is_running)
    assert main(["host", *argv, "--id", f"{app}-green", "--install"]) == 0
    hint = f"To stop it: systemctl disable --now {blue.name}"
    assert (hint in capsys.readouterr().err) == is_running


def test_a_compromised_host_cannot_attract_another_apps_token(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str]
) -> None:
    """A service can rewrite the files in its own directory."""
    token = join_string(tunnel_setup, capsys, "--app", "hacked")
    hacked = install(capsys, "http://127.0.0.1:1", "--join", token)
    hacked.token.write_text(replace(JoinToken.parse(token), apps=("vault",)).encode())
    token = join_string(tunnel_setup, capsys, "--app", "vault")
    assert install(capsys, "http://127.0.0.1:2", "--join", token) != hacked


def test_replacing_a_hosts_app_is_reported(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str]
) -> None:
    token = join_string(tunnel_setup, capsys, "--app", "swap-*")
    install(capsys, "http://127.0.0.1:1", "--join", token, "--app", "swap-a")
    argv = ["http://127.0.0.1:1", "--join", token, "--app=swap-b", "--skip-checks"]
    assert main(["host", *argv, "--install"]) == 0
    assert "no longer serves swap-a." in capsys.readouterr().err


def test_a_missing_socket_directory_changes_nothing(
    tunnel_setup: TunnelSetup, calls: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    token = join_string(tunnel_setup, capsys, "--app", "early")
    assert main(["host", "unix:/home/nobody/run/app.sock", "--join", token, "--install"]) == 1
    assert "/home/nobody/run does not exist" in " ".join(capsys.readouterr().err.split())
    assert not calls.exists()
    tokens = json.loads(smartgw(tunnel_setup, capsys, "tokens", "--kind=join", "--json"))["tokens"]
    assert [entry["hosts"] for entry in tokens if entry["apps"] == ["early"]] == [[]]


def test_a_rejected_host_is_not_installed(
    tunnel_setup: TunnelSetup, calls: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A hand-made installation issues no credentials, and the token stays unused."""
    token = JoinToken.parse(join_string(tunnel_setup, capsys, "--app", "rejected"))
    attempts = {
        "if the join token is wrong": [replace(token, secret=f"{token.token_id}.wrong").encode()],
        "no gateway is reachable": [replace(token, urls=("https://127.0.0.1:1",)).encode()],
        "use a tunnel by omitting --listen": [token.encode(), "--listen", "127.0.0.9:19000"],
    }
    for expected, options in attempts.items():
        assert main(["host", tunnel_setup.app.address, "--install", "--join", *options]) == 1
        assert expected in " ".join(capsys.readouterr().err.split())
    assert not calls.exists()
    assert not service.STATE.exists()
    tokens = json.loads(smartgw(tunnel_setup, capsys, "tokens", "--kind=join", "--json"))["tokens"]
    assert [entry["hosts"] for entry in tokens if entry["apps"] == ["rejected"]] == [[]]


def test_sudo_installs_the_host_that_its_user_has_tried(
    tunnel_setup: TunnelSetup,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The trial has used up the token, so the service needs the same key."""
    argv = (tunnel_setup.app.address, "--join", join_string(tunnel_setup, capsys, "--app", "tried"))
    with monkeypatch.context() as user:
        user.setenv("XDG_STATE_HOME", str(tmp_path / "ann/.local/state"))
        assert main(["host", *argv, "--check"]) == 0
    capsys.readouterr()
    monkeypatch.setenv("SUDO_USER", "ann")
    monkeypatch.setattr(os.path, "expanduser", lambda path: path.replace("~", f"{tmp_path}/"))
    (key,) = tmp_path.glob("ann/.local/state/smartgw/*.seed")
    assert install(capsys, *argv).key.read_text() == key.read_text()


@pytest.mark.parametrize(
    "argv",
    [
        ["http://ann:hunter2@127.0.0.1:1"],
        ["ann:hunter2@127.0.0.1:1"],
        ["ann:hunter2@127.0.0.1:1/?next=http://shop&email=ann@example.com"],
        ["http://127.0.0.1:1/?key=hunter2"],
        ["http://127.0.0.1:1/?email=ann@example.com&key=hunter2"],
        ["3000", "--deployment", "ann:hunter2==@127.0.0.1:1/{id}"],
        ["3000", "--deployment", "http://ann:hunter2==@127.0.0.1:1/{id}"],
    ],
)
def test_a_rejected_url_is_shown_without_its_password(
    capsys: pytest.CaptureFixture[str], argv: list[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["host", *argv, "--app", "shop", "--install"])
    errors = capsys.readouterr().err
    assert "..." in errors
    assert "hunter2" not in errors


def test_install_warns_about_a_wrong_port(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str]
) -> None:
    options = ("--join", join_string(tunnel_setup, capsys, "--app", "mistyped"), "--install")
    assert main(["host", "1", *options]) == 0
    output, errors = capsys.readouterr()
    assert "warning: cannot connect to http://localhost:1" in errors
    assert "not ready to serve" in errors
    assert not output
    assert main(["host", tunnel_setup.app.address, *options]) == 0
    output, errors = capsys.readouterr()
    assert "warning" not in errors
    assert f"mistyped.{BASE_DOMAIN}" in output


@pytest.mark.parametrize(
    ("states", "warns"),
    [
        (["ActiveState=active", "ActiveState=active", "StatusText=Started serving"], False),
        (["ActiveState=active", "ActiveState=failed"], True),
    ],
)
def test_install_waits_until_the_service_has_connected(
    tunnel_setup: TunnelSetup,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    states: list[str],
    warns: bool,
) -> None:
    remaining = iter(states)
    monkeypatch.setattr(systemd, "run", lambda *words: next(remaining) if "show" in words else "")
    token = join_string(tunnel_setup, capsys, "--app", "awaited")
    assert main(["host", tunnel_setup.app.address, "--join", token, "--install"]) == int(warns)
    assert not list(remaining)
    output, errors = capsys.readouterr()
    assert f"awaited.{BASE_DOMAIN}" in (errors if warns else output)
    assert bool(output) != warns
    assert ("has not connected yet" in errors) == warns


def test_install_names_a_refused_app_and_still_waits_for_the_service(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    apps = ("--app", "kept", "--app", "dropped")
    smartgw(tunnel_setup, capsys, "apps", "create", "dropped")
    token = join_string(tunnel_setup, capsys, *apps)
    argv = ["host", tunnel_setup.app.address, "--join", token, *apps, "--install"]
    assert main(argv) == 0
    errors = capsys.readouterr().err
    assert "warning" not in errors
    assert re.findall(r'App "(\w+)" serves .* is public', errors) == ["kept", "dropped"]
    smartgw(tunnel_setup, capsys, "apps", "delete", "dropped")

    assert main(argv) == 1
    output, errors = capsys.readouterr()
    assert re.search("smartgw host: .*dropped", errors)
    assert re.findall(r'App "(\w+)" serves', errors) == ["kept"]
    assert f"kept.{BASE_DOMAIN}" in output

    monkeypatch.setattr(systemd, "run", lambda *_: "ActiveState=failed")
    assert main(argv) == 1
    output, errors = capsys.readouterr()
    assert "has not connected yet" in errors
    assert not output


def test_the_sudo_hint_has_the_path_of_a_users_installation(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr("sys.argv", ["/home/ann/.local/bin/smartgw"])
    assert main(["host", "3000", "--install"]) == 1
    assert "sudo /home/ann/.local/bin/smartgw host" in capsys.readouterr().err
