"""From an empty installation to an app on a custom domain, with only the dashboard.

The machines are network namespaces, BIND is the DNS provider, and Pebble is the CA.
"""

import re
from collections.abc import Iterator

import pytest

from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import Dashboard, open_url
from tests.support.gateways.gateway import wait_until
from tests.support.machines.internet import (
    COMMAND_TIMEOUT,
    Internet,
    LinuxMachine,
    can_create_namespaces,
    run_internet,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.needs(
        "chromium", "curl", "ip", "tc", "nft", "unshare", "nsenter", "named", "pebble"
    ),
]

DOMAIN = "apps.example.com"


@pytest.fixture(scope="module")
def internet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Internet]:
    """A new installation whose dashboard has its certificate, and a laptop."""
    if not can_create_namespaces():
        pytest.skip("creating network namespaces requires root")
    with run_internet(tmp_path_factory.mktemp("net"), ["example.com", "example.org"]) as internet:
        gateway = internet.add_machine("gw-1")
        internet.add_machine("laptop")
        init = gateway.start(
            f"smartgw init --domain {DOMAIN} --cluster east --email ops@example.com --dashboard "
            f"--acme-directory {internet.pebble.directory} --acme-ca {internet.pebble.ca_file}"
        )
        assert f"https://api.{DOMAIN}/" in init.wait_for("smartgw invite gateway")
        internet.add_record(f"*.{DOMAIN}", "A", gateway.address)
        wait_for_page(internet, f"https://api.{DOMAIN}/", "Smart Gateway")
        yield internet


def wait_for_page(internet: Internet, url: str, text: str) -> None:
    """Wait until the laptop gets this text, with real name resolution and certificate checks."""

    def fetch() -> str:
        command = f'curl -sS --max-time 5 --cacert "$SSL_CERT_FILE" {url}'
        job = internet.machines["laptop"].start(command)
        job.process.wait()
        return job.output

    wait_until(lambda: text in fetch(), timeout=COMMAND_TIMEOUT, description=fetch)


def find(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    assert match, text
    return match[0]


async def add_app(dashboard: Dashboard, app: str, host: LinuxMachine) -> None:
    """Add an app, with a mistake in each step."""
    await dashboard.click("Add app")
    await dashboard.fill("App ID", "My App")
    await dashboard.click("Create app")
    await dashboard.wait_text("cannot be part of a hostname")
    await dashboard.fill("App ID", app)
    await dashboard.click("Create app")

    await dashboard.fill("Address of your app", "3001")
    await dashboard.wait_text(":3001", ".join-command")
    job = host.start(f"echo $$ > host.pid && exec {await dashboard.text('.join-command code')}")
    await dashboard.wait_text("has joined, but is not serving yet: App unreachable")
    host.run("kill $(cat host.pid)")
    job.process.wait()

    await dashboard.fill("Address of your app", "3000")
    await dashboard.wait_text(":3000", ".join-command")
    host.start(await dashboard.text(".join-command code"))
    await dashboard.wait_text(f"is serving https://{app}.{DOMAIN}/")


async def add_domain(dashboard: Dashboard, domain: str, internet: Internet) -> None:
    """Add a domain, create the record that the page shows, and leave the page open."""
    await dashboard.click("Add a custom domain")
    await dashboard.click("Add domain")
    await dashboard.fill("Domain", domain)
    await dashboard.click("Add domain")
    await dashboard.wait_text("no record was found yet")
    internet.add_record(domain, "CNAME", find(r"\w+\.verify\.\S+", await dashboard.text("main")))
    await dashboard.wait_text("Visitors can reach this name.", timeout=COMMAND_TIMEOUT)
    assert any(response.url.endswith("/check") for response in await dashboard.responses())


@pytest.mark.parametrize(("app", "tenant"), [("bakery", None), ("florist", "acme")])
async def test_an_app_is_served_on_a_custom_domain(
    internet: Internet, app: str, tenant: str | None
) -> None:
    gateway = internet.machines["gw-1"]
    scope = f"--tenant {tenant}" if tenant else ""
    token = find(r"sgw_\S+", gateway.run(f"smartgw tokens create {app}-admin {scope}"))
    host = internet.add_machine(f"{app}-1", behind_nat=True)
    server = "python -m http.server 3000 --bind 127.0.0.1"
    host.start(f"hostname > index.html && exec {server}").wait_for("Serving HTTP")

    # Chromium uses neither the laptop's resolver nor its root certificates, but curl does.
    flags = ("--ignore-certificate-errors", f"--host-resolver-rules=MAP *.com {gateway.address}")
    with internet.machines["laptop"].network.inside(), Chromium(*flags) as chromium:
        async with open_url(chromium, f"http://api.{DOMAIN}/") as dashboard:
            await dashboard.fill("API token", token)
            await dashboard.click("Sign in")
            await dashboard.wait_text("Serve your first app")
            await add_app(dashboard, app, host)
            await add_domain(dashboard, f"{app}.example.org", internet)
            for hostname in (f"{app}.{DOMAIN}", f"{app}.example.org"):
                wait_for_page(internet, f"https://{hostname}/", host.name)

            await dashboard.go("changes")
            assert await dashboard.can_click("Roll back", within="Created domain")
            # The app cannot be deleted while it has the domain.
            assert not await dashboard.can_click("Roll back", within="Created app")
            if tenant:
                await dashboard.assert_never_received("bakery", "gw-1")
            else:
                # The supervisor's own writes came earlier. Nobody should be able to undo those.
                await dashboard.wait_text(f"Created API token {app}-admin")
                assert "gw-1" not in await dashboard.text("main")
