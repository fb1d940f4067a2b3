"""Follows the README's way to production."""

from dataclasses import replace

import pytest

from tests.support.browsers.dashboard import Dashboard
from tests.support.browsers.visitors import browse, visit
from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow

pytestmark = MARKS

POLICY = "--policy user:anna"


def test_the_app_is_public_without_the_policy(operator: Operator) -> None:
    operator.start_app("shop-1")
    with follow("README.md") as guide:
        # The demo has its own tests, and `.ci/run` runs the second command.
        assert guide.next("demo").line == "./run demo"
        assert guide.next("test").line == "./run test"

        operator.run(guide.next("./install init"))
        invite = guide.next(POLICY)
        assert "leave out `--policy`" in guide.text
        operator.run(replace(invite, line=invite.line.replace(POLICY, "")))
        operator.run(guide.next("smartgw host"))
    operator.wait_until_served({"shop.apps.example.com": "shop-1"})


@pytest.mark.needs("chromium")
def test_three_commands_serve_a_private_app(operator: Operator) -> None:
    app = operator.start_app("shop-1")
    init, invite, host = Guide("README.md").remaining[-3:]
    operator.run(init)
    operator.type("gw-1", "smartgw invite gateway")
    operator.type("gw-2", "smartgw join TOKEN")
    operator.run(invite, "sesame\n")
    operator.run(host)
    hostname = "shop.apps.example.com"

    async def steps(tab: Dashboard) -> None:
        await visit(tab, f"https://{hostname}/", "Username")
        await tab.fill("Username", "anna")
        await tab.fill("Password", "sesame")
        await tab.click("Sign in")
        await tab.wait_text("shop-1")

    for name in ("gw-1", "gw-2"):
        curl = f"curl -si --resolve {hostname}:443:{operator[name].address} https://{hostname}/"
        operator.repeat(Command(f"{curl}?anonymous", "laptop"), "HTTP/2 401")
        operator.repeat(Command(f"{curl} -u anna:sesame", "laptop"), "HTTP/2 200")
        browse(operator["laptop"], {"*.apps.example.com": operator[name]}, steps)
    assert "anonymous" not in app.output
