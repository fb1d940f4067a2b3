"""Checks the DNS and HTTP proofs of a domain claim from one gateway (contract 7.2, 7.6).

The HTTP proof is fetched only from allowed addresses.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import aiohttp

from smartgw.base.hostnames import HOSTNAME_BYTES
from smartgw.base.http_client import GivenAddresses
from smartgw.base.reserved_names import Reserved
from smartgw.features.domains import proofs
from smartgw.features.domains.names import proven_at
from smartgw.features.domains.proofs import (
    MAX_FILE_BYTES,
    PROVEN,
    AliasLook,
    DomainProof,
    FileLook,
    HttpAnswer,
    ProofFault,
    ProofFinding,
    ProofVerdict,
)
from smartgw.features.domains.public_suffixes import registered
from smartgw_dns.authority import Authority
from smartgw_dns.dns_answer import DnsAnswer

SECONDS: Final = 5.0
"""Seconds allowed for fetching the file, including redirects."""
_HEAD_BYTES: Final = 8_190

Resolve = Callable[[str], Awaitable[tuple[str, ...]]]
Judge = Callable[[str], str | None]


class DestinationRefused(OSError):
    """The name resolves only to addresses that must not be dialed."""


async def fetch(look: FileLook, resolve: Resolve, judge: Judge) -> ProofFinding:
    """Fetch a proof file, following redirects, and return the result.

    Each request uses a new connection without cookies, proxies or decompression. The TLS
    certificate is not verified, because the file itself is the proof.
    """

    async def judged(host: str) -> list[str]:
        found = await resolve(host)
        allowed = [ip for ip in found if judge(ip) is None]
        if not allowed:
            raise DestinationRefused(found[0]) if found else OSError("the name has no address")
        return allowed

    # Creating an SSL context here would block the event loop for tens of milliseconds.
    connector = aiohttp.TCPConnector(
        force_close=True, resolver=GivenAddresses(judged), use_dns_cache=False, ssl=False
    )
    async with aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        trust_env=False,
        max_line_size=_HEAD_BYTES,
        max_field_size=_HEAD_BYTES,
        headers={"Accept-Encoding": "identity", "User-Agent": "smartgw-domains"},
    ) as session:
        try:
            async with asyncio.timeout(SECONDS):
                while True:
                    finding = look.take(await _get(session, look.url))
                    if finding is not None:
                        return finding
        except TimeoutError:
            finding = look.take(HttpAnswer(fault="timeout"))
            assert finding is not None, "a timeout always ends the check"
            return finding


async def _get(session: aiohttp.ClientSession, url: str) -> HttpAnswer:
    try:
        async with session.get(url, allow_redirects=False) as answer:
            # Read at most one byte over the limit, which is enough to detect an oversized file.
            body = bytearray()
            while len(body) <= MAX_FILE_BYTES:
                part = await answer.content.read(MAX_FILE_BYTES + 1 - len(body))
                if not part:
                    break
                body += part
            return HttpAnswer(answer.status, answer.headers.get("Location", ""), bytes(body))
    except aiohttp.ClientConnectorError as error:
        if isinstance(error.os_error, DestinationRefused):
            return HttpAnswer(refused=str(error.os_error))
        return HttpAnswer(fault=error.os_error.strerror or str(error.os_error) or "no connection")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return HttpAnswer(fault=type(error).__name__)


LONGEST: Final = 60.0
"""Seconds allowed for checking all proofs, including time queued for busy name servers."""
_CUT_SHORT: Final = ProofFinding(ProofVerdict.UNCLEAR, ProofFault.NO_ANSWER)


class Claim(Protocol):
    """The attributes of a claim that a check needs."""

    @property
    def domain(self) -> str: ...
    @property
    def app_id(self) -> str: ...
    @property
    def token(self) -> str: ...
    @property
    def proof(self) -> DomainProof | None: ...


@dataclass(frozen=True, slots=True)
class Seen:
    """The result of a check: the deciding proof, its finding and the domain's zone."""

    proof: DomainProof
    finding: ProofFinding
    zone: str


class ProofProber:
    """Checks the proofs of domain claims.

    `bases` and `reserved` return the gateway's own names. `check_address` rejects addresses that
    must not be dialed.
    """

    def __init__(
        self,
        authority: Authority,
        judge: Judge,
        bases: Callable[[], Sequence[str]],
        reserved: Callable[[], Reserved],
    ) -> None:
        self._authority = authority
        self._judge = judge
        self._bases = bases
        self._reserved = reserved

    async def look(self, claim: Claim, only: DomainProof | None = None) -> Seen:
        """Check a claim's last successful proof, then the others until one succeeds.

        `only` restricts the check to one proof. On timeout, the unfinished proof is unclear and the
        results so far are used.
        """
        possible = proofs.possible_proofs(claim.domain) if only is None else (only,)
        zones: set[str] = set()
        findings: dict[DomainProof, ProofFinding] = {}
        try:
            async with asyncio.timeout(LONGEST):
                for proof in sorted(possible, key=lambda proof: proof is not claim.proof):
                    findings[proof] = _CUT_SHORT
                    findings[proof] = await self._look_at(proof, claim, zones)
                    if findings[proof] == PROVEN:
                        break
        except TimeoutError:
            pass
        proof, finding = proofs.best(findings, claim.proof)
        return Seen(proof, finding, min(zones, key=len, default=""))

    async def _look_at(self, proof: DomainProof, claim: Claim, zones: set[str]) -> ProofFinding:
        match proof:
            case DomainProof.TXT:
                return await self._txt(claim, zones)
            case DomainProof.CNAME:
                targets = [proofs.cname_target(claim.token, base) for base in self._bases()]
                return await self._alias(
                    claim, proof, name=claim.domain, rdtype="A", targets=targets, zones=zones
                )
            case DomainProof.DELEGATION:
                name = proofs.delegation_name(claim.domain)
                targets = [proofs.delegation_target(claim.token, base) for base in self._bases()]
                return await self._alias(claim, proof, name, "CNAME", targets, zones)
            case DomainProof.FILE:
                return await self._file(claim)

    async def _txt(self, claim: Claim, zones: set[str]) -> ProofFinding:
        name = proofs.txt_name(claim.domain)
        zone, answers = await self._ask(name, "TXT", zones)
        finding = proofs.judge_servers(claim.token, answers)
        if finding is None:
            said = await self._authority.resolve(name, "TXT")
            return proofs.judge_resolver(claim.token, said)
        if finding.verdict is not ProofVerdict.GONE or claim.proof is not None:
            return finding
        texts = {
            wrong: [t for a in (await self._ask(wrong, "TXT"))[1].values() for t in a.texts]
            for wrong in proofs.wrong_names(claim.domain, zone, DomainProof.TXT)
            if len(wrong) <= HOSTNAME_BYTES
        }
        return proofs.misplaced(claim.token, finding, texts)

    async def _alias(
        self,
        claim: Claim,
        proof: DomainProof,
        name: str,
        rdtype: str,
        targets: Sequence[str],
        zones: set[str],
    ) -> ProofFinding:
        look, finding = AliasLook(name, targets, self._reserved()), None
        while finding is None:
            first = look.name == name
            zone, answers = await self._ask(look.name, rdtype, zones if first else None)
            finding = look.take(answers)
        if finding == PROVEN:
            # Query the CNAME, because the resolver may still cache the name's old addresses.
            return look.confirm(await self._authority.resolve(name, "CNAME"))
        if finding.reason is ProofFault.NOTHING_THERE and proof is DomainProof.CNAME:
            _, answers = await self._ask(name, "AAAA")
            if any(answer.addresses for answer in answers.values()):
                return ProofFinding(ProofVerdict.GONE, ProofFault.NO_CNAME)
        if finding.reason is ProofFault.NOTHING_THERE and claim.proof is None:
            for wrong in proofs.wrong_names(claim.domain, zone, proof):
                if len(wrong) <= HOSTNAME_BYTES and wrong != proven_at(claim.domain):
                    found = (await self._ask(wrong, "CNAME"))[1].values()
                    if any(answer.target in targets for answer in found):
                        return ProofFinding(ProofVerdict.GONE, ProofFault.WRONG_NAME, wrong)
        return finding

    async def _file(self, claim: Claim) -> ProofFinding:
        """Fetch the file from the authoritative addresses first, and then via the resolver."""
        was_proven = claim.proof is DomainProof.FILE
        if not was_proven:
            addresses = await self._addresses(claim.domain)

            async def known(_: str) -> tuple[str, ...]:
                return addresses

            if (finding := await self._fetch(claim, known)) != PROVEN:
                return finding
        finding = await self._fetch(claim, self._authority.addresses)
        if was_proven and finding != PROVEN and await self._leads_here(claim):
            return PROVEN
        return finding

    async def _fetch(self, claim: Claim, resolve: Resolve) -> ProofFinding:
        look = proofs.proof_file(claim.domain, claim.token, claim.app_id)
        return await fetch(look, resolve, self._judge)

    async def _addresses(self, domain: str) -> tuple[str, ...]:
        """Return a domain's addresses without querying the resolver for the domain itself.

        The resolver would cache the old answer and miss the CNAME record that the tenant sets next.
        """
        found, targets = dict[str, None](), set[str]()
        for rdtype in ("A", "AAAA"):
            for answer in (await self._ask(domain, rdtype))[1].values():
                found |= dict.fromkeys(answer.addresses)
                targets |= {answer.target} if answer.target else set()
        for target in targets - {domain}:
            found |= dict.fromkeys(await self._authority.addresses(target))
        return tuple(found)

    async def _ask(
        self, name: str, rdtype: str, zones: set[str] | None = None
    ) -> tuple[str, Mapping[str, DnsAnswer]]:
        told = await self._authority.ask(name, rdtype, registered(name))
        if zones is not None:
            zones.add(told.zone)
        return told.zone, told.servers

    async def _leads_here(self, claim: Claim) -> bool:
        """Return whether a domain resolves to the gateways, which cannot serve its proof file."""
        there = set(await self._authority.addresses(claim.domain))
        for base in self._bases():
            here = await self._authority.addresses(proofs.cname_target(claim.token, base))
            if there and there <= set(here):
                return True
        return False
