"""The chain of trust between two of our own zones (contract 8.10, 8.11).

A signed zone denies every zone below it that it does not delegate. So resolvers would take the
answers of such a zone for forged.
"""

from collections.abc import Callable, Iterator

from smartgw_dns.dnssec.signed_zone import SignedZone
from smartgw_dns.dnssec.signer import ds_of
from smartgw_dns.dnssec.signing import UnsafeStep
from smartgw_dns.zones.catalog import DS, Catalog
from smartgw_dns.zones.edits import Change, apply
from smartgw_dns.zones.names import ROOT, parent, text_of
from smartgw_dns.zones.zone import NS, Fit, Zone


def own_parent(catalog: Catalog, origin: bytes) -> Zone | None:
    """Return our zone in which the DS of a zone belongs, or None if others serve the parent."""
    above = None if origin == ROOT else catalog.find(parent(origin), 0)
    if above is None:
        return None
    place = above.place(origin)
    return None if place.fit is Fit.CUT and place.key != origin else above


def matches(origin: bytes, dnskey: bytes, ds: bytes) -> bool:
    """Return whether DS rdata names a key."""
    return ds == ds_of(origin, dnskey, ds[3])


def check_delegation(above: Zone, child: Zone) -> None:
    """Check that resolvers get from a signed zone to a zone below it. Raises UnsafeStep."""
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
    """Check that a version of a signed zone delegates our zones below it. Raises UnsafeStep."""
    for child in _children(catalog, zone):
        check_delegation(zone, child)


def keep_ds(catalog: Catalog, before: Zone, imported: Zone) -> Zone:
    """Return an imported zone with the present DS records of our signed zones below it."""
    changes = []
    for key, entry in imported.leading.items():
        old = before.entries.get(key) if entry.get(NS) and key != imported.origin else None
        if old is not None and isinstance(catalog.zones.get(key), SignedZone):
            changes.append(Change(key, DS, old.get(DS)))
    return apply(imported, changes) if changes else imported


def keep_delegations(before: Zone, restored: Zone, is_ours: Callable[[bytes], bool]) -> Zone:
    """Return the zone of a backup with the present NS and DS records of our zones below it."""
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
