"""Deploys by repeating `smartgw host --install`, with a stand-in for systemd that runs the unit."""

import json
import os
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace

import pytest

from smartgw.cli.host import deploy, neighbors, service
from smartgw.cli.main import main
from smartgw.client import systemd
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.sidecar.options import read_app_address
from tests.e2e.cli.host.test_host_service import calls, command_of, listen_for_notifications
from tests.e2e.cli.host.test_host_tunnel import TunnelSetup, join_string, tunnel_setup
from tests.support.gateway import BASE_DOMAIN, wait_until
from tests.support.servers import WAIT_TIMEOUT, free_port
from tests.support.upstreams import Connection, Request, Upstream, per_request

__all__ = ["calls", "tunnel_setup"]

Behavior = Callable[[Connection, Request], object]


class Manager:
    """Runs one unit's command for `systemctl start` and `restart`, and reports its status."""

    def __init__(self, notifications: socket.socket) -> None:
        self.process: subprocess.Popen[bytes] | None = None
        self._notifications = notifications
        self._address = listen_for_notifications(notifications)
        self._status = ""
        notifications.setblocking(False)

    def run(self, _program: str, verb: str, *words: str) -> str:
        if verb == "restart":
            self.stop()
        if verb in ("start", "restart") and self.process is None:
            installed = service.Service(words[-1].partition("@")[2].removesuffix(".service"))
            environment = os.environ | {"NOTIFY_SOCKET": self._address}
            self._status = ""
            self.process = subprocess.Popen(
                command_of(installed), cwd="/", stdout=subprocess.DEVNULL, env=environment
            )
        with suppress(BlockingIOError):
            self._status = self._notifications.recv(4096).decode().removeprefix("STATUS=")
        return f"ActiveState=active\nStatusText={self._status}"

    def stop(self) -> None:
        if self.process is not None:
            self.process.terminate()
            self.process.wait(WAIT_TIMEOUT)
        self.process = None


class Site:
    """An app whose first version, `v1`, is installed with a health check."""

    def __init__(
        self, setup: TunnelSetup, manager: Manager, stack: ExitStack, app: str, token: str
    ) -> None:
        self.app = app
        self.manager = manager
        self._setup = setup
        self._stack = stack
        self.first = self.version("v1")
        argv = [self.first.address, "--join", token, "--upstream-check", "/healthz"]
        assert main(["host", *argv, "--shutdown-timeout", "1m", "--install"]) == 0
        (unit,) = service.UNITS.glob("*.service")
        self.service = service.Service(unit.stem.partition("@")[2])
        wait_until(lambda: self.visit() == "v1")

    def version(
        self, name: str, page: Behavior | None = None, check: Behavior | None = None
    ) -> Upstream:
        """Start a version, whose page and health check answer with its name by default."""

        def respond(connection: Connection, request: Request) -> None:
            behavior = check if request.header("user-agent") == "smartgw-host-check" else page
            if behavior is None:
                connection.reply(name.encode())
            else:
                behavior(connection, request)

        return self._stack.enter_context(closing(Upstream(per_request(respond))))

    def deploy(self, address: str, *options: str) -> int:
        return main(["host", address, "--app", self.app, "--install", *options])

    def visit(self, path: str = "/") -> str:
        response = self._setup.gateway.request(f"{self.app}.{BASE_DOMAIN}", path)
        return response.body.decode() if response.status == 200 else "failed"

    @contextmanager
    def traffic(self) -> Iterator[Counter[str]]:
        """Send requests during the block, and count their results afterward."""
        results = Counter[str]()
        is_over = threading.Event()

        def visit_repeatedly() -> list[str]:
            seen = []
            while not is_over.wait(0.02):
                seen.append(self.visit())
            return seen

        with ThreadPoolExecutor(4) as pool:
            visitors = [pool.submit(visit_repeatedly) for _ in range(4)]
            try:
                yield results
            finally:
                is_over.set()
        for visitor in visitors:
            results.update(visitor.result())


@pytest.fixture
def site(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Site]:
    with ExitStack() as stack:
        manager = Manager(stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)))
        stack.callback(manager.stop)
        monkeypatch.setattr(systemd, "run", manager.run)
        app = tunnel_setup.cluster.new_app()
        yield Site(
            tunnel_setup, manager, stack, app, join_string(tunnel_setup, capsys, "--app", app)
        )


def fail(connection: Connection, _: Request) -> None:
    connection.reply(b"", "500 Broken")


def drop(connection: Connection, _: Request) -> None:
    raise EOFError


def errors(capsys: pytest.CaptureFixture[str]) -> str:
    return " ".join(capsys.readouterr().err.split())


@pytest.mark.smoke
def test_a_deploy_and_a_rollback_need_no_token_and_fail_no_request(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    process = site.manager.process
    second = site.version("v2")
    with site.traffic() as results:
        for _ in range(2):
            assert site.deploy(second.address) == 0
            assert site.visit() == "v2"
        capsys.readouterr()
        assert site.deploy(site.first.address, "--json") == 0
        second.kill()
        assert site.visit() == "v1"
    assert results.keys() == {"v1", "v2"}
    assert json.loads(capsys.readouterr().out)["ready"] is True
    assert site.manager.process is process
    assert ("upstream-check", "/healthz") in site.service.options()


def test_a_broken_version_changes_nothing(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    unit = site.service.unit.read_text()
    cases = {
        f"http://127.0.0.1:{free_port()}": ("cannot connect", 0),
        site.version("all", page=fail, check=fail).address: ("fails its health check", 0),
        site.version("pages", page=fail).address: ("with 5xx", 10),
        site.version("drops", page=drop).address: ("or a closed connection", 10),
    }
    for address, (reason, max_failures) in cases.items():
        with site.traffic() as results:
            assert site.deploy(address, "--deploy-timeout", "1s") == 1
        message = errors(capsys)
        assert reason in message
        assert f"Requests still go to {site.first.address}" in message
        assert results["failed"] <= max_failures
        assert site.visit() == "v1"
        assert site.service.unit.read_text() == unit


def test_a_deploy_says_when_no_request_has_tested_the_new_version(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    assert site.deploy(site.version("v2").address) == 0
    assert "No request has tested" in errors(capsys)
    with site.traffic():
        assert site.deploy(site.first.address) == 0
    assert "No request has tested" not in errors(capsys)


def test_a_version_whose_pages_hang_is_rejected(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    released = threading.Event()

    def hang(connection: Connection, request: Request) -> None:
        released.wait(WAIT_TIMEOUT)
        connection.reply(b"late")

    with site.traffic():
        assert site.deploy(site.version("hangs", page=hang).address, "--deploy-timeout", "1s") == 1
        released.set()
    assert "did not answer its first" in errors(capsys)
    assert site.visit() == "v1"


def test_the_command_returns_once_the_old_versions_requests_have_finished(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, released = threading.Event(), threading.Event()

    def hold(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/long":
            has_begun.set()
            released.wait(WAIT_TIMEOUT)
        connection.reply(b"v2")

    def release_when_awaited(text: str) -> None:
        if "for the old version's requests" in text:
            released.set()

    second = site.version("v2", page=hold)
    assert site.deploy(second.address, "--skip-checks") == 0
    monkeypatch.setattr(deploy, "say", release_when_awaited)
    with ThreadPoolExecutor(1) as pool:
        long_request = pool.submit(site.visit, "/long")
        assert has_begun.wait(WAIT_TIMEOUT)
        assert site.deploy(site.first.address) == 0
        second.kill()
        assert long_request.result() == "v2"


@pytest.mark.parametrize("step", ["Trying it", "Switched to", "The old version has"])
def test_an_interrupted_deploy_leaves_the_version_that_the_unit_names(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], step: str
) -> None:
    def interrupt(text: str) -> None:
        if step in text:
            raise KeyboardInterrupt

    second = site.version("v2")
    with monkeypatch.context() as patch, site.traffic() as results:
        patch.setattr(deploy, "say", interrupt)
        assert site.deploy(second.address) != 0
    assert "failed" not in results
    is_committed = step == "The old version has"
    assert dict(site.service.options())["to"] == (second if is_committed else site.first).address
    address = dict(site.service.options())["to"]
    message = f"interrupted; the installed host is {site.service.host_id} ({site.app} at {address})"
    assert message in capsys.readouterr().err
    expected = "v2" if is_committed else "v1"
    wait_until(lambda: {site.visit() for _ in range(15)} == {expected})
    site.manager.run("systemctl", "restart", site.service.name)
    wait_until(lambda: site.visit() == expected)


@pytest.mark.parametrize("is_installed_here", [True, False])
def test_a_second_host_gets_one_note_about_the_first(
    site: Site,
    tunnel_setup: TunnelSetup,
    capsys: pytest.CaptureFixture[str],
    is_installed_here: bool,
) -> None:
    if not is_installed_here:
        site.service.unit.unlink()
    capsys.readouterr()
    token = join_string(tunnel_setup, capsys, "--app", site.app)
    argv = [site.version("v2").address, "--join", token, "--id", f"{site.app}-second"]
    assert main(["host", *argv, "--install"]) == 0
    notes = capsys.readouterr().err
    assert ("still serves" in notes) == is_installed_here
    assert ("It replaces none of the app's other hosts." in notes) != is_installed_here


def test_a_version_that_fails_like_the_old_one_is_accepted(site: Site) -> None:
    assert site.deploy(site.version("v2", page=fail).address, "--skip-checks") == 0
    assert {site.visit() for _ in range(10)} == {"failed"}
    third = site.version("v3", page=fail)
    with site.traffic():
        assert site.deploy(third.address) == 0
    assert dict(site.service.options())["to"] == third.address


def test_another_option_restarts_the_service_only_after_the_checks(site: Site) -> None:
    process = site.manager.process
    with site.traffic():
        assert site.deploy(site.version("v2", page=fail).address, "--weight", "7") == 1
    down = f"http://127.0.0.1:{free_port()}"
    assert site.deploy(down, "--host-header", "localhost", "--deploy-timeout", "0s") == 1
    assert site.manager.process is process
    with site.traffic():
        assert site.deploy(site.version("v3").address, "--weight", "7") == 0
    assert site.manager.process is not process
    wait_until(lambda: site.visit() == "v3")


def test_other_hosts_on_the_machine_see_the_new_address(site: Site) -> None:
    """They would otherwise publish a private app's port without asking."""
    second = site.version("v2")
    assert site.deploy(second.address, "--skip-checks") == 0
    for version, expected in ((site.first, []), (second, [site.service.host_id])):
        found = neighbors.at_same_address(read_app_address(version.address))
        assert [each.host_id for each in found] == expected


def test_a_compromised_host_cannot_change_what_a_deploy_installs(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    token = JoinToken.parse(site.service.token.read_text())
    site.service.token.write_text(replace(token, apps=("vault",)).encode())
    assert site.deploy(site.version("v2").address) == 1
    assert "has been changed" in errors(capsys)


def test_a_policy_is_not_ignored_without_a_login(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        site.deploy(site.version("v2").address, "--policy", "staff", "--skip-checks")
    assert "smartgw login" in errors(capsys)
    assert site.visit() == "v1"


def test_one_failed_check_after_the_switch_does_not_fail_the_deploy(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A script would react by stopping the new version, which has all the traffic by then."""
    is_overloaded = threading.Event()

    def check(connection: Connection, _: Request) -> None:
        connection.reply(b"", "503 Busy" if is_overloaded.is_set() else "200 OK")

    def follow(text: str) -> None:
        if "The old version has finished" in text:
            is_overloaded.set()
        elif "to pass its check" in text:
            is_overloaded.clear()

    monkeypatch.setattr(deploy, "say", follow)
    assert site.deploy(site.version("v2", check=check).address) == 0
    wait_until(lambda: site.visit() == "v2")


def test_an_interrupted_wait_can_be_resumed_and_does_not_block_a_rollback(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, released = threading.Event(), threading.Event()
    waits: list[str] = []

    def hold(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/long":
            has_begun.set()
            released.wait(2 * WAIT_TIMEOUT)
        connection.reply(b"v2")

    def interrupt(text: str) -> None:
        if "for the old version's requests" in text:
            waits.append(text)
            raise KeyboardInterrupt

    def is_interrupted(count: int) -> bool:
        assert site.deploy(site.first.address, "--skip-checks") != 0
        return len(waits) == count

    second = site.version("v2", page=hold)
    assert site.deploy(second.address, "--skip-checks") == 0
    monkeypatch.setattr(deploy, "say", interrupt)
    with ThreadPoolExecutor(1) as pool:
        long_request = pool.submit(site.visit, "/long")
        assert has_begun.wait(WAIT_TIMEOUT)
        assert is_interrupted(1)
        wait_until(lambda: is_interrupted(2))
        wait_until(lambda: site.deploy(second.address, "--skip-checks") == 0)
        assert not long_request.done()
        released.set()
        assert long_request.result() == "v2"
