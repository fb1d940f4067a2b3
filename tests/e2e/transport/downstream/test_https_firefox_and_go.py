"""Firefox and Go's client use the demo app over HTTPS."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.browsers.browser import Firefox
from tests.support.clients.tls import https_settings, shared_ca, write_certificate
from tests.support.demo.demo_page import DemoHost, exercise_demo_page
from tests.support.gateways.gateway import BASE_DOMAIN, BROWSER_DOMAIN, Cluster, wait_until
from tests.support.paths import DATA_DIR
from tests.support.processes.servers import find_binary

pytestmark = pytest.mark.slow


CLIENT = DATA_DIR / "https_client.go"
BUILD_SECONDS = 600.0
"""Go has to compile its standard library first."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[DemoHost, int]]:
    """The demo app, and the port at which a gateway serves it by HTTPS."""
    cluster = Cluster()
    try:
        folder = tmp_path_factory.mktemp("site")
        # The test CA is not permitted to sign the browser's names, but Firefox accepts the
        # certificate anyway.
        names = write_certificate(folder, "browser", [f"*.{BROWSER_DOMAIN}"])
        port, https = https_settings(folder, files=[write_certificate(folder), names])
        gateway = cluster.gateway(https)
        app = cluster.new_app("shop")
        with DemoHost(cluster, cluster.new_host_id(), app, gateway) as host:
            wait_until(lambda: gateway.state(host.host_id) == "healthy")
            gateway.wait_for_routing_table()
            yield host, port
    finally:
        cluster.stop()


async def test_firefox(site: tuple[DemoHost, int]) -> None:
    """A page, a counter, server-sent events, a download and a WebSocket over HTTP/2."""
    host, port = site
    with Firefox() as browser:
        async with browser.page(f"https://{host.app}.{BROWSER_DOMAIN}:{port}/") as page:
            await exercise_demo_page(page, host)
            hop = "performance.getEntriesByType('navigation')[0].nextHopProtocol"
            assert await page.evaluate(hop) == "h2"


@pytest.mark.needs("go")
@pytest.mark.timeout(900)
def test_go(site: tuple[DemoHost, int], tmp_path: Path) -> None:
    """A page, an upload, a download, 1,000 requests on one connection, 100 at once, and a
    WebSocket.
    """
    host, port = site
    root, program = tmp_path / "root.pem", tmp_path / "client"
    root.write_bytes(shared_ca().root)
    built = subprocess.run(
        [find_binary("go"), "build", "-o", str(program), str(CLIENT)],
        env={**os.environ, "CGO_ENABLED": "0", "GOTOOLCHAIN": "local"},
        capture_output=True,
        text=True,
        timeout=BUILD_SECONDS,
    )
    assert built.returncode == 0, built.stderr
    url = f"https://{host.app}.{BASE_DOMAIN}:{port}"
    done = subprocess.run(
        [program, url, f"127.0.0.1:{port}", root], capture_output=True, text=True, timeout=120
    )
    assert (done.stdout, done.stderr) == ("ok\n", "")
