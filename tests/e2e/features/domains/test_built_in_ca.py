"""Custom domains in an installation like the demo: the built-in CA, and only local names."""

import socket
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import open_dashboard
from tests.support.domains.site import Site, run_site
from tests.support.gateways.gateway import wait_until


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with run_site(
        acme={"directories": ["local"]}, base_domains=["apps.localhost"], hostnames=[]
    ) as running:
        running.platform.call_ok("PUT", "apps/shop", {})
        running.platform.call_ok(
            "PUT", "apps/shop/rules", {"plugins": [{"respond": {"status": 200}}]}
        )
        yield running


def verify(site: Site, domain: str, address: str) -> None:
    path = f"apps/shop/domains/{domain}"
    records = site.platform.call_ok("PUT", path, {})["records"]
    proof = next(record for record in records if record["type"] == "TXT")
    site.set_record("TXT", proof["host"], proof["value"])
    site.set_record("A", domain.removesuffix(".example.com"), address)
    site.platform.call_ok("POST", f"{path}/check")


def status(site: Site, domain: str) -> Any:
    return site.platform.call_ok("GET", f"apps/shop/domains/{domain}")["status"]


def test_a_wildcard_domain_gets_a_certificate_that_its_root_verifies(site: Site) -> None:
    domain = "*.shops.example.com"
    verify(site, domain, "127.0.0.1")
    wait_until(
        lambda: status(site, domain)["state"] == "live", description=lambda: status(site, domain)
    )
    (root,) = site.platform.call_ok("GET", f"certificates?root_of={domain}")["roots"].values()
    assert site.is_trusted("any.shops.example.com", root.encode())
    assert not site.is_trusted("shops.example.com", root.encode())


def test_an_address_that_refuses_connections_is_not_live(site: Site) -> None:
    domain = "dead.example.com"
    verify(site, domain, "127.0.0.9")
    wait_until(
        lambda: status(site, domain)["reason"] == "unreachable",
        description=lambda: status(site, domain),
    )
    assert not status(site, domain)["live"]


@pytest.mark.slow
async def test_the_dashboard_tells_a_live_wildcard_from_a_dead_address(
    site: Site, chromium: Chromium
) -> None:
    expected = {
        "*.stores.example.com": ("127.0.0.1", "Visitors can reach this name.", ".notice.tone-ok"),
        "gone.example.com": ("127.0.0.9", "No gateway answers", "main .notice"),
    }
    async with open_dashboard(chromium, site.platform.gateway) as dashboard:
        for domain, (address, text, where) in expected.items():
            verify(site, domain, address)
            await dashboard.go(f"apps/shop/domains/{domain}")
            await dashboard.wait_text(text, where)
        assert "Visitors can reach" not in await dashboard.text("main")


@pytest.mark.slow
def test_a_gateway_that_closes_its_ports_does_not_blame_a_domain(site: Site) -> None:
    platform, domain = site.platform, "fine.example.com"
    verify(site, domain, "127.0.0.1")
    wait_until(lambda: status(site, domain)["state"] == "live")

    def is_listening() -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", site.https_port)) == 0

    platform.call_ok("POST", "drain", {})
    try:
        wait_until(lambda: not is_listening(), 60)
        # Checks are rate limited.
        wait_until(lambda: platform.call("POST", f"apps/shop/domains/{domain}/check").status < 300)
        assert status(site, domain)["state"] == "live"
    finally:
        platform.call_ok("POST", "drain", {"undo": True})
        wait_until(is_listening)


def test_a_check_is_no_change_after_a_restart(site: Site) -> None:
    verify(site, "checked.example.com", "127.0.0.1")

    def history() -> Any:
        return site.platform.call_ok("GET", "changes?app=shop")

    before = history()["changes"]
    site.platform.gateway.terminate()
    site.platform.gateway.start()
    wait_until(lambda: history()["complete"])
    assert history()["changes"] == before
