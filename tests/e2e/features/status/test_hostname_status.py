"""A hostname's status on two real gateways, with real DNS and a real CA."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.domains.platform import run_platform
from tests.support.gateways.gateway import wait_until

pytestmark = pytest.mark.slow

DOMAIN = "www.example.org"
PATH = f"/apps/shop/domains/{DOMAIN}"


def test_gateways_agree_on_broken_dns_and_remember_it_after_a_restart(tmp_path: Path) -> None:
    with run_platform(tmp_path) as platform:

        def status(gateway: str) -> Any:
            return platform.call("GET", PATH, gateway=gateway)["status"]

        def problems() -> set[str]:
            listed = platform.call("GET", "/problems")["problems"]
            return {item["id"] for item in listed if not item["resolved_at"]} - {"not_compiled"}

        def expect(state: str, reason: str | None) -> None:
            def seen() -> set[tuple[str, str | None]]:
                return {(item["state"], item["reason"]) for item in map(status, ("gw-1", "gw-2"))}

            wait_until(lambda: seen() == {(state, reason)}, 120, description=seen)

        def check() -> None:
            wait_until(lambda: platform.request("POST", f"{PATH}/check").status == 200)

        platform.call("PUT", "/apps/shop", {})
        platform.add_host("host", "shop")
        wait_until(lambda: platform.visit("shop.apps.example.com").works)
        wait_until(lambda: not problems(), description=problems)
        second = platform.add_gateway("gw-2")

        records = platform.call("PUT", PATH, {})["records"]
        proof = next(record for record in records if record["proof"] == "txt")
        platform.internet.set_records(proof["name"], f'TXT "{proof["value"]}"')
        check()
        expect("pending", "no_address")
        platform.internet.set_records(DOMAIN, f"A {platform.gateway.address}")
        check()
        expect("live", None)
        assert platform.visit(DOMAIN).works

        # Only the first gateway is asked to check.
        platform.internet.set_records(DOMAIN, f"A {platform.visitor.address}")
        check()
        expect("down", "unreachable")
        assert not platform.visit(DOMAIN).works
        wait_until(lambda: "hostname_misconfigured" in problems())

        before = status("gw-2")
        second.run("smartgw upgrade")
        assert status("gw-2") == before

        platform.internet.set_records(DOMAIN, f"A {platform.gateway.address}")
        expect("live", None)
        wait_until(lambda: "hostname_misconfigured" not in problems())

        def outages() -> list[tuple[str, bool]]:
            listed = platform.call("GET", f"/outages?hostname=https://{DOMAIN}/")["outages"]
            return [(row["reason"], bool(row["end"])) for row in listed if row["hostname"]]

        wait_until(lambda: outages() == [("unreachable", True)], description=outages)
