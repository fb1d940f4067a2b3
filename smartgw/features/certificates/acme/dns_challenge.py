"""Publishes TXT records for ACME DNS challenges.

Records go into the gateway's own zones, to external name servers through dynamic updates, or to a
DNS provider's API.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from smartgw.base.reserved_names import PROOF_LABEL
from smartgw.features.certificates.acme.dns_providers import DnsProviders
from smartgw.features.certificates.acme.order_lease import PreflightFailed
from smartgw.features.dns.service import Nameserver
from smartgw.features.domains.proofs import ProofFailure, cname_target
from smartgw.state.interface import BY_GATEWAY, Conflict, StateUnavailable
from smartgw_certs.dns_provider import ProviderFailed
from smartgw_certs.schedule import spread_delay
from smartgw_dns.authority import NameServerClient
from smartgw_dns.dns_answer import DnsAnswer
from smartgw_dns.public_suffixes import registered_domain
from smartgw_dns.update import UpdatedZone, UpdateRefused, put_txt
from smartgw_dns.zones.edits import Change, edit
from smartgw_dns.zones.records import read_name
from smartgw_dns.zones.zone import RRset

LABEL: Final = "_acme-challenge"
HIDES_CNAME_TARGETS: Final = "dns_wildcard"
TXT: Final = 16
PROPAGATION_SECONDS: Final = 2.0
"""Seconds within which a zone change reaches every gateway."""
_TTL: Final = 30
_UPDATE_SECONDS: Final = 120.0
"""How long a secondary name server is given to copy a dynamic update."""
_MAX_WAIT_SECONDS: Final = 1_200.0
"""The longest wait for a record. Some providers take 15 minutes to publish a change."""
_MAX_HOSTED_SPREAD_SECONDS: Final = 90
"""Lower than for other zones, because an abandoned domain would hold its tenant's slot for long."""
_UNSEEN_SECONDS: Final = 30.0
"""The wait for a record if no name server answers this gateway."""
_PARTIAL_SECONDS: Final = 10.0
"""After this long with only some of the values, a provider is taken to keep no more than those."""
_CA_CACHE_SECONDS: Final = 60
"""How long the CA's resolver is assumed to remember the values that it has just looked up."""
_ATTEMPTS: Final = 10
_MAX_ALIASES: Final = 8


@dataclass(frozen=True, slots=True)
class Visibility:
    """What a zone's working name servers say about the values of a challenge record.

    Attributes:
        values: The values that the CA can be asked to validate.
        lagging: The servers that lack one of them.
    """

    values: Sequence[str]
    lagging: Sequence[str] = ()


def visibility(values: Sequence[str], servers: Mapping[str, DnsAnswer]) -> Visibility | None:
    """Return the values that any server has, or all if there is none. None if no server works.

    A server that is silent or refuses is ignored, because resolvers then use another one.
    """
    working = {name: answer.texts for name, answer in servers.items() if answer.is_definitive}
    if not working:
        return None
    published = {text for texts in working.values() for text in texts}
    seen = [value for value in values if value.encode() in published] or values
    expected = {value.encode() for value in seen}
    return Visibility(seen, [name for name, texts in working.items() if not expected <= {*texts}])


class DnsChallengePublisher:
    """Publishes DNS challenge records and waits for them to propagate.

    Args:
        nameserver: Returns the gateway's DNS server.
        external_zones: Returns the zones on other servers that accept dynamic updates.
        resolver: Follows CNAME records that lead into these zones.
        providers: The DNS providers, which take precedence over the zones.
    """

    def __init__(
        self,
        nameserver: Callable[[], Nameserver],
        resolver: NameServerClient,
        external_zones: Callable[[], Sequence[UpdatedZone]] = tuple,
        providers: DnsProviders | None = None,
    ) -> None:
        self._providers = providers
        self._published: dict[str, Sequence[str]] = {}
        self._nameserver = nameserver
        self._external_zones = external_zones
        self._resolver = resolver
        # Concurrent changes of a hosted zone conflict, and some providers rewrite the whole zone.
        self._zone_lock = asyncio.Lock()
        self._provider_lock = asyncio.Lock()

    async def record_name(self, domain: str, allowed_alias: str | None = None) -> str | None:
        """Return the name of a domain's challenge record, or None if it cannot be written.

        If `allowed_alias` is given, CNAME records may lead only to that name. A customer's CNAME
        record could otherwise make the gateways overwrite any TXT record in the operator's zones.
        """
        name = f"{LABEL}.{domain}"
        if self._has_provider(name):
            return name
        for _ in range(_MAX_ALIASES):
            target = (await self._resolver.resolve(name, "CNAME")).target
            if target is None:
                break
            name = target
            if name == allowed_alias:
                break
        if allowed_alias is not None and name not in (f"{LABEL}.{domain}", allowed_alias):
            return None
        return name if self.is_managed(name) else None

    def is_managed(self, name: str) -> bool:
        """Return whether a name is in a hosted zone, or in one that accepts dynamic updates."""
        return self._origin(name) is not None or self._external_zone(name) is not None

    async def awaits_delegation(self, name: str) -> bool:
        """Return whether a challenge record would go into a hosted zone that a CA cannot find."""
        return not self._has_provider(name) and await self._resolver.is_undelegated(name)

    async def shadowing_error(self, name: str, base_domains: Sequence[str]) -> str:
        """Return an error if a record at this name could hide domains' CNAME targets, or "".

        Any record under `verify.BASE` stops `*.BASE` from matching there (RFC 4592 2.2.2).
        """
        bases = (base for base in base_domains if f".{name}".endswith(f".{PROOF_LABEL}.{base}"))
        if (base := next(bases, None)) is None:
            return ""
        # Both wildcards give the same answer for a CNAME target. A name below `*.verify.BASE` tells
        # them apart, because it has records only while `*.BASE` matches it (RFC 4592 2.2.1).
        wildcard = cname_target("*", base)
        probe = f"probe.{wildcard}"
        result = await self._resolver.query(probe, "A", registered_domain(base))
        rcodes = {answer.rcode for answer in result.servers.values() if answer.is_definitive}
        if not rcodes:
            # A firewall may let the gateway reach only its resolver. Some resolvers invent records,
            # so only a negative answer counts.
            is_safe = (await self._resolver.resolve(probe, "A")).rcode == "NXDOMAIN"
            return "" if is_safe else f"{ProofFailure.NO_ANSWER}: cannot look up {wildcard}"
        if "NOERROR" in rcodes:
            return f"{HIDES_CNAME_TARGETS}: create {wildcard} with the same records as *.{base}"
        return ""

    async def put(self, name: str, values: Sequence[str]) -> None:
        """Replace the TXT values of a name. An empty list removes the record.

        Raises:
            StateUnavailable: The change may not have been stored.
            PreflightFailed: An external name server or a DNS provider rejected the update.
        """
        try:
            if self._has_provider(name):
                async with self._provider_lock:
                    await self._put_at_provider(name, values)
            elif (zone := self._external_zone(name)) is not None:
                await put_txt(zone, name, values, _TTL)
            else:
                async with self._zone_lock:
                    await self._put_in_hosted_zone(name, values)
        except ProviderFailed as error:
            raise PreflightFailed(f"dns_provider: {error}") from None
        except UpdateRefused as error:
            raise PreflightFailed(f"dns_update: {error}") from None

    async def _put_in_hosted_zone(self, name: str, values: Sequence[str]) -> None:
        owner = _wire(name)
        rdatas = tuple(bytes([len(value)]) + value.encode() for value in sorted(values))
        change = Change(owner, TXT, RRset(TXT, _TTL, rdatas) if rdatas else None)
        for _ in range(_ATTEMPTS):
            nameserver, origin = self._nameserver(), self._origin(name)
            before = None if origin is None else nameserver.zones.version(origin)
            if origin is None or before is None or nameserver.store is None:
                raise StateUnavailable(f"no hosted zone contains {name}")
            after = edit(before.zone, [change])
            try:
                await nameserver.store.put(
                    before, after, {owner.lower(), origin}, intent=BY_GATEWAY
                )
            except Conflict:
                await nameserver.store.state_store.sync()
            else:
                return
        raise StateUnavailable(
            f"cannot update the zone of {name} because of repeated concurrent changes"
        )

    async def publish(
        self, name: str, values: Sequence[str], *, failed_orders: int = 0, is_cached: bool = False
    ) -> Visibility:
        """Publish challenge values, and wait for a bounded time until the CA can see them.

        Some providers keep only one value for a name, so the result may lack some of the values.

        Args:
            failed_orders: The name's recent failed orders, each of which lengthens the wait.
            is_cached: Whether the CA has just looked up other values of this record.

        Raises:
            StateUnavailable, PreflightFailed: See `put`.
        """
        try:
            await self.put(name, values)
        except PreflightFailed:
            if len(values) == 1 or not self._has_provider(name):
                raise
            values = values[:1]
            await self.put(name, values)
        spread = max(spread_delay(failed_orders), _CA_CACHE_SECONDS if is_cached else 0)
        if not self._has_provider(name) and self._external_zone(name) is None:
            # The gateways are the name servers, and they apply a change within this time.
            await asyncio.sleep(PROPAGATION_SECONDS + min(spread, _MAX_HOSTED_SPREAD_SECONDS))
            return Visibility(values)
        deadline = time.monotonic() + _MAX_WAIT_SECONDS
        visible = await self._wait_until_visible(name, values)
        await asyncio.sleep(min(spread, deadline - time.monotonic()))
        return visible

    async def _wait_until_visible(self, name: str, values: Sequence[str]) -> Visibility:
        """Wait until the working name servers agree on the values, or until the time is up."""
        timeout = _MAX_WAIT_SECONDS if self._has_provider(name) else _UPDATE_SECONDS
        started = changed = time.monotonic()
        previous = None
        while True:
            answers = await self._resolver.query(name, "TXT", registered_domain(name))
            current, now = visibility(values, answers.servers), time.monotonic()
            if current != previous:
                previous, changed = current, now
            if current is None:
                is_settled = now - changed >= _UNSEEN_SECONDS
            else:
                is_complete = len(current.values) == len(values)
                is_final = is_complete or now - changed >= _PARTIAL_SECONDS
                is_settled = is_final and not current.lagging
            if is_settled or now - started >= timeout:
                return current or Visibility(values)
            await asyncio.sleep(PROPAGATION_SECONDS)

    async def zone_of(self, domain: str) -> str:
        """Return the zone that contains a domain, according to its name servers."""
        return (await self._resolver.query(domain, "SOA", registered_domain(domain))).zone

    def _has_provider(self, name: str) -> bool:
        return self._providers is not None and name.removeprefix(f"{LABEL}.") in self._providers

    async def _put_at_provider(self, name: str, values: Sequence[str]) -> None:
        """Replace the values that this gateway has published. Raises ProviderFailed."""
        domain = name.removeprefix(f"{LABEL}.")
        if self._providers is not None and (provider := self._providers.get(domain)) is not None:
            previous = self._published.get(name, ())
            self._published[name] = values
            await provider.change_txt(await self.zone_of(domain), name, add=values, remove=previous)

    def _external_zone(self, name: str) -> UpdatedZone | None:
        """Return the external zone that contains a name, unless a hosted zone contains it."""
        if self._origin(name) is not None:
            return None
        matches = (zone for zone in self._external_zones() if zone.contains(name))
        return max(matches, key=lambda zone: len(zone.zone), default=None)

    def _origin(self, name: str) -> bytes | None:
        zone = self._nameserver().zones.catalog.find(_wire(name).lower(), TXT)
        return None if zone is None or not zone.known else zone.origin


def _wire(name: str) -> bytes:
    return read_name(f"{name}.")
