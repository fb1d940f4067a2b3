"""Follows docs/start/production.md under systemd, and then restarts every machine."""

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.guide_packages import install_package
from tests.support.guides.production_guide import follow_production_guide, retry
from tests.support.guides.reader import EXTERNAL_MARKS, Operator
from tests.support.machines.internet import COMMAND_TIMEOUT

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze")]

GATEWAYS = ("gw-1", "gw-2", "gw-3")
PAGES = {"shop.apps.example.com": "shop-1"}


def test_the_installation_returns_after_a_reboot(operator: Operator) -> None:
    first, *others = map(operator.internet.add_systemd_machine, GATEWAYS)
    host = operator.internet.add_systemd_machine("shop-1", behind_nat=True)
    for machine in (first, *others, host):
        install_package(operator, machine.name)
    operator.start_app("shop-1")
    follow_production_guide(operator)

    host.reboot()
    operator.start_app("shop-1")
    operator.wait_until_served(PAGES, GATEWAYS)

    # The first machine to return has no quorum, and still counts as started.
    for machine in others:
        machine.power_off()
    first.reboot()
    wait_until(lambda: first.show("smartgw", "ActiveState") == "active", COMMAND_TIMEOUT)
    assert "waiting for NATS" in first.show("smartgw", "StatusText")
    operator.wait_until_served(PAGES, ("gw-1",))

    for machine in others:
        machine.power_on()
    operator.wait_until_served(PAGES, GATEWAYS)
    retry(first, "smartgw apps set shop --labels after=reboot")
    for machine in (first, *others):
        retry(machine, "systemctl status smartgw", 'Status: "Serving"')
        assert machine.show("smartgw", "NRestarts") == "0"
        assert "killing it" not in machine.run("journalctl --unit smartgw")
