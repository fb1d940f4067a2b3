"""A host's service under a real systemd."""

import json
from pathlib import Path

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.guide_shell import run_failing
from tests.support.guides.reader import EXTERNAL_MARKS, Command, new_operator

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze")]

SHOP = "shop.apps.example.com"


def test_a_service_is_replaced_and_uninstalled(tmp_path: Path) -> None:
    with new_operator(tmp_path) as operator:
        operator.install()
        machine = operator.internet.add_systemd_machine("shop-1")
        operator.start_app("shop-1")
        server = "python -m http.server 3001 --bind 127.0.0.1"
        job = machine.start(f"mkdir old && cd old && echo private > index.html && exec {server}")
        job.wait_for("Serving HTTP")
        operator.type("gw-1", "smartgw invite host --app shop --uses 9")

        def install(arguments: str) -> Command:
            return Command(f"smartgw host {arguments} --join TOKEN --install", "shop-1")

        def count_services() -> int:
            return machine.run("systemctl list-units --all --full").count("smartgw-host@")

        def count_enrolled() -> int:
            (token,) = json.loads(operator.type("gw-1", "smartgw tokens list --kind join --json"))[
                "tokens"
            ]
            return len(token["hosts"])

        assert "does not exist" in run_failing(operator, install("unix:/home/app/run/app.sock"))
        assert count_services() == 0

        operator.run(install("http://127.0.0.1:3001"))
        assert "Started serving" in machine.run("systemctl show -p StatusText 'smartgw-host@*'")
        operator.wait_until_served({SHOP: "private"})
        operator.run(install("http://127.0.0.1:3000"))
        operator.wait_until_served({SHOP: "shop-1"})
        assert {operator.get(SHOP) for _ in range(10)} == {"shop-1"}
        assert (count_services(), count_enrolled()) == (1, 1)

        for port in (3001, 3000):
            operator.run(install(f"http://127.0.0.1:{port} --id second"))
        assert (count_services(), count_enrolled()) == (2, 2)
        assert "revoked the host" in machine.run("smartgw host --uninstall second")
        wait_until(lambda: count_enrolled() == 1)
        operator.type(
            "gw-1", "smartgw gateways rotate cluster-key"
        )  # it waits for every enrolled host
        operator.wait_until_served({SHOP: "shop-1"})
