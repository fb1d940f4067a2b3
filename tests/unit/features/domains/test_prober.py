"""Tests that a proof needs both the zone's name servers and the validating resolver."""

from typing import cast

import pytest

from smartgw.features.domains import prober, proofs
from smartgw.features.domains.prober import ProofProber
from smartgw.features.domains.proofs import DomainProof, ProofFailure, ProofFinding, ProofVerdict
from smartgw_dns.authority import NameServerClient, ZoneAnswers
from smartgw_dns.dns_answer import DnsAnswer
from tests.support.domains.mistakes import BASE, RESERVED, TOKEN, PendingClaim

CLAIM = PendingClaim("shop.example.com")
WEB_SERVER = "192.0.2.80"
RECORDS = {
    DomainProof.TXT: (
        proofs.txt_name(CLAIM.domain),
        DnsAnswer("NOERROR", texts=(proofs.txt_value(TOKEN).encode(),)),
    ),
    DomainProof.CNAME: (
        CLAIM.domain,
        DnsAnswer("NOERROR", target=proofs.cname_target(TOKEN, BASE)),
    ),
    DomainProof.DELEGATION: (
        proofs.delegation_name(CLAIM.domain),
        DnsAnswer("NOERROR", target=proofs.delegation_target(TOKEN, BASE)),
    ),
    DomainProof.FILE: (CLAIM.domain, DnsAnswer("NOERROR", addresses=(WEB_SERVER,))),
}
MISSING = DnsAnswer("NXDOMAIN")


class SplitDns:
    """A zone with one record, which only the sources in `seen_by` return."""

    def __init__(self, proof: DomainProof, seen_by: str) -> None:
        self._name, self._record = RECORDS[proof]
        self._seen_by = seen_by.split()

    def _answer(self, source: str, name: str) -> DnsAnswer:
        return self._record if source in self._seen_by and name == self._name else MISSING

    async def query(self, name: str, rdtype: str, registered: str) -> ZoneAnswers:
        return ZoneAnswers(registered, {"ns": self._answer("servers", name)})

    async def resolve(self, name: str, rdtype: str) -> DnsAnswer:
        return self._answer("resolver", name)

    async def addresses(self, name: str) -> tuple[str, ...]:
        return self._answer("resolver", name).addresses


async def fetch(check: object, resolve: prober.Resolve, check_address: object) -> ProofFinding:
    is_found = WEB_SERVER in await resolve(CLAIM.domain)
    return proofs.PROVEN if is_found else ProofFinding(ProofVerdict.GONE, ProofFailure.HTTP_ANSWER)


@pytest.mark.parametrize("proof", RECORDS)
@pytest.mark.parametrize("seen_by", ["servers", "resolver", "servers resolver"])
async def test_a_record_must_be_seen_twice(
    monkeypatch: pytest.MonkeyPatch, proof: DomainProof, seen_by: str
) -> None:
    monkeypatch.setattr(prober, "fetch", fetch)
    client = cast(NameServerClient, SplitDns(proof, seen_by))
    checker = ProofProber(client, lambda _: None, lambda: ["old.example", BASE], lambda: RESERVED)
    result = await checker.check(CLAIM)
    is_proven = (result.proof, result.finding.verdict) == (proof, ProofVerdict.PROVEN)
    assert is_proven is (seen_by == "servers resolver")
    for other in RECORDS.keys() - {proof}:
        assert (await checker.check(CLAIM, other)).finding.verdict is not ProofVerdict.PROVEN
