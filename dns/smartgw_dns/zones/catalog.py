"""An immutable collection of a server's zones, and the logic for answering queries from it.

The zone with the longest matching origin answers (RFC 1034 4.3.2), except that the parent zone
answers for the DS of a delegation (RFC 4035 3.1.4.1).
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset

from smartgw_dns.zones.zone import (
    CNAME,
    DNAME,
    GATEWAYS,
    MAX_NAME_BYTES,
    NS,
    BytesMap,
    Entry,
    Match,
    MatchKind,
    RRset,
    Zone,
    label_offsets,
    name_of,
    parent,
    rdata_of,
    wire_of,
    within,
)

NOERROR, NXDOMAIN = int(dns.rcode.NOERROR), int(dns.rcode.NXDOMAIN)
SERVFAIL = int(dns.rcode.SERVFAIL)
REFUSED, YXDOMAIN = int(dns.rcode.REFUSED), int(dns.rcode.YXDOMAIN)
ANY, DS = int(dns.rdatatype.ANY), int(dns.rdatatype.DS)
A, AAAA = int(dns.rdatatype.A), int(dns.rdatatype.AAAA)
SIG = int(dns.rdatatype.SIG)
# Meta types for messages and transfers (RFC 6895 3.1), which never occur as zone data.
META_TYPES = frozenset({0, int(dns.rdatatype.OPT), *range(249, 255)})
# Maximum CNAME or DNAME restarts, after which resolvers continue from the last alias. BIND has the
# same limit (max-query-restarts). A longer chain could have more compression pointers than clients
# follow.
MAX_ALIAS_STEPS = 11
# Maximum records after a CNAME synthesized from a DNAME. These answers are encoded per name, at 100
# us per record. Above the limit, the client queries the target, whose answer is cached.
MAX_RECORDS_AFTER_DNAME = 16
# Maximum records per answer whose targets are looked up for additional addresses.
MAX_ADDITIONAL_TARGETS = 300
# The rdata offset of the target name whose addresses a client needs next: RFC 1035 3.3.9 and
# 3.3.11, RFC 2782, RFC 9460 4.1.
TARGET_OFFSETS = {
    NS: 0,
    int(dns.rdatatype.MX): 2,
    int(dns.rdatatype.SRV): 6,
    int(dns.rdatatype.SVCB): 2,
    int(dns.rdatatype.HTTPS): 2,
}


class OwnedRRset(NamedTuple):
    """An rrset in a message, with its owner in wire format."""

    owner: bytes
    rrset: RRset

    def to_dnspython(self) -> list[dns.rrset.RRset]:
        """Convert to dnspython RRsets, with a separate RRset for each SIG record."""
        name, ttl = name_of(self.owner), self.rrset.ttl
        rdatas = [rdata_of(self.rrset.rdtype, wire) for wire in self.rrset.rdatas]
        sets = [[rdata] for rdata in rdatas] if self.rrset.rdtype == SIG else [rdatas]
        return [dns.rrset.from_rdata_list(name, ttl, group) for group in sets]


class LookupStep(NamedTuple):
    """One step of a lookup: the zone and the entry that matched a name.

    Attributes:
        name: the queried name or a CNAME target, in wire format.
    """

    name: bytes
    zone: Zone
    place: Match


class Answer(NamedTuple):
    """The answer to a question.

    Attributes:
        rcode: response code.
        authoritative: the AA bit.
        answer, authority, additional: the sections as ordered rrsets.
        glue: the number of rrsets at the start of `additional` that are required. If they do not
            fit, the TC bit is set (RFC 9471 3.1). The others are optional.
        steps: the steps to the answer, for caches; empty if no zone has the name.
    """

    rcode: int
    authoritative: bool
    answer: tuple[OwnedRRset, ...] = ()
    authority: tuple[OwnedRRset, ...] = ()
    additional: tuple[OwnedRRset, ...] = ()
    glue: int = 0
    steps: tuple[LookupStep, ...] = ()


OFF_ZONE = Answer(REFUSED, authoritative=False)
UNKNOWN = Answer(SERVFAIL, authoritative=False)


class _AnswerBuilder:
    """An answer under construction."""

    __slots__ = (
        "added",
        "additional",
        "answer",
        "authority",
        "glue",
        "rcode",
        "referral",
        "steps",
        "synthesized_end",
    )

    def __init__(self) -> None:
        self.rcode = NOERROR
        self.synthesized_end = 0
        self.glue = 0
        self.referral = False
        self.answer: list[OwnedRRset] = []
        self.authority: list[OwnedRRset] = []
        self.additional: list[OwnedRRset] = []
        # Ids of the RRsets added so far, because an MX can have thousands of targets.
        self.added: set[int] = set()
        self.steps: list[LookupStep] = []

    def done(self) -> Answer:
        if self.synthesized_end and self._records() > MAX_RECORDS_AFTER_DNAME:
            aliases = tuple(self.answer[: self.synthesized_end])
            return Answer(NOERROR, authoritative=True, answer=aliases, steps=tuple(self.steps))
        # AA refers to the first owner in the answer, even if a CNAME leaves the zone (RFC 1035
        # 4.1.1).
        return Answer(
            self.rcode,
            authoritative=bool(self.answer) or not self.referral,
            answer=tuple(self.answer),
            authority=tuple(self.authority),
            additional=tuple(self.additional),
            glue=self.glue,
            steps=tuple(self.steps),
        )

    def _records(self) -> int:
        """Count the records after the last CNAME that was synthesized from a DNAME."""
        trailing = (*self.answer[self.synthesized_end :], *self.authority, *self.additional)
        return sum(len(owned.rrset.rdatas) for owned in trailing)


def _step(
    builder: _AnswerBuilder, zone: Zone, place: Match, name: bytes, qtype: int
) -> bytes | None:
    """Add the records of one zone for one name. Return the next name of an alias chain, or None."""
    fit, entry = place.fit, place.entry
    if fit is MatchKind.CUT and not (qtype == DS and len(place.key) == len(name)):
        _add_referral(builder, zone, place)
        return None
    if fit is MatchKind.DNAME:
        target = _redirect(builder, entry, name)
        # The synthesized CNAME is itself the answer to a CNAME query.
        return None if qtype in (CNAME, ANY) else target
    if fit is MatchKind.MISSING:
        builder.rcode = NXDOMAIN
        builder.authority.append(OwnedRRset(zone.apex.owner, zone.negative))
        return None
    found = _smallest(entry) if qtype == ANY else entry.get(qtype)
    if found is None:
        cname = entry.get(CNAME)
        if cname is not None:
            builder.answer.append(OwnedRRset(name, cname))
            return cname.rdatas[0]
        if qtype in (A, AAAA) and _knows_no_gateway(entry):
            # A resolver would cache an empty answer, but after an error it asks another server.
            builder.rcode = SERVFAIL
            return None
        builder.authority.append(OwnedRRset(zone.apex.owner, zone.negative))
        return None
    if (
        qtype != DNAME
        or fit is MatchKind.WILDCARD
        or all(owned.rrset is not found for owned in builder.answer)
    ):
        # Avoid repeating the DNAME that started the chain, unless a wildcard renames it.
        builder.answer.append(OwnedRRset(name, found))
    _add_addresses(builder, zone, found)
    servers = zone.apex.get(NS)
    if servers is not None and found is not servers and qtype != DS:
        builder.authority.append(OwnedRRset(zone.apex.owner, servers))
        _add_addresses(builder, zone, servers)
    return None


def _knows_no_gateway(entry: Entry) -> bool:
    return entry.get(GATEWAYS) is not None and entry.get(A) is None and entry.get(AAAA) is None


def _add_referral(builder: _AnswerBuilder, zone: Zone, place: Match) -> None:
    servers = place.entry.get(NS)
    assert servers is not None, "a cut has NS records"
    builder.referral = True
    builder.authority.append(OwnedRRset(place.entry.owner, servers))
    _add_addresses(builder, zone, servers)
    builder.additional.sort(key=lambda owned: not within(owned.owner.lower(), place.key))
    builder.glue = sum(within(owned.owner.lower(), place.key) for owned in builder.additional)


def _redirect(builder: _AnswerBuilder, entry: Entry, name: bytes) -> bytes | None:
    """Rewrite a name by substituting a DNAME's target for its owner (RFC 6672 2.2, 3.1)."""
    dname = entry.get(DNAME)
    assert dname is not None, "a redirection has a DNAME record"
    if all(owned.rrset is not dname for owned in builder.answer):
        builder.answer.append(OwnedRRset(entry.owner, dname))
    target = name[: -len(entry.owner)] + dname.rdatas[0]
    if len(target) > MAX_NAME_BYTES:
        builder.rcode = YXDOMAIN
        return None
    builder.answer.append(OwnedRRset(name, RRset(CNAME, dname.ttl, (target,))))
    builder.synthesized_end = len(builder.answer)
    return target


def _smallest(entry: Entry) -> RRset | None:
    """Return the rrset for an ANY answer (RFC 8482 4.1): the smallest, to limit amplification."""
    return min(entry.rrsets, key=lambda r: sum(map(len, r.rdatas)), default=None)


def _add_addresses(builder: _AnswerBuilder, zone: Zone, rrset: RRset) -> None:
    """Add the addresses of NS, MX, SRV and SVCB targets, including glue.

    Addresses below a DNAME do not exist (RFC 6672 2.4).
    """
    at = TARGET_OFFSETS.get(rrset.rdtype)
    if at is None or (builder.synthesized_end and len(rrset.rdatas) > MAX_RECORDS_AFTER_DNAME):
        return
    for rdata in rrset.rdatas[:MAX_ADDITIONAL_TARGETS]:
        key = target_of(rdata, at).lower()
        entry = zone.entries.get(key)
        if entry is None or zone.match(key).fit is MatchKind.DNAME:
            continue
        for rdtype in (A, AAAA):
            addresses = entry.get(rdtype)
            if addresses is None or any(o.rrset is addresses for o in builder.answer):
                continue
            if id(addresses) not in builder.added:
                builder.added.add(id(addresses))
                builder.additional.append(OwnedRRset(entry.owner, addresses))


def target_of(rdata: bytes, at: int) -> bytes:
    """Return the name at an offset in rdata."""
    end = at
    while length := rdata[end]:
        end += length + 1
    return rdata[at : end + 1]


@dataclass(frozen=True, slots=True, eq=False)
class ZoneCatalog:
    """An immutable set of zones, indexed by origin. Catalogs are compared by identity.

    Attributes:
        zones: the zones by lowercase origin.
        deepest: the largest number of labels in an origin.
    """

    zones: BytesMap[Zone] = field(default_factory=BytesMap)
    deepest: int = 0

    @classmethod
    def of(cls, zones: Iterable[Zone]) -> ZoneCatalog:
        """Return the catalog of these zones."""
        return cls().changed(zones)

    def changed(self, zones: Iterable[Zone] = (), removed: Iterable[bytes] = ()) -> ZoneCatalog:
        """Return a catalog with `zones` added or replaced and the `removed` origins deleted."""
        changes: dict[bytes, Zone | None] = dict.fromkeys(removed)
        changes.update((zone.origin, zone) for zone in zones)
        deepest = max((len(label_offsets(origin)) for origin in changes), default=0)
        return ZoneCatalog(self.zones.changed(changes), max(self.deepest, deepest))

    def __iter__(self) -> Iterator[Zone]:
        return (zone for _, zone in self.zones.items())

    def find(self, key: bytes, rdtype: int) -> Zone | None:
        """Return the zone that answers for a name and type, or None if the query is refused."""
        labels = label_offsets(key)
        get = self.zones.get
        for at in (*labels[max(0, len(labels) - self.deepest) :], len(key) - 1):
            zone = get(key[at:])
            if zone is not None:
                break
        else:
            return None
        if rdtype == DS and len(zone.origin) == len(key) and labels:
            return self.find(parent(key), 0) or zone
        return zone

    def lookup(self, qname: dns.name.Name, rdtype: int) -> Answer:
        """Answer a query of class IN. Owner names in the answer preserve the case of `qname`.

        Args:
            qname: an absolute name.
            rdtype: the type code. Types in `META_TYPES` are refused.
        """
        return self.lookup_wire(wire_of(qname), rdtype)

    def lookup_wire(self, qname: bytes, rdtype: int) -> Answer:
        """Answer as `lookup` does, for a name in wire format."""
        name, key = qname, qname.lower()
        zone = self.find(key, rdtype)
        if zone is None or rdtype in META_TYPES:
            return OFF_ZONE
        if not zone.known:
            return UNKNOWN
        builder = _AnswerBuilder()
        while zone is not None and zone.known:
            place = zone.match(key)
            builder.steps.append(LookupStep(name, zone, place))
            target = _step(builder, zone, place, name, rdtype)
            if target is None:
                break
            name, key = target, target.lower()
            if len(builder.steps) > MAX_ALIAS_STEPS or any(
                key == s.name.lower() for s in builder.steps
            ):
                break
            zone = self.find(key, rdtype)
        return builder.done()
