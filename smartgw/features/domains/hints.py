"""The DNS records that prove domain ownership, and advice for common mistakes."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from smartgw.features.domains import proofs
from smartgw.features.domains.names import is_wildcard, proof_domain
from smartgw.features.domains.proofs import DomainProof, ProofFailure, ProofFinding
from smartgw_dns.dns_answer import NO_PUBLIC_ADDRESS

# Platforms show this advice to their customers, who have neither the CLI nor the settings.
ASK_SUPPORT: Final = "contact support if this lasts"
PLATFORM_FAULT: Final = (
    f"nothing needs to change at the domain; the cause is on the platform's side, so {ASK_SUPPORT}"
)


@dataclass(frozen=True, slots=True)
class ProofRecord:
    """A DNS record to create, or the URL and content of a proof file.

    Attributes:
        proof: The method by which the record proves ownership, or None if it only routes traffic.
        host: The name relative to its zone, or "@" for the apex.
        name: The fully qualified name.
        text: A description of what the record does.
        routes: Whether the record sends visitors to the gateways.
        for_certificate: Whether the domain gets no certificate without the record.
        required: False if the record is an alternative to a required one.
    """

    proof: DomainProof | None
    type: str
    host: str
    name: str
    value: str
    text: str
    routes: bool = False
    for_certificate: bool = False
    required: bool = False


def expected_records(
    domain: str,
    app_id: str,
    token: str,
    base: str,
    zone: str,
    shared_token: str = "",
    *,
    can_delegate: bool = False,
) -> tuple[ProofRecord, ...]:
    """Return the records that can prove a domain, best first. Any one of them is enough for that.

    `can_delegate` is whether the gateways can answer the DNS challenges that are delegated to them.
    """
    name = proof_domain(domain)
    txt = ProofRecord(
        DomainProof.TXT,
        "TXT",
        *_host_and_name(proofs.txt_name(domain), zone),
        proofs.txt_value(token),
        "proves ownership without changing where traffic goes",
    )
    delegation = ProofRecord(
        DomainProof.DELEGATION,
        "CNAME",
        *_host_and_name(proofs.delegation_name(domain), zone),
        proofs.delegation_target(token, base),
        "proves ownership, and delegates DNS-01 validation if the platform supports it",
    )
    cname = ProofRecord(
        DomainProof.CNAME,
        "CNAME",
        *_host_and_name(name, zone),
        proofs.cname_target(token, base),
        "proves ownership and routes traffic to the gateways",
        routes=True,
    )
    shared = replace(cname, proof=DomainProof.SHARED, value=proofs.cname_target(shared_token, base))
    file = ProofRecord(
        proof=DomainProof.FILE,
        type="file",
        host="",
        name=f"http://{name}{proofs.PROOF_PATH_PREFIX}{token}",
        value=proofs.file_content(token, app_id),
        text="proves ownership if you cannot change DNS",
    )
    # A CNAME cannot coexist with the other records at a zone apex (RFC 1034 3.6.2).
    candidates: Sequence[ProofRecord]
    candidates = (txt, delegation, file) if name == zone else (shared, cname, txt, delegation, file)
    if can_delegate and is_wildcard(domain):
        # A CA validates a wildcard only through DNS.
        text = "proves ownership, and lets the gateways get the wildcard's certificate"
        candidates = (replace(delegation, text=text, for_certificate=True), txt)
    possible = proofs.possible_proofs(domain, shared=bool(shared_token))
    return tuple(record for record in candidates if record.proof in possible)


def with_routing(
    ownership: Sequence[ProofRecord],
    *,
    domain: str,
    zone: str,
    target: str,
    addresses: Sequence[str],
    proof: DomainProof | None,
) -> list[ProofRecord]:
    """Return all records of a domain: first the required ones, and then their alternatives.

    Args:
        ownership: The result of `expected_records`.
        addresses: The addresses of `target`, if they are known.
        proof: The method that has verified the domain. Its record must stay in place.
    """
    if not ownership:
        return []
    host, name = _host_and_name(domain, zone)

    def routing_record(kind: str, value: str, note: str = "") -> ProofRecord:
        text = f"routes traffic to the gateways{note}"
        return ProofRecord(None, kind, host, name, value, text, routes=True)

    chosen = next((record for record in ownership if record.proof is proof), ownership[0])
    candidates = list(ownership)
    if domain == zone:
        alias = routing_record("ALIAS", target, " without A and AAAA records; also called ANAME")
        candidates.insert(0, alias)
        routing = [routing_record("AAAA" if ":" in ip else "A", ip) for ip in addresses] or [alias]
    elif chosen.routes:
        routing = []
    else:
        routing = [ownership[0] if ownership[0].routes else routing_record("CNAME", target)]
    validation = [record for record in ownership if record.for_certificate and record != chosen]
    required = [chosen, *validation, *routing]
    alternatives = [record for record in candidates if record not in required]
    return [replace(record, required=True) for record in required] + alternatives


def hint(
    finding: ProofFinding,
    proof: DomainProof,
    records: Sequence[ProofRecord],
    *,
    is_new: bool = False,
) -> tuple[str, str]:
    """Return why a check failed and how to fix it. Both are "" if the domain is proven.

    `is_new` means that the gateways do not serve the domain yet, so another server may.
    """
    if finding.reason is None or not records:
        return "", ""
    expected_record = next((record for record in records if record.proof is proof), records[0])
    seen = finding.seen
    instruction = _instruction(expected_record)
    match finding.reason:
        case ProofFailure.NOT_FOUND:
            return "no record was found yet", _instruction(records[0])
        case ProofFailure.OTHER_VALUE:
            is_mistyped_target = ".verify." in seen
            if is_new and expected_record.routes and not is_mistyped_target:
                instruction = _unless_visited(instruction, records)
            return f"{expected_record.name} has the wrong value {seen}", instruction
        case ProofFailure.ALTERED:
            return f"the value was altered to {seen}", f"{instruction}, without quotes"
        case ProofFailure.WRONG_NAME:
            return f"the record has the wrong name {seen}", f"delete it, and {instruction}"
        case ProofFailure.SHARED_TARGET:
            return f"{seen} is not this domain's verification target", instruction
        case ProofFailure.NO_CNAME:
            if not records[0].routes:
                return "no record was found yet", _txt_instruction(records)
            why = "the name has address records but no CNAME"
            step = f"delete them and {_instruction(records[0])}"
            if is_new:
                return why, _unless_visited(step, records)
            return why, f"{step} To keep a CDN instead, {_txt_instruction(records)}"
        case ProofFailure.LOOP:
            return f"the CNAME chain of {expected_record.name} loops or is too long", instruction
        case ProofFailure.NOT_PROPAGATED:
            return (
                f"the record is missing on some name servers ({seen})",
                "wait, or contact your DNS provider",
            )
        case ProofFailure.STALE_CACHE:
            return (
                "all name servers have the record, but resolvers still cache the old answer",
                "wait for its TTL to expire",
            )
        case ProofFailure.GATEWAY_RESOLVER:
            if finding == proofs.PORT_BLOCKED:
                why = "the gateway cannot reach the domain's name servers on outbound port 53"
                return f"{why}, although they answer its resolver", PLATFORM_FAULT
            return "the gateway's own DNS resolver does not answer", PLATFORM_FAULT
        case ProofFailure.NO_ANSWER if finding == proofs.CHECK_CRASHED:
            return "the check failed because of an internal error in the gateway", PLATFORM_FAULT
        case ProofFailure.NO_ANSWER if seen == NO_PUBLIC_ADDRESS:
            return (
                "the domain's name servers have no public address",
                "check the names of the domain's name servers, and their A and AAAA records",
            )
        case ProofFailure.NO_ANSWER:
            return (
                f"the domain's name servers do not answer ({seen or 'timeout'})",
                "check that the domain is registered, and that its name servers have its zone and "
                "are reachable from the internet",
            )
        case ProofFailure.DNSSEC_BOGUS:
            return (
                "the domain's DNSSEC signatures are invalid",
                "sign the zone again, or remove its DS record",
            )
        case ProofFailure.HTTP_ANSWER:
            return (
                f"{expected_record.name} returned {seen}",
                "make it return 200 with the expected file content",
            )
        case ProofFailure.HTTP_UNREACHABLE:
            return (
                f"no web server answers for {expected_record.name} ({seen})",
                f"if it is running, the gateways cannot reach it, so {_txt_instruction(records)}",
            )
        case ProofFailure.ADDRESS_REFUSED:
            return (
                f"the domain resolves to {seen}, which is not a public address",
                _txt_instruction(records),
            )


def routing_step(domain: str, zone: str, target: str) -> str:
    """Return how a domain's owner, who knows nothing of gateways, sends visitors to `target`."""
    if domain == zone:
        return (
            f"Replace all A and AAAA records of @ with those of {target}, or with an ALIAS to it."
        )
    host, _ = _host_and_name(domain, zone)
    return f"Delete any A and AAAA records of {host}, and set CNAME {host} to {target}."


def certificate_step(records: Sequence[ProofRecord]) -> str:
    """Return what the owner does about a wildcard whose DNS challenge cannot be answered."""
    needed = next((record for record in records if record.for_certificate), None)
    if needed is None:
        return "provide your own wildcard certificate, or ask support to enable automatic ones"
    return _instruction(needed)


def _unless_visited(step: str, records: Sequence[ProofRecord]) -> str:
    """Put the proof that leaves a name's traffic alone before a step that would move it."""
    if not any(record.proof is DomainProof.TXT for record in records):
        return step
    return (
        f"if the name has visitors or a CDN, keep its records and {_txt_instruction(records)}, "
        f"so that it can switch without downtime. Otherwise, {step}"
    )


def _txt_instruction(records: Sequence[ProofRecord]) -> str:
    return _instruction(
        next((record for record in records if record.proof is DomainProof.TXT), records[0])
    )


def _instruction(record: ProofRecord) -> str:
    """Return the instruction for a record. A trailing dot keeps a CNAME target absolute."""
    return f"set {record.type} {record.host} to {record.value}{'.' * (record.type == 'CNAME')}"


def _host_and_name(name: str, zone: str) -> tuple[str, str]:
    """Return a name both relative to its zone and fully qualified."""
    if name == zone:
        return "@", name
    return name.removesuffix(f".{zone}"), name
