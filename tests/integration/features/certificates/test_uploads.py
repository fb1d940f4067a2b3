"""What an upload may replace, and that every view describes the certificate that is served."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from cryptography import x509

from smartgw.cli.main import main
from smartgw.features.certificates import summaries
from smartgw.features.certificates.acme.orders import OrderRunner
from smartgw.features.domains.prober import CheckResult, ProofProber
from smartgw.features.domains.proofs import PROVEN, DomainProof
from smartgw_certs.local import LocalCa
from tests.support.api.issuer import token
from tests.support.certs.chains import ISSUER_LINK, Issued, authority, leaf
from tests.support.gateways.gateway import seed_file
from tests.support.in_process.gateway import InProcessGateway, in_process_gateway
from tests.support.processes.servers import free_port

PUBLIC, PRIVATE = authority("Public Root"), authority("Private Root")
ISSUER = authority("R1", PUBLIC)
_numbers = count()


class Site:
    """A tenant's app, whose hostname has a certificate from the built-in CA."""

    def __init__(self, gateway: InProcessGateway) -> None:
        self.gateway = gateway
        self.app = f"shop{next(_numbers)}"
        self.name = f"www.{self.app}.example.org"
        self.path = f"certificates/{self.name}"

    async def create(self) -> None:
        await self.gateway.ok(f"PUT apps/{self.app}", {"tenant": "acme", "hostnames": [self.name]})
        await self.expect(source="ordered", state="valid")

    async def upload(self, body: dict[str, Any], query: str = "", **fields: object) -> Any:
        response = await self.gateway.call(f"PUT {self.path}{query}", body | fields)
        await self.gateway.core.settle()
        return response

    async def expect(self, bearer: str = "", **fields: object) -> Any:
        async with asyncio.timeout(20):
            while True:
                shown = (await self.gateway.call(f"GET {self.path}", token=bearer)).body
                if fields.items() <= shown.items() and await self.is_listed(shown, bearer):
                    return shown
                await asyncio.sleep(0.05)

    async def is_listed(self, shown: Any, bearer: str) -> bool:
        """Return whether the list's filter, which remembers states, has followed the changes."""
        line = f"GET certificates?match={shown['name']}&state={shown['state']}"
        return bool((await self.gateway.call(line, token=bearer)).body["found"])

    async def served(self) -> x509.Certificate:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        host, port = self.gateway.core.settings.listen.https[0].split(":")
        _, writer = await asyncio.open_connection(
            host, int(port), ssl=context, server_hostname=self.name
        )
        der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        return x509.load_der_x509_certificate(der)

    async def wait_until_served(self, issued: Issued) -> None:
        async with asyncio.timeout(20):
            while await self.served() != issued.certificate:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    def reason(self) -> str | None:
        status = self.gateway.core.extensions.statuses.reachability(self.name, self.app)
        assert status is not None
        return status.reason


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    (tmp_path / "roots.pem").write_text(PUBLIC.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "roots.pem"))
    monkeypatch.setattr("smartgw.features.certificates.acme.scheduler.PROPAGATION_SECONDS", 0.05)
    listen = {kind: [f"127.0.0.1:{free_port()}"] for kind in ("http", "https")}
    async with in_process_gateway(
        {"acme.directories": ["local"], "domains.probe": False},
        listen=listen | {"internal": f"127.0.0.1:{free_port()}"},
        encryption={"key_file": str(seed_file(tmp_path / "encryption.seed", "uploads"))},
    ) as gateway:
        created = Site(gateway)
        await created.create()
        yield created


@pytest.mark.parametrize("renew", [True, False])
async def test_a_working_certificate_is_replaced_only_with_force(site: Site, renew: bool) -> None:
    name = site.name
    good = leaf(name, ISSUER, ISSUER_LINK)
    incomplete = leaf(name, ISSUER, ISSUER_LINK)
    assert (await site.upload(incomplete.body(), renew=renew)).status == 409
    assert "warnings" not in (await site.upload(good.body(ISSUER), renew=renew)).body
    await site.wait_until_served(good)

    for bad in (
        incomplete.body(),
        leaf(name, None).body(),
        leaf(name, PRIVATE).body(),
        leaf(name, ISSUER, days=(-9, -1)).body(ISSUER),
        leaf(name, ISSUER, days=(1, 9)).body(ISSUER),
        leaf("other.example.org", ISSUER).body(ISSUER),
    ):
        assert (await site.upload(bad, renew=renew)).status in (400, 409)
    assert (await site.served(), site.reason()) == (good.certificate, None)

    forced = await site.upload(incomplete.body(), "?force=true", renew=renew)
    assert "intermediate certificate 'CN=R1'" in forced.body["warnings"][0]["message"]
    await site.wait_until_served(incomplete)
    await site.expect(token(tenants=["acme"]), state="untrusted")
    assert site.reason() == "certificate_untrusted"

    # A private root needs no confirmation now, because nothing works, nor when it is renewed.
    for private in (leaf(name, PRIVATE), leaf(name, PRIVATE)):
        assert (await site.upload(private.body(), renew=renew)).status == 200
        await site.wait_until_served(private)
    assert "Private Root" in (await site.expect(state="valid"))["warning"]
    assert site.reason() is None
    other_root = leaf(name, authority("Other Root")).body()
    assert (await site.upload(other_root, renew=renew)).status == 409


async def test_other_records_cannot_displace_a_working_certificate(site: Site) -> None:
    wildcard = f"*.{site.name.partition('.')[2]}"
    call = site.gateway.call
    body = leaf(wildcard, None).body() | {"renew": False, "hostnames": [wildcard]}
    assert site.name in (await call("PUT certificates/all", body)).body["error"]["message"]

    for hostname in (site.name, "*"):
        options = {"renew": False, "hostnames": [hostname], "listener": "red"}
        path = "PUT certificates/default" if hostname == "*" else "PUT certificates/exact"
        await site.gateway.ok(path, leaf(site.name, ISSUER).body(ISSUER) | options)
        for bad in (leaf("other.example.org", ISSUER).body(ISSUER), leaf(site.name, None).body()):
            for line in (path, "PUT certificates/second"):
                assert (await call(line, bad | options)).status == 409


async def test_every_view_describes_the_served_certificate(site: Site, tmp_path: Path) -> None:
    gateway, tenant = site.gateway, token(tenants=["acme"])
    ordered = await site.expect()
    short = leaf(site.name, ISSUER, days=(-60, 3))
    uploaded = (await site.upload(short.body(ISSUER), renew=False)).body
    await site.wait_until_served(short)
    served = {"source": "uploaded", "renew": False, "not_after": uploaded["not_after"]}
    for bearer, actions in (("", ["delete"]), (tenant, [])):
        await site.expect(bearer, **served)
        listed = await gateway.call(f"GET certificates?app={site.app}", token=bearer)
        (row,) = listed.body["certificates"]
        assert (served | {"actions": actions}).items() <= row.items()
    assert site.reason() == "certificate_expiring"

    expired = leaf(site.name, ISSUER, days=(-60, -1)).body(ISSUER)
    await site.upload(expired, "?force=true", renew=False)
    for bearer in ("", tenant):
        await site.expect(bearer, source="ordered", state="valid", not_after=ordered["not_after"])
    assert site.reason() is None

    # The command still finds the upload that is no longer served, to replace it.
    arguments = ["certs", "upload", site.name, "--no-renew", "--token", token()]
    arguments += ["--endpoint", gateway.core.settings.listen.internal]
    for kind, text in leaf(site.name, None).body().items():
        (tmp_path / kind).write_text(text)
        arguments += [f"--{kind}", str(tmp_path / kind)]
    assert await asyncio.to_thread(main, arguments) == 1
    assert await asyncio.to_thread(main, [*arguments, "--force"]) == 0
    renewal = await gateway.call(f"POST {site.path}/renew")
    assert "visitors keep getting the upload" in renewal.headers["X-Smartgw-Warnings"]


async def test_the_certificate_of_a_removed_hostname_is_not_called_valid(site: Site) -> None:
    await site.gateway.ok(f"PUT apps/{site.app}", {"tenant": "acme"})
    async with asyncio.timeout(20):
        while (await site.gateway.call(f"GET {site.path}")).status != 404:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert not (await site.gateway.ok(f"GET certificates?match={site.name}"))["found"]
    await site.upload(leaf(site.name, ISSUER).body(ISSUER))
    await site.expect(state="unused", actions=["delete"])


async def test_renewing_the_upload_of_a_pending_domain_says_what_is_missing(site: Site) -> None:
    gateway, name = site.gateway, "pending.example.test"
    assert (await gateway.call(f"POST certificates/{name}/renew")).status == 404
    await gateway.ok(f"PUT certificates/{name}", leaf(name, ISSUER, ISSUER_LINK).body(ISSUER))
    response = await gateway.call(f"POST certificates/{name}/renew")
    assert response.status == 409
    assert "if it is a custom domain, verify it first" in response.body["error"]["message"]


async def add_wildcard(site: Site, monkeypatch: pytest.MonkeyPatch, domain: str) -> None:
    proof = CheckResult(DomainProof.TXT, PROVEN, "example.org")
    monkeypatch.setattr(ProofProber, "check", AsyncMock(return_value=proof))
    site.name, site.path = f"any.{domain}", f"certificates/*.{domain}"
    await site.gateway.ok(f"PUT apps/{site.app}/domains/*.{domain}", {})


async def test_a_wildcard_domain_gets_a_certificate_or_the_platform_uploads_one(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    domain = f"{'long' * 12}.example.org"  # the root's name must still fit
    await add_wildcard(site, monkeypatch, domain)
    await site.expect(source="ordered", state="valid")

    issued = leaf(f"*.{domain}", ISSUER)
    line, bearer = f"PUT {site.path}", token(tenants=["acme"])
    assert (await site.gateway.call(line, issued.body(ISSUER), token=bearer)).status == 403
    assert (await site.upload(issued.body(ISSUER))).status == 200
    await site.wait_until_served(issued)
    await site.expect(source="uploaded", state="valid", reason=None)


async def test_a_wildcard_can_be_uploaded_before_its_domain_exists(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    issued = leaf("*.early.example.org", ISSUER)
    await site.gateway.ok("PUT certificates/*.Early.example.org", issued.body(ISSUER))
    await add_wildcard(site, monkeypatch, "early.example.org")
    await site.expect(source="uploaded", state="valid", app_id=site.app)
    await site.wait_until_served(issued)


async def test_an_unexpected_error_before_the_order_is_shown_as_its_reason(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OrderRunner, "_limit_delay", Mock(side_effect=ValueError("a bug")))
    await add_wildcard(site, monkeypatch, "bug.example.org")
    shown = await site.expect(state="missing", reason="internal error")
    assert "this is a bug" in shown["hint"]


async def test_an_unexpected_error_fails_the_order_visibly(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LocalCa, "sign", Mock(side_effect=ValueError("a bug")))
    await add_wildcard(site, monkeypatch, "bug.example.org")
    await site.expect(state="missing", failures=1, reason="internal error")

    issued = leaf("*.bug.example.org", ISSUER)
    body = issued.body(ISSUER) | {"renew": False, "hostnames": ["*.bug.example.org"]}
    await site.gateway.ok("PUT certificates/wildcard_bug_example_org", body)
    await site.expect(source="uploaded", state="valid", failures=0, reason=None)


async def test_sorting_and_filtering_describe_no_certificate_that_is_well(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Site(site.gateway)
    await site.gateway.ok(f"PUT apps/{other.app}", {"hostnames": [other.name]})
    async with asyncio.timeout(20):
        while (await site.gateway.call(f"GET {other.path}")).body.get("state") != "valid":  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert other.reason() is None
    describe = Mock(wraps=summaries.describe_order)
    monkeypatch.setattr(summaries, "describe_order", describe)
    listed = await site.gateway.ok("GET certificates?state=valid&sort=not_after")
    assert other.name in [row["name"] for row in listed["certificates"]]
    assert other.name not in [call.args[2] for call in describe.call_args_list]
