"""A removed machine that boots again, inside the sandbox of `smartgw.service`."""

from pathlib import Path

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.guide_packages import install_package
from tests.support.guides.reader import EXTERNAL_MARKS, new_operator
from tests.support.machines.internet import COMMAND_TIMEOUT

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze")]


def test_a_removed_machine_stays_stopped_until_it_joins_or_leaves(tmp_path: Path) -> None:
    with new_operator(tmp_path) as operator:
        operator.install()
        removed = operator.internet.add_systemd_machine("gw-2")
        install_package(operator, "gw-2")
        operator.type("gw-1", "smartgw invite gateway")
        operator.type("gw-2", "smartgw join TOKEN")

        def remove_and_boot() -> None:
            removed.power_off()
            operator.type("gw-1", "smartgw gateways remove gw-2 --force")
            removed.power_on()
            wait_until(lambda: removed.show("smartgw", "ExecMainStatus") == "3", COMMAND_TIMEOUT)
            wait_until(lambda: removed.show("smartgw", "ActiveState") in ("inactive", "failed"))

        remove_and_boot()
        assert "smartgw invite gateway" in removed.run("smartgw status || true")
        operator.type("gw-1", "smartgw invite gateway")
        assert "has joined" in operator.type("gw-2", "smartgw join TOKEN --yes")
        assert removed.show("smartgw", "ActiveState") == "active"

        remove_and_boot()
        assert "smartgw gateways leave" in removed.run("smartgw status || true")
        removed.run("smartgw gateways leave")
        assert removed.show("smartgw", "LoadState") == "not-found"
        assert removed.show("smartgw", "ActiveState") == "inactive"
