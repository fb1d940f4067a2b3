"""Forwards queries for other zones to the configured resolvers.

Concurrency and duration are limited, and answers are not cached.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Final

import dns.asyncresolver
import dns.exception
import dns.flags
import dns.message
import dns.nameserver
import dns.rcode
import dns.rdatatype
import dns.resolver

from smartgw_dns.resolution import Resolution
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.zone import name_of

FORWARD_TIMEOUT: Final = 4.0
"""Total seconds allowed for one query across all resolvers."""
_PER_RESOLVER_TIMEOUT = 1.5
_PAYLOAD = 1_232
MAX_CONCURRENT_QUERIES: Final = 100

Tenants = frozenset[str] | None
"""The tenants that a query counts against, or None for the platform."""


class Forwarder:
    """Queries `resolvers` (IP addresses and ports) in order. Create it on its event loop.

    Attributes:
        counts: queries by result: answered, failed, or refused at the concurrency limit.
    """

    def __init__(
        self, resolvers: Sequence[tuple[str, int]], *, max_concurrent: int = MAX_CONCURRENT_QUERIES
    ) -> None:
        self.counts = dict.fromkeys(("answered", "failed", "refused"), 0)
        self._free_slots = max_concurrent
        self._in_progress = Counter[Tenants]()
        self._resolver = dns.asyncresolver.Resolver(configure=False)
        self._resolver.nameservers = [
            dns.nameserver.Do53Nameserver(host, port) for host, port in resolvers
        ]
        # Silent resolvers must leave time for the last one.
        self._resolver.timeout = min(_PER_RESOLVER_TIMEOUT, FORWARD_TIMEOUT / (len(resolvers) or 1))
        self._resolver.lifetime = FORWARD_TIMEOUT
        self._resolver.use_edns(0, 0, _PAYLOAD)

    async def resolve(
        self, catalog: ZoneCatalog, qname: bytes, rdtype: int, tenants: Tenants = None
    ) -> dns.message.Message:
        """Resolve a name outside `catalog`. See `query` for the arguments.

        If an alias points into the gateway's zones, the rest of the chain is resolved locally.
        """
        resolution = Resolution(catalog, qname, rdtype)
        while resolution.name is not None:
            resolution.feed(await self.query(resolution.name, rdtype, tenants))
        return resolution.message

    async def query(
        self, qname: bytes, rdtype: int, tenants: Tenants = None
    ) -> dns.message.Message:
        """Return the answer of the resolvers, or SERVFAIL.

        Args:
            qname: in wire format.
            rdtype: type code. ANY returns NOTIMP, because a resolver only returns what it has
                cached.
            tenants: they may hold no more slots than remain free, because a tenant can query
                names whose servers never answer.
        """
        if dns.rdatatype.is_metatype(dns.rdatatype.RdataType.make(rdtype)):
            return _error_response(qname, rdtype, dns.rcode.NOTIMP)
        held = 0 if tenants is None else self._in_progress[tenants]
        if held >= self._free_slots:
            self.counts["refused"] += 1
            return _error_response(qname, rdtype)
        self._free_slots -= 1
        self._in_progress[tenants] += 1
        try:
            found = await self._query(qname, rdtype)
        finally:
            self._free_slots += 1
            self._in_progress[tenants] -= 1
            if not self._in_progress[tenants]:
                del self._in_progress[tenants]
        self.counts["failed" if found is None else "answered"] += 1
        return _error_response(qname, rdtype) if found is None else found

    async def _query(self, qname: bytes, rdtype: int) -> dns.message.Message | None:
        name = name_of(qname)
        try:
            async with asyncio.timeout(FORWARD_TIMEOUT + 1.0):
                answer = await self._resolver.resolve(
                    name,
                    dns.rdatatype.RdataType.make(rdtype),
                    raise_on_no_answer=False,
                    search=False,
                )
        except dns.resolver.NXDOMAIN as error:
            missing: dns.message.Message = error.response(name)  # type: ignore[no-untyped-call]
            return missing
        except dns.exception.DNSException, OSError, TimeoutError, EOFError:
            return None
        return answer.response


def reply(query: bytes, answer: dns.message.Message) -> bytes | None:
    """Build a client's response from the resolver's answer, or None if the query is invalid."""
    try:
        request = dns.message.from_wire(query)
        response = dns.message.make_response(request, recursion_available=True)
    except dns.exception.DNSException, ValueError:
        return None
    response.set_rcode(answer.rcode())
    response.answer = answer.answer
    response.authority = answer.authority
    try:
        return response.to_wire(max_size=65_535)
    except dns.exception.TooBig:
        # Adding the client's OPT record made the response too large.
        response.answer = []
        response.authority = []
        response.flags |= dns.flags.TC
        return response.to_wire()


def _error_response(
    qname: bytes, rdtype: int, rcode: dns.rcode.Rcode = dns.rcode.SERVFAIL
) -> dns.message.Message:
    code = dns.rdatatype.RdataType.make(rdtype)
    message = dns.message.make_response(dns.message.make_query(name_of(qname), code))
    message.set_rcode(rcode)
    return message
