"""Follows the guide to traffic splits."""

from tests.support.guides.guide_packages import without_systemd
from tests.support.guides.guide_shell import counts
from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow

pytestmark = MARKS

BROWSER = "curl -s -b jar -c jar 'https://shop.apps.example.com/?n=[1-50]' | sort | uniq -c"


def set_weight(operator: Operator, guide: Guide, weight: int) -> None:
    operator.run(guide.next(f"v2 = {weight} "))
    operator.run(guide.next("apply"))


def test_a_new_version_gets_its_share_of_visitors(operator: Operator) -> None:
    operator.install()
    operator.connect_app("shop", "shop-1")
    operator.start_app("shop-2")
    with follow("routing/traffic-splits.md") as guide:
        operator.save("gw-1", "split.toml", guide.file("split.toml"))
        operator.run(guide.next("diff"))
        operator.run(guide.next("apply"))
        operator.run(guide.next("invite host"))
        operator.run(without_systemd(guide.next("--app-version")))
        operator.repeat(guide.next("beta=1"), "shop-2")
        assert "shop-1" in operator.run(guide.next("curl"))

        operator.run(guide.next("--sticky"))
        set_weight(operator, guide, 10)
        visitors = guide.next("uniq")
        assert 2 <= counts(operator.run(visitors))["shop-2"] <= 45
        new_browser = Command(f"rm -f jar && {BROWSER}", "laptop")
        assert counts(operator.repeat(new_browser, "shop-2")) == {"shop-2": 50}

        set_weight(operator, guide, 0)
        assert counts(operator.run(visitors)) == {"shop-1": 200}
        assert counts(operator.type("laptop", BROWSER)) == {"shop-1": 50}

        set_weight(operator, guide, 100)
        assert counts(operator.run(visitors)) == {"shop-2": 200}
        assert counts(operator.type("laptop", BROWSER)) == {"shop-2": 50}

        operator["shop-1"].power_off()
        operator.run(guide.next("apps rules delete"))
        operator.repeat(visitors, "200 shop-2")
        assert "shop-2" in operator.run(guide.next("explain"))
