"""A secondary, the zones that it may have, and its catalog zone (RFC 9432)."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from hashlib import blake2b

import dns.tsig

from smartgw_dns.zones.edits import Change, build
from smartgw_dns.zones.names import ASTERISK, parent, starts, text_of
from smartgw_dns.zones.records import read_rrset
from smartgw_dns.zones.zone import RRset, Zone

_PTR = 12


@dataclass(frozen=True, slots=True, eq=False)
class Secondary:
    """The servers that share one TSIG key.

    Attributes:
        name: name of the key, without the last dot.
        addresses: IP addresses and ports that get NOTIFY.
        zones: keys of its zones, where `*.x` stands for all below x; None for all zones.
        catalog: key of its catalog zone, or None.
    """

    name: str
    secret: bytes = field(repr=False)
    algorithm: str = "hmac-sha256"
    addresses: tuple[tuple[str, int], ...] = ()
    zones: frozenset[bytes] | None = None
    catalog: bytes | None = None

    @property
    def key(self) -> dns.tsig.Key:
        """The key for dnspython."""
        return dns.tsig.Key(self.name, self.secret, self.algorithm)

    def takes(self, origin: bytes) -> bool:
        """Return whether it may have a zone of the gateway."""
        if origin == self.catalog:
            return False
        if self.zones is None or origin in self.zones:
            return True
        return any(ASTERISK + parent(origin[at:]) in self.zones for at in starts(origin))


def empty_catalog(origin: bytes) -> Zone:
    """Return a catalog zone without members. It does not expire, and is refreshed each hour."""
    name = text_of(origin)
    records = (
        (name, "SOA", "invalid. invalid. 1 3600 60 2147483646 0"),
        (name, "NS", "invalid."),
        (f"version.{name}", "TXT", "2"),
    )
    return build(origin, (read_rrset(owner, kind, 0, [rdata]) for owner, kind, rdata in records))


def member_changes(catalog: Zone, members: Iterable[tuple[bytes, bool]]) -> list[Change]:
    """Return the changes after which a catalog zone lists these origins (True), or does not."""
    changes = []
    for origin, listed in members:
        label = blake2b(origin, digest_size=16).hexdigest().encode()
        owner = b"\x20" + label + b"\x05zones" + catalog.origin
        if listed != (catalog.entries.get(owner) is not None):
            changes.append(Change(owner, _PTR, RRset(_PTR, 0, (origin,)) if listed else None))
    return changes
