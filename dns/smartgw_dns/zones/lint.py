"""Warns of likely mistakes in a zone, such as names that hide a wildcard (RFC 4592 4.2)."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Final

from smartgw_dns.zones.catalog import AAAA, NXDOMAIN, TARGET_OFFSETS, A, ZoneCatalog, target_of
from smartgw_dns.zones.zone import (
    ASTERISK,
    CNAME,
    DNAME,
    GATEWAYS,
    NS,
    Entry,
    MatchKind,
    Zone,
    parent,
    text_of,
    type_text,
    within,
)


class Advice(Enum):
    """The kind of a warning. The API shows the value."""

    LOOP = "loop"
    LEADS_NOWHERE = "leads_nowhere"
    HIDDEN = "hidden"
    NO_GLUE = "no_glue"
    NO_ADDRESS = "no_address"
    TARGET_IS_ALIAS = "target_is_alias"
    UNDEFINED_WILDCARD = "undefined_wildcard"
    SHADOWED = "wildcard_shadowed"
    PROVIDER = "provider_serves"


_PROVIDERS: Final = re.compile(
    r"(?:.*\.)?(?:ns\.cloudflare\.com|awsdns-\d+\.[a-z.]+|azure-dns\.[a-z]+|googledomains\.com"
    r"|domaincontrol\.com|registrar-servers\.com|digitalocean\.com|linode\.com|vultr\.com"
    r"|ns\.hetzner\.(?:com|de)|ovh\.net|gandi\.net|ui-dns\.[a-z]+|nsone\.net|dnsimple\.com"
    r"|dnsmadeeasy\.com|porkbun\.com|name\.com|squarespacedns\.com|wixdns\.net|vercel-dns\.com)\.\Z",
    re.IGNORECASE,
)
"""Name servers of DNS providers, which do not serve the gateways' zones."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A warning.

    Attributes:
        name: the affected name in wire format.
        message: a sentence that includes the name.
    """

    advice: Advice
    name: bytes
    message: str


def lint(zone: Zone) -> Iterator[Finding]:
    """Yield all warnings about a zone, in canonical order of names."""
    catalog = ZoneCatalog.of([zone])
    yield from _check_providers(zone)
    for key, entry in zone.sorted():
        place = zone.match(key)
        if place.fit is MatchKind.DNAME or (place.fit is MatchKind.CUT and place.key != key):
            if not _is_glue(entry, place.fit):
                description = f"is hidden by {text_of(place.key)}, which is delegated or redirected"
                yield _finding(Advice.HIDDEN, entry, description)
            continue
        if entry.get(CNAME):
            yield from _check_alias(catalog, entry)
        if key.startswith(ASTERISK) and (entry.get(NS) or entry.get(DNAME)):
            description = (
                "is a wildcard with NS or DNAME, whose behavior is undefined (RFC 4592 4.2)"
            )
            yield _finding(Advice.UNDEFINED_WILDCARD, entry, description)
        if not entry.rrsets:
            yield from _check_shadowing(zone, key, entry)
        yield from _check_targets(zone, key, entry)


def _finding(advice: Advice, entry: Entry, description: str) -> Finding:
    return Finding(advice, entry.owner, f"{text_of(entry.owner)} {description}")


def _is_glue(entry: Entry, fit: MatchKind) -> bool:
    return fit is MatchKind.CUT and all(rrset.rdtype in (A, AAAA) for rrset in entry.rrsets)


def _check_alias(catalog: ZoneCatalog, entry: Entry) -> Iterator[Finding]:
    answer = catalog.lookup_wire(entry.owner, A)
    if answer.rcode == NXDOMAIN:
        target = answer.steps[-1].name
        yield _finding(
            Advice.LEADS_NOWHERE, entry, f"points to {text_of(target)}, which does not exist"
        )
        return
    last = answer.answer[-1]
    names = [step.name.lower() for step in answer.steps]
    # A chain can also end at a name without records in the answer, such as a delegation.
    ends_at_alias = last.rrset.rdtype == CNAME and last.owner.lower() == names[-1]
    if ends_at_alias and last.rrset.rdatas[0].lower() in names:
        yield _finding(Advice.LOOP, entry, "is part of a CNAME loop")


def _check_providers(zone: Zone) -> Iterator[Finding]:
    """Warn about NS records that still point to a previous DNS provider."""
    servers = zone.apex.get(NS)
    assert servers is not None, "a zone has name servers"
    for server in map(text_of, servers.rdatas):
        if _PROVIDERS.match(server):
            name = text_of(zone.origin)[:-1] or "."
            description = (
                f"lists {server}, a DNS provider's name server; to use your own, run: smartgw "
                f"zones set-nameservers {name} --nameserver NAME"
            )
            yield _finding(Advice.PROVIDER, zone.apex, description)
            return


def _check_shadowing(zone: Zone, key: bytes, entry: Entry) -> Iterator[Finding]:
    """Warn about an empty non-terminal that shadows a wildcard."""
    wildcard = zone.entries.get(ASTERISK + parent(key)) if key != zone.origin else None
    if wildcard is not None and wildcard.rrsets and not key.startswith(ASTERISK):
        description = f"exists without records, so {text_of(wildcard.owner)} does not answer for it"
        yield _finding(Advice.SHADOWED, entry, description)


def _check_targets(zone: Zone, key: bytes, entry: Entry) -> Iterator[Finding]:
    """Warn about targets without an address (RFC 2181 10.3) and delegations without glue."""
    for rrset in entry.rrsets:
        at = TARGET_OFFSETS.get(rrset.rdtype)
        for rdata in rrset.rdatas if at is not None else ():
            target = target_of(rdata, at or 0)
            if len(target) == 1 or not within(target.lower(), zone.origin):
                continue
            name = f"{type_text(rrset.rdtype)} {text_of(target)}"
            place = zone.match(target.lower())
            found = place.entry if place.fit in (MatchKind.EXACT, MatchKind.WILDCARD) else None
            if rrset.rdtype == NS and key != zone.origin and within(target.lower(), key):
                glue = zone.entries.get(target.lower())
                if glue is None or not _has_address(glue):
                    yield _finding(Advice.NO_GLUE, entry, f"has {name}, which has no glue record")
            elif found is not None and found.get(CNAME):
                yield _finding(Advice.TARGET_IS_ALIAS, entry, f"has {name}, which is an alias")
            elif place.fit is MatchKind.MISSING or (found and not _has_address(found)):
                yield _finding(Advice.NO_ADDRESS, entry, f"has {name}, which has no address")


def _has_address(entry: Entry) -> bool:
    return any(rrset.rdtype in (A, AAAA, GATEWAYS) for rrset in entry.rrsets)


_RESOLVING_TYPES = frozenset({A, AAAA, GATEWAYS, CNAME, DNAME, NS})

type Shadow = tuple[str, tuple[str, ...]]
"""A label below the wildcard's domain, and the types of its records."""


def shadows(zone: Zone, base: bytes) -> Iterator[Shadow | None]:
    """Yield the names directly below `base` that shadow its wildcard but do not resolve.

    None is yielded for every other name, so that the caller can pause in a large zone.
    """
    wildcard = zone.entries.get(ASTERISK + base)
    if wildcard is None or not _resolves(wildcard):
        return
    for key, entry in zone.entries.items():
        if len(key) <= len(base) or parent(key) != base or _resolves(entry):
            yield None
        else:
            label = key[1 : 1 + key[0]].decode("ascii", "replace")
            yield label, tuple(type_text(rrset.rdtype) for rrset in entry.rrsets)


def _resolves(entry: Entry) -> bool:
    return any(rrset.rdtype in _RESOLVING_TYPES for rrset in entry.rrsets)
