"""Encodes an answer once for all names that share it."""

from collections.abc import Iterable
from dataclasses import dataclass

import dns.exception
import dns.flags
import dns.message
import dns.rdataclass
import dns.rdatatype
import dns.rrset

from smartgw_dns.query import HEADER, TYPE_AND_CLASS
from smartgw_dns.zones.catalog import ANY, Answer, OwnedRRset, ZoneCatalog
from smartgw_dns.zones.zone import (
    ASTERISK,
    CNAME,
    DNAME,
    Match,
    MatchKind,
    Zone,
    label_offsets,
    name_of,
)

MAX_MESSAGE_BYTES = 65_535
# Above these limits dnspython takes as long as 45 requests, because it looks up every name suffix
# in a dictionary and creates an object per record.
_MAX_LABELS, _MAX_RECORDS = 12, 50
_MAX_POINTER_OFFSET = 0x3FFF
_AA, _TC = int(dns.flags.AA), int(dns.flags.TC)
_EMPTY_SECTIONS = (0, 0, 0), b""


@dataclass(frozen=True, slots=True)
class EncodedAnswer:
    """The part of a response after its question.

    Attributes:
        flags: AA and the response code.
        counts, body: the answer, authority and additional sections, without OPT.
        short_counts, short_body: the same without optional records.
        account: groups similar answers for rate limiting.
        zone: None if the answer is valid for only one name. Otherwise it is valid for all names of
            the same length that match the same entry. Those names differ in their first label, and
            have neither an entry nor a zone of their own.
    """

    flags: int
    counts: tuple[int, int, int]
    body: bytes
    short_counts: tuple[int, int, int]
    short_body: bytes
    account: object
    zone: Zone | None = None


def encode_for_name(
    catalog: ZoneCatalog, zone: Zone, place: Match, qname: bytes, qtype: int
) -> tuple[EncodedAnswer, bool]:
    """Encode an answer, making it reusable for names of the same length and match if possible.

    Also return whether the answer may be cached for those names.
    """
    account = account_of(place, qtype)
    placeholder = _placeholder_name(qname, place)
    if placeholder is not None:
        answer = catalog.lookup_wire(placeholder, qtype)
        if _serves_all(answer, place) and not _contains_placeholder(answer, placeholder, place):
            return write(answer, placeholder, account, zone), True
    answer = catalog.lookup_wire(qname, qtype)
    encoded = write(answer, qname, account)
    return encoded, len(place.key) == len(qname) and place.fit in (MatchKind.EXACT, MatchKind.CUT)


def account_of(place: Match, qtype: int) -> object:
    """Return an answer's rate limiting group, which consists of its entry and type.

    All nonexistent types count as type 0. Otherwise an attacker could multiply the rate by querying
    each of the 65,000 types.
    """
    entry = place.entry
    if place.fit is MatchKind.DNAME:
        served_type = DNAME
    elif place.fit in (MatchKind.MISSING, MatchKind.CUT):
        served_type = 0
    elif qtype == ANY or entry.get(qtype) is not None:
        served_type = qtype
    else:
        served_type = CNAME if entry.get(CNAME) is not None else 0
    return place.key, served_type


def _placeholder_name(qname: bytes, place: Match) -> bytes | None:
    """Return a placeholder name of the same length that matches the same entry, or None.

    Its answer is valid for all such names unless the records contain the placeholder (see
    `_contains_placeholder`).
    """
    if place.fit in (MatchKind.EXACT, MatchKind.DNAME) or (
        place.fit is MatchKind.CUT and place.key == qname.lower()
    ):
        return None
    end = _shared_suffix(place)
    prefix, remaining = b"", len(qname) - len(end)
    while remaining:
        label = min(remaining - 1, 63)
        if remaining - 1 - label == 1:
            label -= 1  # the next label needs two octets
        prefix += bytes((label,)) + b"\xff" * label
        remaining -= label + 1
    return prefix + end


def _shared_suffix(place: Match) -> bytes:
    """Return the suffix shared by all names with the same answer."""
    return place.key[len(ASTERISK) :] if place.fit is MatchKind.WILDCARD else place.key


def _serves_all(answer: Answer, place: Match) -> bool:
    """Return whether an answer is valid for all names that match the same entry.

    This is false for an alias chain that loops back to the entry, because that chain ends at the
    original name.
    """
    first, *others = (step.place for step in answer.steps)
    return (first.key, first.fit) == (place.key, place.fit) and all(
        other.key != place.key for other in others
    )


def _contains_placeholder(answer: Answer, placeholder: bytes, place: Match) -> bool:
    """Return whether the records contain the name from `_placeholder_name`, or a part of it.

    A compression pointer there would be wrong for other names.
    """
    end = len(placeholder) - len(_shared_suffix(place))
    prefix = placeholder[max(at for at in label_offsets(placeholder) if at < end) :]
    rrsets = (*answer.answer, *answer.authority, *answer.additional)
    return any(
        (owned.owner != placeholder and owned.owner.lower().endswith(prefix))
        or any(
            len(rdata) >= len(prefix) and prefix in rdata.lower() for rdata in owned.rrset.rdatas
        )
        for owned in rrsets
    )


def write(answer: Answer, qname: bytes, account: object, zone: Zone | None = None) -> EncodedAnswer:
    """Encode the sections that follow the question, using name compression."""
    flags = answer.rcode | (_AA if answer.authoritative else 0)
    needed = answer.additional[: answer.glue]
    full = _sections(qname, answer.answer, answer.authority, answer.additional)
    short = full
    if full is None or len(needed) < len(answer.additional):
        short = _sections(qname, answer.answer, answer.authority, needed)
        full = full or short
    if full is None or short is None:
        return EncodedAnswer(flags | _TC, *_EMPTY_SECTIONS, *_EMPTY_SECTIONS, account, zone)
    return EncodedAnswer(flags, *full, *short, account, zone)


def _sections(
    qname: bytes, *sections: tuple[OwnedRRset, ...]
) -> tuple[tuple[int, int, int], bytes] | None:
    """Return the number of records in each section, and their wire format after a question.

    Return None if they do not fit into a message.
    """
    body: bytes | None
    if len(label_offsets(qname)) > _MAX_LABELS or any(
        len(owned.rrset.rdatas) > _MAX_RECORDS for section in sections for owned in section
    ):
        body = _encode_large(qname, (owned for section in sections for owned in section))
    else:
        body = _encode_with_dnspython(qname, sections)
    if body is None or HEADER + len(qname) + TYPE_AND_CLASS + len(body) > MAX_MESSAGE_BYTES:
        return None
    answers, authority, additional = (
        sum(len(owned.rrset.rdatas) for owned in section) for section in sections
    )
    return (answers, authority, additional), body


def _encode_with_dnspython(
    qname: bytes, sections: tuple[tuple[OwnedRRset, ...], ...]
) -> bytes | None:
    message = dns.message.QueryMessage(0)
    name, rdtype = name_of(qname), dns.rdatatype.A
    message.question.append(dns.rrset.RRset(name, dns.rdataclass.IN, rdtype))
    for rrsets, section in zip(message.sections[1:], sections, strict=True):
        rrsets.extend(rrset for owned in section for rrset in owned.to_dnspython())
    # Preserve zone order, or the cache would pin one random order for a long time.
    try:
        wire = message.to_wire(max_size=MAX_MESSAGE_BYTES, want_shuffle=False)
    except dns.exception.TooBig:
        return None
    return wire[HEADER + len(qname) + TYPE_AND_CLASS :]


def _encode_large(qname: bytes, rrsets: Iterable[OwnedRRset]) -> bytes:
    """Encode records, compressing only complete owner names (RFC 1035 4.1.4).

    This is enough for any RRset that a zone may contain.
    """
    begin, body = HEADER + len(qname) + TYPE_AND_CLASS, bytearray()
    offsets = {qname: HEADER}
    for owned in rrsets:
        records = owned.rrset.records(b"")
        offset = offsets.get(owned.owner)
        if offset is None:
            offset = begin + len(body)
            if offset <= _MAX_POINTER_OFFSET:
                offsets[owned.owner] = offset
            body += owned.owner + records.pop(0)
        owner = (
            (0xC000 | offset).to_bytes(2, "big") if offset <= _MAX_POINTER_OFFSET else owned.owner
        )
        body += b"".join([owner + record for record in records])
    return bytes(body)
