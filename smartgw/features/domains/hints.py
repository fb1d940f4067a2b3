"""The DNS records that prove a domain, and remedies for wrong ones (7.7)."""

from collections.abc import Sequence
from dataclasses import dataclass

from smartgw.features.domains import proofs
from smartgw.features.domains.names import proven_at
from smartgw.features.domains.proofs import DomainProof, ProofFault, ProofFinding


@dataclass(frozen=True, slots=True)
class Expected:
    """A DNS record in the form that DNS providers ask for. For a file, its URL and content.

    Attributes:
        host: the name within its zone, "@" for the zone itself.
        name: the whole name.
        text: its purpose besides the proof.
    """

    proof: DomainProof
    type: str
    host: str
    name: str
    value: str
    text: str


def expected(domain: str, app_id: str, token: str, base: str, zone: str) -> tuple[Expected, ...]:
    """Return the records that can prove a domain, the simplest first. One is enough."""
    name = proven_at(domain)
    txt = Expected(
        DomainProof.TXT,
        "TXT",
        *_places(proofs.txt_name(domain), zone),
        proofs.txt_value(token),
        "proves the domain, wherever its traffic goes",
    )
    delegation = Expected(
        DomainProof.DELEGATION,
        "CNAME",
        *_places(proofs.delegation_name(domain), zone),
        proofs.delegation_target(token, base),
        "proves the domain, and will get its certificates",
    )
    cname = Expected(
        DomainProof.CNAME,
        "CNAME",
        *_places(name, zone),
        proofs.cname_target(token, base),
        "proves the domain and brings its traffic here",
    )
    file = Expected(
        proof=DomainProof.FILE,
        type="file",
        host="",
        name=f"http://{name}{proofs.FILE_FOLDER}{token}",
        value=proofs.file_content(token, app_id),
        text="proves the domain where you cannot change its DNS",
    )
    # The apex of a zone can have no CNAME beside its other records (RFC 1034 3.6.2).
    found = (txt, delegation, file) if name == zone else (cname, txt, delegation, file)
    possible = proofs.possible_proofs(domain)
    return tuple(record for record in found if record.proof in possible)


def hint(finding: ProofFinding, proof: DomainProof, records: Sequence[Expected]) -> str:
    """Return the remedy for the result of a check, or "" for a proven domain."""
    if finding.reason is None or not records:
        return ""
    wanted = next((record for record in records if record.proof is proof), records[0])
    seen = finding.seen
    set_it = _set(wanted)
    match finding.reason:
        case ProofFault.NOTHING_THERE:
            return f"no record is there yet: {_set(records[0])}"
        case ProofFault.OTHER_VALUE:
            return f"{wanted.name} has another value, {seen}: {set_it}"
        case ProofFault.ALTERED:
            return f"the value was changed on its way, it is {seen}: {set_it}, without quotes"
        case ProofFault.WRONG_NAME:
            return f"the record stands at {seen}, the wrong name: delete it there, and {set_it}"
        case ProofFault.SHARED_TARGET:
            return f"{seen} is a name that all apps share and proves nothing: {set_it}"
        case ProofFault.NO_CNAME:
            return (
                "the name has addresses and no CNAME, as a CDN or a flattened CNAME makes them: "
                + _dns(records)
            )
        case ProofFault.LOOP:
            return f"the aliases of {wanted.name} do not end: {set_it}"
        case ProofFault.NOT_EVERYWHERE:
            return (
                f"not all name servers have the record, {seen} has not: wait, or ask the provider"
            )
        case ProofFault.REMEMBERED:
            return "all name servers have it, resolvers still the old answer: wait for its TTL"
        case ProofFault.NO_ANSWER:
            return "the domain's name servers do not answer: is it registered, are they running?"
        case ProofFault.DNSSEC_BOGUS:
            return "the domain's DNSSEC signatures are wrong: sign the zone anew, or remove its DS"
        case ProofFault.HTTP_ANSWER:
            return f"{wanted.name} answers {seen}: it must be 200 with the one line of the file"
        case ProofFault.HTTP_UNREACHABLE:
            return f"no web server answers for {wanted.name} ({seen}): start it, or {_dns(records)}"
        case ProofFault.ADDRESS_REFUSED:
            return f"the domain leads to {seen}, which is not a public address: {_dns(records)}"


def _dns(records: Sequence[Expected]) -> str:
    return _set(next((one for one in records if one.proof is DomainProof.TXT), records[0]))


def _set(record: Expected) -> str:
    """Return what to do with a record. Without its last dot a name may end up within the zone."""
    return f"set {record.type} {record.host} to {record.value}{'.' * (record.type == 'CNAME')}"


def _places(name: str, zone: str) -> tuple[str, str]:
    """Return a name relative to its zone, and the whole name."""
    if name == zone:
        return "@", name
    return name.removesuffix(f".{zone}"), name
