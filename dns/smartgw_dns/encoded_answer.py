"""Encodes an answer once for all names that share it."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

import dns.exception
import dns.flags
import dns.message
import dns.rdataclass
import dns.rdatatype
import dns.rrset

from smartgw_dns.dnssec.proofs import prove
from smartgw_dns.dnssec.signed_zone import SignedZone
from smartgw_dns.query import HEADER, TYPE_AND_CLASS
from smartgw_dns.zones.catalog import ANY, Answer, Catalog, Owned
from smartgw_dns.zones.zone import (
    ASTERISK,
    CNAME,
    DNAME,
    NSEC,
    RRSIG,
    Fit,
    Match,
    Zone,
    name_of,
    starts,
)

MOST_BYTES = 65_535
# Above these limits dnspython takes as long as 45 requests, because it looks up every name suffix
# in a dictionary and creates an object per record. Signed answers are just as slow.
_MOST_LABELS, _MOST_RECORDS = 12, 50
_LAST_TARGET = 0x3FFF
_AA, _TC = int(dns.flags.AA), int(dns.flags.TC)
_NOTHING = (0, 0, 0), b""


@dataclass(frozen=True, slots=True)
class OpenGap:
    """Marks an answer that still needs the proof that the queried name is not in `zone`.

    The proof is appended unless it starts with one of the NSEC records in `present`.
    """

    zone: SignedZone
    present: tuple[bytes, ...]

    @property
    def records(self) -> int:
        """The number of records in a proof."""
        return 1 + len(self.zone.signing.keys)


@dataclass(frozen=True, slots=True)
class EncodedAnswer:
    """The part of a response after its question.

    Attributes:
        flags: AA and the response code.
        counts, body: the answer, authority and additional sections, without OPT.
        short_counts, short_body: the same without optional records.
        account: groups similar answers for rate limiting.
        zone: None if the answer is for one name only. Otherwise it is also for all names of this
            length with the same `place`. These differ in their first label, and have no entry in
            the zone and no zone of their own.
        gap: None if the answer is complete.
    """

    flags: int
    counts: tuple[int, int, int]
    body: bytes
    short_counts: tuple[int, int, int]
    short_body: bytes
    account: object
    zone: Zone | None = None
    gap: OpenGap | None = None

    def closed(self, proof: bytes) -> "EncodedAnswer":
        """Return the records to send, given the proof for `gap`."""
        if self.gap is None or proof.startswith(self.gap.present):
            return self
        whole = (self.counts[0], self.counts[1] + self.gap.records, 0), self.body + proof
        return EncodedAnswer(self.flags, *whole, *whole, self.account)


def write_for(
    catalog: Catalog, zone: Zone, place: Match, qname: bytes, qtype: int, dnssec: bool = False
) -> tuple[EncodedAnswer, bool]:
    """Encode the answer for a name, if possible for all names with the same length and `place`.

    Also return whether the answer may be cached for these. With `dnssec` it has proofs, except
    for its `gap`.
    """
    account = account_of(place, qtype)
    alike = _alike(qname, place)
    if alike is not None:
        answer = catalog.lookup_wire(alike, qtype)
        if _serves_all(answer, place) and not _shows(answer, alike, place):
            if not (dnssec and isinstance(zone, SignedZone)) or place.fit is Fit.CUT:
                return write(prove(answer) if dnssec else answer, alike, account, zone), True
            if not answer.glue:
                return _write_open(answer, alike, account, zone), True
    answer = catalog.lookup_wire(qname, qtype)
    own = write(prove(answer) if dnssec else answer, qname, account)
    return own, len(place.key) == len(qname) and place.fit in (Fit.EXACT, Fit.CUT)


def _write_open(answer: Answer, alike: bytes, account: object, zone: SignedZone) -> EncodedAnswer:
    """Encode an answer for all gaps. It has no optional addresses, so that a proof can follow."""
    proven = prove(replace(answer, additional=()), first_gap=False)
    written = write(proven, alike, account, zone)
    present = (o.rrset.records(o.owner)[0] for o in proven.authority if o.rrset.rdtype == NSEC)
    return written if written.flags & _TC else replace(written, gap=OpenGap(zone, tuple(present)))


def account_of(place: Match, qtype: int) -> object:
    """Return the group of an answer for rate limiting: its entry and its type.

    The type is 0 if it does not exist. Otherwise 65,000 types of an alias would allow 65,000 times
    the rate.
    """
    entry = place.entry
    if place.fit is Fit.DNAME:
        serving = DNAME
    elif place.fit in (Fit.MISSING, Fit.CUT):
        serving = 0
    elif qtype == ANY or entry.get(qtype) is not None:
        serving = qtype
    else:
        serving = CNAME if entry.get(CNAME) is not None else 0
    return place.key, serving


def _alike(qname: bytes, place: Match) -> bytes | None:
    """Return a placeholder name of the same length that matches the same entry, or None.

    Its answer is valid for all such names unless the records contain the placeholder (see
    `_contains_placeholder`).
    """
    if place.fit in (Fit.EXACT, Fit.DNAME) or (place.fit is Fit.CUT and place.key == qname.lower()):
        return None
    end = _end(place)
    made, left = b"", len(qname) - len(end)
    while left:
        label = min(left - 1, 63)
        if left - 1 - label == 1:
            label -= 1  # the next label needs two octets
        made += bytes((label,)) + b"\xff" * label
        left -= label + 1
    return made + end


def _end(place: Match) -> bytes:
    """Return the suffix shared by all names with the same answer."""
    return place.key[len(ASTERISK) :] if place.fit is Fit.WILDCARD else place.key


def _serves_all(answer: Answer, place: Match) -> bool:
    """Return whether an answer is valid for all names that match the same entry.

    An alias chain that loops back to the entry is not, because it ends at the original name.
    """
    first, *others = (step.place for step in answer.steps)
    return (first.key, first.fit) == (place.key, place.fit) and all(
        other.key != place.key for other in others
    )


def _shows(answer: Answer, alike: bytes, place: Match) -> bool:
    """Return whether the records contain the name from `_alike`, or a part of it.

    A compression pointer there would be wrong for other names.
    """
    end = len(alike) - len(_end(place))
    made = alike[max(at for at in starts(alike) if at < end) :]
    shown = (*answer.answer, *answer.authority, *answer.additional)
    return any(
        (owned.owner != alike and owned.owner.lower().endswith(made))
        or any(len(rdata) >= len(made) and made in rdata.lower() for rdata in owned.rrset.rdatas)
        for owned in shown
    )


def write(answer: Answer, qname: bytes, account: object, zone: Zone | None = None) -> EncodedAnswer:
    """Encode an answer with compression, as it follows the question."""
    flags = answer.rcode | (_AA if answer.authoritative else 0)
    needed = answer.additional[: answer.glue]
    whole = _sections(qname, answer.answer, answer.authority, answer.additional)
    short = whole
    if whole is None or len(needed) < len(answer.additional):
        short = _sections(qname, answer.answer, answer.authority, needed)
        whole = whole or short
    if whole is None or short is None:
        return EncodedAnswer(flags | _TC, *_NOTHING, *_NOTHING, account, zone)
    return EncodedAnswer(flags, *whole, *short, account, zone)


def _sections(
    qname: bytes, *sections: tuple[Owned, ...]
) -> tuple[tuple[int, int, int], bytes] | None:
    """Return the number of records in each section, and their wire format after a question.

    Return None if they do not fit into a message.
    """
    body: bytes | None
    if len(starts(qname)) > _MOST_LABELS or any(
        len(owned.rrset.rdatas) > _MOST_RECORDS or owned.rrset.rdtype == RRSIG
        for section in sections
        for owned in section
    ):
        body = _long(qname, (owned for section in sections for owned in section))
    else:
        body = _usual(qname, sections)
    if body is None or HEADER + len(qname) + TYPE_AND_CLASS + len(body) > MOST_BYTES:
        return None
    answers, authority, additional = (
        sum(len(owned.rrset.rdatas) for owned in section) for section in sections
    )
    return (answers, authority, additional), body


def _usual(qname: bytes, sections: tuple[tuple[Owned, ...], ...]) -> bytes | None:
    message = dns.message.QueryMessage(0)
    name, rdtype = name_of(qname), dns.rdatatype.A
    message.question.append(dns.rrset.RRset(name, dns.rdataclass.IN, rdtype))
    for rrsets, section in zip(message.sections[1:], sections, strict=True):
        rrsets.extend(rrset for owned in section for rrset in owned.to_dnspython())
    # Preserve zone order, or the cache would pin one random order for a long time.
    try:
        wire = message.to_wire(max_size=MOST_BYTES, want_shuffle=False)
    except dns.exception.TooBig:
        return None
    return wire[HEADER + len(qname) + TYPE_AND_CLASS :]


def _long(qname: bytes, shown: Iterable[Owned]) -> bytes:
    """Encode records, compressing only complete owner names (RFC 1035 4.1.4).

    This is enough for any RRset that a zone may contain.
    """
    begin, body = HEADER + len(qname) + TYPE_AND_CLASS, bytearray()
    places = {qname: HEADER}
    for owned in shown:
        records = owned.rrset.records(b"")
        place = places.get(owned.owner)
        if place is None:
            place = begin + len(body)
            if place <= _LAST_TARGET:
                places[owned.owner] = place
            body += owned.owner + records.pop(0)
        owner = (0xC000 | place).to_bytes(2, "big") if place <= _LAST_TARGET else owned.owner
        body += b"".join([owner + record for record in records])
    return bytes(body)
