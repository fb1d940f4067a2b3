"""The demo page in a real browser, served through the gateway."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.browsers.browser import Chromium
from tests.support.clients.tls import write_certificate
from tests.support.demo.demo_page import DemoHost, exercise_demo_page
from tests.support.gateways.gateway import BROWSER_DOMAIN, Cluster, Gateway, wait_until
from tests.support.processes.servers import free_port


@pytest.fixture
def demo_host(cluster: Cluster, gateway: Gateway) -> Iterator[DemoHost]:
    """A verified host of the demo app."""
    with DemoHost(cluster, cluster.new_host_id(), cluster.new_app("shop"), gateway) as host:
        gateway.wait_for_routing_table()
        yield host


async def test_demo_page_in_a_browser(
    gateway: Gateway, demo_host: DemoHost, chromium: Chromium
) -> None:
    """The page, counter, server-sent events and WebSocket all work in a browser."""
    url = f"http://{demo_host.app}.{BROWSER_DOMAIN}:{gateway.port}/"
    async with chromium.page(url) as page:
        await exercise_demo_page(page, demo_host)


async def test_demo_page_over_http2(
    cluster: Cluster, gateway: Gateway, demo_host: DemoHost, tmp_path: Path
) -> None:
    """The demo page also works over HTTPS, on a single HTTP/2 connection."""
    port = free_port()
    names = (BROWSER_DOMAIN, f"*.{BROWSER_DOMAIN}")
    certs = {"files": [write_certificate(tmp_path, names=names)]}
    browser = Chromium("--ignore-certificate-errors")
    secure = cluster.gateway({"listen": {"https": [f"127.0.0.1:{port}"]}, "certs": certs})
    try:
        wait_until(lambda: secure.state(demo_host.host_id) == "healthy")
        secure.wait_for_routing_table()
        with browser:
            url = f"https://{demo_host.app}.{BROWSER_DOMAIN}:{port}/"
            async with browser.page(url) as page:
                await exercise_demo_page(page, demo_host)
                hop = "performance.getEntriesByType('navigation')[0].nextHopProtocol"
                assert await page.evaluate(hop) == "h2"
    finally:
        secure.stop()


async def test_gateway_error_page_in_a_browser(gateway: Gateway, chromium: Chromium) -> None:
    """A browser gets a small page that names the reason and the request id."""
    url = f"http://nobody.{BROWSER_DOMAIN}:{gateway.port}/"
    async with chromium.page(url) as page:
        text = await page.wait_for("document.body?.innerText")
        assert "unknown_host" in text
        assert await page.evaluate("document.contentType") == "text/html"
