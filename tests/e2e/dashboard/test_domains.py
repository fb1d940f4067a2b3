"""Custom domains and certificates in the dashboard, with Pebble as the CA.

The gateway hosts the zone `example.com`, and the tests copy the records from the page into it.
"""

import json
import shlex
import ssl
import time
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from smartgw_certs.local import new_local_ca
from tests.support.api.issuer import token
from tests.support.browser import Chromium
from tests.support.certs.pebble import Pebble
from tests.support.dashboard import PHONE_WIDTH, Dashboard, open_dashboard
from tests.support.gateway import wait_until
from tests.support.programs import run
from tests.support.servers import free_port
from tests.support.tenant_gateways import Platform, run_platform
from tests.support.tls import TlsDownstream, shared_ca

pytestmark = pytest.mark.slow

ACME, RIVAL = (token(tenants=[name], exp=1 << 34) for name in ("acme", "rival"))
ZONE = "dns/zones/example.com"
SHOWN_RECORDS = """
[...document.querySelectorAll('table[aria-label="DNS records"] tbody tr')]
  .map((row) => [...row.querySelectorAll("strong, code")].map((part) => part.textContent))
"""


@dataclass(frozen=True)
class Site:
    """An installation that orders certificates."""

    platform: Platform
    pebble: Pebble
    https_port: int

    def set_record(self, kind: str, name: str, value: str) -> None:
        """Create a record as a DNS provider's form would, with a name relative to the zone."""
        rdata = json.dumps(value) if kind == "TXT" else value
        path = f"{ZONE}/rrsets/{name}.example.com./{kind}"
        self.platform.call_ok("PUT", path, {"ttl": 60, "rdata": [rdata]})

    def is_trusted(self, hostname: str, root: bytes) -> bool:
        """Return whether a client that trusts only this root accepts the served certificate."""
        context = ssl.create_default_context(cadata=root.decode())
        try:
            with TlsDownstream(("127.0.0.1", self.https_port), hostname, context=context):
                return True
        except (ssl.SSLError, ConnectionError):
            return False

    def run_command(self, line: str) -> None:
        """Run a command that the dashboard shows, which must succeed."""
        program, *arguments = shlex.split(line)
        endpoint = f"127.0.0.1:{self.platform.gateway.internal_port}"
        result = run(*arguments, "--endpoint", endpoint)
        assert (program, result[0]) == ("smartgw", 0), result


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    dns_port, http_port, https_port = free_port(), free_port(), free_port()
    pebble = Pebble(dns_port=dns_port)
    pebble.set_http01_port(http_port)
    with (
        pebble,
        run_platform(
            listen={"http": [f"127.0.0.1:{http_port}"], "https": [f"127.0.0.1:{https_port}"]},
            acme={
                "directories": [pebble.directory],
                "tls_ca": pebble.ca_file.read_text(),
                "http_port": http_port,
            },
            domains={"private_networks": ["127.0.0.0/8"]},
            dns={"listen": [f"127.0.0.1:{dns_port}"], "response_rate_limit": 0},
        ) as platform,
    ):
        platform.call_ok("PUT", ZONE, {"nameservers": ["ns.example.com."]})
        platform.call_ok("PUT", "dns/app-wildcards", {"addresses": ["127.0.0.1"]})
        platform.call_ok("PUT", "apps/shop", {}, ACME)
        platform.call_ok("PUT", "apps/rival-app", {}, RIVAL)
        platform.call_ok("PUT", "apps/rival-app/domains/rival.example.com", {}, RIVAL)
        yield Site(platform, pebble, https_port)


async def add_domain(dashboard: Dashboard, text: str) -> None:
    await dashboard.click("Add domain")
    await dashboard.fill("Domain", text)
    await dashboard.click("Add domain")
    await dashboard.wait_text("Waiting for DNS", ".page-heading")


@pytest.mark.parametrize("user", ["operator", "tenant"])
async def test_a_domain_gets_its_certificate(site: Site, chromium: Chromium, user: str) -> None:
    """17.15: a domain is added, verified and issued a certificate, then renewed and removed."""
    domain = f"{user}.example.com"
    credentials = ACME if user == "tenant" else None
    gateway = site.platform.gateway
    async with open_dashboard(chromium, gateway, credentials, route="domains") as dashboard:
        await dashboard.click("Add domain")
        await dashboard.fill("App", "shop")
        await dashboard.fill("Domain", "co.uk")
        await dashboard.click("Add domain")
        await dashboard.wait_text("co.uk", "dialog .field-error")
        await dashboard.fill("Domain", f"https://{domain.upper()}/cart")
        await dashboard.wait_text(f"smartgw domains create {domain} --app shop", "dialog")
        await dashboard.assert_accessible()
        await dashboard.click("Add domain")
        await dashboard.wait_text("Waiting for DNS", ".page-heading")
        await dashboard.assert_accessible()

        (record,) = await dashboard.page.evaluate(SHOWN_RECORDS)
        site.set_record(*record)
        await dashboard.click("Check now")
        await dashboard.wait_text(f"The gateways serve {domain} over HTTPS.")
        wait_until(lambda: site.is_trusted(domain, site.pebble.root()))
        assert await dashboard.text("main .cli") == f"smartgw domains check {domain} --app shop"

        await dashboard.go("certificates")
        await dashboard.fill("Search by hostname or app", domain)
        await dashboard.wait_text(domain, "tbody tr")
        issued = len(site.pebble.issued())
        await dashboard.click("Renew", within=domain)
        await dashboard.click("Order certificate")
        await dashboard.wait_dialog_closed()
        wait_until(lambda: len(site.pebble.issued()) > issued)

        await dashboard.go("apps/shop/domains")
        await dashboard.click(f"Remove {domain}")
        claim_path = f"apps/shop/domains/{domain}"
        assert site.platform.call_ok("GET", claim_path)["state"] == "active"
        await dashboard.click("Remove domain")
        await dashboard.wait_dialog_closed()
        assert site.platform.call_ok("GET", claim_path)["state"] == "released"
        if user == "tenant":
            await dashboard.assert_never_received("rival")


async def test_a_wrong_record_is_explained(site: Site, chromium: Chromium) -> None:
    """7.7, 17.15: the page says what is wrong with a record, also on a phone."""
    gateway = site.platform.gateway
    async with open_dashboard(chromium, gateway, ACME, route="apps/shop/domains") as dashboard:
        await add_domain(dashboard, "wrong.example.com")
        await dashboard.click("TXT")
        (kind, name, value), routing = await dashboard.page.evaluate(SHOWN_RECORDS)
        assert (kind, routing[:2]) == ("TXT", ["CNAME", "wrong"])
        site.set_record(kind, f"{name}.example.com", value)
        await dashboard.click("Check now")
        await dashboard.wait_text("The record has the wrong name")
        await dashboard.emulate(PHONE_WIDTH, "dark")
        await dashboard.assert_accessible()
        await dashboard.click("Remove")
        site.run_command(await dashboard.text("dialog .cli code"))
        await dashboard.click("Cancel")
        await dashboard.click("Add again")
        await dashboard.wait_text("Waiting for DNS", ".page-heading")


async def test_a_tenant_uploads_a_certificate(site: Site, chromium: Chromium) -> None:
    """17.15: a domain that points elsewhere gets no certificate, until its tenant uploads one."""
    domain = "upload.example.com"
    ca = new_local_ca("acme", "example.com", time.time())
    chain, key = ca.sign([domain], time.time())
    _, other_key = ca.sign([domain], time.time())
    site.set_record("A", "upload", "127.0.0.9")
    gateway = site.platform.gateway
    async with open_dashboard(chromium, gateway, ACME, route="apps/shop/domains") as dashboard:
        await add_domain(dashboard, domain)
        await dashboard.click("TXT")
        proof, _ = await dashboard.page.evaluate(SHOWN_RECORDS)
        site.set_record(*proof)
        await dashboard.click("Check now")
        await dashboard.wait_text("Point the domain's DNS records at the gateway")
        await dashboard.click("Upload certificate")
        await dashboard.fill("Certificate", chain.decode())
        await dashboard.fill("Private key", other_key.decode())
        await dashboard.click("Upload")
        await dashboard.wait_text("key", "dialog .notice")
        await dashboard.fill("Private key", key.decode())
        await dashboard.click("Upload")
        await dashboard.wait_text("Uploaded. It expires")
        wait_until(lambda: site.is_trusted(domain, ca.root))


async def test_a_read_only_session_has_no_write_controls(site: Site, chromium: Chromium) -> None:
    """17.19: a read-only session sees the records of a domain, but no buttons that change it."""
    async with open_dashboard(chromium, site.platform.gateway, write=False) as dashboard:
        for route in ("domains", "certificates", "apps/rival-app/domains/rival.example.com"):
            await dashboard.go(route)
            for label in ("Add domain", "Remove", "Check now", "Renew", "Upload certificate"):
                assert not await dashboard.can_click(label), (route, label)
        assert await dashboard.page.evaluate(SHOWN_RECORDS)


async def test_an_upload_without_renewal_can_be_deleted(site: Site, chromium: Chromium) -> None:
    chain, key = shared_ca().sign(["own.test"], time.time())
    gateway = site.platform.gateway
    async with open_dashboard(chromium, gateway, None, route="certificates") as dashboard:
        await dashboard.click("Upload certificate")
        await dashboard.fill("Hostname", "own.test")
        await dashboard.fill("Certificate", chain.decode())
        await dashboard.fill("Private key", key.decode())
        await dashboard.click("Do not renew")
        await dashboard.click("Upload")
        await dashboard.wait_dialog_closed()
        await dashboard.click("Delete own.test")
        await dashboard.click("Delete certificate")
        await dashboard.wait_dialog_closed()
    assert site.platform.call("GET", "certificates/own.test").status == 404
