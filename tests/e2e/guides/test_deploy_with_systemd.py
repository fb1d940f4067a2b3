"""Runs the deploy guide's script under systemd, with Django on gunicorn and under the workload."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import get_args

import pytest

from tests.support.deploys import (
    PAGE,
    DeployCommands,
    Fault,
    add_deploy_files,
    add_release,
    install_django,
)
from tests.support.guide_shell import fill, run_failing
from tests.support.guides import EXTERNAL_MARKS, Command, Guide, Operator, new_operator
from tests.support.internet import SystemdMachine
from tests.support.workload.traffic import Workload
from tests.support.workload.unruly import KINDS

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze")]

SHOP = "shop.apps.example.com"
DEPLOYS = 20
WSGI_KINDS = [kind for kind in KINDS if kind != "websocket"]


@dataclass(frozen=True, slots=True)
class Shop:
    """The guide's app. Each test starts and ends with the release v1."""

    operator: Operator
    machine: SystemdMachine
    commands: DeployCommands

    def deploy_command(self, arguments: str) -> Command:
        return fill(self.commands.deploy, "v2", arguments)

    def assert_only_release(self, release: str) -> None:
        """Check that a release serves, and that no other one runs or would start at boot."""
        assert self.operator.get(SHOP) == release
        for question, answer in (("is-active", "active"), ("is-enabled", "enabled")):
            states = self.machine.run(f"systemctl {question} shop@3000 shop@3001 || true")
            assert states.split().count(answer) == 1, states

    @contextmanager
    def under_workload(self) -> Iterator[Workload]:
        visitor = self.operator["laptop"]
        gateways = [(self.operator["gw-1"].address, 443)]
        workload = Workload(SHOP, gateways, tls=visitor.trust, kinds=WSGI_KINDS, hold_seconds=2)
        with workload.running(visitor.network):
            workload.wait_until_active()
            yield workload
            workload.wait_until_active()
        print(workload.summary())


@pytest.fixture(scope="module", params=["", "--listen 0.0.0.0:9000"], ids=["tunneled", "direct"])
def shop(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Shop]:
    with new_operator(tmp_path_factory.mktemp("net")) as operator:
        operator.install()
        machine = operator.internet.add_systemd_machine("shop-1")
        install_django(machine)
        add_deploy_files(operator, machine, "shop")
        for release in ("v1", "v2"):
            add_release(machine, f"/srv/shop/{release}")
        commands = DeployCommands.take(Guide(PAGE))
        for command in (*commands.start_app, commands.invite):
            operator.run(command)
        install = commands.install_host
        operator.run(replace(install, line=f"{install.line} {request.param}"))
        operator.wait_until_served({SHOP: "v1"})
        yield Shop(operator, machine, commands)


def test_twenty_deploys_fail_no_request(shop: Shop) -> None:
    turns = [(shop.commands.deploy, "v2"), (shop.commands.roll_back, "v1")]
    with shop.under_workload() as workload:
        for command, release in turns * (DEPLOYS // len(turns)):
            shop.operator.run(command)
            shop.assert_only_release(release)
    assert workload.failures() == []
    assert {result.response for result in workload.results} == {"v1", "v2"}
    assert shop.operator.run(shop.commands.show_log).count("took over from process") >= DEPLOYS


@pytest.mark.parametrize("fault", get_args(Fault))
def test_a_broken_release_does_not_replace_a_working_one(shop: Shop, fault: Fault) -> None:
    add_release(shop.machine, f"/srv/shop/{fault}", fault)
    passes_check = fault == "page_errors"
    command = shop.deploy_command(fault if passes_check else f"{fault} --deploy-timeout 5s")
    with shop.under_workload() as workload:
        output = run_failing(shop.operator, command)
        shop.assert_only_release("v1")
    assert ("from the new version" if passes_check else "did not pass its check") in output
    assert workload.failures() == []


def test_the_live_release_returns_after_a_reboot(shop: Shop) -> None:
    shop.operator.run(shop.commands.deploy)
    shop.machine.reboot()
    shop.operator.wait_until_served({SHOP: "v2"})
    shop.assert_only_release("v2")

    # This reboot interrupts the deploy of a broken release.
    add_release(shop.machine, "/srv/shop/interrupted", "errors")
    shop.operator.start(shop.deploy_command("interrupted")).wait_for("to pass its check")
    shop.machine.reboot()
    shop.operator.wait_until_served({SHOP: "v2"})

    shop.operator.run(shop.commands.roll_back)
    shop.assert_only_release("v1")
