"""A zone with its keys, NSEC records and signatures (RFC 4035 2; contract 8.9, 8.11).

All of them follow from the zone and its `Signing`. None is stored.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from itertools import takewhile
from typing import Final

import dns.rdata

from smartgw_dns.dnssec.name_order import NameOrder
from smartgw_dns.dnssec.signer import ZoneSigner, ds_of
from smartgw_dns.dnssec.signing import DAY, Signing
from smartgw_dns.zones.catalog import DS
from smartgw_dns.zones.edits import Change, EditRefused, Why, apply
from smartgw_dns.zones.names import ASTERISK, ROOT, key_of_rank, rank, within
from smartgw_dns.zones.zone import (
    DNAME,
    DNSKEY,
    NS,
    NSEC,
    RRSIG,
    Entry,
    Fit,
    Match,
    RRset,
    Zone,
    type_text,
)

CDS: Final = 59
CDNSKEY: Final = 60
KEY_TTL: Final = 3_600
"""Of DNSKEY, CDS and DS records, unless the SOA has a lower one."""
_LONGEST_TTL: Final = 30 * DAY
_LONGEST_EXPIRE: Final = 366 * DAY
_MADE: Final = frozenset({RRSIG, NSEC, 50, 51})  # with NSEC3 and NSEC3PARAM
_MADE_AT_APEX: Final = _MADE | {DNSKEY, CDS, CDNSKEY}
_OBSOLETE: Final = frozenset({3, 4, 7, 8, 9, 14, 23, 24, 30, 38})
"""Types with names in their rdata that validators put in lower case, and dnspython may not."""
_DELETE: Final = {CDS: bytes(5), CDNSKEY: b"\0\0\3\0\0"}  # RFC 8078 4


@dataclass(frozen=True, slots=True, eq=False)
class SignedZone(Zone):
    """A zone from `sign`. `entries` include the keys, but no NSEC records or signatures.

    `order` has all names with records, also those that a delegation or DNAME hides.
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
        """Return the owner of the NSEC record that is at a name, or else covers it."""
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
        raise ValueError("it has a higher TTL than its signatures allow for")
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
    """Check the rules of signed zones at these names, or at all. Return their highest TTL.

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
