"""Adds signatures and NSEC proofs to answers, and caches the proofs (RFC 4035 3.1).

Answers for nonexistent names differ only in the NSEC proof, so the rest of the answer is encoded
once. Each proof is shared by all query types and name lengths.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from smartgw_dns.dnssec.signed_zone import SignedZone
from smartgw_dns.zones.catalog import DS, Answer, Catalog, Owned, Served
from smartgw_dns.zones.zone import ASTERISK, DNAME, NS, Fit, Zone, rank

_MOST_OPTIONAL = 8
"""Maximum optional address RRsets per answer. Each needs a signature, and more would not fit in a
datagram.
"""


def prove(answer: Answer, *, first_gap: bool = True) -> Answer:
    """Return the answer with its proofs, or the same object if none of its zones is signed.

    Without `first_gap`, it lacks the proof that the name of the question does not exist.
    """
    steps = answer.steps
    if not any(isinstance(step.zone, SignedZone) for step in steps):
        return answer

    def asked(step: Served) -> list[tuple[Zone, bytes]]:
        return [(step.zone, step.name.lower())] if first_gap or step is not steps[0] else []

    denied: list[tuple[Zone, bytes]] = []
    records: list[Owned] = []
    for owned in answer.answer:
        source = next((step for step in steps if _is_source(step, owned)), None)
        if source is None:
            records.append(owned)  # the CNAME from a DNAME has no signature (RFC 6672 5.3.1)
            continue
        records += _signed(source.zone, owned, source.place.key)
        if source.place.fit is Fit.WILDCARD:
            denied += asked(source)

    zone, place = steps[-1].zone, steps[-1].place
    authority = [one for owned in answer.authority for one in _signed(zone, owned)]
    first = authority[0].rrset if authority else None
    if first is zone.negative:
        other = ASTERISK + place.key if place.fit is Fit.MISSING else place.key
        denied += [*asked(steps[-1]), (zone, other)]
    elif place.fit is Fit.CUT and first is place.entry.get(NS) and isinstance(zone, SignedZone):
        if (ds := place.entry.get(DS)) is None:
            denied.append((zone, place.key))
        else:
            authority += _signed(zone, Owned(place.entry.owner, ds))
    owners = ((one, one.covering(key)) for one, key in denied if isinstance(one, SignedZone))
    for one, owner in dict.fromkeys(owners):
        authority += _signed(one, Owned(owner, one.nsec(owner)))
    wanted = answer.additional[: answer.glue + _MOST_OPTIONAL]
    additional = tuple(one for owned in wanted for one in _signed(zone, owned))
    return replace(answer, answer=tuple(records), authority=tuple(authority), additional=additional)


def _is_source(step: Served, owned: Owned) -> bool:
    """Return whether an rrset of the answer section comes from the entry of this step."""
    if step.place.fit is Fit.DNAME:
        return owned.rrset.rdtype == DNAME and owned.owner == step.place.entry.owner
    return owned.owner == step.name


def _signed(zone: Zone, owned: Owned, key: bytes = b"") -> Iterator[Owned]:
    """Yield an rrset and its signatures. `key` is its name in the zone, if that is a wildcard."""
    yield owned
    key = key or owned.owner.lower()
    if isinstance(zone, SignedZone) and zone.signs(key, owned.rrset.rdtype):
        yield Owned(owned.owner, zone.signatures(key, owned.rrset))


_MOST_BYTES: Final = 32 << 20


class GapProofs:
    """NSEC records with their signatures, in wire format without compression."""

    def __init__(self) -> None:
        self._kept: dict[SignedZone, dict[bytes, bytes]] = {}
        self._bytes = 0

    def kept(self, zone: SignedZone, ranked: bytes) -> bytes | None:
        """Return the cached proof for the name with this rank, or None on a cache miss."""
        proofs = self._kept.get(zone)
        return None if proofs is None else proofs.get(zone.order.floor(ranked))

    def make(self, zone: SignedZone, key: bytes) -> bytes:
        """Build and cache the proof that a name does not exist."""
        owner = zone.covering(key)
        nsec = zone.nsec(owner)
        proof = b"".join(nsec.records(owner) + zone.signatures(owner, nsec).records(owner))
        self._bytes += len(proof)
        if self._bytes > _MOST_BYTES:
            self._kept = {}
            self._bytes = len(proof)
        self._kept.setdefault(zone, {})[zone.order.floor(rank(key))] = proof
        return proof

    def follow(self, before: Catalog, after: Catalog) -> None:
        """Evict the proofs of zones that have changed."""
        for origin in after.zones.differing(before.zones) if self._kept else ():
            if isinstance(zone := before.zones.get(origin), SignedZone):
                self._bytes -= sum(map(len, self._kept.pop(zone, {}).values()))
