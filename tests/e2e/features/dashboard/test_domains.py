"""Custom domains and certificates in the dashboard, with Pebble as the CA.

The gateway hosts the zone `example.com`, and the tests copy the records from the page into it.
"""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw_certs.local import new_local_ca
from tests.support.api.issuer import token
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import PHONE_WIDTH, Dashboard, open_dashboard
from tests.support.certs.chains import authority, leaf
from tests.support.clients.tls import shared_ca
from tests.support.domains.site import ZONE, Site, run_site
from tests.support.gateways.gateway import wait_until

pytestmark = pytest.mark.slow

ACME, RIVAL = (token(tenants=[name], exp=1 << 34) for name in ("acme", "rival"))
SHOWN_RECORDS = """
[...document.querySelectorAll('table[aria-label="DNS records"] tbody tr')]
  .map((row) => [...row.querySelectorAll("strong, code")].map((part) => part.textContent))
"""


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with run_site() as running:
        platform = running.platform
        platform.call_ok("PUT", "apps/shop", {}, ACME)
        platform.call_ok("PUT", "apps/rival-app", {}, RIVAL)
        platform.call_ok("PUT", "apps/rival-app/domains/rival.example.com", {}, RIVAL)
        platform.cluster.host(app="shop")
        yield running


async def add_domain(dashboard: Dashboard, text: str) -> None:
    await dashboard.click("Add domain")
    await dashboard.fill("Domain", text)
    await dashboard.click("Add domain")
    await dashboard.wait_text("Pending", ".page-heading")


@pytest.mark.parametrize("user", ["operator", "tenant"])
async def test_a_domain_gets_its_certificate(site: Site, chromium: Chromium, user: str) -> None:
    """A domain is added, verified and issued a certificate, then renewed and removed."""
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
        await dashboard.wait_text("Pending", ".page-heading")
        await dashboard.assert_accessible()

        (record,) = await dashboard.page.evaluate(SHOWN_RECORDS)
        site.set_record(*record)
        await dashboard.click("Check now")
        await dashboard.wait_text("Visitors can reach this name.")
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
    """The page says what is wrong with a record, also on a phone."""
    gateway = site.platform.gateway
    async with open_dashboard(chromium, gateway, ACME, route="apps/shop/domains") as dashboard:
        await add_domain(dashboard, "wrong.example.com")
        await dashboard.click("TXT")
        (kind, name, value), routing = await dashboard.page.evaluate(SHOWN_RECORDS)
        assert (kind, routing[:2]) == ("TXT", ["CNAME", "wrong"])
        site.set_record(kind, f"{name}.example.com", value)
        await dashboard.click("Check now")
        await dashboard.wait_text("record has the wrong name")
        await dashboard.emulate(PHONE_WIDTH, "dark")
        await dashboard.assert_accessible()
        await dashboard.click("Remove")
        await dashboard.wait_text("smartgw domains delete", "dialog")
        site.run_command(await dashboard.text("dialog .cli code"))
        await dashboard.click("Cancel")
        await dashboard.click("Add again")
        await dashboard.wait_text("Pending", ".page-heading")


async def test_filters_and_apex_records(site: Site, chromium: Chromium) -> None:
    """The list filters by label and status, and an apex has two ways to route."""
    site.platform.call_ok("PUT", "apps/shop/domains/example.com", {"labels": {"customer": "42"}})
    site.platform.call_ok("PUT", "apps/shop/domains/unlabeled.example.com", {})
    async with open_dashboard(chromium, site.platform.gateway, ACME, route="domains") as dashboard:
        await dashboard.click("customer=42")
        await dashboard.wait_no_text("unlabeled")
        await dashboard.assert_accessible()
        await dashboard.fill("Status", "Live")
        await dashboard.wait_text("No domains match")
        await dashboard.go("apps/shop/domains/example.com")
        assert (await dashboard.page.evaluate(SHOWN_RECORDS))[1:] == [["A", "@", "127.0.0.1"]]
        await dashboard.click("ALIAS")
        await dashboard.wait_text("ANAME")


async def test_a_tenant_uploads_a_certificate(site: Site, chromium: Chromium) -> None:
    """A domain that points elsewhere gets no certificate, until its tenant uploads one."""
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
        await dashboard.wait_text("There is no valid certificate")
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
    """A read-only session sees the records of a domain, but no buttons that change it."""
    async with open_dashboard(chromium, site.platform.gateway, write=False) as dashboard:
        for route in ("domains", "certificates", "apps/rival-app/domains/rival.example.com"):
            await dashboard.go(route)
            for label in ("Add domain", "Remove", "Check now", "Renew", "Upload certificate"):
                assert not await dashboard.can_click(label), (route, label)
        assert await dashboard.page.evaluate(SHOWN_RECORDS)


@pytest.mark.parametrize(
    ("hostname", "name"), [("own.test", "own.test"), ("*.own.test", "wildcard_own_test")]
)
async def test_an_upload_without_renewal_can_be_deleted(
    site: Site, chromium: Chromium, hostname: str, name: str
) -> None:
    chain, key = shared_ca().sign([hostname], time.time())
    gateway = site.platform.gateway
    async with open_dashboard(chromium, gateway, None, route="certificates") as dashboard:
        await dashboard.click("Upload certificate")
        await dashboard.fill("Hostname", hostname)
        await dashboard.fill("Certificate", chain.decode())
        await dashboard.fill("Private key", key.decode())
        await dashboard.click("Do not renew")
        await dashboard.click("Upload")
        await dashboard.wait_dialog_closed()
        await dashboard.click(f"Delete {name}")
        await dashboard.click("Delete certificate")
        await dashboard.wait_dialog_closed()
    assert site.platform.call("GET", f"certificates/{name}").status == 404


async def test_certificates_are_filtered_and_sorted(site: Site, chromium: Chromium) -> None:
    names = ["late.sorted.test", "soon.sorted.test"]
    for name, age in zip(names, (0, 3600), strict=True):
        chain, key = shared_ca().sign([name], time.time() - age)
        body = {"certificate": chain.decode(), "key": key.decode(), "renew": False}
        site.platform.call_ok("PUT", f"certificates/{name}?wait=30", body)
    path = "certificates?match=sorted&sort=not_after&limit=1"
    cursor = site.platform.call_ok("GET", path)["next_cursor"]
    (second,) = site.platform.call_ok("GET", f"{path}&cursor={cursor}")["certificates"]
    assert second["name"] == names[0]
    route = "certificates?match=sorted"
    async with open_dashboard(chromium, site.platform.gateway, route=route) as dashboard:
        for first in reversed(names):
            await dashboard.click("Expires")
            await dashboard.wait_text(first, "tbody tr")
        await dashboard.fill("Status", "failing")
        await dashboard.wait_no_text("sorted.test", "main")
        await dashboard.fill("Status", second["state"])
        await dashboard.wait_text(names[0], "tbody")


async def test_a_live_domain_shows_what_is_served_and_can_move(
    site: Site, chromium: Chromium
) -> None:
    """A rejected upload needs a confirmation, and the tenant's page then describes it."""
    domain, platform = "moving.example.com", site.platform
    platform.call_ok("PUT", "apps/blog", {}, ACME)
    record = platform.call_ok("PUT", f"apps/shop/domains/{domain}", {})["records"][0]
    site.set_record(record["type"], record["host"], f"{record['value']}.")
    platform.call_ok("POST", f"apps/shop/domains/{domain}/check")
    wait_until(lambda: site.is_trusted(domain, site.pebble.root()))
    route = f"apps/shop/domains/{domain}"
    body = leaf(domain, None).body()
    async with open_dashboard(chromium, platform.gateway, None, route=route) as dashboard:
        await dashboard.click("Upload certificate")
        await dashboard.fill("Certificate", body["certificate"])
        await dashboard.fill("Private key", body["key"])
        await dashboard.click("Do not renew")
        await dashboard.click("Upload")
        await dashboard.wait_text("self-signed", "dialog + dialog .notice")
        await dashboard.assert_accessible()
        assert site.is_trusted(domain, site.pebble.root())
        await dashboard.wait_text("--force", "dialog + dialog")
        await dashboard.click("Accept these effects")
        await dashboard.wait_dialog_closed()
    async with open_dashboard(chromium, platform.gateway, ACME, route=route) as dashboard:
        await dashboard.wait_text("Browsers reject the connection")
        await dashboard.wait_text("Not trusted")
        assert not await dashboard.can_click("Renew")
        await dashboard.go("apps/blog/domains")
        await add_domain(dashboard, domain)
        await dashboard.click("Move from shop")
        await dashboard.click("Move domain")
        await dashboard.wait_dialog_closed()
    assert platform.call_ok("GET", f"apps/blog/domains/{domain}")["state"] == "active"


async def test_a_wildcard_goes_live_with_the_records_shown(site: Site, chromium: Chromium) -> None:
    platform = site.platform
    async with open_dashboard(
        chromium, platform.gateway, ACME, route="apps/shop/domains"
    ) as dashboard:
        await add_domain(dashboard, "*.shops.example.com")
        await dashboard.click("TXT")
        records = await dashboard.page.evaluate(SHOWN_RECORDS)
        assert "_acme-challenge.shops" in [name for _, name, _ in records]
        for record in records:
            site.set_record(*record)
        await dashboard.click("Check now")
        wait_until(lambda: site.is_trusted("a.shops.example.com", site.pebble.root()))
        await dashboard.wait_text("Visitors can reach this name.")

        platform.call_ok("DELETE", f"{ZONE}/rrsets/_acme-challenge.shops.example.com./CNAME")
        await dashboard.click("Renew")
        await dashboard.click("Order certificate")
        await dashboard.wait_text("Renewal failed")


def go_live(site: Site, app: str, domain: str, **body: str) -> None:
    path = f"apps/{app}/domains/{domain}"
    record = site.platform.call_ok("PUT", path, body)["records"][0]
    site.set_record(record["type"], record["host"], f"{record['value']}.")
    site.platform.call_ok("POST", f"{path}/check")
    wait_until(lambda: site.is_trusted(domain, site.pebble.root()))


async def test_a_redirect_says_where_visitors_end_up(
    site: Site, chromium: Chromium, tmp_path: Path
) -> None:
    target, source = "target.example.com", "source.example.com"
    go_live(site, "shop", target)
    go_live(site, "shop", source, redirect_to=target)
    target_page, source_page = (f"apps/shop/domains/{name}" for name in (target, source))
    async with open_dashboard(chromium, site.platform.gateway, ACME, route=source_page) as page:
        await page.wait_text(f"Visitors are redirected to {target}.", ".notice.tone-ok")
        site.platform.call_ok("PUT", target_page, {"mapped": False})
        await page.wait_text("where they get an error", ".notice.tone-neutral")
        await page.go(target_page)
        await page.wait_text("Paused", ".page-heading .tone-neutral")
        assert "contact support" not in await page.text()
        await page.screenshot(tmp_path / "paused.png")
        await page.go("")
        await page.wait_text("1 domain is paused.", ".notice.tone-neutral")
        await page.go(target_page)
        await page.click(f"Remove {target}")
        await page.wait_text(f"{source} redirects to {target}", "dialog")
        await page.screenshot(tmp_path / "remove.png")
        await page.click("Remove domain")
        await page.wait_dialog_closed()
        await page.go(source_page)
        await page.wait_text("They are not redirected")
    assert not site.platform.call_ok("GET", source_page)["redirect_active"]


async def test_each_reader_gets_a_step_that_they_can_take(
    site: Site, chromium: Chromium, tmp_path: Path
) -> None:
    platform, owner = site.platform, token(tenants=["initech"], exp=1 << 34)
    route = "apps/empty/domains/empty.example.com"
    platform.call_ok("PUT", "apps/empty", {}, owner)
    go_live(site, "empty", "empty.example.com")
    async with open_dashboard(chromium, platform.gateway, route=route) as dashboard:
        await dashboard.wait_text("Connect a host", "main .notice")
        assert "contact support" not in await dashboard.text()
        assert "contact support" in platform.call_ok("GET", route)["status"]["next_step"]
        platform.call_ok("PUT", "tenants/initech", {"suspended": True})
        await dashboard.wait_text("Resume tenant", "main .notice.tone-neutral")
        await dashboard.screenshot(tmp_path / "operator.png")
        await dashboard.go("")
        await dashboard.wait_text("1 app is suspended.")
        assert "Nothing is wrong" not in await dashboard.text()
        await dashboard.screenshot(tmp_path / "overview.png")
    async with open_dashboard(chromium, platform.gateway, owner) as dashboard:
        await dashboard.wait_text("Suspended", "main tbody .tone-neutral")
        for page in (route, "apps/empty"):
            await dashboard.go(page)
            await dashboard.wait_text("To have it resumed, contact support.")
        await dashboard.assert_never_received("tenants resume", "resume_tenant")


async def test_each_reader_is_told_what_to_do_at_a_quota(site: Site, chromium: Chromium) -> None:
    platform, owner = site.platform, token(tenants=["umbrella"], exp=1 << 34)
    platform.call_ok("PUT", "tenants/umbrella", {"quotas": {"domains": 1}})
    platform.call_ok("PUT", "apps/full", {}, owner)
    platform.call_ok("PUT", "apps/full/domains/full.example.com?wait=30", {}, owner)
    steps = {owner: "ask support for a higher limit", None: "smartgw tenants set umbrella"}
    for bearer, step in steps.items():
        async with open_dashboard(
            chromium, platform.gateway, bearer, route="apps/full/domains"
        ) as dashboard:
            await dashboard.click("Add domain")
            await dashboard.fill("Domain", "another.example.com")
            await dashboard.click("Add domain")
            await dashboard.wait_text("Remove a domain and wait for 30 days", "dialog")
            shown = await dashboard.text("dialog")
            assert [text for text in steps.values() if text in shown] == [step]


async def test_a_certificate_that_expires_this_week_is_not_green(
    site: Site, chromium: Chromium, tmp_path: Path
) -> None:
    body = leaf("soon.test", authority("Office"), days=(-1, 2)).body() | {"renew": False}
    site.platform.call_ok("PUT", "certificates/soon.test", body)
    route = "certificates?match=soon.test"
    async with open_dashboard(chromium, site.platform.gateway, route=route) as dashboard:
        await dashboard.wait_text("Expires soon", "tbody .tone-warning")
        await dashboard.screenshot(tmp_path / "certificates.png")


async def test_a_sleeping_app_looks_chosen(site: Site, chromium: Chromium, tmp_path: Path) -> None:
    owner = token(tenants=["hooli"], exp=1 << 34)
    site.platform.call_ok("PUT", "apps/preview", {"sleep_after": 900}, owner)
    async with open_dashboard(chromium, site.platform.gateway, owner) as dashboard:
        await dashboard.wait_text("1 app is sleeping. Nothing has failed.", ".notice.tone-neutral")
        await dashboard.wait_text("Sleeping", "main tbody .tone-neutral")
        await dashboard.screenshot(tmp_path / "sleeping.png")
