"""The DNS records that prove domain ownership, and advice for common mistakes (contract 7.7)."""

from collections.abc import Sequence
from dataclasses import dataclass

from smartgw.features.domains import proofs
from smartgw.features.domains.names import proven_at
from smartgw.features.domains.proofs import DomainProof, ProofFault, ProofFinding


@dataclass(frozen=True, slots=True)
class Expected:
    """A DNS record as DNS providers ask for it, or the URL and content of a proof file.

    Attributes:
        host: The name relative to its zone, or "@" for the apex.
        name: The fully qualified name.
        text: A description of what the record does.
    """

    proof: DomainProof
    type: str
    host: str
    name: str
    value: str
    text: str


def expected(domain: str, app_id: str, token: str, base: str, zone: str) -> tuple[Expected, ...]:
    """Return the records that can prove a domain, simplest first. Any one of them is enough."""
    name = proven_at(domain)
    txt = Expected(
        DomainProof.TXT,
        "TXT",
        *_places(proofs.txt_name(domain), zone),
        proofs.txt_value(token),
        "proves ownership without changing where traffic goes",
    )
    delegation = Expected(
        DomainProof.DELEGATION,
        "CNAME",
        *_places(proofs.delegation_name(domain), zone),
        proofs.delegation_target(token, base),
        "proves ownership and lets the gateways obtain certificates",
    )
    cname = Expected(
        DomainProof.CNAME,
        "CNAME",
        *_places(name, zone),
        proofs.cname_target(token, base),
        "proves ownership and routes traffic to the gateways",
    )
    file = Expected(
        proof=DomainProof.FILE,
        type="file",
        host="",
        name=f"http://{name}{proofs.FILE_FOLDER}{token}",
        value=proofs.file_content(token, app_id),
        text="proves ownership if you cannot change DNS",
    )
    # A CNAME cannot coexist with the other records at a zone apex (RFC 1034 3.6.2).
    found = (txt, delegation, file) if name == zone else (cname, txt, delegation, file)
    possible = proofs.possible_proofs(domain)
    return tuple(record for record in found if record.proof in possible)


def hint(finding: ProofFinding, proof: DomainProof, records: Sequence[Expected]) -> str:
    """Return advice for a failed check, or "" if the domain is proven."""
    if finding.reason is None or not records:
        return ""
    wanted = next((record for record in records if record.proof is proof), records[0])
    seen = finding.seen
    set_it = _set(wanted)
    match finding.reason:
        case ProofFault.NOTHING_THERE:
            return f"no record was found yet: {_set(records[0])}"
        case ProofFault.OTHER_VALUE:
            return f"{wanted.name} has the wrong value {seen}: {set_it}"
        case ProofFault.ALTERED:
            return f"the value was altered to {seen}: {set_it}, without quotes"
        case ProofFault.WRONG_NAME:
            return f"the record has the wrong name {seen}: delete it, and {set_it}"
        case ProofFault.SHARED_TARGET:
            return f"{seen} is shared by all apps and does not prove ownership: {set_it}"
        case ProofFault.NO_CNAME:
            return (
                "the name has address records but no CNAME, which is typical of a CDN or "
                "CNAME flattening: "
            ) + _dns(records)
        case ProofFault.LOOP:
            return f"the CNAME chain of {wanted.name} loops or is too long: {set_it}"
        case ProofFault.NOT_EVERYWHERE:
            return (
                f"the record is missing on some name servers ({seen}): wait, or contact your DNS "
                "provider"
            )
        case ProofFault.REMEMBERED:
            return (
                "all name servers have the record, but resolvers still cache the old answer: "
                "wait for its TTL to expire"
            )
        case ProofFault.NO_ANSWER:
            return (
                "the domain's name servers do not answer: check that the domain is registered "
                "and that they are running"
            )
        case ProofFault.DNSSEC_BOGUS:
            return (
                "the domain's DNSSEC signatures are invalid: sign the zone again, or remove its "
                "DS record"
            )
        case ProofFault.HTTP_ANSWER:
            return (
                f"{wanted.name} returned {seen}: make it return 200 with the expected file content"
            )
        case ProofFault.HTTP_UNREACHABLE:
            return f"no web server answers for {wanted.name} ({seen}): start it, or {_dns(records)}"
        case ProofFault.ADDRESS_REFUSED:
            return f"the domain resolves to {seen}, which is not a public address: {_dns(records)}"


def _dns(records: Sequence[Expected]) -> str:
    return _set(next((one for one in records if one.proof is DomainProof.TXT), records[0]))


def _set(record: Expected) -> str:
    """Return the instruction for a record. A trailing dot keeps a CNAME target absolute."""
    return f"set {record.type} {record.host} to {record.value}{'.' * (record.type == 'CNAME')}"


def _places(name: str, zone: str) -> tuple[str, str]:
    """Return a name both relative to its zone and fully qualified."""
    if name == zone:
        return "@", name
    return name.removesuffix(f".{zone}"), name
