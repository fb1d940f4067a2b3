"""Defines domain ownership proofs and evaluates their checks (contract 7.2, 7.6, 7.7).

The checks are state machines without I/O: each one exposes the next query and consumes its answer.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from typing import Final
from urllib.parse import urljoin, urlsplit

from smartgw.base.hostnames import HOSTNAME_BYTES
from smartgw.base.reserved_names import PROOF_LABEL, Reserved
from smartgw.features.domains.names import is_wildcard, proven_at
from smartgw_dns.dns_answer import DnsAnswer

TXT_LABEL: Final = "_smartgw-challenge"
DELEGATION_LABEL: Final = "_acme-challenge"
TXT_BEGINNING: Final = "smartgw-verify="
FILE_FOLDER: Final = "/.well-known/smartgw-challenge/"
MAX_ALIASES: Final = 8
MAX_REDIRECTS: Final = 3
MAX_FILE_BYTES: Final = 1_024
_LENGTHS: Final = range(1, HOSTNAME_BYTES + 1)
_PORTS: Final = {"http": 80, "https": 443}
_REDIRECTS: Final = frozenset((301, 302, 303, 307, 308))
_QUOTES: Final = dict.fromkeys(map(ord, "\"'`\\\u2018\u2019\u201c\u201d\u201e\u00ab\u00bb"))


class DomainProof(StrEnum):
    """A method of proving domain ownership."""

    TXT = "txt"
    CNAME = "cname"
    DELEGATION = "delegation"
    FILE = "file"


class ProofVerdict(StrEnum):
    """The outcome of checking a proof. An unclear outcome leaves the claim unchanged."""

    PROVEN = "proven"
    GONE = "gone"
    UNCLEAR = "unclear"


class ProofFault(StrEnum):
    """The reasons why a proof fails, with the most actionable first."""

    ALTERED = "altered"
    WRONG_NAME = "wrong_name"
    REMEMBERED = "remembered"
    NOT_EVERYWHERE = "not_everywhere"
    DNSSEC_BOGUS = "dnssec_bogus"
    SHARED_TARGET = "shared_target"
    LOOP = "loop"
    OTHER_VALUE = "other_value"
    NO_ANSWER = "no_answer"
    NO_CNAME = "no_cname"
    NOTHING_THERE = "nothing_there"
    ADDRESS_REFUSED = "address_refused"
    HTTP_ANSWER = "http_answer"
    HTTP_UNREACHABLE = "http_unreachable"


@dataclass(frozen=True, slots=True)
class ProofFinding:
    """The result of checking one proof. `seen` is the unexpected value, name, server or address."""

    verdict: ProofVerdict
    reason: ProofFault | None = None
    seen: str = ""


PROVEN: Final = ProofFinding(ProofVerdict.PROVEN)


_WRONG_FILE: Final = ProofFinding(
    ProofVerdict.GONE, ProofFault.HTTP_ANSWER, "200 with different content"
)


def _gone(reason: ProofFault, seen: str = "") -> ProofFinding:
    return ProofFinding(ProofVerdict.GONE, reason, seen)


def _unclear(reason: ProofFault, seen: str = "") -> ProofFinding:
    return ProofFinding(ProofVerdict.UNCLEAR, reason, seen)


def txt_name(domain: str) -> str:
    """Return the name of a domain's TXT record."""
    return f"{TXT_LABEL}.{proven_at(domain)}"


def delegation_name(domain: str) -> str:
    """Return the name that must have a CNAME record pointing to `delegation_target`."""
    return f"{DELEGATION_LABEL}.{proven_at(domain)}"


def txt_value(token: str) -> str:
    """Return the value of the TXT record."""
    return TXT_BEGINNING + token


def cname_target(token: str, base: str) -> str:
    """Return a domain's CNAME target, which resolves to the gateways' addresses."""
    return f"{token}.{PROOF_LABEL}.{base}"


def delegation_target(token: str, base: str) -> str:
    """Return the CNAME target for ACME challenges."""
    return f"{token}.acme.{PROOF_LABEL}.{base}"


def file_content(token: str, app_id: str) -> str:
    """Return the expected content of the proof file."""
    return f"{token}.{sha256(app_id.encode()).hexdigest()}"


def possible_proofs(domain: str) -> tuple[DomainProof, ...]:
    """Return the proof methods available for a domain.

    A wildcard needs a proof that covers all of its names. Methods whose record name would be too
    long are omitted.
    """
    names = {DomainProof.TXT: txt_name(domain), DomainProof.DELEGATION: delegation_name(domain)}
    if not is_wildcard(domain):
        names |= {DomainProof.CNAME: domain, DomainProof.FILE: domain}
    return tuple(proof for proof in DomainProof if len(names.get(proof, "")) in _LENGTHS)


def wrong_names(domain: str, zone: str, proof: DomainProof) -> tuple[str, ...]:
    """Return the names at which a record is often created by mistake.

    These are the name with the zone appended twice, the domain itself and its parent domain.
    """
    name = proven_at(domain)
    if proof is DomainProof.CNAME:
        return (f"{name}.{zone}",)
    label = TXT_LABEL if proof is DomainProof.TXT else DELEGATION_LABEL
    above = name.partition(".")[2]
    found = [f"{label}.{name}.{zone}", name]
    if name != zone and above:
        found.append(f"{label}.{above}")
    return tuple(found)


# ---- TXT ----


def judge_servers(token: str, answers: Mapping[str, DnsAnswer]) -> ProofFinding | None:
    """Evaluate the answers from the zone's name servers.

    Returns None if every server that responded has the proof. Query the resolver only after that,
    because it would cache a negative answer.
    """
    heard = {server: answer for server, answer in answers.items() if answer.answers}
    if not heard:
        return _unclear(ProofFault.NO_ANSWER, ", ".join(sorted(answers)))
    missing = [server for server, answer in heard.items() if not _shows(token, answer.texts)]
    if not missing:
        return None
    if len(missing) < len(heard):
        return _unclear(ProofFault.NOT_EVERYWHERE, ", ".join(sorted(missing)))
    return _missing([text for answer in heard.values() for text in answer.texts], token)


def judge_resolver(token: str, answer: DnsAnswer) -> ProofFinding:
    """Evaluate the answer of a validating resolver, after all name servers have the proof."""
    return _resolver_fault(answer) or (
        PROVEN if _shows(token, answer.texts) else _unclear(ProofFault.REMEMBERED)
    )


def misplaced(
    token: str, finding: ProofFinding, texts: Mapping[str, Iterable[bytes]]
) -> ProofFinding:
    """Refine the reason for a missing record if the record exists under another name."""
    if finding.verdict is ProofVerdict.GONE and finding.reason is not ProofFault.ALTERED:
        for name, found in texts.items():
            if any(_shows(token, (text,)) or _resembles(token, text) for text in found):
                return _gone(ProofFault.WRONG_NAME, name)
    return finding


def _resolver_fault(answer: DnsAnswer) -> ProofFinding | None:
    if answer.answers:
        return None
    bogus = answer.rcode == "SERVFAIL" and answer.without_checks in ("NOERROR", "NXDOMAIN")
    return _unclear(ProofFault.DNSSEC_BOGUS if bogus else ProofFault.NO_ANSWER)


def _shows(token: str, texts: Iterable[bytes]) -> bool:
    return txt_value(token).encode() in texts


def _resembles(token: str, text: bytes) -> bool:
    said = "".join(text.decode("utf-8", "replace").translate(_QUOTES).split()).lower()
    return said in (txt_value(token), token)


def _missing(texts: Sequence[bytes], token: str) -> ProofFinding:
    for text in texts:
        if _resembles(token, text):
            return _gone(ProofFault.ALTERED, _shown(text))
    for text in texts:
        if text.lower().startswith(TXT_BEGINNING.encode()):
            return _gone(ProofFault.OTHER_VALUE, _shown(text))
    return _gone(ProofFault.NOTHING_THERE)


def _shown(text: bytes) -> str:
    return ascii(text.decode("utf-8", "replace"))[1:-1][:200]


# ---- aliases ----


class AliasLook:
    """Follows a name's CNAME chain to a claim's target.

    Query the name servers of `name` for its CNAME and pass the answers to `feed`. Repeat while
    `feed` returns None.
    """

    def __init__(self, name: str, targets: Iterable[str], reserved: Reserved) -> None:
        self.name = name
        self.first: str | None = None
        self._start = name
        self._targets = frozenset(targets)
        self._reserved = reserved
        self._seen = {name}

    def take(self, answers: Mapping[str, DnsAnswer]) -> ProofFinding | None:
        """Evaluate the answers for `name`. PROVEN still needs `confirm`."""
        heard = {server: answer for server, answer in answers.items() if answer.answers}
        if not heard:
            return _unclear(ProofFault.NO_ANSWER, self.name)
        targets = {None if a.target is None else _plain(a.target) for a in heard.values()}
        if len(targets) > 1:
            return _unclear(ProofFault.NOT_EVERYWHERE, self.name)
        target = targets.pop()
        if target is None:
            if self.name != self._start:
                return _gone(ProofFault.OTHER_VALUE, self.name)
            if any(answer.addresses for answer in heard.values()):
                return _gone(ProofFault.NO_CNAME)
            return _gone(ProofFault.NOTHING_THERE)
        self.first = self.first or target
        if target in self._targets:
            return PROVEN
        if self._reserved.has_hostname(target):
            below = tuple(f".{PROOF_LABEL}{zone}" for zone in self._reserved.zones)
            a_claims = target.endswith(below)
            return _gone(ProofFault.OTHER_VALUE if a_claims else ProofFault.SHARED_TARGET, target)
        if target in self._seen or len(self._seen) >= MAX_ALIASES:
            return _gone(ProofFault.LOOP, target)
        self._seen.add(target)
        self.name = target
        return None

    def confirm(self, answer: DnsAnswer) -> ProofFinding:
        """Evaluate the resolver's answer for the original name, after `feed` has
        returned PROVEN.
        """
        fault = _resolver_fault(answer)
        if fault is not None:
            return fault
        agrees = answer.target is not None and _plain(answer.target) == self.first
        return PROVEN if agrees else _unclear(ProofFault.REMEMBERED)


def _plain(name: str) -> str:
    return name.lower().removesuffix(".")


# ---- the file ----


@dataclass(frozen=True, slots=True)
class HttpAnswer:
    """The outcome of an HTTP request.

    Attributes:
        fault: Why there was no response, or "".
        refused: The address that was not allowed to be dialed, or "".
    """

    status: int = 0
    location: str = ""
    body: bytes = b""
    fault: str = ""
    refused: str = ""


def proof_file(domain: str, token: str, app_id: str) -> "FileLook":
    """Create the check for a domain's proof file."""
    return FileLook(domain, f"{FILE_FOLDER}{token}", file_content(token, app_id))


class FileLook:
    """Follows redirects from a domain to its proof file.

    Send a GET request to `url` and pass the response to `feed`.
    """

    def __init__(self, domain: str, path: str, content: str, port: int = 80) -> None:
        self.url = f"http://{domain}{'' if port == 80 else f':{port}'}{path}"
        self._domain = domain
        self._content = content.encode()
        self._redirects = 0

    def take(self, answer: HttpAnswer) -> ProofFinding | None:
        """Evaluate a response. Return None to continue with the updated `url`."""
        if answer.refused:
            return _gone(ProofFault.ADDRESS_REFUSED, answer.refused)
        if answer.fault or answer.status >= 500:
            return _unclear(ProofFault.HTTP_UNREACHABLE, answer.fault or str(answer.status))
        if answer.status in _REDIRECTS:
            return self._redirect(answer.location)
        if answer.status != 200:
            return _gone(ProofFault.HTTP_ANSWER, str(answer.status))
        if len(answer.body) > MAX_FILE_BYTES or answer.body.rstrip() != self._content:
            return _WRONG_FILE
        return PROVEN

    def _redirect(self, location: str) -> ProofFinding | None:
        self._redirects += 1
        if self._redirects > MAX_REDIRECTS:
            return _gone(ProofFault.HTTP_ANSWER, f"more than {MAX_REDIRECTS} redirects")
        if not self._allowed(location):
            return _gone(ProofFault.HTTP_ANSWER, f"redirect to {ascii(location)[1:-1][:200]}")
        self.url = urljoin(self.url, location)
        return None

    def _allowed(self, location: str) -> bool:
        """Return whether a redirect stays on the same host and uses a standard web port."""
        if not location.isascii() or not location.isprintable() or " " in location:
            return False
        try:
            to = urlsplit(urljoin(self.url, location))
            port = to.port
        except ValueError:
            return False
        return (
            to.scheme in _PORTS
            and _plain(to.hostname or "") == self._domain
            and port in (None, *_PORTS.values())
            and "@" not in to.netloc
            and "\\" not in location
        )


# ---- combining proofs and clusters ----


def best(
    findings: Mapping[DomainProof, ProofFinding], proof: DomainProof | None
) -> tuple[DomainProof, ProofFinding]:
    """Return the deciding result for a claim. `proof` is its last successful proof.

    Any successful proof is enough. Otherwise the result for the previous proof is used, because an
    unreachable web server, for example, says nothing about a deleted DNS record.
    """
    for kind, finding in findings.items():
        if finding.verdict is ProofVerdict.PROVEN:
            return kind, finding
    if proof is not None and proof in findings:
        return proof, findings[proof]
    return min(findings.items(), key=lambda found: _rank(found[1]))


def _rank(finding: ProofFinding) -> float:
    """Order findings by how much they help the tenant, starting with the most helpful."""
    order = list(ProofFault)
    if finding == _WRONG_FILE:
        # This is evidence that the tenant tried the file, while a missing record shows no attempt.
        return order.index(ProofFault.NO_CNAME) - 0.5
    return order.index(finding.reason or order[-1])


def verdict_of(verdicts: Iterable[ProofVerdict], quorum: int) -> ProofVerdict:
    """Combine the verdicts of several clusters. At least `quorum` of them must agree."""
    every = list(verdicts)
    sees, misses = every.count(ProofVerdict.PROVEN), every.count(ProofVerdict.GONE)
    if sees >= quorum and sees > misses:
        return ProofVerdict.PROVEN
    return ProofVerdict.GONE if misses >= quorum and not sees else ProofVerdict.UNCLEAR
