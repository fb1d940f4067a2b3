"""Private apps on a default installation, with Chromium, JupyterLab, Docker and a real provider.

The apps run in the cluster `main`. The custom domain points to the cluster `west`, so a sign-in
begins and ends in `west`, and the provider's callback arrives in `main`.
"""

import json
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.browsers.dashboard import Dashboard
from tests.support.browsers.visitors import PROVIDER, browse, forget_cookies, run_provider, visit
from tests.support.domains.platform import BASE_DOMAIN, Platform, run_platform
from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import EXTERNAL_MARKS
from tests.support.machines.internet import COMMAND_TIMEOUT, Job
from tests.support.processes.third_party import install
from tests.support.services.docker_engine import Engine
from tests.support.services.oidc import CLIENT_ID, CLIENT_SECRET, NodeProvider

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("chromium", "node", "npm")]

GATEWAYS = ("gw-1", "gw-2")
DOMAIN = "lab.example.org"
LAB = f"https://{DOMAIN}"
NOTEBOOK_URL = f"{LAB}/lab/tree/answer.ipynb"
NOTEBOOK = {
    "nbformat": 4,
    "nbformat_minor": 4,
    "metadata": {"kernelspec": {"name": "python3", "display_name": "Python 3"}},
    "cells": [
        {
            "cell_type": "code",
            "source": "runs = globals().get('runs', 0) + 1\nprint('run number', runs)",
            "metadata": {},
            "outputs": [],
            "execution_count": None,
        }
    ],
}
SESSION_COOKIE = "__Host-smartgw-session"
WEBSOCKET_OPTIONS = (
    "--http1.1 -H 'Connection: Upgrade' -H 'Upgrade: websocket' -H 'Sec-WebSocket-Version: 13'"
    " -H 'Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=='"
)


@dataclass(frozen=True)
class Site:
    platform: Platform
    provider: NodeProvider

    def statuses(self, url: str, options: str = "") -> set[int]:
        """Request a URL from each gateway with curl. A failed connection has the status 0."""
        machines = self.platform.internet.machines
        curl = f"curl -s -m 5 -o /dev/null -w '%{{http_code}}' {options} {url}"
        commands = (f"{curl} --connect-to ::{machines[name].address}: || true" for name in GATEWAYS)
        return {int(self.platform.visitor.run(command)) for command in commands}

    def wait_until_private(self, url: str) -> None:
        """Wait until both gateways ask for credentials. Neither may serve the app before that."""

        def is_private() -> bool:
            statuses = self.statuses(url)
            assert 200 not in statuses
            return statuses == {401}

        wait_until(is_private, COMMAND_TIMEOUT, description=lambda: self.statuses(url))

    def browse(self, steps: Callable[[Dashboard], Awaitable[None]]) -> None:
        machines = self.platform.internet.machines
        hostnames = {
            PROVIDER: machines["id"],
            DOMAIN: machines["gw-2"],
            f"*.{BASE_DOMAIN}": machines["gw-1"],
        }
        browse(self.platform.visitor, hostnames, steps)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with (
        run_platform(tmp_path_factory.mktemp("private")) as platform,
        run_provider(platform.internet, f"https://api.{BASE_DOMAIN}/") as provider,
    ):
        platform.add_gateway("gw-2", cluster="west")
        platform.gateway.start("smartgw secrets create oidc --platform", CLIENT_SECRET).finish()
        platform.gateway.run(
            f"smartgw config set oidc.issuer={provider.issuer} oidc.client_id={CLIENT_ID}"
            f" oidc.client_secret=secret:oidc oidc.tls_ca=@{platform.internet.trust} --wait"
        )
        platform.gateway.run("smartgw policies create staff --allow-domain example.com")
        site = Site(platform, provider)
        # Signing in needs the API hostname's certificate.
        wait_until(lambda: 0 not in site.statuses(f"https://api.{BASE_DOMAIN}/"), COMMAND_TIMEOUT)
        yield site


def start_jupyter(platform: Platform, folder: Path, token: str) -> Job:
    """Serve JupyterLab from behind NAT, without its own authentication, and log every request."""
    install(folder, "jupyterlab==4.4.10")
    machine = platform.internet.add_machine("lab-1", behind_nat=True)
    (machine.disk / "home/answer.ipynb").write_text(json.dumps(NOTEBOOK))
    jupyter = machine.start(
        f"PYTHONPATH={folder} JUPYTERLAB_DIR={folder}/share/jupyter/lab python -m jupyterlab"
        " --allow-root --no-browser --debug --ip 127.0.0.1 --IdentityProvider.token="
        f" --ServerApp.trust_xheaders=True --ServerApp.local_hostnames={DOMAIN}"
        f" --ServerApp.local_hostnames=lab.{BASE_DOMAIN} --expose-app-in-browser"
    )
    jupyter.wait_for("is running at")
    machine.start(f"smartgw host http://127.0.0.1:8888 --join {token}").wait_for("https://")
    return jupyter


def add_custom_domain(platform: Platform) -> None:
    path = f"/apps/lab/domains/{DOMAIN}"
    records = platform.call("PUT", path, {})["records"]
    proof = next(record for record in records if record["proof"] == "txt")
    platform.internet.set_records(proof["name"], f'TXT "{proof["value"]}"')
    platform.internet.set_records(DOMAIN, f"A {platform.internet.machines['gw-2'].address}")
    wait_until(lambda: platform.request("POST", f"{path}/check").status == 200)


async def run_cell(tab: Dashboard, expected: str) -> None:
    """Run the notebook's cell, whose code and output travel over the kernel's WebSocket."""
    kernel = "jupyterapp.shell.currentWidget.sessionContext.session.kernel"
    await tab.page.wait_for(f"{kernel}.connectionStatus === 'connected'", COMMAND_TIMEOUT)
    await tab.page.evaluate("void jupyterapp.commands.execute('notebook:run-all-cells')")
    await tab.wait_text(expected, ".jp-OutputArea-output")
    # Otherwise the browser asks for confirmation before it leaves the page.
    await tab.page.evaluate("jupyterapp.shell.currentWidget.context.save()")


async def session_option(tab: Dashboard) -> str:
    """Return the curl option that sends the current page's session cookie."""
    cookies = (await tab.page.command("Network.getCookies"))["cookies"]
    (value,) = (cookie["value"] for cookie in cookies if cookie["name"] == SESSION_COOKIE)
    return f"-H 'Cookie: {SESSION_COOKIE}={value}'"


def test_one_option_on_an_invitation_makes_jupyter_private(site: Site, tmp_path: Path) -> None:
    token = site.platform.create_token(
        "smartgw invite host --app lab --cluster main --policy staff"
    )
    jupyter = start_jupyter(site.platform, tmp_path, token)
    add_custom_domain(site.platform)
    site.wait_until_private(f"https://lab.{BASE_DOMAIN}/api?refused")
    wait_until(lambda: site.statuses(f"{LAB}/api?refused") == {403}, COMMAND_TIMEOUT)
    site.platform.gateway.run(f"smartgw policies set staff --allow-hostname {DOMAIN} --wait")
    site.wait_until_private(f"{LAB}/api?refused")
    assert site.statuses(f"{LAB}/api/events/subscribe?refused", WEBSOCKET_OPTIONS) == {401}

    async def steps(tab: Dashboard) -> None:
        for outsider in ("eve", "mallory"):
            await visit(tab, f"{LAB}/api?refused", "Access denied", login=outsider, consent=True)
            await forget_cookies(tab)

        await visit(tab, NOTEBOOK_URL, "globals()", login="ann", consent=True)
        await run_cell(tab, "run number 1")
        session = await session_option(tab)
        assert site.statuses(f"{LAB}/api?admitted", session) == {200}

        site.provider.kill()
        try:
            await visit(tab, f"{LAB}/api/kernels", "python3")
            await visit(tab, NOTEBOOK_URL, "globals()")
            await run_cell(tab, "run number 2")
            assert site.statuses(f"{LAB}/api", session) == {200}

            await visit(tab, f"{LAB}/.smartgw/sign-out", "You are signed out")
            await visit(tab, f"{LAB}/api?refused", f"{PROVIDER} refused to connect")
        finally:
            with site.platform.internet.machines["id"].network.inside():
                site.provider.start()
        await visit(tab, f"{LAB}/api/kernels", "python3", login="bob", consent=True)

    site.browse(steps)
    jupyter.wait_for("?admitted")
    assert "?refused" not in jupyter.output


@pytest.mark.needs("crun", "busybox", "iptables", "dpkg")
def test_one_label_makes_a_container_private(site: Site) -> None:
    wiki = f"https://wiki.{BASE_DOMAIN}/"
    engine = Engine(site.platform.internet.add_machine("docker-1"), "docker", live_restore=False)
    engine.boot()
    token = site.platform.create_token(
        "smartgw invite host --docker --app wiki --app blog --cluster main"
    )
    engine.start(f"smartgw host docker --join {token}")
    engine.start_container("blog-1", {"app": "blog"})
    wait_until(lambda: site.statuses(f"https://blog.{BASE_DOMAIN}/") == {200}, COMMAND_TIMEOUT)
    engine.start_container("wiki-1", {"app": "wiki", "policy": "staff"})
    site.wait_until_private(wiki)

    async def steps(tab: Dashboard) -> None:
        await visit(tab, wiki, "Access denied", login="eve")
        await forget_cookies(tab)
        await visit(tab, wiki, "wiki-1", login="ann")
        session = await session_option(tab)
        wait_until(lambda: site.statuses(wiki, session) == {200})

    site.browse(steps)
