"""A domain says when it is ready to switch, and does not advise a DNS change before then."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw.control.health.heartbeat import GatewayReport
from smartgw.features.certificates.probes.service import Probes
from smartgw.features.certificates.probes.verdict import Routing
from smartgw.features.domains.api import endpoints
from smartgw.features.domains.prober import CheckResult, ProofProber
from smartgw.features.domains.proofs import PROVEN, DomainProof
from smartgw.features.status.domain_propagation import Revisions, has_reached_all, progress_of
from smartgw.features.webhooks.sources import DomainEvents
from tests.support.certs.chains import ISSUER_LINK, authority, leaf
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.gateways.gateway import seed_file
from tests.support.in_process.gateway import InProcessGateway, in_process_gateway
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

NAME = "blog.example.org"
PATH = f"apps/shop/domains/{NAME}"
ROOT = authority("Public Root")
ISSUER = authority("R1", ROOT)
PROOF = CheckResult(DomainProof.TXT, PROVEN, "example.org")
FAR_AHEAD = 10**9


@pytest.fixture
async def gateway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[InProcessGateway]:
    """A gateway whose domains are verified at once, and lead to another server."""
    (tmp_path / "roots.pem").write_text(ROOT.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "roots.pem"))
    monkeypatch.setattr(ProofProber, "check", AsyncMock(return_value=PROOF))
    monkeypatch.setattr(Probes, "probe", AsyncMock(return_value=Routing(failure="wrong_address")))
    listen = {kind: [f"127.0.0.1:{free_port()}"] for kind in ("http", "https")}
    with closing(Resolver(respond_nxdomain)) as resolver:
        settings = {
            "acme.directories": ["local"],
            "domains.resolvers": ["{}:{}".format(*resolver.address)],
        }
        async with in_process_gateway(
            settings,
            listen=listen | {"internal": f"127.0.0.1:{free_port()}"},
            encryption={"key_file": str(seed_file(tmp_path / "encryption.seed", "switching"))},
        ) as gateway:
            await gateway.ok("PUT apps/shop", {})
            await gateway.ok("PUT apps/shop/rules", {"plugins": [{"respond": {"status": 200}}]})
            yield gateway


async def expect(gateway: InProcessGateway, text: str, *, ready: bool) -> Any:
    """Wait for a domain whose next step contains a text, and check that the list agrees."""
    deadline = time.monotonic() + WAIT_TIMEOUT
    while True:
        domain = await gateway.ok(f"GET {PATH}")
        if domain["ready_to_switch"] is ready and text in (domain["status"]["next_step"] or ""):
            break
        assert time.monotonic() < deadline, domain["status"]
        await asyncio.sleep(0.05)
    for value in (True, False):
        listed = await gateway.ok(f"GET domains?ready_to_switch={str(value).lower()}")
        assert len(listed["domains"]) == (value is ready)
    return domain


async def event(gateway: InProcessGateway) -> str | None:
    events = DomainEvents(gateway.core, lambda: time.time() + 60)
    return (await anext(events.source.observe({None}))).state


def report(gateway: InProcessGateway, name: str, **fields: Any) -> None:
    """Receive a heartbeat from another gateway."""
    settings = gateway.core.settings
    defaults = {"revision": FAR_AHEAD, "certificates": FAR_AHEAD, "bucket": settings.state.bucket}
    received = GatewayReport(
        gateway=name,
        cluster=settings.cluster,
        version="0.2.0",
        mode="live",
        leaving=False,
        problems=(),
        reads=gateway.core.heartbeat.gateways()[0][0].reads,
        **defaults | fields,
    )
    gateway.core.heartbeat.reports.record(received, time.monotonic())


async def upload(gateway: InProcessGateway) -> None:
    await gateway.ok(f"PUT certificates/{NAME}", leaf(NAME, ISSUER, ISSUER_LINK).body(ISSUER))


@pytest.mark.parametrize("lagging", [{"certificates": 0}, {"revision": 1}])
async def test_a_domain_is_ready_once_every_gateway_has_its_certificate(
    gateway: InProcessGateway, lagging: dict[str, Any]
) -> None:
    report(gateway, "lagging", **lagging)
    report(gateway, "older", certificates=None)
    await gateway.ok(f"PUT {PATH}", {})
    domain = await expect(gateway, "leave its DNS as it is", ready=False)
    assert "CNAME" not in domain["status"]["next_step"]

    await upload(gateway)
    await expect(gateway, "Wait until every gateway has its certificate", ready=False)
    assert await event(gateway) == "pending"

    report(gateway, "lagging")
    domain = await expect(gateway, "set CNAME blog to", ready=True)
    assert (domain["status"]["state"], await event(gateway)) == ("pending", "ready_to_switch")

    # During a renewal, the other gateways still have the previous certificate.
    report(gateway, "lagging", **lagging)
    await upload(gateway)
    await expect(gateway, "set CNAME blog to", ready=True)


def test_a_remote_gateway_holds_up_only_its_own_tenants() -> None:
    progress = progress_of(
        [
            Mock(tenants=(), revision=9, certificates=9),
            Mock(tenants=("acme",), revision=9, certificates=4),
        ]
    )
    assert has_reached_all(progress, Revisions(state=9, certificates=5), "other")
    assert not has_reached_all(progress, Revisions(state=9, certificates=5), "acme")
    assert has_reached_all(progress, Revisions(state=9, certificates=4), "acme")


async def test_a_domain_is_not_ready_while_its_requests_would_fail(
    gateway: InProcessGateway,
) -> None:
    await gateway.ok(f"PUT {PATH}", {})
    await gateway.ok(f"PUT certificates/{NAME}", leaf(NAME, None).body())
    await expect(gateway, "a certificate that browsers accept", ready=False)
    staging = authority("Staging", authority("Staging Root"))
    await gateway.ok(f"PUT certificates/{NAME}", leaf(NAME, staging, ISSUER_LINK).body(staging))
    await expect(gateway, "'CN=Staging Root', which is not a public root", ready=False)
    await upload(gateway)
    await expect(gateway, "set CNAME blog to", ready=True)
    await gateway.ok("PUT apps/shop/rules?force=true", {})
    await expect(gateway, "Wait until the platform serves the site", ready=False)


async def test_a_slow_check_continues_in_the_background(
    gateway: InProcessGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    answered = asyncio.Event()

    async def check_slowly(*_: object) -> CheckResult:
        await answered.wait()
        return PROOF

    monkeypatch.setattr(ProofProber, "check", check_slowly)
    monkeypatch.setattr(endpoints, "_CHECK_SHARE_OF_TIMEOUT", 0.001)
    await gateway.ok(f"PUT {PATH}", {})
    response = await gateway.call(f"POST {PATH}/check")
    assert (response.status, response.body["state"]) == (202, "pending")
    answered.set()
    assert (await expect(gateway, "leave its DNS as it is", ready=False))["state"] == "active"


async def test_a_slow_api_call_is_not_blamed_on_an_app(gateway: InProcessGateway) -> None:
    await gateway.ok(f"PUT {PATH}", {})
    bearer = (await gateway.ok("POST tokens", {"name": "backend"}))["token"]
    await gateway.set({"timeouts.response_headers": 1})
    response = await gateway.request(f"GET /api/v3/{PATH}?wait=3", token=bearer)
    assert response.status == 504
    assert response.body["error"]["message"].startswith("The gateway's API did not respond")
