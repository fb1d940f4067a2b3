"""Publishes TXT records for ACME DNS challenges (contract 9.1, 9.2).

Records go into the gateway's own zones, or to external name servers through dynamic updates.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from smartgw.features.certificates.acme.order_lease import NotOrdered
from smartgw.features.dns.service import Nameserver
from smartgw.features.domains.proofs import ProofFault
from smartgw.features.domains.public_suffixes import registered
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_dns.authority import Authority
from smartgw_dns.dns_answer import DnsAnswer
from smartgw_dns.update import UpdatedZone, UpdateRefused, put_txt
from smartgw_dns.zones.edits import Change, edit
from smartgw_dns.zones.records import read_name
from smartgw_dns.zones.zone import RRset

LABEL: Final = "_acme-challenge"
TXT: Final = 16
SPREAD: Final = 2.0
"""Seconds within which a zone change reaches every gateway (7.5)."""
_TTL: Final = 30
_LOOKS: Final = 60
_ATTEMPTS: Final = 10
_MAX_ALIASES: Final = 8


class DnsProofs:
    """Publishes DNS challenge records and waits for them to propagate.

    Args:
        nameserver: Returns the gateway's DNS server.
        external_zones: Returns the zones on other servers that accept dynamic updates.
        resolver: Follows CNAME records that lead into these zones.
    """

    def __init__(
        self,
        nameserver: Callable[[], Nameserver],
        authority: Authority,
        updated: Callable[[], Sequence[UpdatedZone]] = tuple,
    ) -> None:
        self._nameserver = nameserver
        self._updated = updated
        self._authority = authority

    async def place(self, domain: str) -> str | None:
        """Return the name of a domain's challenge record, or None if it is not in a
        writable zone.
        """
        name = f"{LABEL}.{domain}"
        for _ in range(_MAX_ALIASES):
            target = (await self._authority.resolve(name, "CNAME")).target
            if target is None:
                break
            name = target
        ours = self._origin(name) is not None or self._others_zone(name) is not None
        return name if ours else None

    async def put(self, name: str, values: Sequence[str]) -> None:
        """Replace the TXT values of a name. An empty list removes the record.

        Raises:
            StateUnavailable: The change may not have been stored.
            PreflightFailed: An external name server rejected the update.
        """
        if (zone := self._others_zone(name)) is not None:
            try:
                await put_txt(zone, name, values, _TTL)
            except UpdateRefused as refused:
                raise NotOrdered(f"dns_update: {refused}") from None
            return
        owner = _wire(name)
        rdatas = tuple(bytes([len(value)]) + value.encode() for value in sorted(values))
        change = Change(owner, TXT, RRset(TXT, _TTL, rdatas) if rdatas else None)
        for _ in range(_ATTEMPTS):
            served, origin = self._nameserver(), self._origin(name)
            before = None if origin is None else served.zones.version(origin)
            if origin is None or before is None or served.store is None:
                raise StateUnavailable(f"no hosted zone contains {name}")
            after = edit(before.zone, [change])
            try:
                await served.store.put(before, after, {owner.lower(), origin})
            except Conflict:
                await served.store.durable.look()
            else:
                return
        raise StateUnavailable(
            f"cannot update the zone of {name} because of repeated concurrent changes"
        )

    async def shown(self, name: str, values: Collection[str]) -> None:
        """Wait until all name servers return these values. Raises PreflightFailed on timeout."""
        ours = self._others_zone(name) is None
        if ours:
            await asyncio.sleep(SPREAD)
        wanted = {value.encode() for value in values}
        for _ in range(_LOOKS):
            servers: Mapping[str, DnsAnswer] = {}
            if not ours:
                servers = (await self._authority.ask(name, "TXT", registered(name))).servers
            elif (origin := self._origin(name)) is not None:
                servers = await self._nameserver().ask_secondaries(origin, name, "TXT")
            late = [server for server, said in servers.items() if not wanted <= {*said.texts}]
            if (servers or ours) and not late:
                return
            await asyncio.sleep(SPREAD)
        raise NotOrdered(f"{ProofFault.NOT_EVERYWHERE}: {', '.join(late) or 'no name server'}")

    def _others_zone(self, name: str) -> UpdatedZone | None:
        """Return the external zone that contains a name, unless a hosted zone contains it."""
        if self._origin(name) is not None:
            return None
        found = (zone for zone in self._updated() if zone.has(name))
        return max(found, key=lambda zone: len(zone.zone), default=None)

    def _origin(self, name: str) -> bytes | None:
        zone = self._nameserver().zones.catalog.find(_wire(name).lower(), TXT)
        return None if zone is None or not zone.known else zone.origin


def _wire(name: str) -> bytes:
    return read_name(f"{name}.")
