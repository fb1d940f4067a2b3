"""GATEWAYS records, which declare that a name's addresses are those of the gateways.

A declaration is an ordinary record of a private-use type. The A and AAAA records next to it are
ordinary too, but users cannot write them.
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
"""The maximum number per zone. All of them are rewritten when a gateway fails."""

Addresses = Mapping[int, tuple[bytes, ...]]
"""The rdata of a name's A and AAAA records, by type."""


def declarations(zone: Zone) -> Iterator[tuple[Entry, RRset]]:
    """Yield each name that has a GATEWAYS record, together with that record."""
    for key in zone.declared:
        entry = zone.entries.get(key)
        if entry is not None and (declaration := entry.get(GATEWAYS)) is not None:
            yield entry, declaration


def addresses_of(entry: Entry) -> Addresses:
    """Return the addresses that a name currently has."""
    return {
        rdtype: rrset.rdatas if (rrset := entry.get(rdtype)) else () for rdtype in ADDRESS_TYPES
    }


def set_addresses(entry: Entry, ttl: int, addresses: Addresses) -> Iterator[Change]:
    """Yield the changes that give a name exactly these addresses."""
    for rdtype in ADDRESS_TYPES:
        rrset = RRset(rdtype, ttl, addresses[rdtype]) if addresses[rdtype] else None
        if entry.get(rdtype) != rrset:
            yield Change(entry.owner, rdtype, rrset)


def with_address_deletions(zone: Zone, written: Sequence[Change]) -> list[Change]:
    """Return a user's changes, preceded by the deletion of each deleted declaration's addresses.

    The deletions come first so that the same write can put other addresses or a CNAME there.
    """
    last = {change.owner.lower(): change for change in written if change.rdtype == GATEWAYS}
    deletions = (
        Change(change.owner, rdtype, rrset=None)
        for key, change in last.items()
        if change.rrset is None and key in zone.declared
        for rdtype in ADDRESS_TYPES
    )
    return [*deletions, *written]


def implied_changes(
    before: Zone | None,
    after: Zone,
    written: Sequence[Change] | None,
    initial: Callable[[Entry, RRset], Addresses],
) -> list[Change]:
    """Validate the declarations in a user's write, and return the address changes they imply.

    An unchanged declaration keeps its current addresses, so importing the same file again changes
    nothing.

    Args:
        before: The current zone, if any.
        after: The zone as the user wrote it.
        written: The user's changes, or None if the whole zone is replaced.
        initial: Returns the addresses for a new or changed declaration.

    Raises:
        EditRefused: A declaration is invalid, or the user wrote addresses at a declared name.
    """
    if not after.declared:
        return []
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
        old = None if before is None else before.entries.get(entry.owner.lower())
        if old is not None and old.get(GATEWAYS) == declaration:
            addresses = addresses_of(old)
        else:
            _validate(entry.owner, declaration)
            addresses = initial(entry, declaration)
        changes += set_addresses(entry, declaration.ttl, addresses)
    return changes


def _validate(owner: bytes, declaration: RRset) -> None:
    mode, *more = declaration.rdatas
    if more or mode not in GATEWAY_MODES or declaration.ttl > MAX_TTL:
        raise EditRefused(ZoneRule.BAD_GATEWAYS, owner)
    if mode == PREFER_OWNER and owner.startswith(ASTERISK):
        raise EditRefused(ZoneRule.WILDCARD_OWNER, owner)
