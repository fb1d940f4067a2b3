"""Generates keys, DS records and signatures with ECDSA P-256 (RFC 6605).

Signatures are deterministic (RFC 6979), so all gateways produce identical signatures. `dns.dnssec`
is imported lazily, because most gateways sign nothing.
"""

import struct
from array import array
from collections.abc import Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import Final, cast

import dns.exception
from dns.rdtypes.ANY.DNSKEY import DNSKEY as Dnskey

from smartgw_dns.zones.records import canonical
from smartgw_dns.zones.zone import ASTERISK, DNSKEY, NSEC, RRset, label_offsets, name_of

ALGORITHM: Final = 13
SHA256: Final = 2
_FLAGS: Final = 257  # a zone key and secure entry point, RFC 4034 2.1.1
_SIGNATURE_BYTES: Final = 64
_RRSIG: Final = struct.Struct("!HBBIIIH")  # RFC 4034 3.1, up to the signer's name
_ALWAYS_CANONICAL: Final = frozenset({1, 16, 28, NSEC})  # A, TXT, AAAA


def generate() -> tuple[bytes, bytes]:
    """Return a new key: its DNSKEY rdata, and its private part as PEM."""
    from dns.dnssecalgs.ecdsa import PrivateECDSAP256SHA256

    key = PrivateECDSAP256SHA256.generate()
    return key.public_key().to_dnskey(_FLAGS).to_digestable(), key.to_pem()


def key_tag(dnskey: bytes) -> int:
    """Return the tag of a key (RFC 4034 appendix B)."""
    return _parse_dnskey(dnskey).key_id()


@lru_cache(4_096)
def ds_of(origin: bytes, dnskey: bytes, digest_type: int = SHA256) -> bytes:
    """Return the DS rdata of a key, or empty bytes for an unknown digest type."""
    from dns.dnssec import make_ds
    from dns.dnssectypes import DSDigest

    try:
        ds = make_ds(
            name_of(origin), _parse_dnskey(dnskey), DSDigest.make(digest_type), validating=True
        )
    except dns.exception.DNSException:
        return b""
    return ds.to_digestable()


def _parse_dnskey(dnskey: bytes) -> Dnskey:
    return cast("Dnskey", RRset(DNSKEY, 0, (dnskey,)).to_dnspython()[0])


class ZoneSigner:
    """Signs rrsets when they are first needed, and keeps the signatures.

    All versions of a zone with the same keys and validity share one signer.

    Args:
        keys: private keys as PEM, by their DNSKEY rdata.
        validity: inception and expiration in Unix seconds.

    Raises ValueError if a private key does not belong to its DNSKEY.
    """

    def __init__(
        self, origin: bytes, keys: Mapping[bytes, bytes], validity: tuple[int, int]
    ) -> None:
        from dns.dnssecalgs.ecdsa import PrivateECDSAP256SHA256

        self.dnskeys = tuple(keys)
        self.validity = validity
        self._origin = origin
        self._keys = [PrivateECDSAP256SHA256.from_pem(pem) for pem in keys.values()]
        for dnskey, key in zip(keys, self._keys, strict=True):
            if key.public_key().to_dnskey(_FLAGS).to_digestable() != dnskey:
                raise ValueError("the zone's private key does not match its DNSKEY")
        self._tags = [key_tag(dnskey) for dnskey in keys]
        self._cache: dict[bytes, bytes] = {}

    def sign(self, key: bytes, rrset: RRset) -> tuple[bytes, ...]:
        """Sign an RRset at a lowercase name, and return one RRSIG rdata per key."""
        inception, expiration = (timestamp % (1 << 32) for timestamp in self.validity)
        labels = len(label_offsets(key)) - key.startswith(ASTERISK)
        fields = (rrset.rdtype, ALGORITHM, labels, rrset.ttl, expiration, inception)
        heads = [_RRSIG.pack(*fields, tag) + self._origin for tag in self._tags]
        sizes = array("I", (len(rrset.rdatas), *map(len, rrset.rdatas))).tobytes()
        digest = blake2b(b"".join((heads[0], key, sizes, *rrset.rdatas)), digest_size=15).digest()
        signatures = self._cache.get(digest)
        if signatures is None:
            # RFC 4034 3.1.8.1. `dns.dnssec.sign` produces the same bytes but is four times slower.
            data = b"".join(_canonical(rrset).records(key))
            signatures = self._cache[digest] = b"".join(
                private.sign(head + data) for head, private in zip(heads, self._keys, strict=True)
            )
        return tuple(
            head + signatures[number * _SIGNATURE_BYTES : (number + 1) * _SIGNATURE_BYTES]
            for number, head in enumerate(heads)
        )

    def limit(self, max_entries: int) -> None:
        """Clear the cache if it exceeds `max_entries`, since many entries are then stale."""
        if len(self._cache) > max_entries:
            self._cache = {}


def _canonical(rrset: RRset) -> RRset:
    rdtype, rdatas = rrset.rdtype, set(rrset.rdatas)
    if rdtype not in _ALWAYS_CANONICAL:
        rdatas = {canonical(rdtype, rdata) for rdata in rdatas}
    return RRset(rdtype, rrset.ttl, tuple(sorted(rdatas)))
