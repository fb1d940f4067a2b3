"""Follows the README's way to production."""

from tests.support.guides import MARKS, Operator, follow

pytestmark = MARKS


def test_three_commands_serve_an_app_over_https(operator: Operator) -> None:
    operator.start_app("shop-1")
    with follow("README.md") as guide:
        # The demo has its own tests, and `.ci/run` runs the second command.
        assert guide.next("demo").line == "./run demo"
        assert guide.next("test").line == "./run test"

        operator.run(guide.next("./install init"))
        operator.run(guide.next("smartgw invite host"))
        operator.run(guide.next("smartgw host"))
    operator.wait_until_served({"shop.apps.example.com": "shop-1"})
