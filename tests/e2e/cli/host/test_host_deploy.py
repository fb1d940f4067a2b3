"""Deploys by repeating `smartgw host --install`, with a stand-in for systemd that runs the unit."""

import json
import os
import shlex
import signal
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import h2.events
import pytest

from smartgw.cli.host import deploy, judging, neighbors, processes, service
from smartgw.cli.host.unit import read_setting
from smartgw.cli.main import main
from smartgw.client import systemd
from smartgw.client.errors import CommandError
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.sidecar.options import read_app_address
from tests.e2e.cli.host.test_host_service import calls, command_of, listen_for_notifications
from tests.e2e.cli.host.test_host_tunnel import TunnelSetup, join_string, tunnel_setup
from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.hosts.container_agent import listing_engine
from tests.support.hosts.http2_hosts import Http2HostConnection
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

__all__ = ["calls", "tunnel_setup"]

Behavior = Callable[[Connection, Request], object]


class Manager:
    """Runs one unit's commands for `systemctl start`, `restart` and `reload`, as systemd does."""

    def __init__(self, notifications: socket.socket) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._notifications = notifications
        self._address = listen_for_notifications(notifications)
        self._state = {"MAINPID": "0", "STATUS": ""}
        notifications.setblocking(False)

    @property
    def pid(self) -> int:
        with suppress(BlockingIOError):
            while message := self._notifications.recv(4096).decode():
                self._state.update(line.partition("=")[::2] for line in message.splitlines())
        return int(self._state["MAINPID"])

    def run(self, _program: str, verb: str, *words: str) -> str:
        if verb == "restart":
            self.stop()
        if verb in ("start", "restart", "reload"):
            host_id = words[-1].partition("@")[2].removesuffix(".service")
            # A real service does not inherit the signals that the command has blocked.
            blocked = signal.pthread_sigmask(signal.SIG_SETMASK, ())
            try:
                self._start(service.Service(host_id), verb)
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        return f"MainPID={self.pid}\nActiveState=active\nStatusText={self._state['STATUS']}"

    def _start(self, installed: service.Service, verb: str) -> None:
        environment = os.environ | {"NOTIFY_SOCKET": self._address}
        if verb == "reload":
            command = shlex.split(read_setting(installed.unit.read_text(), "ExecReload"))
            environment["MAINPID"] = str(self.pid)
            if subprocess.call(command, cwd="/", stdout=subprocess.DEVNULL, env=environment):
                raise CommandError("the reload failed")
        elif not self.pid:
            self._process = subprocess.Popen(
                command_of(installed), cwd="/", stdout=subprocess.DEVNULL, env=environment
            )
            self._state = {"MAINPID": str(self._process.pid), "STATUS": ""}

    def stop(self) -> None:
        for directory in service.STATE.glob("*"):
            for pid in processes.running(directory):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
            wait_until(lambda directory=directory: not processes.running(directory))
        if self._process is not None:
            self._process.terminate()
            self._process.wait(WAIT_TIMEOUT)
        if self.pid:
            self._state["MAINPID"] = "0"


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
        assert main(["host", *argv, "--shutdown-timeout", "0s", "--install"]) == 0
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

    def visit(self, path: str = "/", method: str = "GET") -> str:
        response = self._setup.gateway.request(f"{self.app}.{BASE_DOMAIN}", path, method)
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
def manager(monkeypatch: pytest.MonkeyPatch, calls: Path) -> Iterator[Manager]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
        manager = Manager(notifications)
        monkeypatch.setattr(systemd, "run", manager.run)
        monkeypatch.setattr("smartgw.cli.host.install._CONNECT_SECONDS", WAIT_TIMEOUT)
        yield manager
        manager.stop()


@pytest.fixture
def site(
    tunnel_setup: TunnelSetup, capsys: pytest.CaptureFixture[str], manager: Manager
) -> Iterator[Site]:
    with ExitStack() as stack:
        app = tunnel_setup.cluster.new_app()
        yield Site(
            tunnel_setup, manager, stack, app, join_string(tunnel_setup, capsys, "--app", app)
        )


def fail(connection: Connection, _: Request) -> None:
    connection.reply(b"", "500 Broken")


def loop(connection: Connection, _: Request) -> None:
    connection.send(b"HTTP/1.1 301 Moved\r\nLocation: /\r\nContent-Length: 0\r\n\r\n")


def fail_links(connection: Connection, request: Request) -> None:
    connection.reply(b"<a href=/cart>", "200 OK" if request.raw_target == b"/" else "500 Broken")


def drop(connection: Connection, _: Request) -> None:
    raise EOFError


def errors(capsys: pytest.CaptureFixture[str]) -> str:
    return " ".join(capsys.readouterr().err.split())


@pytest.mark.smoke
def test_a_deploy_and_a_rollback_need_no_token_and_fail_no_request(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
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
    assert ("upstream-check", "/healthz") in site.service.options()


def test_a_broken_version_changes_nothing(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    unit, pid = site.service.unit.read_text(), site.manager.pid
    cases = {
        (f"http://127.0.0.1:{free_port()}",): "cannot connect",
        (site.version("all", page=fail, check=fail).address,): "fails its health check",
        (site.version("pages", page=fail).address, "--weight", "7"): "got status 500",
        (site.version("loops", page=loop).address,): "got a redirect loop",
        (site.version("links", page=fail_links).address,): "/cart got status 500",
        (site.version("drops", page=drop).address, "--host-header", "a"): "a closed connection",
    }
    for arguments, reason in cases.items():
        with site.traffic() as results:
            assert site.deploy(*arguments, "--deploy-timeout", "1s") == 1
        message = errors(capsys)
        assert reason in message
        assert f"Requests still go to {site.first.address}" in message
        assert results.keys() <= {"v1"}
        assert site.visit() == "v1"
        assert (site.service.unit.read_text(), site.manager.pid) == (unit, pid)


def test_a_quiet_apps_broken_version_is_rejected_unless_the_comparison_is_skipped(
    site: Site,
) -> None:
    broken = site.version("v2", page=fail)
    assert site.deploy(broken.address) == 1
    assert site.visit() == "v1"
    assert site.deploy(broken.address, "--skip-comparison") == 0
    assert site.visit() == "failed"
    assert "skip-comparison" not in site.service.unit.read_text()


def test_a_stopped_host_does_not_accept_a_broken_version(site: Site) -> None:
    site.manager.stop()
    assert site.deploy(site.version("v2", page=fail).address) == 1
    assert site.deploy(site.version("v3").address) == 0
    wait_until(lambda: site.visit() == "v3")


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
    assert "got no response within" in errors(capsys)
    assert site.visit() == "v1"


def test_a_version_that_fails_like_the_old_one_is_accepted(site: Site) -> None:
    assert site.deploy(site.version("v2", page=fail).address, "--skip-checks") == 0
    assert {site.visit() for _ in range(10)} == {"failed"}
    third = site.version("v3", page=fail)
    with site.traffic():
        assert site.deploy(third.address) == 0
    assert dict(site.service.options())["to"] == third.address


def test_a_version_is_judged_even_if_the_service_cannot_be_asked(site: Site) -> None:
    (site.service.directory / "control.sock").unlink()
    assert site.deploy(site.version("v2", page=fail).address) == 1
    assert site.deploy(site.version("v3").address, "--skip-checks") == 0
    assert site.visit() == "v3"


def test_deploying_the_live_address_does_not_call_it_finished(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    pid = site.manager.pid
    assert site.deploy(site.first.address) == 0
    message = errors(capsys)
    assert "keep it running" in message
    assert "finished" not in message
    assert site.manager.pid == pid


def test_a_deploy_with_other_options_waits_for_answers_and_names_what_it_cuts(
    site: Site, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deploy, "_QUIET_SECONDS", 0)
    begun, released = threading.Semaphore(0), threading.Event()

    def hold(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/events":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n:\n\n")
            begun.release()
            released.wait(WAIT_TIMEOUT)
            raise EOFError
        if request.raw_target == b"/long":
            begun.release()
            released.wait(WAIT_TIMEOUT)
        connection.reply(b"v2")

    second = site.version("v2", page=hold)
    assert site.deploy(second.address, "--skip-checks") == 0
    assert "The old version has finished its requests." in errors(capsys)
    with ThreadPoolExecutor(3) as pool, site.traffic() as results:
        subscription = pool.submit(site.visit, "/events")
        subscription.add_done_callback(lambda _: released.set())
        streamed_answer = pool.submit(site.visit, "/events", "POST")
        long_request = pool.submit(site.visit, "/long")
        assert all(begun.acquire(timeout=WAIT_TIMEOUT) for _ in range(3))
        options = ("--app-version", "1.1", "--weight", "7", "--skip-comparison")
        assert site.deploy(site.first.address, "--id", site.service.host_id, *options) == 0
        assert released.is_set()
        second.kill()
        assert (long_request.result(), streamed_answer.result()) == ("v2", ":\n\n")
    assert results.keys() == {"v1", "v2"}
    said = errors(capsys)
    assert said.count("The old version gets no new requests. A stream that never ends") == 1
    assert "The host cut off 1 WebSocket or event stream." in said


def test_a_deploy_can_change_the_protocol(site: Site) -> None:
    def answer_over_http2(connection: Connection) -> None:
        app = Http2HostConnection(connection, {})
        while True:
            for event in app.events():
                if isinstance(event, h2.events.RequestReceived):
                    app.respond(event.stream_id, status="200")

    # The service's health check is one that only HTTP/1 supports.
    unit = site.service.unit
    unit.write_text(unit.read_text().replace(" --upstream-check=/healthz", ""))
    with closing(Upstream(answer_over_http2)) as second, site.traffic() as results:
        assert site.deploy(second.address, "--http2") == 0
        site.first.kill()
        assert site.deploy(second.address, "--weight", "7") == 0
        assert site.visit() not in ("v1", "failed")
    assert "failed" not in results


def test_an_agent_is_replaced_together_with_its_token(
    tunnel_setup: TunnelSetup,
    manager: Manager,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    labels = {"smartgw.app": "crated", "smartgw.port": str(tunnel_setup.app.port)}
    with closing(Upstream(listing_engine(shop=labels))) as engine:
        monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{engine.port}")
        for _ in range(2):
            token = join_string(tunnel_setup, capsys, "--docker", "--app", "crated")
            assert main(["host", "docker", "--join", token, "--install"]) == 0
            wait_until(lambda: tunnel_setup.serves(f"crated.{BASE_DOMAIN}"))
        assert "The old process has finished" in errors(capsys)
        (directory,) = service.STATE.iterdir()
        assert list(processes.running(directory)) == [manager.pid]


def test_a_process_that_cannot_start_leaves_the_old_one_and_its_unit(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    unit, pid = site.service.unit.read_text(), site.manager.pid
    monkeypatch.setattr(
        "smartgw.cli.host.install.unit_text",
        lambda *_: unit.replace(" --id=", " --weight=0 --id="),
    )
    with site.traffic() as results:
        assert site.deploy(site.first.address) == 1
    assert "could not take over" in errors(capsys)
    assert results.keys() == {"v1"}
    assert (site.service.unit.read_text(), site.manager.pid) == (unit, pid)


def test_a_process_that_is_not_listed_is_replaced_too(site: Site) -> None:
    pid = site.manager.pid
    (site.service.directory / f"process-{pid}").unlink()
    with site.traffic() as results:
        site.manager.run("systemctl", "reload", site.service.name)
        assert os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT).si_status == 0
    assert results.keys() == {"v1"}
    assert site.manager.pid != pid


@pytest.mark.parametrize("step", ["Trying it", "Switched to"])
def test_an_interrupted_deploy_leaves_the_version_that_the_unit_names(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], step: str
) -> None:
    def interrupt(text: str) -> None:
        if step in text:
            raise KeyboardInterrupt

    second = site.version("v2")
    with monkeypatch.context() as patch, site.traffic() as results:
        patch.setattr(judging, "say", interrupt)
        assert site.deploy(second.address) != 0
    assert "failed" not in results
    is_committed = step == "Switched to"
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
        if "Switched to" in text:
            is_overloaded.set()
        elif "to pass its check" in text:
            is_overloaded.clear()

    monkeypatch.setattr(judging, "say", follow)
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
        if "requests to finish" in text:
            waits.append(text)
            raise KeyboardInterrupt

    def is_interrupted(count: int) -> bool:
        assert site.deploy(site.first.address, "--skip-checks") != 0
        return len(waits) == count

    second = site.version("v2", page=hold)
    assert site.deploy(second.address, "--skip-checks") == 0
    monkeypatch.setattr(judging, "say", interrupt)
    with ThreadPoolExecutor(1) as pool:
        long_request = pool.submit(site.visit, "/long")
        assert has_begun.wait(WAIT_TIMEOUT)
        assert is_interrupted(1)
        wait_until(lambda: is_interrupted(2))
        assert site.deploy(second.address, "--skip-checks") != 0
        assert site.visit() == "v2"
        assert not long_request.done()
        released.set()
        assert long_request.result() == "v2"
