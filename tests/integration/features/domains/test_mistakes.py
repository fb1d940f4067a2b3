"""Tests that the first check names each common DNS mistake and that following the hint fixes it."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from smartgw.features.domains import prober
from smartgw.features.domains.proofs import PROVEN, DomainProof, ProofFailure, ProofVerdict
from smartgw_dns.authority import NameServerClient
from smartgw_dns.dns_answer import DnsAnswer
from tests.support.dns.resolvers import Resolver, missing
from tests.support.domains.mistakes import MISTAKES, Tenant


@pytest.fixture
async def resolver() -> AsyncIterator[Resolver]:
    """Yield an external resolver that knows no names."""
    made = Resolver(missing)
    yield made
    made.close()


@pytest.mark.parametrize("name", MISTAKES)
async def test_the_hint_mends_the_mistake(name: str, resolver: Resolver) -> None:
    """7.7: the first check names the problem, and following its hint is sufficient."""
    make, reason = MISTAKES[name]
    tenant = Tenant("shop.example.com", resolver.address)
    tenant.records = make(tenant)
    seen = await tenant.look()
    assert (seen.finding.verdict, seen.finding.reason) == (ProofVerdict.GONE, reason)
    tenant.obey(seen)
    assert (await tenant.look()).finding == PROVEN


async def test_the_resolver_is_not_asked_too_early(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """7.6: the resolver would cache the negative answer for a day, whatever the tenant sets."""
    asked = list[str]()
    resolve = NameServerClient.resolve

    async def asking(self: NameServerClient, name: str, rdtype: str, **options: Any) -> DnsAnswer:
        asked.append(f"{name} {rdtype}")
        return await resolve(self, name, rdtype, **options)

    monkeypatch.setattr(NameServerClient, "resolve", asking)
    tenant = Tenant("shop.example.com", resolver.address)
    assert (await tenant.look()).finding.reason is ProofFailure.NOT_FOUND
    assert asked == []
    tenant.records[tenant.claim.domain, "CNAME"] = f"{tenant.expected(DomainProof.CNAME).value}."
    assert (await tenant.look()).finding == PROVEN
    assert asked == ["shop.example.com CNAME"]


@pytest.mark.parametrize("domain", ["example.com", "*.example.com", "*.shop.example.com"])
async def test_a_name_that_can_have_no_alias(domain: str, resolver: Resolver) -> None:
    """7.2: a zone apex or wildcard is verified by other records, and only those are shown."""
    tenant = Tenant(domain, resolver.address)
    assert DomainProof.CNAME not in [one.proof for one in tenant.all_expected]
    seen = await tenant.look()
    assert seen.finding.reason is ProofFailure.NOT_FOUND
    tenant.obey(seen)
    assert (await tenant.look()).finding == PROVEN


async def test_a_long_name_has_the_records_that_fit(resolver: Resolver) -> None:
    """7.2: a record name is limited to 253 characters."""
    labels = ".".join(["a" * 49] * 4 + ["b" * 41])
    tenant = Tenant(f"{labels}.example.com", resolver.address)
    assert [one.proof for one in tenant.all_expected] == [DomainProof.CNAME, DomainProof.FILE]
    assert (await tenant.look()).finding.verdict is not ProofVerdict.PROVEN
    tenant.records[tenant.claim.domain, "CNAME"] = f"{tenant.expected(DomainProof.CNAME).value}."
    assert (await tenant.look()).finding == PROVEN


async def test_a_look_ends_whatever_the_dns_does(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """7.6: a check that times out is inconclusive, like an unresponsive DNS server."""
    tenant = Tenant("shop.example.com", resolver.address)
    monkeypatch.setattr(prober, "CHECK_TIMEOUT", 0.1)
    monkeypatch.setattr(NameServerClient, "query", lambda *_: asyncio.Event().wait())
    finding = (await tenant.look()).finding
    assert (finding.verdict, finding.reason) == (ProofVerdict.UNCLEAR, ProofFailure.NO_ANSWER)
