"""Applies changes to a zone, validating them and incrementing the serial.

The rules are in RFC 1034 3.6.2, RFC 2181 and RFC 6672 2.3, and serial arithmetic is in RFC 1982.
The cost depends on the size of the change, not of the zone.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from smartgw_dns.zones.zone import (
    CNAME,
    DNAME,
    GATEWAYS,
    LEADING,
    NS,
    SOA,
    Entry,
    RRset,
    Zone,
    parent,
    text_of,
    within,
)

# The types that may coexist with a CNAME: RFC 2181 10.1.
ALLOWED_WITH_CNAME = frozenset({CNAME, 24, 25, 30})  # SIG, KEY, NXT
# Types limited to one record per name: RFC 2181 10.1, RFC 6672 2.4, RFC 1035 5.2, RFC 2535 5.1.
SINGLETON_TYPES = frozenset({CNAME, DNAME, SOA, 30})
# Bytes left for one RRset in a 65,535-byte message after the header, question and OPT.
MAX_RRSET_BYTES = 64_000
# A name's types are searched linearly. BIND has the same limit (max-types-per-name).
MAX_TYPES_PER_NAME = 100
# One record can create up to 126 names, mostly empty, that take 300 bytes of memory each.
MAX_ZONE_NAMES = 2_000_000
_HALF_SERIAL_RANGE = 1 << 31


class ZoneRule(Enum):
    """The zone rule that a change violates. The API exposes the value."""

    OUT_OF_ZONE = "out_of_zone"
    CNAME_AND_OTHER_DATA = "cname_and_other_data"
    SEVERAL = "several_records"
    SOA_ELSEWHERE = "soa_not_at_apex"
    SOA_MISSING = "no_soa"
    NS_MISSING = "no_ns"
    DNAME_AND_NS = "dname_and_ns"
    TOO_LARGE = "rrset_too_large"
    TOO_MANY = "too_many_types"
    ZONE_TOO_LARGE = "zone_too_large"
    BAD_GATEWAYS = "bad_gateways_record"
    TOO_MANY_GATEWAYS = "too_many_gateways_records"
    WILDCARD_OWNER = "wildcard_owner"
    MANAGED_ADDRESSES = "managed_addresses"
    NO_PUBLIC_ADDRESSES = "no_public_addresses"

    @property
    def description(self) -> str:
        """The error description, worded to follow the name in a message."""
        return _DESCRIPTIONS[self]


_DESCRIPTIONS = {
    ZoneRule.OUT_OF_ZONE: "is not in the zone",
    ZoneRule.CNAME_AND_OTHER_DATA: (
        "has a CNAME, which cannot coexist with other records (RFC 1034 3.6.2)"
    ),
    ZoneRule.SEVERAL: "has several records of a type that allows only one",
    ZoneRule.SOA_ELSEWHERE: "is not the zone apex, so it cannot have an SOA record",
    ZoneRule.SOA_MISSING: "has no SOA record",
    ZoneRule.NS_MISSING: "has no NS record",
    ZoneRule.DNAME_AND_NS: (
        "has both NS and DNAME, which is only allowed at the apex (RFC 6672 2.3)"
    ),
    ZoneRule.TOO_LARGE: f"has an RRset that exceeds the response limit of {MAX_RRSET_BYTES} bytes",
    ZoneRule.TOO_MANY: f"has records of more than {MAX_TYPES_PER_NAME} types",
    ZoneRule.ZONE_TOO_LARGE: (
        "exceeds the maximum zone size; use fewer or shorter names and records"
    ),
    ZoneRule.BAD_GATEWAYS: (
        'must have a single GATEWAYS record, "all" or "owner", with a TTL of at most 60 seconds'
    ),
    ZoneRule.TOO_MANY_GATEWAYS: (
        "has more than 1,000 GATEWAYS records; use a wildcard, or CNAME records to one name"
    ),
    ZoneRule.WILDCARD_OWNER: (
        'is a wildcard, which has no owner cluster; use "GATEWAYS all" here, and "GATEWAYS owner" '
        "at an app's hostname"
    ),
    ZoneRule.MANAGED_ADDRESSES: (
        "has a GATEWAYS record, so its A and AAAA records are managed automatically; delete the "
        "GATEWAYS record to set them yourself"
    ),
    ZoneRule.NO_PUBLIC_ADDRESSES: (
        "cannot point to the gateways, because no gateway reports a public address; set "
        "dns.public_addresses on each gateway"
    ),
}


class EditRefused(ValueError):
    """A change violates a zone rule. Carries the rule and the name in wire format."""

    def __init__(self, rule: ZoneRule, owner: bytes) -> None:
        super().__init__(f"{text_of(owner)} {rule.description}")
        self.rule = rule
        self.owner = owner


@dataclass(frozen=True, slots=True)
class Change:
    """Replaces or deletes the rrset of a type at a name.

    Attributes:
        owner: the name in wire format with its case.
        rdtype: type code.
        rrset: the new rrset with at least one record; None deletes it.
    """

    owner: bytes
    rdtype: int
    rrset: RRset | None


def build(origin: bytes, changes: Iterable[Change]) -> Zone:
    """Return a new zone with these rrsets. Raises EditRefused.

    Args:
        origin: its apex in wire format.
    """
    return apply(Zone.unknown(origin.lower()), changes)


def edit(zone: Zone, changes: Iterable[Change]) -> Zone:
    """Apply changes and increase the serial; return the same object if nothing changes.

    A higher serial in the changes is used as is. Otherwise the serial is incremented. Raises
    `EditRefused`.
    """
    draft = _Draft(zone)
    updated = _finish(draft, changes)
    if all(zone.entries.get(key) == entry for key, entry in draft.changed.items()):
        return zone
    if is_higher(updated.serial, zone.serial):
        return updated
    return edit_serial(updated, next_serial(zone.serial))


def apply(zone: Zone, changes: Iterable[Change]) -> Zone:
    """Apply changes verbatim, without increasing the serial.

    Raises EditRefused.
    """
    return _finish(_Draft(zone), changes)


def edit_serial(zone: Zone, serial: int) -> Zone:
    """Return the zone with this serial."""
    soa = zone.soa
    rdata = soa.rdatas[0]
    new_soa = RRset(SOA, soa.ttl, (rdata[:-20] + serial.to_bytes(4, "big") + rdata[-16:],))
    return apply(zone, [Change(zone.apex.owner, SOA, new_soa)])


def difference(old: Zone, new: Zone) -> tuple[Change, ...]:
    """Return the changes from `old` to `new`, in canonical order."""
    found = []
    for key, entry in new.sorted():
        before = old.entries.get(key)
        if before is not entry:
            old_rrsets = {rrset.rdtype: rrset for rrset in before.rrsets} if before else {}
            new_rrsets = {rrset.rdtype: rrset for rrset in entry.rrsets}
            found += [
                Change(entry.owner, rdtype, new_rrsets.get(rdtype))
                for rdtype in sorted({*old_rrsets, *new_rrsets})
                if old_rrsets.get(rdtype) != new_rrsets.get(rdtype)
            ]
    for key, entry in old.sorted():
        if new.entries.get(key) is None:
            found += [Change(entry.owner, rrset.rdtype, rrset=None) for rrset in entry.rrsets]
    return tuple(found)


def next_serial(serial: int) -> int:
    """Return the next serial (RFC 1982 3.1). It is never 0, which often means no serial."""
    return (serial + 1) % (1 << 32) or 1


def is_higher(serial: int, than: int) -> bool:
    """Compare serials (RFC 1982 3.2). Return False if the result is undefined."""
    return 0 < (serial - than) % (1 << 32) < _HALF_SERIAL_RANGE


def violated_rule(rdtypes: frozenset[int], *, at_apex: bool) -> ZoneRule | None:
    """Return the rule that forbids these types at one name, or None."""
    if CNAME in rdtypes and not rdtypes <= ALLOWED_WITH_CNAME:
        return ZoneRule.CNAME_AND_OTHER_DATA
    if SOA in rdtypes and not at_apex:
        return ZoneRule.SOA_ELSEWHERE
    if DNAME in rdtypes and NS in rdtypes and not at_apex:
        return ZoneRule.DNAME_AND_NS
    if len(rdtypes) > MAX_TYPES_PER_NAME:
        return ZoneRule.TOO_MANY
    return None


def _finish(draft: _Draft, changes: Iterable[Change]) -> Zone:
    for change in changes:
        draft.put(change)
        if len(draft.changed) > MAX_ZONE_NAMES:
            raise EditRefused(ZoneRule.ZONE_TOO_LARGE, draft.origin)
    for key, entry in draft.changed.items():
        if entry is not None:
            _check(entry, at_apex=key == draft.origin)
    apex = draft.get(draft.origin)
    for rdtype, rule in ((SOA, ZoneRule.SOA_MISSING), (NS, ZoneRule.NS_MISSING)):
        if apex is None or apex.get(rdtype) is None:
            raise EditRefused(rule, draft.origin)
    zone = draft.zone()
    if zone.entries.size > MAX_ZONE_NAMES:
        raise EditRefused(ZoneRule.ZONE_TOO_LARGE, draft.origin)
    return zone


def _check(entry: Entry, *, at_apex: bool) -> None:
    rule = violated_rule(frozenset(rrset.rdtype for rrset in entry.rrsets), at_apex=at_apex)
    for rrset in entry.rrsets:
        if rrset.rdtype in SINGLETON_TYPES and len(rrset.rdatas) > 1:
            rule = ZoneRule.SEVERAL
        # Each record has 12 bytes of overhead: owner pointer, type, class, TTL and length.
        if sum(len(rdata) + 12 for rdata in rrset.rdatas) > MAX_RRSET_BYTES:
            rule = ZoneRule.TOO_LARGE
    if rule:
        raise EditRefused(rule, entry.owner)


class _Draft:
    """A zone being edited. `changed` holds the new entries, with None for deletions."""

    def __init__(self, zone: Zone) -> None:
        self.origin = zone.origin
        self.records = zone.records
        self.changed: dict[bytes, Entry | None] = {}
        self._base = zone

    def zone(self) -> Zone:
        leading: dict[bytes, Entry | None] = {}
        for key, entry in self.changed.items():
            if entry is not None and any(rrset.rdtype in LEADING for rrset in entry.rrsets):
                leading[key] = entry
            elif self._base.leading.get(key) is not None:
                leading[key] = None
        entries = self._base.entries.changed(self.changed)
        declared = self._base.declared
        toggled = {
            key
            for key, entry in self.changed.items()
            if (key in declared) != bool(entry and entry.get(GATEWAYS))
        }
        if toggled:
            declared ^= toggled
        return Zone.of(
            self.origin, entries, self.records, self._base.leading.changed(leading), declared
        )

    def get(self, key: bytes) -> Entry | None:
        return self.changed[key] if key in self.changed else self._base.entries.get(key)

    def put(self, change: Change) -> None:
        owner, rdtype, rrset = change.owner, change.rdtype, change.rrset
        key = owner.lower()
        if not within(key, self.origin):
            raise EditRefused(ZoneRule.OUT_OF_ZONE, owner)
        entry = self.get(key)
        if entry is None:
            if rrset is None:
                return
            self._attach_to_parent(parent(owner), key)
            entry = Entry(key if key == owner else owner, (), 0)
        rrsets = [r for r in entry.rrsets if r.rdtype != rdtype]
        self.records -= sum(len(r.rdatas) for r in entry.rrsets if r.rdtype == rdtype)
        if rrset is not None:
            rrsets.append(rrset)
            rrsets.sort(key=lambda r: r.rdtype)
            self.records += len(rrset.rdatas)
        # A name keeps the case of its oldest records.
        name = entry.owner if entry.rrsets else owner
        self._set(key, Entry(key if key == name else name, tuple(rrsets), entry.children))

    def _set(self, key: bytes, entry: Entry) -> None:
        """Set an entry, pruning it and its empty ancestors if it has no records or children."""
        if entry.rrsets or entry.children:
            self.changed[key] = entry
            return
        self.changed[key] = None
        if key != self.origin:
            parent_entry = self.get(parent(key))
            assert parent_entry is not None, "the parent of an entry has one"
            self._set(
                parent(key),
                Entry(parent_entry.owner, parent_entry.rrsets, parent_entry.children - 1),
            )

    def _attach_to_parent(self, owner: bytes, child: bytes) -> None:
        """Increment the child count of an entry's parent, creating the parent if necessary."""
        if child == self.origin:
            return
        key = owner.lower()
        entry = self.get(key)
        if entry is None:
            self._attach_to_parent(parent(owner), key)
            entry = Entry(key if key == owner else owner, (), 0)
        self.changed[key] = Entry(entry.owner, entry.rrsets, entry.children + 1)
