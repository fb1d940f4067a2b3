"""Queries a zone's authoritative name servers directly.

Resolvers cache negative answers for hours, so a validating resolver is queried only on request,
once a new record is known to exist. Names in the gateway's own zones are answered locally.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

import dns.asyncquery
import dns.asyncresolver
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype

from smartgw_dns.dns_answer import NO_PUBLIC_ADDRESS, DnsAnswer
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.zone import name_of

QUERY_TIMEOUT: Final = 3.0
"""Seconds to wait for a response from one server."""
QUERIES_PER_SECOND: Final = 10
"""Maximum queries per second to one server."""
MAX_NAME_SERVERS: Final = 13
"""Maximum number of name servers queried per zone."""
MAX_DELEGATIONS: Final = 8
"""Maximum number of delegations followed below the registered domain."""
MAX_PACED_SERVERS: Final = 10_000
LOCAL_SERVER_NAME: Final = "this gateway"
_BROKEN_SECONDS: Final = 300.0
"""How long a broken resolver is tried last."""
_PAYLOAD = 1_232
_NO_FLAGS: Final = dns.flags.Flag(0)
_QUERY_ERRORS = (dns.exception.DNSException, OSError, TimeoutError, EOFError, ValueError)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ZoneAnswers:
    """The answers of all name servers of `zone`.

    Attributes:
        servers: The answers by server, or none if no server is known.
        error: Why no server is known.
    """

    zone: str
    servers: Mapping[str, DnsAnswer]
    error: str = ""


class NameServerClient:
    """A client for authoritative name servers. Create it on the event loop that uses it.

    Args:
        catalog: returns the gateway's own zones.
        resolvers: IP addresses and ports; empty to use the system's current resolvers.
        permitted: returns None if an address may be queried, or the reason it is blocked.
        port: port of the name servers.
    """

    def __init__(
        self,
        catalog: Callable[[], ZoneCatalog],
        resolvers: Sequence[tuple[str, int]],
        permitted: Callable[[str], str | None],
        *,
        port: int = 53,
    ) -> None:
        self._catalog = catalog
        self._permitted = permitted
        self._port = port
        self.resolvers = list(resolvers)
        self._broken_until: dict[tuple[str, int], float] = {}
        self._last_resolved = dns.name.root
        self._was_working = True
        self._next_query_at: dict[str, float] = {}

    async def query(self, name: str, rdtype: str, registered: str) -> ZoneAnswers:
        """Query every name server of the zone that contains `name`.

        Only `registered`, the name's registered domain, is sent to the resolver. Unlike the
        tenant's records, it already exists, so no negative answer is cached. If it does not exist,
        the servers above it answer, but it is still the zone in which records belong.

        Servers that have both a zone and its subzone send no referral, so only an answer with an
        SOA record reveals the subzone. That is a negative answer, or one to an SOA query.
        """
        question, kind = dns.name.from_text(name), dns.rdatatype.from_text(rdtype)
        if (local := self._answer_locally(question, kind)) is not None:
            return ZoneAnswers(local[0], {LOCAL_SERVER_NAME: _parse_answer(local[1], question)})
        domain = dns.name.from_text(registered)
        zone, names, rcode = await self._zone_of(domain)
        servers = await self._addresses_of(names)
        for _ in range(MAX_DELEGATIONS):
            messages = await self._query_all(servers, question, kind)
            cuts = (_referral(message, question, zone) for message in messages.values() if message)
            cut = next((found for found in cuts if found is not None), None)
            if cut is None:
                break
            zone, names = cut
            servers = await self._addresses_of(names)
        zone = _answering_zone(filter(None, messages.values()), question, zone)
        if zone == dns.name.root or not (rcode == "NOERROR" or zone.is_subdomain(domain)):
            zone = domain
        answers = {server: _parse_answer(message, question) for server, message in messages.items()}
        if answers:
            return ZoneAnswers(_text(zone), answers)
        return ZoneAnswers(_text(zone), {}, NO_PUBLIC_ADDRESS if names else rcode)

    async def resolve(
        self, name: str, rdtype: str, *, flags: dns.flags.Flag = _NO_FLAGS
    ) -> DnsAnswer:
        """Query the resolver. A validating resolver returns SERVFAIL for invalid signatures."""
        question, kind = dns.name.from_text(name), dns.rdatatype.from_text(rdtype)
        if (local := self._answer_locally(question, kind)) is not None:
            return _parse_answer(local[1], question)
        message = await self._recurse(question, kind, flags)
        answer = replace(_parse_answer(message, question), authoritative=True)
        if answer.rcode != "SERVFAIL":
            return answer
        unchecked = await self._recurse(question, kind, dns.flags.CD)
        return replace(answer, without_checks=_parse_answer(unchecked, question).rcode)

    async def addresses(self, name: str, *, flags: dns.flags.Flag = _NO_FLAGS) -> tuple[str, ...]:
        """Return the IP addresses of a name, following its aliases."""
        lookups = (self.resolve(name, kind, flags=flags) for kind in ("A", "AAAA"))
        found = await asyncio.gather(*lookups)
        return tuple(dict.fromkeys(ip for answer in found for ip in answer.addresses))

    async def is_undelegated(self, name: str) -> bool:
        """Return whether a name is in one of our zones, but the resolver finds it elsewhere.

        That takes an answer from other name servers. A resolver that fails proves nothing.
        """
        local = self._answer_locally(dns.name.from_text(name), dns.rdatatype.TXT)
        if local is None:
            return False
        zone = dns.name.from_text(local[0])
        ours = self._answer_locally(zone, dns.rdatatype.NS)
        public = await self._recurse(zone, dns.rdatatype.NS, dns.flags.CD)
        if ours is None or public is None:
            return False
        if servers := _targets(public.answer, zone):
            return set(servers).isdisjoint(_targets(ours[1].answer, zone))
        # A negative answer has the SOA record of the zone that gave it.
        return any(
            rrset.rdtype == dns.rdatatype.SOA and rrset.name != zone for rrset in public.authority
        )

    async def has_working_resolver(self) -> bool:
        """Return whether a failed lookup says anything about its name.

        A resolver in a private network counts too, as long as it still resolves some zone.
        """
        replies = await asyncio.gather(*map(self._works, self._current_resolvers()))
        is_working = any(replies)
        if self._was_working and not is_working:
            addresses = ", ".join(host for host, _ in self._current_resolvers()) or "none is set"
            _log.warning("no DNS resolver answers (%s), so no domain can be checked", addresses)
        self._was_working = is_working
        return is_working

    # ---- Local zones ----

    def _answer_locally(
        self, name: dns.name.Name, rdtype: dns.rdatatype.RdataType
    ) -> tuple[str, dns.message.Message] | None:
        """Answer from the gateway's own zones. Return None for other or delegated names."""
        found = self._catalog().lookup(name, rdtype)
        if not found.authoritative:
            return None
        message = dns.message.make_response(dns.message.make_query(name, rdtype))
        message.flags |= dns.flags.AA
        message.set_rcode(dns.rcode.Rcode(found.rcode))
        message.answer = [rrset for owned in found.answer for rrset in owned.to_dnspython()]
        return _text(name_of(found.steps[0].zone.origin)), message

    # ---- Network queries ----

    async def _zone_of(self, name: dns.name.Name) -> tuple[dns.name.Name, list[dns.name.Name], str]:
        """Return the zone of a registered domain, its name servers, and the domain's rcode.

        DNSSEC validation is disabled here, because `resolve` reports signature errors.
        """
        message = await self._recurse(name, dns.rdatatype.NS, dns.flags.CD)
        if message is None:
            return name, [], "timeout"
        rcode = dns.rcode.to_text(message.rcode())
        names = _targets(message.answer, name)
        if not names:
            # Under a private suffix (example.github.io), the name belongs to the suffix's zone.
            owners = [r.name for r in message.authority if r.rdtype == dns.rdatatype.SOA]
            if not owners or not name.is_subdomain(owners[0]) or owners[0] == name:
                return name, [], rcode
            name = owners[0]
            parent = await self._recurse(name, dns.rdatatype.NS, dns.flags.CD)
            names = [] if parent is None else _targets(parent.answer, name)
        return name, names, rcode

    async def _addresses_of(self, names: Sequence[dns.name.Name]) -> dict[str, str]:
        """Return one allowed address of each server."""

        async def allowed_address(name: dns.name.Name) -> tuple[str, str | None]:
            found = await self.addresses(_text(name), flags=dns.flags.CD)
            return _text(name), next((ip for ip in found if self._permitted(ip) is None), None)

        found = await asyncio.gather(*map(allowed_address, names[:MAX_NAME_SERVERS]))
        return {server: ip for server, ip in found if ip is not None}

    async def _query_all(
        self, servers: Mapping[str, str], name: dns.name.Name, rdtype: dns.rdatatype.RdataType
    ) -> dict[str, dns.message.Message | None]:
        question = dns.message.make_query(name, rdtype, flags=0, payload=_PAYLOAD, use_edns=0)

        async def query_server(ip: str) -> dns.message.Message | None:
            await self._throttle(ip)
            return await _exchange(question, ip, self._port)

        # Query each address only once. Otherwise a zone could flood a server's queue by pointing
        # all of its name servers at that address.
        ips = list(dict.fromkeys(servers.values()))
        found = dict(zip(ips, await asyncio.gather(*map(query_server, ips)), strict=True))
        return {server: found[ip] for server, ip in servers.items()}

    async def _throttle(self, ip: str) -> None:
        """Wait until the rate limit allows another query to this server."""
        now = asyncio.get_running_loop().time()
        at = max(now, self._next_query_at.get(ip, 0.0))
        if len(self._next_query_at) >= MAX_PACED_SERVERS:
            self._next_query_at = {
                other: due for other, due in self._next_query_at.items() if due > now
            }
        self._next_query_at[ip] = at + 1 / QUERIES_PER_SECOND
        await asyncio.sleep(at - now)

    async def _recurse(
        self,
        name: dns.name.Name,
        rdtype: dns.rdatatype.RdataType,
        flags: dns.flags.Flag = _NO_FLAGS,
    ) -> dns.message.Message | None:
        """Return the answer of the first resolver that works, or else a reply with an error.

        dnspython's resolver does not remember which server is broken, so a silent one would delay
        each of a check's many lookups. It also skips a server that has rejected a signature.
        """
        failure = None
        resolvers = self._current_resolvers()
        for resolver in resolvers:
            reply = await _ask_resolver(resolver, name, rdtype, flags)
            if _is_resolved(reply):
                self._last_resolved = name
                return reply
            failure = failure or reply
            if resolver == resolvers[-1]:
                break
            # Only a resolver that fails for all names loses its place, or any domain could make
            # all checks use one that does not validate signatures.
            if not await self._works(resolver):
                self._broken_until[resolver] = time.monotonic() + _BROKEN_SECONDS
            elif reply is not None and not flags & dns.flags.CD:
                unchecked = await _ask_resolver(resolver, name, rdtype, dns.flags.CD)
                if _is_resolved(unchecked):
                    return reply  # it has rejected the signatures, which the next one might not
        return failure

    async def _works(self, resolver: tuple[str, int]) -> bool:
        """Return whether a resolver answers for a name that it cannot have in its cache."""
        label = secrets.token_hex(8)
        names = [dns.name.from_text(f"{label}.com")]
        with suppress(dns.name.NameTooLong):
            names.append(dns.name.from_text(label, self._last_resolved))
        queries = (_ask_resolver(resolver, name, dns.rdatatype.A) for name in names)
        return any(map(_is_resolved, await asyncio.gather(*queries)))

    def _current_resolvers(self) -> list[tuple[str, int]]:
        """Return the resolvers in the order in which to try them."""
        resolvers = self.resolvers or _system_resolvers()
        now = time.monotonic()
        self._broken_until = {key: at for key, at in self._broken_until.items() if at > now}
        return sorted(resolvers, key=self._broken_until.__contains__)


def _system_resolvers() -> list[tuple[str, int]]:
    """Read resolv.conf, which DHCP or a VPN can change at any time."""
    try:
        system = dns.asyncresolver.Resolver()
    except dns.exception.DNSException:
        return []
    return [(str(ip), system.port) for ip in system.nameservers]


async def _ask_resolver(
    resolver: tuple[str, int],
    name: dns.name.Name,
    rdtype: dns.rdatatype.RdataType,
    flags: dns.flags.Flag = _NO_FLAGS,
) -> dns.message.Message | None:
    flags |= dns.flags.RD
    question = dns.message.make_query(name, rdtype, flags=flags, payload=_PAYLOAD, use_edns=0)
    return await _exchange(question, *resolver)


def _is_resolved(reply: dns.message.Message | None) -> bool:
    """Return whether a reply has a result, unlike an error or a referral."""
    if reply is None or reply.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        return False
    return bool(reply.answer or reply.flags & (dns.flags.RA | dns.flags.AA))


async def _exchange(
    question: dns.message.Message, host: str, port: int
) -> dns.message.Message | None:
    """Query over UDP, retrying over TCP on truncation. Return None if there is no answer."""
    try:
        async with asyncio.timeout(QUERY_TIMEOUT):
            message, _ = await dns.asyncquery.udp_with_fallback(
                question, host, QUERY_TIMEOUT, port, ignore_unexpected=True
            )
    except _QUERY_ERRORS:
        return None
    return message


def _parse_answer(message: dns.message.Message | None, name: dns.name.Name) -> DnsAnswer:
    """Extract the name's records, and the addresses at the end of its CNAME chain."""
    if message is None:
        return DnsAnswer("timeout")
    texts: list[bytes] = []
    target: str | None = None
    addresses: list[str] = []
    caa: list[tuple[int, str, str]] = []
    for rrset in message.answer:
        if rrset.rdtype in (dns.rdatatype.A, dns.rdatatype.AAAA):
            addresses += [rdata.address for rdata in rrset]
        elif rrset.name != name:
            continue
        elif rrset.rdtype == dns.rdatatype.TXT:
            texts += [b"".join(rdata.strings) for rdata in rrset]
        elif rrset.rdtype == dns.rdatatype.CAA:
            caa += [
                (rdata.flags, rdata.tag.decode("latin-1"), rdata.value.decode("latin-1"))
                for rdata in rrset
            ]
        elif rrset.rdtype == dns.rdatatype.CNAME:
            target = _text(rrset[0].target)
    rcode, has_zone = dns.rcode.to_text(message.rcode()), bool(message.flags & dns.flags.AA)
    return DnsAnswer(
        rcode,
        texts=tuple(texts),
        target=target,
        addresses=tuple(addresses),
        authoritative=has_zone,
        caa=tuple(caa),
    )


def _referral(
    message: dns.message.Message, name: dns.name.Name, zone: dns.name.Name
) -> tuple[dns.name.Name, list[dns.name.Name]] | None:
    """Return the delegated zone and name servers in a referral, or None if there is none."""
    if message.flags & dns.flags.AA or message.answer or message.rcode() != dns.rcode.NOERROR:
        return None
    for rrset in message.authority:
        below = rrset.name != zone and rrset.name.is_subdomain(zone)
        if rrset.rdtype == dns.rdatatype.NS and below and name.is_subdomain(rrset.name):
            return rrset.name, _targets([rrset], rrset.name)
    return None


def _answering_zone(
    messages: Iterable[dns.message.Message], name: dns.name.Name, zone: dns.name.Name
) -> dns.name.Name:
    """Return `zone`, or the subzone of it whose SOA record an authoritative answer has."""
    owners = (
        rrset.name
        for message in messages
        if message.flags & dns.flags.AA
        for rrset in (*message.answer, *message.authority)
        if rrset.rdtype == dns.rdatatype.SOA
    )
    # After a CNAME record, the SOA record may be that of the target's zone.
    subzones = (owner for owner in owners if owner.is_subdomain(zone) and name.is_subdomain(owner))
    return max(subzones, key=len, default=zone)


def _targets(rrsets: Sequence[object], name: dns.name.Name) -> list[dns.name.Name]:
    return [
        rdata.target
        for rrset in rrsets
        if isinstance(rrset, dns.rrset.RRset)
        and rrset.name == name
        and rrset.rdtype == dns.rdatatype.NS
        for rdata in rrset
    ]


def _text(name: dns.name.Name) -> str:
    return name.to_text(omit_final_dot=True).lower()
