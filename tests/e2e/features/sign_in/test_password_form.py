"""The password form in Chromium, on a gateway that serves localhost as the demo does."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.apps.upstreams import serve
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import open_url
from tests.support.clients.tls import write_certificate
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.servers import free_port

pytestmark = [pytest.mark.extended, pytest.mark.needs("chromium")]

API = "api.example.localhost"
APP = "wiki.example.localhost"
USERS = {"anna": hash_password(b"correct horse", b"a" * 16)}
FETCH_STATUS = (
    "fetch('/', {method: 'POST', headers: {Authorization: 'Bearer own'}}).then(r => r.status)"
)


@pytest.fixture(scope="module")
def https_port() -> int:
    return free_port()


@pytest.fixture(scope="module")
def platform(tmp_path_factory: pytest.TempPathFactory, https_port: int) -> Iterator[Platform]:
    folder: Path = tmp_path_factory.mktemp("form")
    with run_platform(
        hostnames=[API],
        listen={"https": [f"127.0.0.1:{https_port}"]},
        certs={"files": [write_certificate(folder, names=(API, APP))], "redirect": False},
    ) as platform:
        platform.call_ok("PUT", "apps/wiki?wait=30", {"hostnames": [APP]})
        rules = {"plugins": [{"sign_in": {"users": USERS}}]}
        platform.call_ok("PUT", "apps/wiki/rules?wait=30", rules)
        platform.cluster.host(serve, "wiki")
        yield platform


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_signing_in_on_a_phone(platform: Platform, https_port: int, scheme: str) -> None:
    port = https_port if scheme == "https" else platform.gateway.port
    origin = f"{scheme}://{APP}:{port}"
    url = f"{origin}/page?a=b"
    with Chromium("--ignore-certificate-errors") as browser:
        async with open_url(browser, url, settle=False, check_errors=False) as tab:
            await tab.wait_text(origin)
            assert await tab.page.evaluate("location.origin") == f"{scheme}://{API}:{port}"
            await tab.emulate(width=320)
            assert await tab.page.evaluate("document.documentElement.scrollWidth") <= 320
            await tab.fill("Username", "anna")
            await tab.fill("Password", "wrong")
            await tab.click("Sign in")
            await tab.wait_text("is incorrect")
            await tab.assert_accessible()
            users = {**USERS, f"{scheme}-colleague": hash_password(b"other", b"b" * 16)}
            rules = {"plugins": [{"sign_in": {"users": users}}]}
            platform.call_ok("PUT", "apps/wiki/rules?wait=30", rules)
            await tab.fill("Username", "Anna")  # as a phone's keyboard writes it
            await tab.fill("Password", "correct horse")
            await tab.click("Sign in")
            await tab.wait_text("Remote-User")
            assert "Anna" not in await tab.text()
            assert await tab.page.evaluate("location.href") == url
            assert await tab.page.evaluate("document.cookie") == ""
            assert await tab.page.evaluate(FETCH_STATUS) == 200
            await tab.page.evaluate("fetch('/.smartgw/sign-out').then(r => r.status)")
            assert await tab.page.evaluate(FETCH_STATUS) == 401
