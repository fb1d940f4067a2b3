"""Tests that the first check names each common DNS mistake and that following the hint fixes it."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from smartgw.features.domains import prober
from smartgw.features.domains.proofs import DomainProof, ProofFailure, ProofFinding, ProofVerdict
from smartgw_dns.authority import NameServerClient
from smartgw_dns.dns_answer import DnsAnswer
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.domains.mistakes import MISTAKES, Tenant


@pytest.fixture
async def resolver() -> AsyncIterator[Resolver]:
    """Yield an external resolver that knows no names."""
    server = Resolver(respond_nxdomain)
    yield server
    server.close()


@pytest.mark.parametrize("name", MISTAKES)
async def test_the_hint_fixes_the_mistake(name: str, resolver: Resolver) -> None:
    """The first check names the problem, and following its hint is sufficient."""
    make, reason = MISTAKES[name]
    tenant = Tenant("shop.example.com", resolver.address)
    tenant.records = make(tenant)
    observation = await tenant.check()
    assert (observation.finding.verdict, observation.finding.reason) == (ProofVerdict.GONE, reason)
    tenant.follow_hint(observation)
    assert (await tenant.check()).finding.verdict is ProofVerdict.PROVEN


async def test_the_resolver_is_not_queried_too_early(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The resolver is not queried early, because it would cache the negative answer."""
    queried = list[str]()
    resolve = NameServerClient.resolve

    async def recording_resolve(
        self: NameServerClient, name: str, rdtype: str, **options: Any
    ) -> DnsAnswer:
        queried.append(f"{name} {rdtype}")
        return await resolve(self, name, rdtype, **options)

    monkeypatch.setattr(NameServerClient, "resolve", recording_resolve)
    tenant = Tenant("shop.example.com", resolver.address)
    assert (await tenant.check()).finding.reason is ProofFailure.NOT_FOUND
    assert queried == []
    tenant.records[tenant.claim.domain, "CNAME"] = f"{tenant.expected(DomainProof.CNAME).value}."
    finding = (await tenant.check()).finding
    assert finding == ProofFinding(
        ProofVerdict.PROVEN, seen=tenant.expected(DomainProof.CNAME).value
    )
    assert queried == ["shop.example.com CNAME"]


@pytest.mark.parametrize("domain", ["example.com", "*.example.com", "*.shop.example.com"])
async def test_a_name_that_cannot_have_a_cname(domain: str, resolver: Resolver) -> None:
    """A zone apex or wildcard is verified by other records, and only those are shown."""
    tenant = Tenant(domain, resolver.address)
    assert DomainProof.CNAME not in [record.proof for record in tenant.all_expected]
    observation = await tenant.check()
    assert observation.finding.reason is ProofFailure.NOT_FOUND
    tenant.follow_hint(observation)
    assert (await tenant.check()).finding.verdict is ProofVerdict.PROVEN


async def test_a_long_name_is_offered_only_records_that_fit(resolver: Resolver) -> None:
    """A record name is limited to 253 characters."""
    labels = ".".join(["a" * 49] * 4 + ["b" * 41])
    tenant = Tenant(f"{labels}.example.com", resolver.address)
    assert [record.proof for record in tenant.all_expected] == [DomainProof.CNAME, DomainProof.FILE]
    assert (await tenant.check()).finding.verdict is not ProofVerdict.PROVEN
    tenant.records[tenant.claim.domain, "CNAME"] = f"{tenant.expected(DomainProof.CNAME).value}."
    assert (await tenant.check()).finding.verdict is ProofVerdict.PROVEN


async def test_a_check_times_out(resolver: Resolver, monkeypatch: pytest.MonkeyPatch) -> None:
    """A check that times out is inconclusive, like an unresponsive DNS server."""
    tenant = Tenant("shop.example.com", resolver.address)
    monkeypatch.setattr(prober, "CHECK_TIMEOUT", 0.1)
    monkeypatch.setattr(NameServerClient, "query", lambda *_: asyncio.Event().wait())
    finding = (await tenant.check()).finding
    assert (finding.verdict, finding.reason) == (ProofVerdict.UNCLEAR, ProofFailure.NO_ANSWER)
