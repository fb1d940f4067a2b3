"""A signed zone: keys, NSEC chain, signatures and delegations (RFC 4035 2; contract 8.9-8.11).

Keys, NSEC records and signatures are derived from the zone and its `Signing`, and never stored.
Names are held in canonical order (RFC 4034 6.1) in short runs, so that a change copies only the
affected runs.

A signed zone denies the existence of any child zone that it does not delegate, so resolvers would
treat that child's answers as forged.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice, takewhile
from typing import Final

import dns.rdata

from smartgw_dns.dnssec.signer import ZoneSigner, ds_of
from smartgw_dns.dnssec.signing import DAY, Signing, UnsafeStep
from smartgw_dns.zones.catalog import DS, Catalog
from smartgw_dns.zones.edits import Change, EditRefused, Why, apply
from smartgw_dns.zones.zone import (
    ASTERISK,
    DNAME,
    DNSKEY,
    NS,
    NSEC,
    ROOT,
    RRSIG,
    Entry,
    Fit,
    Match,
    RRset,
    Zone,
    key_of_rank,
    parent,
    rank,
    text_of,
    type_text,
    within,
)

_RUN = 256


@dataclass(frozen=True, slots=True, eq=False)
class NameOrder:
    """The ranks of a zone's names (see `names.rank`). The apex is always the first."""

    _runs: list[list[bytes]]
    _firsts: list[bytes]

    @classmethod
    def of(cls, keys: Iterable[bytes]) -> "NameOrder":
        """Return the order of these names."""
        # Sort in chunks, because one large sort would block other threads.
        merged = heapq.merge(*map(sorted, _cut(map(rank, keys), 16 * _RUN)))
        runs = list(_cut(merged, _RUN))
        return cls(runs, [run[0] for run in runs])

    def changed(self, present: Mapping[bytes, bool]) -> "NameOrder":
        """Return a copy with the names mapped to True added and those mapped to False removed."""
        if not present:
            return self
        runs, firsts = self._runs.copy(), self._firsts.copy()
        for key, wanted in present.items():
            ranked = rank(key)
            number = bisect_right(firsts, ranked) - 1
            run = runs[number].copy()
            at = bisect_left(run, ranked)
            if wanted:
                run.insert(at, ranked)
            else:
                del run[at]
            pieces = list(_cut(iter(run), _RUN if len(run) == 2 * _RUN else 2 * _RUN))
            runs[number : number + 1] = pieces
            firsts[number : number + 1] = [piece[0] for piece in pieces]
        return NameOrder(runs, firsts)

    def floor(self, ranked: bytes) -> bytes:
        """Return the highest rank that is at most `ranked`, which must be inside the zone."""
        run = self._runs[bisect_right(self._firsts, ranked) - 1]
        return run[bisect_right(run, ranked) - 1]

    def after(self, ranked: bytes) -> Iterator[bytes]:
        """Yield the keys of all names with a higher rank."""
        first = max(0, bisect_right(self._firsts, ranked) - 1)
        for number in range(first, len(self._runs)):
            run = self._runs[number]
            for at in range(bisect_right(run, ranked), len(run)):
                yield key_of_rank(run[at])


def _cut(ranks: Iterator[bytes], size: int) -> Iterator[list[bytes]]:
    while run := list(islice(ranks, size)):
        yield run


CDS: Final = 59
CDNSKEY: Final = 60
KEY_TTL: Final = 3_600
"""TTL of DNSKEY, CDS and DS records, unless the SOA's TTL is lower."""
_LONGEST_TTL: Final = 30 * DAY
_LONGEST_EXPIRE: Final = 366 * DAY
_MADE: Final = frozenset({RRSIG, NSEC, 50, 51})  # with NSEC3 and NSEC3PARAM
_MADE_AT_APEX: Final = _MADE | {DNSKEY, CDS, CDNSKEY}
_OBSOLETE: Final = frozenset({3, 4, 7, 8, 9, 14, 23, 24, 30, 38})
"""Types with names in their rdata that validators put in lower case, and dnspython may not."""
_DELETE: Final = {CDS: bytes(5), CDNSKEY: b"\0\0\3\0\0"}  # RFC 8078 4


@dataclass(frozen=True, slots=True, eq=False)
class SignedZone(Zone):
    """A zone returned by `sign`. `entries` includes keys, but no NSEC or RRSIG records.

    `order` contains every name with records, including names hidden by a delegation or DNAME.
    """

    signing: Signing
    signer: ZoneSigner
    order: NameOrder

    def rrset(self, place: Match, rdtype: int) -> RRset | None:
        """See `Zone`. A query for RRSIG gets the signatures of one rrset (RFC 8482 7)."""
        rrsets = place.entry.rrsets
        if rrsets and rdtype == NSEC:
            return self.nsec(place.key)
        if rrsets and rdtype == RRSIG:
            return self.signatures(place.key, self.nsec(place.key))
        return place.entry.get(rdtype)

    def published(self, key: bytes) -> Iterator[RRset]:
        """See `Zone`. The signatures of each rrset follow it."""
        entry = self.entries.get(key)
        if entry is None or not entry.rrsets:
            return
        place = self.place(key)
        for rrset in (*entry.rrsets, self.nsec(key)) if place.key == key else entry.rrsets:
            yield rrset
            if _is_signed(place, key, rrset.rdtype):
                yield self.signatures(key, rrset)

    def signs(self, key: bytes, rdtype: int) -> bool:
        """Return whether an rrset has signatures. Delegations and glue have none."""
        return _is_signed(self.place(key), key, rdtype)

    def signatures(self, key: bytes, rrset: RRset) -> RRset:
        """Return the signatures of an rrset at a name."""
        signed = self.soa if rrset is self.negative else rrset
        return RRset(RRSIG, rrset.ttl, self.signer.sign(key, signed))

    def covering(self, key: bytes) -> bytes:
        """Return the owner of the NSEC record that matches or covers a name."""
        return self.place(key_of_rank(self.order.floor(rank(key)))).key

    def nsec(self, key: bytes) -> RRset:
        """Return the NSEC record of a name that has one. Its TTL follows RFC 9077."""
        entry = self.entries.get(key)
        assert entry is not None, "the owner of an NSEC record has other records"
        types = tuple(rrset.rdtype for rrset in entry.rrsets)
        if NS in types and key != self.origin:
            types = (NS, DS) if DS in types else (NS,)
        ranked = rank(key)
        if self.hides(key):
            ranked += b"\xff" * 64  # higher than any label below it
        following = next(self.order.after(ranked), self.origin)
        return RRset(NSEC, self.negative.ttl, (following + _bitmap(types),))

    def hides(self, key: bytes) -> bool:
        """Return whether a name has a delegation or DNAME, which hides the names below it."""
        entry = self.entries.get(key)
        return bool(entry and (entry.get(DNAME) or (entry.get(NS) and key != self.origin)))

    def below(self, key: bytes) -> Iterator[bytes]:
        """Yield the names with records below a name."""
        return takewhile(lambda other: within(other, key), self.order.after(rank(key)))


def sign(
    zone: Zone, signing: Signing, unseal: Callable[[str], bytes], before: Zone | None = None
) -> SignedZone:
    """Return the signed zone. With a signed version `before`, the cost depends on the change.

    `unseal` decrypts a private key. Raises ValueError if the zone would not validate.
    """
    keyed = apply(zone, _key_records(zone, signing))
    dnskeys, validity = tuple(key.dnskey for key in signing.keys), signing.validity(zone.expire)
    signer = changed = None
    if isinstance(before, SignedZone):
        signer, changed = before.signer, [*keyed.entries.differing(before.entries)]
        order = before.order.changed(
            {key: _has(keyed, key) for key in changed if _has(keyed, key) != _has(before, key)}
        )
    else:
        order = NameOrder.of(key for key, entry in zone.entries.items() if entry.rrsets)
    if check_signable(zone, changed) > signing.ttl:
        raise ValueError("the zone has a higher TTL than its signatures allow")
    if signer is None or (signer.dnskeys, signer.validity) != (dnskeys, validity):
        private = {key.dnskey: unseal(key.sealed) for key in signing.keys}
        signer = ZoneSigner(zone.origin, private, validity)
    signer.limit(3 * zone.records + 100)
    return SignedZone(
        keyed.origin,
        keyed.entries,
        keyed.apex,
        keyed.negative,
        keyed.serial,
        keyed.records,
        keyed.leading,
        signing,
        signer,
        order,
    )


def check_signable(zone: Zone, keys: Iterable[bytes] | None = None) -> int:
    """Validate `keys` (default: all names) for signing, and return their highest TTL.

    Raises EditRefused.
    """
    if zone.expire > _LONGEST_EXPIRE:
        raise EditRefused(Why.OUTLIVES_SIGNATURES, zone.origin)
    entries = zone.entries
    highest = 0
    for key, entry in entries.items() if keys is None else ((k, entries.get(k)) for k in keys):
        if entry is not None:
            for rrset in entry.rrsets:
                if why := _refusal(entry, rrset, at_apex=key == zone.origin):
                    raise EditRefused(why, entry.owner)
                highest = max(highest, rrset.ttl)
    return highest


def _refusal(entry: Entry, rrset: RRset, *, at_apex: bool) -> Why | None:
    if rrset.rdtype in (_MADE_AT_APEX if at_apex else _MADE):
        return Why.DNSSEC_RECORDS
    if rrset.rdtype in _OBSOLETE:
        return Why.OBSOLETE_TYPE
    if rrset.rdtype == DS and (at_apex or not entry.get(NS)):
        return Why.DS_WITHOUT_NS
    if rrset.rdtype == NS and entry.owner.startswith(ASTERISK):
        return Why.WILDCARD_NS
    return Why.OUTLIVES_SIGNATURES if rrset.ttl > _LONGEST_TTL else None


def _key_records(zone: Zone, signing: Signing) -> Iterator[Change]:
    """Yield the keys, and the records that tell the parent which DS to have (RFC 7344)."""
    rdatas = {DNSKEY: tuple(key.dnskey for key in signing.keys)}
    if signing.ending:
        rdatas |= {rdtype: (rdata,) for rdtype, rdata in _DELETE.items()}
    elif (wanted := signing.wanted) is not None:
        rdatas |= {CDS: (ds_of(zone.origin, wanted.dnskey),), CDNSKEY: (wanted.dnskey,)}
    for rdtype, found in rdatas.items():
        yield Change(zone.origin, rdtype, RRset(rdtype, min(KEY_TTL, zone.soa.ttl), found))


def _has(zone: Zone, key: bytes) -> bool:
    entry = zone.entries.get(key)
    return entry is not None and bool(entry.rrsets)


def _is_signed(place: Match, key: bytes, rdtype: int) -> bool:
    if place.fit is Fit.CUT:
        return place.key == key and rdtype in (DS, NSEC)
    return place.fit is Fit.EXACT and rdtype != RRSIG


@lru_cache(1_024)
def _bitmap(types: tuple[int, ...]) -> bytes:
    names = " ".join(map(type_text, (*types, RRSIG, NSEC)))
    return dns.rdata.from_text("IN", "NSEC", f". {names}").to_digestable().removeprefix(ROOT)


def own_parent(catalog: Catalog, origin: bytes) -> Zone | None:
    """Return the local zone that holds a zone's DS, or None if the parent is hosted elsewhere."""
    above = None if origin == ROOT else catalog.find(parent(origin), 0)
    if above is None:
        return None
    place = above.place(origin)
    return None if place.fit is Fit.CUT and place.key != origin else above


def matches(origin: bytes, dnskey: bytes, ds: bytes) -> bool:
    """Return whether DS rdata matches a key."""
    return ds == ds_of(origin, dnskey, ds[3])


def check_delegation(above: Zone, child: Zone) -> None:
    """Check that a signed zone correctly delegates a child zone. Raises UnsafeStep."""
    place = above.place(child.origin)
    upper, lower = text_of(above.origin), text_of(child.origin)
    if place.fit is not Fit.CUT:
        servers = child.apex.get(NS)
        names = " ".join(map(text_of, servers.rdatas if servers else ()))
        raise UnsafeStep(
            "not_delegated",
            f"with DNSSEC, {upper} has to delegate the zone {lower}; "
            f"run: smartgw zones set {upper} {lower} NS {names}",
        )
    found = place.entry.get(DS) if place.key == child.origin else None
    keys = child.signing.keys if isinstance(child, SignedZone) else ()
    dnskeys = [key.dnskey for key in keys if key.offered]
    if found and not any(matches(child.origin, key, ds) for key in dnskeys for ds in found.rdatas):
        raise UnsafeStep(
            "ds_mismatch",
            f"the DS of {lower} in {upper} matches no key that resolvers know of that zone; "
            "leave it out, because the gateways set it",
        )


def check_children(catalog: Catalog, zone: Zone) -> None:
    """Check that a signed zone delegates all of its local child zones. Raises UnsafeStep."""
    for child in _children(catalog, zone):
        check_delegation(zone, child)


def keep_ds(catalog: Catalog, before: Zone, imported: Zone) -> Zone:
    """Return an imported zone with the current DS records of its signed local child zones."""
    changes = []
    for key, entry in imported.leading.items():
        old = before.entries.get(key) if entry.get(NS) and key != imported.origin else None
        if old is not None and isinstance(catalog.zones.get(key), SignedZone):
            changes.append(Change(key, DS, old.get(DS)))
    return apply(imported, changes) if changes else imported


def keep_delegations(before: Zone, restored: Zone, is_ours: Callable[[bytes], bool]) -> Zone:
    """Return a restored zone with the current NS and DS records of its local child zones."""
    changes = [
        Change(entry.owner, rdtype, entry.get(rdtype))
        for key, entry in before.leading.items()
        if entry.get(NS) and key != before.origin and is_ours(key)
        for rdtype in (NS, DS)
    ]
    return apply(restored, changes)


def _children(catalog: Catalog, zone: Zone) -> Iterator[Zone]:
    for child in catalog:
        if child.known and child.origin != zone.origin and child.origin.endswith(zone.origin):
            above = catalog.find(parent(child.origin), 0)
            if above is not None and above.origin == zone.origin:
                yield child
