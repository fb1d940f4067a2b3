"""Follows the guide for a host behind NAT."""

import re

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import MARKS, Command, Operator, follow

pytestmark = [*MARKS, pytest.mark.needs("tinyproxy")]

SHOP = "shop.apps.example.com"


def test_a_host_behind_nat_is_served_until_it_is_revoked(operator: Operator) -> None:
    operator.install()
    machine = operator.internet.add_machine("shop-1", behind_nat=True)
    operator.start_app("shop-1")
    operator.type("gw-1", "smartgw invite host --app shop")
    join = Command("smartgw host --join TOKEN http://127.0.0.1:3000 --id shop-1", "shop-1")
    operator.start(join).wait_for(f"https://{SHOP}/")
    operator.wait_until_served({SHOP: "shop-1"})
    assert "healthy" in operator.type("gw-1", "smartgw hosts show shop-1")

    with follow("apps/tunnels.md") as guide:
        # After the reboot, only the proxy can reach the gateway.
        machine.power_off()
        machine.power_on()
        machine.run(f"ip route add prohibit {operator['gw-1'].address}")
        operator.start_app("shop-1")
        start_proxy(operator)
        operator.start(guide.next("HTTPS_PROXY")).wait_for(f"https://{SHOP}/")
        operator.wait_until_served({SHOP: "shop-1"})
        machine.run(f"ip route delete prohibit {operator['gw-1'].address}")
        assert "accepts this host" in operator.start(guide.next("--check")).finish()
        assert operator.get(SHOP) == "shop-1"

    listed = re.findall(r"join-[0-9a-f]{12}", operator.type("gw-1", "smartgw tokens list"))
    operator.type("gw-1", f"smartgw tokens revoke {listed[0]}")
    wait_until(lambda: "no_upstream" in operator.get(SHOP), description=lambda: operator.get(SHOP))


def start_proxy(operator: Operator) -> None:
    operator.internet.add_record("proxy.example.com", "A", operator["proxy"].address)
    operator.save("proxy", "tinyproxy.conf", "Port 3128\nTimeout 600\nConnectPort 443\n")
    operator["proxy"].start("tinyproxy -d -c tinyproxy.conf")
