"""Keeps the proofs that a signed zone has no name between two neighbours (RFC 4035 3.1.3).

The answers for made-up names differ only in this proof. So the rest is encoded once, and each proof
once for all types and lengths of names.
"""

from typing import Final

from smartgw_dns.dnssec.signed_zone import SignedZone
from smartgw_dns.zones.catalog import Catalog
from smartgw_dns.zones.names import rank

_MOST_BYTES: Final = 32 << 20


class GapProofs:
    """NSEC records with their signatures, in wire format without compression."""

    def __init__(self) -> None:
        self._kept: dict[SignedZone, dict[bytes, bytes]] = {}
        self._bytes = 0

    def kept(self, zone: SignedZone, ranked: bytes) -> bytes | None:
        """Return the proof for the name with this rank, or None if it has to be made."""
        proofs = self._kept.get(zone)
        return None if proofs is None else proofs.get(zone.order.floor(ranked))

    def make(self, zone: SignedZone, key: bytes) -> bytes:
        """Return the proof for a name that does not exist, and keep it."""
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
        """Forget the proofs of the zones that have changed."""
        for origin in after.zones.differing(before.zones) if self._kept else ():
            if isinstance(zone := before.zones.get(origin), SignedZone):
                self._bytes -= sum(map(len, self._kept.pop(zone, {}).values()))
