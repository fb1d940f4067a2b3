"""Runs the deploy guide's script under systemd, with Django and Express, busy and idle."""

import socket
import ssl
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from http.client import HTTPSConnection
from subprocess import TimeoutExpired
from typing import get_args

import pytest

from tests.support.guides.deploys import (
    PAGE,
    DeployCommands,
    Fault,
    Server,
    add_deploy_files,
    add_release,
    install_django,
    install_express,
)
from tests.support.guides.guide_shell import fill, run_failing
from tests.support.guides.reader import EXTERNAL_MARKS, Command, Guide, Operator, new_operator
from tests.support.machines.internet import COMMAND_TIMEOUT, SystemdMachine
from tests.support.workload.traffic import Workload
from tests.support.workload.unruly import KINDS

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze", "node", "npm")]
busy_and_idle = pytest.mark.parametrize("busy", [True, False], ids=["busy", "idle"])

SHOP = "shop.apps.example.com"
DEPLOYS = 20
VISITORS = {
    # Every other kind occupies a sync worker, behind any proxy.
    "django_sync": ["slow_upload"],
    "django_threads": [kind for kind in KINDS if kind != "websocket"],
    "express": KINDS,
}
UPLOAD_HALF = bytes(500_000)


@dataclass(frozen=True, slots=True)
class Shop:
    """The guide's app. Each test starts and ends with the release v1."""

    operator: Operator
    machine: SystemdMachine
    commands: DeployCommands
    server: Server

    def add_release(self, name: str, fault: Fault | None = None, *, cold: bool = False) -> None:
        add_release(self.machine, f"/srv/shop/{name}", fault, server=self.server, cold=cold)

    def deploy_command(self, arguments: str) -> Command:
        return fill(self.commands.deploy, "v2", arguments)

    def assert_only_release(self, release: str) -> None:
        """Check that a release serves, and that no other one runs or would start at boot."""
        assert self.operator.get(SHOP) == release
        for question, answer in (("is-active", "active"), ("is-enabled", "enabled")):
            states = self.machine.run(f"systemctl {question} shop@3000 shop@3001 || true")
            assert states.split().count(answer) == 1, states

    def workload(self, kinds: Sequence[str], hold_seconds: float) -> Workload:
        gateways = [(self.operator["gw-1"].address, 443)]
        trust = self.operator["laptop"].trust
        return Workload(SHOP, gateways, tls=trust, kinds=kinds, hold_seconds=hold_seconds)

    @contextmanager
    def failing_no_request(self, releases: set[str], *, busy: bool = True) -> Iterator[None]:
        """If `busy`, run the workload, and check that exactly these releases answer all of it."""
        if not busy:
            yield
            return
        workload = self.workload(VISITORS[self.server], hold_seconds=2)
        with workload.running(self.operator["laptop"].network):
            workload.wait_until_active()
            yield
            workload.wait_until_active()
        print(workload.summary())
        assert workload.failures() == []
        assert {result.response for result in workload.results} == releases

    @contextmanager
    def half_sent_upload(self) -> Iterator[HTTPSConnection]:
        visitor = self.operator["laptop"]
        tls = ssl.create_default_context(cafile=visitor.trust)
        with visitor.network.inside():
            plain = socket.create_connection((self.operator["gw-1"].address, 443), COMMAND_TIMEOUT)
        with closing(HTTPSConnection(SHOP)) as upload:
            upload.sock = tls.wrap_socket(plain, server_hostname=SHOP)
            headers = {"Content-Length": str(2 * len(UPLOAD_HALF))}
            upload.request("POST", "/workload/reply", UPLOAD_HALF, headers)
            yield upload


@pytest.fixture(scope="module", params=["express", "django_sync", "django_threads"])
def shop(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Shop]:
    server = request.param
    # The other two hosts use a tunnel, which is the default.
    options = "--listen 0.0.0.0:9000" if server == "django_threads" else ""
    with new_operator(tmp_path_factory.mktemp("net")) as operator:
        operator.install()
        machine = operator.internet.add_systemd_machine("shop-1")
        add_deploy_files(operator, machine, "shop")
        (install_express if server == "express" else install_django)(machine)
        commands = DeployCommands.take(Guide(PAGE))
        shop = Shop(operator, machine, commands, server)
        shop.add_release("v1")
        shop.add_release("v2")
        shop.add_release("cold", cold=True)
        for fault in get_args(Fault):
            shop.add_release(fault, fault)
        for command in (*commands.start_app, commands.invite):
            operator.run(command)
        install = commands.install_host
        operator.run(replace(install, line=f"{install.line} {options}"))
        operator.wait_until_served({SHOP: "v1"})
        yield shop


@busy_and_idle
def test_twenty_deploys_fail_no_request(shop: Shop, busy: bool) -> None:
    def count_takeovers() -> int:
        return shop.operator.run(shop.commands.show_log).count("took over from process")

    earlier = count_takeovers()
    with shop.failing_no_request({"v1", "v2", "cold"}, busy=busy):
        for turn in range(DEPLOYS // 5):
            for release, option in (
                ("v2", ""),
                ("v1", f"--app-version={turn}.0"),
                ("cold", f"--weight={50 + turn}"),
                ("v2", f"--shutdown-timeout={2 + turn}s"),
                ("v1", ""),
            ):
                shop.operator.run(shop.deploy_command(f"{release} {option}"))
                shop.assert_only_release(release)
                assert option in shop.machine.run("systemctl cat smartgw-host@shop-1")
    assert count_takeovers() - earlier == DEPLOYS


@busy_and_idle
@pytest.mark.parametrize("fault", get_args(Fault))
def test_a_broken_release_is_rejected(shop: Shop, fault: Fault, busy: bool) -> None:
    passes_check = fault not in ("crash", "hang", "errors")
    options = "" if fault in ("page_errors", "wrong_hosts") else "--deploy-timeout 5s"
    with shop.failing_no_request({"v1"}, busy=busy):
        output = run_failing(shop.operator, shop.deploy_command(f"{fault} {options}"))
        shop.assert_only_release("v1")
    assert ("from the new version" if passes_check else "did not pass its check") in output


def test_a_host_that_has_had_no_visitor_rejects_wrong_allowed_hosts(shop: Shop) -> None:
    shop.operator.run(shop.commands.roll_back)
    assert "400" in run_failing(shop.operator, shop.deploy_command("wrong_hosts"))
    shop.assert_only_release("v1")


def test_two_slow_uploads_block_nobody_and_outlast_a_deploy(shop: Shop) -> None:
    with shop.half_sent_upload() as first, shop.half_sent_upload() as second:
        with shop.failing_no_request({"v1", "v2"}):
            deploy = shop.operator.start(shop.deploy_command("v2 --shutdown-timeout 1s"))
            shop.operator.wait_until_served({SHOP: "v2"})
            # The uploads go on for longer than streams may.
            with pytest.raises(TimeoutExpired):
                deploy.process.wait(5)
        for upload in (first, second):
            upload.send(UPLOAD_HALF)
            response = upload.getresponse()
            assert (response.status, response.read()) == (200, b"v1")
            assert response.headers["X-Received"] == str(2 * len(UPLOAD_HALF))
    deploy.finish()
    shop.assert_only_release("v2")
    shop.operator.run(shop.deploy_command("v1 --shutdown-timeout 5s"))


@pytest.mark.parametrize("shop", ["express"], indirect=True)
def test_open_streams_end_once_per_deploy_and_survive_a_rejected_one(shop: Shop) -> None:
    workload = shop.workload(["websocket"], hold_seconds=900)
    with workload.running(shop.operator["laptop"].network):
        workload.wait_until_active()
        run_failing(shop.operator, shop.deploy_command("page_errors"))
        for command in (shop.commands.deploy, shop.commands.roll_back):
            shop.operator.run(command)
            workload.wait_until_active()
    print(workload.summary())
    assert workload.failures() == []
    for tally in workload.tallies.values():
        assert (tally.achieved, tally.cut_off.total(), tally.rejected.total()) == (3, 2, 0)


def test_the_live_release_returns_after_a_reboot(shop: Shop) -> None:
    shop.operator.run(shop.commands.deploy)
    shop.machine.reboot()
    shop.operator.wait_until_served({SHOP: "v2"})
    shop.assert_only_release("v2")

    # This reboot interrupts the deploy of a broken release.
    shop.operator.start(shop.deploy_command("errors")).wait_for("to pass its check")
    shop.machine.reboot()
    shop.operator.wait_until_served({SHOP: "v2"})

    shop.operator.run(shop.commands.roll_back)
    shop.assert_only_release("v1")
