"""Publishes TXT records for ACME DNS challenges.

Records go into the gateway's own zones, to external name servers through dynamic updates, or to a
DNS provider's API.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Final

from smartgw.base.reserved_names import PROOF_LABEL
from smartgw.features.certificates.acme.dns_providers import DnsProviders
from smartgw.features.certificates.acme.order_lease import PreflightFailed
from smartgw.features.dns.service import Nameserver
from smartgw.features.domains.proofs import ProofFailure, cname_target
from smartgw.features.domains.public_suffixes import registered_domain
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.dns_provider import ProviderFailed
from smartgw_dns.authority import NameServerClient
from smartgw_dns.update import UpdatedZone, UpdateRefused, put_txt
from smartgw_dns.zones.edits import Change, edit
from smartgw_dns.zones.records import read_name
from smartgw_dns.zones.zone import RRset

LABEL: Final = "_acme-challenge"
TXT: Final = 16
PROPAGATION_SECONDS: Final = 2.0
"""Seconds within which a zone change reaches every gateway."""
_TTL: Final = 30
_MAX_POLLS: Final = 60
_MAX_PROVIDER_POLLS: Final = 600
"""Some providers take 15 minutes to publish a change."""
_ATTEMPTS: Final = 10
_MAX_ALIASES: Final = 8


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
        is_managed = self._origin(name) is not None or self._external_zone(name) is not None
        return name if is_managed else None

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
        result = await self._resolver.query(f"probe.{wildcard}", "A", registered_domain(base))
        rcodes = {answer.rcode for answer in result.servers.values() if answer.is_definitive}
        if not rcodes:
            return f"{ProofFailure.NO_ANSWER}: cannot look up {wildcard}"
        if "NOERROR" in rcodes:
            return f"dns_wildcard: create {wildcard} with the same records as *.{base}"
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
                await nameserver.store.put(before, after, {owner.lower(), origin})
            except Conflict:
                await nameserver.store.state_store.sync()
            else:
                return
        raise StateUnavailable(
            f"cannot update the zone of {name} because of repeated concurrent changes"
        )

    async def wait_until_visible(self, name: str, values: Collection[str]) -> None:
        """Wait until all name servers return these values. Raises PreflightFailed on timeout."""
        has_provider = self._has_provider(name)
        if not has_provider and self._external_zone(name) is None:
            # The gateways are the name servers, and they apply a change within this time.
            await asyncio.sleep(PROPAGATION_SECONDS)
            return
        expected = {value.encode() for value in values}
        for _ in range(_MAX_PROVIDER_POLLS if has_provider else _MAX_POLLS):
            servers = (await self._resolver.query(name, "TXT", registered_domain(name))).servers
            lagging = [
                server for server, response in servers.items() if not expected <= {*response.texts}
            ]
            if servers and not lagging:
                return
            await asyncio.sleep(PROPAGATION_SECONDS)
        raise PreflightFailed(
            f"{ProofFailure.NOT_PROPAGATED}: {', '.join(lagging) or 'no name server'}"
        )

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
