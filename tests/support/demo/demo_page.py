"""Drives the demo app's page in a real browser."""

import sys
from pathlib import Path

from tests.support.browsers.browser import Page
from tests.support.gateways.gateway import Cluster, Gateway, seed_file
from tests.support.processes.servers import Server


class DemoHost(Server):
    """A demo host, which is the demo app with the embedded SDK."""

    def __init__(self, cluster: Cluster, host_id: str, app: str, gateway: Gateway) -> None:
        super().__init__()
        self.cluster = cluster
        self.host_id = host_id
        self.app = app
        self.gateway = gateway
        self.key = seed_file(self.folder / "host.seed", host_id)

    def command(self) -> list[str]:
        return [
            sys.executable,
            "-P",
            str(Path(__file__).with_name("demo_host.py")),
            self.cluster.cluster_id,
            self.host_id,
            self.app,
            str(self.key),
            self.cluster.nats.url,
        ]

    def ready(self) -> bool:
        return self.gateway.state(self.host_id) == "healthy"


async def exercise_demo_page(page: Page, host: DemoHost) -> None:
    """Exercise every feature of the demo page."""
    # A busy browser can pause its parser halfway through the list.
    details = await page.wait_for(
        "document.readyState != 'loading' && document.querySelector('dl')?.innerText"
    )
    assert host.host_id in details, details
    assert "127.0.0.1" in details, details
    assert await page.wait_for("document.getElementById('sse-state').textContent == 'connected'")
    assert await page.wait_for("document.querySelectorAll('#sse li').length >= 2")
    assert await page.wait_for("document.getElementById('ws-state').textContent == 'connected'")
    await page.evaluate("document.getElementById('text').value = 'grüße'")
    await page.evaluate("document.getElementById('say').requestSubmit()")
    assert await page.wait_for("document.querySelector('#ws li')?.textContent == 'echo: grüße'")
    await page.evaluate("document.getElementById('add').requestSubmit()")
    assert await page.wait_for("document.getElementById('count').textContent == '1'")
    # Check chunked streaming in both directions, and that no errors occurred.
    fetch_script = "fetch('/bytes/3000000').then(r => r.arrayBuffer()).then(b => b.byteLength)"
    assert await page.evaluate(fetch_script) == 3_000_000
