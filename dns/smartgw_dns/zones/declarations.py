"""GATEWAYS records, which declare that a name's addresses are those of the gateways.

A declaration is an ordinary record of a private-use type. Its A and AAAA records are never stored.
Each name server adds them to its own copy of the zone.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from smartgw_dns.zones.catalog import AAAA, A
from smartgw_dns.zones.edits import Change, EditRefused, ZoneRule
from smartgw_dns.zones.records import GATEWAY_MODES, PREFER_OWNER
from smartgw_dns.zones.zone import ASTERISK, GATEWAYS, Entry, RRset, Zone

ADDRESS_TYPES: Final = (A, AAAA)
DEFAULT_TTL: Final = 20
MAX_TTL: Final = 60
"""The maximum TTL in seconds. A stopping gateway keeps serving until the TTL has passed."""
MAX_DECLARATIONS: Final = 1_000
"""The maximum number per zone. All of them are recomputed when a gateway fails."""

Addresses = Mapping[int, tuple[bytes, ...]]
"""The rdata of a name's A and AAAA records, by type."""
type AddressSource = Callable[[Entry, RRset], Addresses]
"""Returns the current addresses for a name and its GATEWAYS record."""


def declarations(zone: Zone) -> Iterator[tuple[Entry, RRset]]:
    """Yield each name that has a GATEWAYS record, together with that record."""
    for key in zone.declared:
        entry = zone.entries.get(key)
        if entry is not None and (declaration := entry.get(GATEWAYS)) is not None:
            yield entry, declaration


def with_addresses(zone: Zone, source: AddressSource) -> Zone:
    """Return the zone with the current addresses at its declared names, and the same serial.

    The result is the same object if the zone already has these addresses.
    """
    changed: dict[bytes, Entry] = {}
    for entry, declaration in declarations(zone):
        rrsets = [rrset for rrset in entry.rrsets if rrset.rdtype not in ADDRESS_TYPES]
        rrsets += [
            RRset(rdtype, declaration.ttl, rdatas)
            for rdtype, rdatas in source(entry, declaration).items()
            if rdatas
        ]
        rrsets.sort(key=lambda rrset: rrset.rdtype)
        if tuple(rrsets) != entry.rrsets:
            changed[entry.owner.lower()] = Entry(entry.owner, tuple(rrsets), entry.children)
    if not changed:
        return zone
    entries = zone.entries.changed(changed)
    return Zone.of(zone.origin, entries, zone.records, zone.leading, zone.declared)


def implied_changes(
    before: Zone | None, after: Zone, written: Sequence[Change] | None, *, has_gateways: bool
) -> list[Change]:
    """Validate the declarations in a user's write, and delete the addresses that they replace.

    Args:
        before: The current zone, if any.
        after: The zone as the user wrote it.
        written: The user's changes, or None if the whole zone is replaced.
        has_gateways: Whether any gateway has a public address.

    Raises:
        EditRefused: A declaration is invalid, or the user wrote addresses at a declared name.
    """
    previous = frozenset[bytes]() if before is None else before.declared
    if len(after.declared) > MAX_DECLARATIONS:
        raise EditRefused(ZoneRule.TOO_MANY_GATEWAYS, after.origin)
    explicit = {(change.owner.lower(), change.rdtype): change for change in written or ()}
    for (key, rdtype), change in explicit.items():
        clears_static = change.rrset is None and key not in previous
        if rdtype in ADDRESS_TYPES and key in after.declared and not clears_static:
            raise EditRefused(ZoneRule.MANAGED_ADDRESSES, change.owner)
    changes: list[Change] = []
    for entry, declaration in declarations(after):
        _validate(entry.owner, declaration)
        if not has_gateways and entry.owner.lower() not in previous:
            raise EditRefused(ZoneRule.NO_PUBLIC_ADDRESSES, entry.owner)
        changes += [
            Change(entry.owner, rdtype, rrset=None) for rdtype in ADDRESS_TYPES if entry.get(rdtype)
        ]
    return changes


def _validate(owner: bytes, declaration: RRset) -> None:
    mode, *more = declaration.rdatas
    if more or mode not in GATEWAY_MODES or declaration.ttl > MAX_TTL:
        raise EditRefused(ZoneRule.BAD_GATEWAYS, owner)
    if mode == PREFER_OWNER and owner.startswith(ASTERISK):
        raise EditRefused(ZoneRule.WILDCARD_OWNER, owner)
