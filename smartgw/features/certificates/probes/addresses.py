"""Looks up the addresses that a probe connects to."""

import asyncio
import socket
from collections.abc import Sequence
from typing import Final

from smartgw_hosts.resolver import CachingResolver
lazy from smartgw_dns.authority import NameServerClient
lazy from smartgw_dns.zones.catalog import ZoneCatalog

_NO_RECORD: Final = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))


def resolver_error(error: OSError) -> str:
    """Describe a failed lookup by the system's resolver, or return "" if the name has no record."""
    return "" if error.errno in _NO_RECORD else f"the system's resolver: {error.strerror or error}"


async def resolve_addresses(
    hostname: str, resolvers: Sequence[tuple[str, int]], system: CachingResolver
) -> tuple[Sequence[str], str]:
    """Return the addresses of a hostname, and the resolver's error or "".

    Args:
        resolvers: The setting `domains.resolvers`. If it is empty, `system` is used.
    """
    # RFC 6761, section 6.3: names below localhost are never sent to a name server.
    if not resolvers or hostname.endswith(".localhost"):
        try:
            return await system.resolve(hostname), ""
        except OSError as error:
            return (), resolver_error(error)
    # Use an empty catalog, because a probe must see what clients see, not our own zones.
    resolver = NameServerClient(ZoneCatalog, resolvers, lambda _: None)
    answers = await asyncio.gather(*(resolver.resolve(hostname, kind) for kind in ("A", "AAAA")))
    addresses = [address for answer in answers for address in answer.addresses]
    errors = [answer.rcode for answer in answers if answer.rcode not in ("NOERROR", "NXDOMAIN")]
    return addresses, f"domains.resolvers: {errors[0]}" if errors and not addresses else ""
