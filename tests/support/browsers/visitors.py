"""An identity provider and people's browsers on the simulated internet."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager

from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import Dashboard, open_url, sign_in_at_provider
from tests.support.machines.internet import Internet, LinuxMachine
from tests.support.services.oidc import NodeProvider

PROVIDER = "id.example.com"
ACCOUNTS = {
    "ann": {"email": "ann@example.com", "email_verified": True, "groups": ["platform-team"]},
    "bob": {"email": "bob@example.com", "email_verified": True, "groups": []},
    "eve": {"email": "eve@example.org", "email_verified": True, "groups": []},
    "mallory": {"email": "ann@example.com", "email_verified": False, "groups": []},
}


@contextmanager
def run_provider(internet: Internet, redirect_uri: str) -> Iterator[NodeProvider]:
    """Run a provider with `ACCOUNTS` at `PROVIDER`, on the new machine `id`."""
    machine = internet.add_machine("id")
    server = NodeProvider(redirect_uri, ACCOUNTS)
    server.use_https(PROVIDER, *internet.issue_certificate(PROVIDER))
    internet.add_record(PROVIDER, "A", machine.address)
    with machine.network.inside():
        server.start()
    try:
        yield server
    finally:
        server.stop()


def browse(
    machine: LinuxMachine,
    hostnames: Mapping[str, LinuxMachine],
    steps: Callable[[Dashboard], Awaitable[None]],
) -> None:
    """Run `steps` in a new browser, which resolves only these hostnames or wildcards."""

    async def run(browser: Chromium) -> None:
        async with open_url(browser, "about:blank", settle=False, check_errors=False) as tab:
            await steps(tab)

    rules = [f"MAP {name} {server.address}" for name, server in hostnames.items()]
    resolver = f"--host-resolver-rules={', '.join(rules)}, MAP * ~NOTFOUND"
    with machine.network.inside(), Chromium("--ignore-certificate-errors", resolver) as browser:
        asyncio.run(run(browser))


async def visit(
    tab: Dashboard, url: str, expected: str, *, login: str = "", consent: bool = False
) -> None:
    """Open a URL, sign in at the provider if there is a login name, and wait for a text."""
    await tab.page.command("Page.navigate", url=url)
    if login:
        await sign_in_at_provider(tab, login)
    if consent:
        await tab.wait_text("will learn that you are", timeout=120)
        await tab.click("Continue")
    await tab.wait_text(expected, timeout=120)


async def forget_cookies(tab: Dashboard) -> None:
    """Become a new visitor, for the provider too."""
    await tab.page.command("Network.clearBrowserCookies")
