"""Queries a zone's name servers for its serial, and its parent's for the DS record."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final

from smartgw_dns.authority import OURS, Authority
from smartgw_dns.dns_answer import DnsAnswer
from smartgw_dns.dnssec.signed_zone import matches, own_parent
from smartgw_dns.dnssec.signing import ParentView
from smartgw_dns.zones.catalog import DS, Catalog
from smartgw_dns.zones.edits import is_higher
from smartgw_dns.zones.zone import NS, RRset, Zone, text_of

Answers = dict[str, DnsAnswer]
"""DNS answers, keyed by server name or address."""
_SECONDS: Final = 6.0
"""Seconds allowed for finding and querying name servers."""


class ZoneSurvey:
    """Queries the servers of a zone. `query_secondaries` takes a zone, a name and a type."""

    def __init__(
        self,
        catalog: Callable[[], Catalog],
        authority: Authority,
        ask_secondaries: Callable[[bytes, str, str], Awaitable[Answers]],
    ) -> None:
        self._catalog = catalog
        self._authority = authority
        self._ask_secondaries = ask_secondaries

    async def serials(self, zone: Zone) -> tuple[Answers, Answers]:
        """Return the SOA answers of the secondaries, and of the servers in the NS records."""
        name, servers = text_of(zone.origin), zone.apex.get(NS)
        names = [*map(text_of, servers.rdatas if servers else ())]
        return await asyncio.gather(
            self._ask_secondaries(zone.origin, name, "SOA"),
            _in_time(self._authority.ask_named(names, name, "SOA")),
        )

    async def has_spread(self, zone: Zone, serial: int) -> bool:
        """Return whether all name servers have at least this serial.

        Unresponsive servers in the NS records are ignored, because one of them may be this gateway
        behind NAT.
        """
        secondaries, named = await self.serials(zone)
        serials = [said.serial for said in secondaries.values()]
        serials += [said.serial for said in named.values() if said.serial is not None]
        return all(has is not None and not is_higher(serial, has) for has in serials)

    async def parent(self, origin: bytes) -> Answers:
        """Return the parent servers' DS answers, or an empty result if they cannot be found."""
        above, name = own_parent(self._catalog(), origin), text_of(origin)
        if above is None:
            return await _in_time(self._authority.ask_parent(name))
        entry = above.entries.get(origin)
        ds = (entry and entry.get(DS)) or RRset(DS, 0, ())
        own = DnsAnswer(authoritative=above.known, ds=ds.rdatas, ds_ttl=ds.ttl)
        return {OURS: own, **await self._ask_secondaries(above.origin, name, "DS")}


def parent_view(
    origin: bytes, dnskeys: Collection[bytes], answers: Mapping[str, DnsAnswer]
) -> ParentView:
    """Summarize the answers from `ZoneSurvey.parent` with respect to these keys."""
    certain = {server: said for server, said in answers.items() if said.answers}
    shown = {
        server: frozenset(key for key in dnskeys for ds in said.ds if matches(origin, key, ds))
        for server, said in certain.items()
    }
    return ParentView(
        {server: shown.get(server) for server in answers},
        max((said.ds_ttl for said in certain.values()), default=0),
        ours=OURS in answers,
        foreign=any(said.ds and not shown[server] for server, said in certain.items()),
    )


async def _in_time(asking: Awaitable[Answers]) -> Answers:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_SECONDS):
            return await asking
    return {}
