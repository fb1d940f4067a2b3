"""A simulated domain owner, and common mistakes in their DNS records."""

import re
from collections.abc import Callable
from dataclasses import dataclass

from smartgw.base.reserved_names import Reserved
from smartgw.features.domains import hints
from smartgw.features.domains.hints import ProofRecord
from smartgw.features.domains.prober import CheckResult, ProofProber
from smartgw.features.domains.proofs import DomainProof, ProofFailure
from smartgw_dns.authority import NameServerClient
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_hosts.protocol.addresses import check_public_ip
from tests.support.dns.zones import zone

TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
OTHER = "z7y6x5w4v3u2t7s6r5q4p3o2n7m6l5k4"
BASE = "smart-app.example"
RESERVED = Reserved.of([BASE], [])
Records = dict[tuple[str, str], str]
"""Maps an absolute name and type to rdata."""


@dataclass(frozen=True, slots=True)
class PendingClaim:
    """A claim that has never been proven."""

    domain: str
    app_id: str = "shop"
    token: str = TOKEN
    proof: DomainProof | None = None


class Tenant:
    """A zone owner who enters records into a DNS provider's form."""

    def __init__(self, domain: str, resolver: tuple[str, int]) -> None:
        self.claim = PendingClaim(domain)
        self.records: Records = {}
        authority = NameServerClient(self.catalog, [resolver], self.check_address)
        self._prober = ProofProber(authority, self.check_address, lambda: [BASE], lambda: RESERVED)

    def check_address(self, address: str) -> str | None:
        """Reject private addresses."""
        return check_public_ip(address)

    def catalog(self) -> ZoneCatalog:
        """Return the gateway's own zones, which here include the tenant's zone."""
        lines = [f"{name}. {kind} {rdata}\n" for (name, kind), rdata in self.records.items()]
        base_zone = zone("* A 198.51.100.7\n@ A 198.51.100.7\n", f"{BASE}.")
        return ZoneCatalog.of([base_zone, zone("".join(lines), "example.com.")])

    def expected(self, proof: DomainProof) -> ProofRecord:
        """Return the record that the claim requires for a proof."""
        return next(record for record in self.all_expected if record.proof is proof)

    @property
    def all_expected(self) -> tuple[ProofRecord, ...]:
        claim = self.claim
        return hints.expected_records(claim.domain, claim.app_id, claim.token, BASE, "example.com")

    async def check(self) -> CheckResult:
        """Run the gateway's check of the claim."""
        return await self._prober.check(self.claim)

    def follow_hint(self, observation: CheckResult) -> None:
        """Follow the hint literally."""
        hint = ": ".join(hints.hint(observation.finding, observation.proof, self.all_expected))
        if wrong_name := re.search(r"the record has the wrong name (\S+): delete it", hint):
            self.records = {k: v for k, v in self.records.items() if k[0] != wrong_name[1]}
        instruction = re.search(r"set (TXT|CNAME) (\S+) to ([^\s,]+)", hint)
        assert instruction is not None, hint
        kind, host, value = instruction.groups()
        name = "example.com" if host == "@" else f"{host}.example.com"
        if kind == "CNAME":
            # A CNAME cannot coexist with other records.
            self.records = {k: v for k, v in self.records.items() if k[0] != name}
        self.records[name, kind] = f'"{value}"' if kind == "TXT" else as_stored_by_provider(value)


def as_stored_by_provider(target: str) -> str:
    """Return a target as stored by a provider that appends the zone to some targets."""
    return target if target.endswith(".") else f"{target}.example.com."


def txt(tenant: Tenant, name: str = "", value: str = "") -> Records:
    """Return the TXT record, optionally with a different name or value."""
    record = tenant.expected(DomainProof.TXT)
    return {(name or record.name, "TXT"): f'"{value or record.value}"'}


Mistake = Callable[[Tenant], Records]
MISTAKES: dict[str, tuple[Mistake, ProofFailure]] = {
    "nothing": (lambda t: {}, ProofFailure.NOT_FOUND),
    "the zone's name doubled": (
        lambda t: txt(t, f"{t.expected(DomainProof.TXT).name}.example.com"),
        ProofFailure.WRONG_NAME,
    ),
    "at the domain itself": (lambda t: txt(t, t.claim.domain), ProofFailure.WRONG_NAME),
    "at the domain above": (
        lambda t: txt(t, "_smartgw-challenge.example.com"),
        ProofFailure.WRONG_NAME,
    ),
    "with quotes": (
        lambda t: txt(t, value=f'\\"{t.expected(DomainProof.TXT).value}\\"'),
        ProofFailure.ALTERED,
    ),
    "in capitals": (
        lambda t: txt(t, value=t.expected(DomainProof.TXT).value.upper()),
        ProofFailure.ALTERED,
    ),
    "the token alone": (lambda t: txt(t, value=TOKEN), ProofFailure.ALTERED),
    "another app's": (lambda t: txt(t, value=f"smartgw-verify={OTHER}"), ProofFailure.OTHER_VALUE),
    "an alias of the app's hostname": (
        lambda t: {(t.claim.domain, "CNAME"): f"shop.{BASE}."},
        ProofFailure.SHARED_TARGET,
    ),
    "another claim's name": (
        lambda t: {(t.claim.domain, "CNAME"): f"{OTHER}.verify.{BASE}."},
        ProofFailure.OTHER_VALUE,
    ),
    "an alias without its last dot": (
        lambda t: {
            (t.claim.domain, "CNAME"): as_stored_by_provider(t.expected(DomainProof.CNAME).value)
        },
        ProofFailure.OTHER_VALUE,
    ),
    "a flattened alias": (lambda t: {(t.claim.domain, "A"): "198.51.100.7"}, ProofFailure.NO_CNAME),
    "an alias of itself": (
        lambda t: {(t.claim.domain, "CNAME"): f"{t.claim.domain}."},
        ProofFailure.LOOP,
    ),
    "the alias with the zone's name doubled": (
        lambda t: {
            (f"{t.claim.domain}.example.com", "CNAME"): f"{t.expected(DomainProof.CNAME).value}."
        },
        ProofFailure.WRONG_NAME,
    ),
}
