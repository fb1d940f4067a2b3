"""The password form and links in Chromium, on a gateway that serves localhost as the demo does."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.apps.upstreams import serve
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import open_url
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import wait_until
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


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_opening_a_link(platform: Platform, https_port: int, scheme: str) -> None:
    link = platform.call_ok(
        "POST", "apps/wiki/links?wait=30", {"hostname": APP, "path": "/page?a=b"}
    )
    url, secret = link["url"], link["url"].partition("#")[2]
    port = platform.gateway.port
    if scheme == "https":
        url, port = url.replace(f"http://{API}:{port}", f"https://{API}:{https_port}"), https_port
    with Chromium("--ignore-certificate-errors") as browser:
        async with open_url(browser, url, settle=False, check_errors=False) as tab:
            await tab.wait_text("Open this app?")
            assert secret not in await tab.page.evaluate("location.href")
            await tab.assert_accessible()
            await tab.click("Continue")
            await tab.wait_text(f"link:{link['id']}")
            assert await tab.page.evaluate("location.href") == f"{scheme}://{APP}:{port}/page?a=b"
            assert secret not in await tab.text()
            assert await tab.page.evaluate(FETCH_STATUS) == 200


async def test_a_link_in_a_frame_on_another_site(platform: Platform, https_port: int) -> None:
    link = platform.call_ok("POST", "apps/wiki/links?wait=30", {"hostname": APP})
    url = f"https://{API}:{https_port}/sign-in/link#{link['url'].partition('#')[2]}"
    platform.call_ok("PUT", "apps/editor?wait=30", {"hostnames": ["editor.localhost"]})
    platform.cluster.host(serve, "editor")
    editor = f"http://editor.localhost:{platform.gateway.port}/"

    def app_has_responded() -> bool:
        requests = platform.call_ok("GET", "requests?app=wiki")["requests"]
        return f"link:{link['id']}" in str([each for each in requests if each["status"] == 200])

    with Chromium("--ignore-certificate-errors") as browser:
        async with open_url(browser, editor, settle=False, check_errors=False) as tab:
            await tab.wait_text("headers")
            await tab.page.evaluate(f"document.body.innerHTML = '<iframe src={url}></iframe>'")
            await asyncio.to_thread(wait_until, app_has_responded)
            await tab.page.evaluate(f"location = 'https://{APP}:{https_port}/'")
            await tab.wait_text("Enter your password")
