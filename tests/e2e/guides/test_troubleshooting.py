"""Causes real faults, and diagnoses them with the commands in the troubleshooting guide."""

import re
from dataclasses import replace

from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow

pytestmark = MARKS

SHOP = "shop.apps.example.com"


def test_the_commands_reveal_each_fault(operator: Operator) -> None:
    operator.install()
    operator.connect_app("shop", "shop-1")
    with follow("operations/troubleshooting.md") as guide:
        crash_the_app(operator, guide)
        operator.repeat(guide.next("shpo"), "gw-1 of cluster east: 404 unknown_host")
        make_a_bad_change(operator, guide)
        create_a_wrong_dns_record(operator, guide)
        assert operator.get(SHOP, "gw-1") == "shop-1"
        assert re.search(r"shop-1-\w+ .* ms", operator.repeat(guide.next("apps show"), "MEDIAN"))
        break_the_settings(operator, guide)


def crash_the_app(operator: Operator, guide: Guide) -> None:
    operator.stop_app("shop-1")
    status = operator.repeat(guide.next("smartgw status"), "problems.md#app_down")
    assert status.startswith("critical")
    assert "unhealthy (app_unreachable)" in operator.run(guide.next("smartgw status events"))

    # The fault has only just begun.
    for words, expected in (
        ("status outages", "(app_unreachable)"),
        ("status events --app", "unhealthy (app_unreachable)"),
        ("requests --app", "REQUEST ID"),
    ):
        operator.get(SHOP)
        command = guide.next(words)
        operator.repeat(
            replace(command, line=command.line.replace("yesterday 3pm", "1m")), expected
        )

    response = operator.run(guide.next("curl"))
    assert "proxy-status: smartgw; error=destination_unavailable" in response
    (request_id,) = re.findall(r"x-request-id: (\S+)", response)
    explain = guide.next("smartgw explain")
    explain = replace(explain, line=explain.line.replace("2809b06fce7d4ad0-25", request_id))
    operator.repeat(explain, "503 no_upstream")  # workers report failed requests in batches
    assert "app_unreachable" in operator.run(guide.next("smartgw hosts"))

    operator.start_app("shop-1")
    operator.wait_until_served({SHOP: "shop-1"})


def make_a_bad_change(operator: Operator, guide: Guide) -> None:
    operator.type("gw-1", "smartgw apps set shop --callers keys")
    assert "unauthorized" in operator.get(SHOP)
    history = operator.run(guide.next("smartgw history"))
    generation = max(re.findall(r"^\d+", history, re.MULTILINE), key=int)
    rollback = guide.next("smartgw rollback")
    operator.run(replace(rollback, line=rollback.line.replace("42", generation)))
    operator.wait_until_served({SHOP: "shop-1"})


def create_a_wrong_dns_record(operator: Operator, guide: Guide) -> None:
    address = operator["shop-1"].address
    operator.internet.add_record(SHOP, "A", address)
    operator.repeat(guide.next("smartgw debug probe"), f"unreachable at {address}")
    assert "unrecognized name" in operator.get("shpo.apps.example.com")
    assert re.search(rf"{SHOP} +valid", operator.run(guide.next("smartgw certs")))


def break_the_settings(operator: Operator, guide: Guide) -> None:
    operator.type("gw-1", r"sed -i '/^\[processes]/a wrokers = 2' /var/lib/smartgw/smartgw.toml")
    upgrade = operator.start(Command("smartgw upgrade", "gw-1"))
    assert upgrade.process.wait() != 0
    assert "wrokers" in upgrade.output
    assert "change.rollback" in operator.run(guide.next("gateway.log"))
    assert re.search(
        r"smartgw\.toml:\d+", operator.repeat(guide.next("smartgw config check"), "wrokers")
    )
    operator.repeat(Command("smartgw status", "gw-1"), "1 of 1 ready")
