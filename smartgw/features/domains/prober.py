"""Checks the DNS and HTTP proofs of a domain claim from one gateway.

The HTTP proof is fetched only from allowed addresses.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

import aiohttp

from smartgw.base.hostnames import HOSTNAME_BYTES
from smartgw.base.http_client import new_session, read_body
from smartgw.base.reserved_names import Reserved
from smartgw.features.domains import proofs
from smartgw.features.domains.names import proof_domain
from smartgw.features.domains.proofs import (
    MAX_FILE_BYTES,
    PROVEN,
    AliasCheck,
    DomainProof,
    FileCheck,
    HttpAnswer,
    ProofFailure,
    ProofFinding,
    ProofVerdict,
)
from smartgw_dns.authority import NameServerClient, ZoneAnswers
from smartgw_dns.dns_answer import DnsAnswer
from smartgw_dns.public_suffixes import registered_domain

FETCH_TIMEOUT: Final = 5.0
"""Seconds allowed for fetching the file, including redirects."""
_HEAD_BYTES: Final = 8_190

type Resolve = Callable[[str], Awaitable[tuple[str, ...]]]
type AddressCheck = Callable[[str], str | None]


class DestinationRefused(OSError):
    """The name resolves only to addresses that must not be dialed."""


async def fetch(check: FileCheck, resolve: Resolve, check_address: AddressCheck) -> ProofFinding:
    """Fetch a proof file, following redirects, and return the result.

    Each request uses a new connection without cookies, proxies or decompression. The TLS
    certificate is not verified, because the file itself is the proof.
    """

    async def resolve_allowed(host: str) -> list[str]:
        results = await resolve(host)
        allowed = [ip for ip in results if check_address(ip) is None]
        if not allowed:
            raise DestinationRefused(results[0]) if results else OSError("the name has no address")
        return allowed

    # Creating an SSL context here would block the event loop for tens of milliseconds.
    async with new_session(
        resolve_allowed,
        tls=False,
        keep_alive=False,
        max_line_size=_HEAD_BYTES,
        max_field_size=_HEAD_BYTES,
        headers={"Accept-Encoding": "identity", "User-Agent": "smartgw-domains"},
    ) as session:
        try:
            async with asyncio.timeout(FETCH_TIMEOUT):
                while True:
                    finding = check.feed(await _get(session, check.url))
                    if finding is not None:
                        return finding
        except TimeoutError:
            finding = check.feed(HttpAnswer(fault="timeout"))
            assert finding is not None, "a timeout always ends the check"
            return finding


async def _get(session: aiohttp.ClientSession, url: str) -> HttpAnswer:
    try:
        async with session.get(url, allow_redirects=False) as answer:
            body = await read_body(answer, MAX_FILE_BYTES)
            return HttpAnswer(answer.status, answer.headers.get("Location", ""), body)
    except aiohttp.ClientConnectorError as error:
        if isinstance(error.os_error, DestinationRefused):
            return HttpAnswer(refused=str(error.os_error))
        return HttpAnswer(fault=error.os_error.strerror or str(error.os_error) or "no connection")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return HttpAnswer(fault=type(error).__name__)


CHECK_TIMEOUT: Final = 60.0
"""Seconds allowed for checking all proofs, including time queued for busy name servers."""
_TIMED_OUT: Final = ProofFinding(ProofVerdict.UNCLEAR, ProofFailure.NO_ANSWER)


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
class CheckResult:
    """The result of a check: the deciding proof, its finding and the domain's zone.

    `zone` is "" if the check did not learn it. `is_reassigned` means that the domain's CNAME record
    leads to another app's target.
    """

    proof: DomainProof
    finding: ProofFinding
    zone: str
    is_reassigned: bool = False


async def query_zone(resolver: NameServerClient, domain: str) -> ZoneAnswers:
    """Ask for the SOA record of the zone in which a domain's records belong."""
    name = proof_domain(domain)
    while True:
        response = await resolver.query(name, "SOA", registered_domain(name))
        # The answer for an alias describes its target. An alias is in the zone of its parent.
        is_alias = any(answer.target for answer in response.servers.values())
        parent = name.partition(".")[2]
        if not is_alias or not parent.endswith(f".{response.zone}"):
            return response
        name = parent


def known_zone(soa: ZoneAnswers | None) -> str:
    """Return the zone that `query_zone` has found, or "" if no name server answered."""
    if soa is None or not any(answer.is_definitive for answer in soa.servers.values()):
        return ""
    return soa.zone


class ProofProber:
    """Checks the proofs of domain claims.

    `bases` and `reserved` return the gateway's own names. `check_address` rejects addresses that
    must not be dialed.
    Given a domain and an app ID, `shared_token` returns the token of the shared target, or "".
    """

    def __init__(
        self,
        resolver: NameServerClient,
        check_address: AddressCheck,
        bases: Callable[[], Sequence[str]],
        reserved: Callable[[], Reserved],
        shared_token: Callable[[str, str], str] = lambda _domain, _app_id: "",
    ) -> None:
        self._shared_token = shared_token
        self._resolver = resolver
        self._check_address = check_address
        self._bases = bases
        self._reserved = reserved

    async def check(self, claim: Claim, only: DomainProof | None = None) -> CheckResult:
        """Check a claim's last successful proof, then the others until one succeeds.

        `only` restricts the check to one proof. On timeout, the unfinished proof is unclear and the
        results so far are used.
        """
        was_shared = claim.proof is DomainProof.SHARED
        shared = was_shared or bool(self._shared_token(claim.domain, claim.app_id))
        # A TXT record replaces the shared target, so that the domain can move to another app.
        first = DomainProof.TXT if was_shared else claim.proof
        possible = proofs.possible_proofs(claim.domain, shared=shared) if only is None else (only,)
        findings: dict[DomainProof, ProofFinding] = {}
        soa = None
        try:
            async with asyncio.timeout(CHECK_TIMEOUT):
                for proof in sorted(possible, key=lambda proof: proof is not first):
                    findings[proof] = _TIMED_OUT
                    findings[proof] = await self._check_proof(proof, claim)
                    if findings[proof].verdict is ProofVerdict.PROVEN:
                        break
                # The zone is needed only for advice, so a routine check that passes saves a query.
                if claim.proof is None or findings[proof].verdict is not ProofVerdict.PROVEN:
                    soa = await query_zone(self._resolver, claim.domain)
        except TimeoutError:
            pass
        proof, finding = proofs.decisive_finding(findings, claim.proof)
        is_unanswered = any(each.reason is ProofFailure.NO_ANSWER for each in findings.values())
        if is_unanswered and finding.verdict is not ProofVerdict.PROVEN:
            finding = await self._explain_no_answer(finding, soa)
        alias = findings.get(DomainProof.SHARED) or findings.get(DomainProof.CNAME)
        is_reassigned = (
            alias is not None
            and alias.reason is ProofFailure.OTHER_VALUE
            and self._reserved().has_hostname(alias.seen)
        )
        return CheckResult(proof, finding, known_zone(soa), is_reassigned)

    async def _explain_no_answer(
        self, finding: ProofFinding, soa: ZoneAnswers | None
    ) -> ProofFinding:
        """Find out whether the domain or this gateway is the reason for a missing answer."""
        if not await self._resolver.has_working_resolver():
            return ProofFinding(ProofVerdict.UNCLEAR, ProofFailure.GATEWAY_RESOLVER)
        if soa is None or known_zone(soa) or finding.reason is not ProofFailure.NO_ANSWER:
            return finding
        if {answer.rcode for answer in soa.servers.values()} == {"timeout"}:
            # The resolver cannot have this name in its cache, so it needs the same name servers.
            name = f"{secrets.token_hex(8)}.{soa.zone}"
            fits = len(name) <= HOSTNAME_BYTES
            if fits and (await self._resolver.resolve(name, "A")).is_definitive:
                return proofs.PORT_BLOCKED
        errors = (
            f"{server}: {'not authoritative' if answer.rcode == 'NOERROR' else answer.rcode}"
            for server, answer in sorted(soa.servers.items())
        )
        return replace(finding, seen=soa.error or ", ".join(errors))

    async def _check_proof(self, proof: DomainProof, claim: Claim) -> ProofFinding:
        match proof:
            case DomainProof.TXT:
                return await self._check_txt(claim)
            case DomainProof.CNAME:
                targets = [proofs.cname_target(claim.token, base) for base in self._bases()]
                return await self._check_alias(claim, proof, claim.domain, "A", targets)
            case DomainProof.SHARED:
                token = self._shared_token(claim.domain, claim.app_id)
                targets = [proofs.cname_target(token, base) for base in self._bases() if token]
                return await self._check_alias(claim, proof, claim.domain, "A", targets)
            case DomainProof.DELEGATION:
                name = proofs.delegation_name(claim.domain)
                targets = [proofs.delegation_target(claim.token, base) for base in self._bases()]
                return await self._check_alias(claim, proof, name, "CNAME", targets)
            case DomainProof.FILE:
                return await self._check_file(claim)

    async def _check_txt(self, claim: Claim) -> ProofFinding:
        name = proofs.txt_name(claim.domain)
        zone, answers = await self._query(name, "TXT")
        finding = proofs.evaluate_servers(claim.token, answers)
        if finding is None:
            response = await self._resolver.resolve(name, "TXT")
            return proofs.evaluate_resolver(claim.token, response)
        if finding.verdict is not ProofVerdict.GONE or claim.proof is not None:
            return finding
        texts = {
            wrong_name: [
                t for a in (await self._query(wrong_name, "TXT"))[1].values() for t in a.texts
            ]
            for wrong_name in proofs.wrong_names(claim.domain, zone, DomainProof.TXT)
            if len(wrong_name) <= HOSTNAME_BYTES
        }
        return proofs.detect_misplaced(claim.token, finding, texts)

    async def _check_alias(
        self, claim: Claim, proof: DomainProof, name: str, rdtype: str, targets: Sequence[str]
    ) -> ProofFinding:
        alias_check, finding = AliasCheck(name, targets, self._reserved()), None
        while finding is None:
            zone, answers = await self._query(alias_check.name, rdtype)
            finding = alias_check.feed(answers)
        if finding == PROVEN:
            # Query the CNAME, because the resolver may still cache the name's old addresses.
            finding = alias_check.confirm(await self._resolver.resolve(name, "CNAME"))
            return replace(finding, seen=alias_check.target) if finding == PROVEN else finding
        if finding.reason is ProofFailure.NOT_FOUND and name == claim.domain:
            _, answers = await self._query(name, "AAAA")
            if any(answer.addresses for answer in answers.values()):
                return ProofFinding(ProofVerdict.GONE, ProofFailure.NO_CNAME)
        if finding.reason is ProofFailure.NOT_FOUND and claim.proof is None:
            for wrong_name in proofs.wrong_names(claim.domain, zone, proof):
                if len(wrong_name) <= HOSTNAME_BYTES and wrong_name != proof_domain(claim.domain):
                    results = (await self._query(wrong_name, "CNAME"))[1].values()
                    if any(answer.target in targets for answer in results):
                        return ProofFinding(ProofVerdict.GONE, ProofFailure.WRONG_NAME, wrong_name)
        return finding

    async def _check_file(self, claim: Claim) -> ProofFinding:
        """Fetch the file from the authoritative addresses first, and then via the resolver."""
        was_proven = claim.proof is DomainProof.FILE
        if not was_proven:
            addresses = await self._addresses(claim.domain)

            async def resolve_known(_: str) -> tuple[str, ...]:
                return addresses

            if (finding := await self._fetch(claim, resolve_known)) != PROVEN:
                return finding
        finding = await self._fetch(claim, self._resolver.addresses)
        if was_proven and finding != PROVEN and await self._points_to_gateways(claim):
            return PROVEN
        return finding

    async def _fetch(self, claim: Claim, resolve: Resolve) -> ProofFinding:
        file_check = proofs.proof_file(claim.domain, claim.token, claim.app_id)
        return await fetch(file_check, resolve, self._check_address)

    async def _addresses(self, domain: str) -> tuple[str, ...]:
        """Return a domain's addresses without querying the resolver for the domain itself.

        Otherwise, the resolver would cache the current answer and miss the CNAME record that the
        tenant is about to create.
        """
        results, targets = dict[str, None](), set[str]()
        for rdtype in ("A", "AAAA"):
            for answer in (await self._query(domain, rdtype))[1].values():
                results |= dict.fromkeys(answer.addresses)
                targets |= {answer.target} if answer.target else set()
        for target in targets - {domain}:
            results |= dict.fromkeys(await self._resolver.addresses(target))
        return tuple(results)

    async def _query(self, name: str, rdtype: str) -> tuple[str, Mapping[str, DnsAnswer]]:
        response = await self._resolver.query(name, rdtype, registered_domain(name))
        return response.zone, response.servers

    async def _points_to_gateways(self, claim: Claim) -> bool:
        """Return whether a domain resolves to the gateways, making a file proof impossible."""
        domain_addresses = set(await self._resolver.addresses(claim.domain))
        for base in self._bases():
            gateway_addresses = await self._resolver.addresses(
                proofs.cname_target(claim.token, base)
            )
            if domain_addresses and domain_addresses <= set(gateway_addresses):
                return True
        return False
