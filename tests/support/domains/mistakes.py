"""Somebody with a domain, and what they commonly get wrong about its records."""

import re
from collections.abc import Callable
from dataclasses import dataclass

from smartgw.base.reserved_names import Reserved
from smartgw.features.domains import hints
from smartgw.features.domains.hints import Expected
from smartgw.features.domains.prober import ProofProber, Seen
from smartgw.features.domains.proofs import DomainProof, ProofFault
from smartgw_dns.authority import Authority
from smartgw_dns.zones.catalog import Catalog
from smartgw_hosts.protocol.addresses import public
from tests.support.dns.zones import zone

TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
OTHER = "z7y6x5w4v3u2t7s6r5q4p3o2n7m6l5k4"
BASE = "smart-app.example"
RESERVED = Reserved.of([BASE], [])
Records = dict[tuple[str, str], str]
"""Absolute name and type to rdata."""


@dataclass(frozen=True, slots=True)
class Claimed:
    """A claim that was never proven."""

    domain: str
    app_id: str = "shop"
    token: str = TOKEN
    proof: DomainProof | None = None


class Tenant:
    """Somebody with a zone, who sets records as a provider's form takes them."""

    def __init__(self, domain: str, resolver: tuple[str, int]) -> None:
        self.claim = Claimed(domain)
        self.records: Records = {}
        authority = Authority(self.catalog, [resolver], self.judge)
        self._prober = ProofProber(authority, self.judge, lambda: [BASE], lambda: RESERVED)

    def judge(self, address: str) -> str | None:
        """Refuse addresses inside."""
        return public(address)

    def catalog(self) -> Catalog:
        """The gateways' own zones; here the tenant's is one of them."""
        lines = [f"{name}. {kind} {rdata}\n" for (name, kind), rdata in self.records.items()]
        ours = zone("* A 198.51.100.7\n@ A 198.51.100.7\n", f"{BASE}.")
        return Catalog.of([ours, zone("".join(lines), "example.com.")])

    def expected(self, proof: DomainProof) -> Expected:
        """The record for a proof, as the claim shows it."""
        return next(one for one in self.all_expected if one.proof is proof)

    @property
    def all_expected(self) -> tuple[Expected, ...]:
        claim = self.claim
        return hints.expected(claim.domain, claim.app_id, claim.token, BASE, "example.com")

    async def look(self) -> Seen:
        """Have a gateway look."""
        return await self._prober.look(self.claim)

    def obey(self, seen: Seen) -> None:
        """Do what the hint says, to the letter."""
        hint = hints.hint(seen.finding, seen.proof, self.all_expected)
        if found := re.search(r"the record has the wrong name (\S+): delete it", hint):
            self.records = {k: v for k, v in self.records.items() if k[0] != found[1]}
        wanted = re.search(r"set (TXT|CNAME) (\S+) to ([^\s,]+)", hint)
        assert wanted is not None, hint
        kind, host, value = wanted.groups()
        name = "example.com" if host == "@" else f"{host}.example.com"
        if kind == "CNAME":
            # Nothing can stand beside it.
            self.records = {k: v for k, v in self.records.items() if k[0] != name}
        self.records[name, kind] = f'"{value}"' if kind == "TXT" else entered(value)


def entered(target: str) -> str:
    """Return what becomes of a target at a provider that appends the zone to some."""
    return target if target.endswith(".") else f"{target}.example.com."


def txt(tenant: Tenant, name: str = "", value: str = "") -> Records:
    """The TXT record, with a name or a value of its own."""
    record = tenant.expected(DomainProof.TXT)
    return {(name or record.name, "TXT"): f'"{value or record.value}"'}


Mistake = Callable[[Tenant], Records]
MISTAKES: dict[str, tuple[Mistake, ProofFault]] = {
    "nothing": (lambda t: {}, ProofFault.NOTHING_THERE),
    "the zone's name doubled": (
        lambda t: txt(t, f"{t.expected(DomainProof.TXT).name}.example.com"),
        ProofFault.WRONG_NAME,
    ),
    "at the domain itself": (lambda t: txt(t, t.claim.domain), ProofFault.WRONG_NAME),
    "at the domain above": (
        lambda t: txt(t, "_smartgw-challenge.example.com"),
        ProofFault.WRONG_NAME,
    ),
    "with quotes": (
        lambda t: txt(t, value=f'\\"{t.expected(DomainProof.TXT).value}\\"'),
        ProofFault.ALTERED,
    ),
    "in capitals": (
        lambda t: txt(t, value=t.expected(DomainProof.TXT).value.upper()),
        ProofFault.ALTERED,
    ),
    "the token alone": (lambda t: txt(t, value=TOKEN), ProofFault.ALTERED),
    "another app's": (lambda t: txt(t, value=f"smartgw-verify={OTHER}"), ProofFault.OTHER_VALUE),
    "an alias of the app's hostname": (
        lambda t: {(t.claim.domain, "CNAME"): f"shop.{BASE}."},
        ProofFault.SHARED_TARGET,
    ),
    "another claim's name": (
        lambda t: {(t.claim.domain, "CNAME"): f"{OTHER}.verify.{BASE}."},
        ProofFault.OTHER_VALUE,
    ),
    "an alias without its last dot": (
        lambda t: {(t.claim.domain, "CNAME"): entered(t.expected(DomainProof.CNAME).value)},
        ProofFault.OTHER_VALUE,
    ),
    "a flattened alias": (lambda t: {(t.claim.domain, "A"): "198.51.100.7"}, ProofFault.NO_CNAME),
    "an alias of itself": (
        lambda t: {(t.claim.domain, "CNAME"): f"{t.claim.domain}."},
        ProofFault.LOOP,
    ),
    "the alias with the zone's name doubled": (
        lambda t: {
            (f"{t.claim.domain}.example.com", "CNAME"): f"{t.expected(DomainProof.CNAME).value}."
        },
        ProofFault.WRONG_NAME,
    ),
}
