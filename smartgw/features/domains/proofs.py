"""Defines domain ownership proofs and evaluates their checks.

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
from smartgw.features.domains.names import is_wildcard, proof_domain
from smartgw_dns.dns_answer import DnsAnswer

TXT_LABEL: Final = "_smartgw-challenge"
DELEGATION_LABEL: Final = "_acme-challenge"
TXT_VALUE_PREFIX: Final = "smartgw-verify="
PROOF_PATH_PREFIX: Final = "/.well-known/smartgw-challenge/"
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
    SHARED = "shared"
    CNAME = "cname"
    DELEGATION = "delegation"
    FILE = "file"


class ProofVerdict(StrEnum):
    """The outcome of checking a proof. An unclear outcome leaves the claim unchanged.

    `reachable` means that the proof is gone, but that the domain still leads to the gateways. That
    does not show which app the owner intends, so it can only keep a served claim active.
    """

    PROVEN = "proven"
    REACHABLE = "reachable"
    GONE = "gone"
    UNCLEAR = "unclear"


class ProofFailure(StrEnum):
    """The reasons why a proof fails, with the most actionable first."""

    GATEWAY_RESOLVER = "gateway_resolver"
    ALTERED = "altered"
    WRONG_NAME = "wrong_name"
    STALE_CACHE = "remembered"
    NOT_PROPAGATED = "not_everywhere"
    DNSSEC_BOGUS = "dnssec_bogus"
    SHARED_TARGET = "shared_target"
    LOOP = "loop"
    OTHER_VALUE = "other_value"
    NO_ANSWER = "no_answer"
    NO_CNAME = "no_cname"
    NOT_FOUND = "nothing_there"
    ADDRESS_REFUSED = "address_refused"
    HTTP_ANSWER = "http_answer"
    HTTP_UNREACHABLE = "http_unreachable"


@dataclass(frozen=True, slots=True)
class ProofFinding:
    """The result of checking one proof.

    `seen` is the unexpected value, name, server or address. For a CNAME record that proves a claim,
    it is the target, because there is one under each base domain.
    """

    verdict: ProofVerdict
    reason: ProofFailure | None = None
    seen: str = ""


PROVEN: Final = ProofFinding(ProofVerdict.PROVEN)
PORT_BLOCKED: Final = ProofFinding(
    ProofVerdict.UNCLEAR, ProofFailure.GATEWAY_RESOLVER, "outbound port 53 is blocked"
)
"""The gateway cannot reach name servers that answer its resolver."""
CHECK_CRASHED: Final = ProofFinding(ProofVerdict.UNCLEAR, ProofFailure.NO_ANSWER, "internal error")

_WRONG_FILE: Final = ProofFinding(
    ProofVerdict.GONE, ProofFailure.HTTP_ANSWER, "200 with different content"
)


def _gone(reason: ProofFailure, seen: str = "") -> ProofFinding:
    return ProofFinding(ProofVerdict.GONE, reason, seen)


def _unclear(reason: ProofFailure, seen: str = "") -> ProofFinding:
    return ProofFinding(ProofVerdict.UNCLEAR, reason, seen)


def txt_name(domain: str) -> str:
    """Return the name of a domain's TXT record."""
    return f"{TXT_LABEL}.{proof_domain(domain)}"


def delegation_name(domain: str) -> str:
    """Return the name that must have a CNAME record pointing to `delegation_target`."""
    return f"{DELEGATION_LABEL}.{proof_domain(domain)}"


def txt_value(token: str) -> str:
    """Return the value of the TXT record."""
    return TXT_VALUE_PREFIX + token


def cname_target(token: str, base: str) -> str:
    """Return a domain's CNAME target, which resolves to the gateways' addresses."""
    return f"{token}.{PROOF_LABEL}.{base}"


def delegation_target(token: str, base: str) -> str:
    """Return the CNAME target for ACME challenges."""
    return f"{token}.acme.{PROOF_LABEL}.{base}"


def file_content(token: str, app_id: str) -> str:
    """Return the expected content of the proof file."""
    return f"{token}.{sha256(app_id.encode()).hexdigest()}"


def possible_proofs(domain: str, *, shared: bool = False) -> tuple[DomainProof, ...]:
    """Return the proof methods available for a domain.

    A wildcard needs a proof that covers all of its names. Methods whose record name would be too
    long are omitted. `shared` includes the app's shared target.
    """
    names = {DomainProof.TXT: txt_name(domain), DomainProof.DELEGATION: delegation_name(domain)}
    if not is_wildcard(domain):
        names |= {DomainProof.CNAME: domain, DomainProof.FILE: domain}
        if shared:
            names[DomainProof.SHARED] = domain
    return tuple(proof for proof in DomainProof if len(names.get(proof, "")) in _LENGTHS)


def wrong_names(domain: str, zone: str, proof: DomainProof) -> tuple[str, ...]:
    """Return the names at which a record is often created by mistake.

    These are the name with the zone appended twice, the domain itself and its parent domain.
    """
    name = proof_domain(domain)
    if proof in (DomainProof.CNAME, DomainProof.SHARED):
        return (f"{name}.{zone}",)
    label = TXT_LABEL if proof is DomainProof.TXT else DELEGATION_LABEL
    parent = name.partition(".")[2]
    names = [f"{label}.{name}.{zone}", name]
    if name != zone and parent:
        names.append(f"{label}.{parent}")
    return tuple(names)


# ---- TXT ----


def evaluate_servers(token: str, answers: Mapping[str, DnsAnswer]) -> ProofFinding | None:
    """Evaluate the answers from the zone's name servers.

    Returns None if every server that responded has the proof. Do not query the resolver before
    then, because it would cache a negative answer.
    """
    responses = {server: answer for server, answer in answers.items() if answer.is_definitive}
    if not responses:
        return _unclear(ProofFailure.NO_ANSWER, ", ".join(sorted(answers)))
    missing = [
        server for server, answer in responses.items() if not _has_token(token, answer.texts)
    ]
    if not missing:
        return None
    if len(missing) < len(responses):
        return _unclear(ProofFailure.NOT_PROPAGATED, ", ".join(sorted(missing)))
    return _missing([text for answer in responses.values() for text in answer.texts], token)


def evaluate_resolver(token: str, answer: DnsAnswer) -> ProofFinding:
    """Evaluate the answer of a validating resolver, after all name servers have the proof."""
    return _resolver_failure(answer) or (
        PROVEN if _has_token(token, answer.texts) else _unclear(ProofFailure.STALE_CACHE)
    )


def detect_misplaced(
    token: str, finding: ProofFinding, texts: Mapping[str, Iterable[bytes]]
) -> ProofFinding:
    """Refine the reason for a missing record if the record exists under another name."""
    if finding.verdict is ProofVerdict.GONE and finding.reason is not ProofFailure.ALTERED:
        for name, values in texts.items():
            if any(_has_token(token, (text,)) or _resembles(token, text) for text in values):
                return _gone(ProofFailure.WRONG_NAME, name)
    return finding


def _resolver_failure(answer: DnsAnswer) -> ProofFinding | None:
    if answer.is_definitive:
        return None
    bogus = answer.rcode == "SERVFAIL" and answer.without_checks in ("NOERROR", "NXDOMAIN")
    return _unclear(ProofFailure.DNSSEC_BOGUS if bogus else ProofFailure.NO_ANSWER, answer.rcode)


def _has_token(token: str, texts: Iterable[bytes]) -> bool:
    return txt_value(token).encode() in texts


def _resembles(token: str, text: bytes) -> bool:
    normalized = "".join(text.decode("utf-8", "replace").translate(_QUOTES).split()).lower()
    return normalized in (txt_value(token), token)


def _missing(texts: Sequence[bytes], token: str) -> ProofFinding:
    for text in texts:
        if _resembles(token, text):
            return _gone(ProofFailure.ALTERED, _printable(text))
    for text in texts:
        if text.lower().startswith(TXT_VALUE_PREFIX.encode()):
            return _gone(ProofFailure.OTHER_VALUE, _printable(text))
    return _gone(ProofFailure.NOT_FOUND)


def _printable(text: bytes) -> str:
    return ascii(text.decode("utf-8", "replace"))[1:-1][:200]


# ---- aliases ----


class AliasCheck:
    """Follows a name's CNAME chain to a claim's target.

    Query the name servers of `name` for its CNAME and pass the answers to `feed`. Repeat while
    `feed` returns None. `target` is the one of `targets` to which the chain has led.
    """

    def __init__(self, name: str, targets: Iterable[str], reserved: Reserved) -> None:
        self.name = name
        self.first: str | None = None
        self.target = ""
        self._start = name
        self._targets = frozenset(targets)
        self._reserved = reserved
        self._visited = {name}

    def feed(self, answers: Mapping[str, DnsAnswer]) -> ProofFinding | None:
        """Evaluate the answers for `name`. A PROVEN result must be checked with `confirm`."""
        responses = {server: answer for server, answer in answers.items() if answer.is_definitive}
        if not responses:
            return _unclear(ProofFailure.NO_ANSWER, self.name)
        targets = {None if a.target is None else _normalize(a.target) for a in responses.values()}
        if len(targets) > 1:
            return _unclear(ProofFailure.NOT_PROPAGATED, self.name)
        target = targets.pop()
        if target is None:
            if self.name != self._start:
                return _gone(ProofFailure.OTHER_VALUE, self.name)
            if any(answer.addresses for answer in responses.values()):
                return _gone(ProofFailure.NO_CNAME)
            return _gone(ProofFailure.NOT_FOUND)
        self.first = self.first or target
        if target in self._targets:
            self.target = target
            return PROVEN
        if self._reserved.has_hostname(target):
            proof_suffixes = tuple(f".{PROOF_LABEL}{zone}" for zone in self._reserved.zones)
            is_claim_target = target.endswith(proof_suffixes)
            return _gone(
                ProofFailure.OTHER_VALUE if is_claim_target else ProofFailure.SHARED_TARGET, target
            )
        if target in self._visited or len(self._visited) >= MAX_ALIASES:
            return _gone(ProofFailure.LOOP, target)
        self._visited.add(target)
        self.name = target
        return None

    def confirm(self, answer: DnsAnswer) -> ProofFinding:
        """Evaluate the resolver's answer for the original name, once `feed` returns PROVEN."""
        fault = _resolver_failure(answer)
        if fault is not None:
            return fault
        agrees = answer.target is not None and _normalize(answer.target) == self.first
        return PROVEN if agrees else _unclear(ProofFailure.STALE_CACHE)


def _normalize(name: str) -> str:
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


def proof_file(domain: str, token: str, app_id: str) -> FileCheck:
    """Create the check for a domain's proof file."""
    return FileCheck(domain, f"{PROOF_PATH_PREFIX}{token}", file_content(token, app_id))


class FileCheck:
    """Follows redirects from a domain to its proof file.

    Send a GET request to `url` and pass the response to `feed`. `status` is the status code of the
    last response, or 0 if there has been none.
    """

    def __init__(self, domain: str, path: str, content: str, port: int = 80) -> None:
        self.url = f"http://{domain}{'' if port == 80 else f':{port}'}{path}"
        self.status = 0
        self._domain = domain
        self._content = content.encode()
        self._redirects = 0

    def feed(self, answer: HttpAnswer) -> ProofFinding | None:
        """Evaluate a response. Return None to continue with the updated `url`."""
        self.status = answer.status or self.status
        if answer.refused:
            return _gone(ProofFailure.ADDRESS_REFUSED, answer.refused)
        if answer.fault or answer.status >= 500:
            return _unclear(ProofFailure.HTTP_UNREACHABLE, answer.fault or str(answer.status))
        if answer.status in _REDIRECTS:
            return self._redirect(answer.location)
        if answer.status != 200:
            return _gone(ProofFailure.HTTP_ANSWER, str(answer.status))
        if len(answer.body) <= MAX_FILE_BYTES and answer.body.rstrip() == self._content:
            return PROVEN
        # Many sites answer 200 for every path, and some repeat the path, which has the token.
        token, _, digest = self._content.partition(b".")
        if answer.body.lstrip().startswith(token) or digest in answer.body:
            return _WRONG_FILE
        return _gone(ProofFailure.HTTP_ANSWER, "200 with an unrelated page")

    def _redirect(self, location: str) -> ProofFinding | None:
        self._redirects += 1
        if self._redirects > MAX_REDIRECTS:
            return _gone(ProofFailure.HTTP_ANSWER, f"more than {MAX_REDIRECTS} redirects")
        if not self._allowed(location):
            return _gone(ProofFailure.HTTP_ANSWER, f"redirect to {ascii(location)[1:-1][:200]}")
        self.url = urljoin(self.url, location)
        return None

    def _allowed(self, location: str) -> bool:
        """Return whether a redirect stays on the same host and uses a standard web port."""
        if not location.isascii() or not location.isprintable() or " " in location:
            return False
        try:
            target = urlsplit(urljoin(self.url, location))
            port = target.port
        except ValueError:
            return False
        return (
            target.scheme in _PORTS
            and _normalize(target.hostname or "") == self._domain
            and port in (None, *_PORTS.values())
            and "@" not in target.netloc
            and "\\" not in location
        )


# ---- combining proofs and clusters ----


def decisive_finding(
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
    return min(findings.items(), key=lambda item: _rank(item[1]))


def _rank(finding: ProofFinding) -> float:
    """Order findings by how much they help the tenant, starting with the most helpful."""
    order = list(ProofFailure)
    if finding == _WRONG_FILE:
        # Rank this higher because it shows that the tenant tried the file method, whereas a missing
        # record shows no attempt.
        return order.index(ProofFailure.NO_CNAME) - 0.5
    return order.index(finding.reason or order[-1])


def combine_verdicts(verdicts: Iterable[ProofVerdict], quorum: int) -> ProofVerdict:
    """Combine the verdicts of several clusters. At least `quorum` of them must agree."""
    results = list(verdicts)
    proven_count, gone_count = results.count(ProofVerdict.PROVEN), results.count(ProofVerdict.GONE)
    if proven_count >= quorum and proven_count > gone_count:
        return ProofVerdict.PROVEN
    if ProofVerdict.REACHABLE in results:
        return ProofVerdict.REACHABLE  # it grants nothing new, so it needs no quorum
    return ProofVerdict.GONE if gone_count >= quorum and not proven_count else ProofVerdict.UNCLEAR
