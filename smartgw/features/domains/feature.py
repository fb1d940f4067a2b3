"""Connects the domains feature to the gateway."""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.dns.feature import DnsFeature
from smartgw.features.domains.addresses import GatewayAddresses
from smartgw.features.domains.api.endpoints import Domains
from smartgw.features.domains.proofs import cname_target
from smartgw.features.domains.records import PROBERS, get_claim
from smartgw.features.domains.settings import DomainsConfig
from smartgw.features.domains.shared_target import shared_token
from smartgw.features.domains.shared_target_api import SharedTargetApi
from smartgw.routing.clusters.view import Mode
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.service import reserved_names
from smartgw.telemetry.problem import Finding
lazy from smartgw.features.domains.prober import ProofProber, known_zone, query_zone
lazy from smartgw.features.domains.service import DomainWatcher
lazy from smartgw_dns.authority import NameServerClient


class DomainsFeature(Feature):
    """Custom domains: claims, ownership proofs and periodic checks."""

    api_tags = (Tag("domains", "Custom domains and their verification."),)
    path_parameters = (
        PathParameter(
            "domain",
            "A custom hostname, optionally prefixed with `*.`, in Unicode or as A-labels.",
            example="shop.example.com",
            max_length=300,
        ),
    )

    def __init__(self, context: Context, dns: DnsFeature) -> None:
        super().__init__(context)
        self._dns = dns
        self._directory_hash: str | None = None
        self.running_watcher: DomainWatcher | None = None
        self.api = Domains(
            context, self.watcher, GatewayAddresses(self._resolve_targets), self._find_zone
        )

    def routes(self) -> Iterable[BoundOperation]:
        return (*self.api.routes(), *SharedTargetApi(self.context).routes())

    def configure(self) -> None:
        config = self.context.settings.section(DomainsConfig)
        nameserver = self._dns.nameserver
        nameserver.configure_lookups(config.resolvers, config.private_networks)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        needed = changed.of(DOMAINS) or changed.of(PROBERS) or self.running_watcher is not None
        if needed and (watcher := self.watcher()) is not None:
            watcher.apply(state, changed)

    async def check(self, now: float) -> Sequence[Finding]:
        before, self._directory_hash = self._directory_hash, self.context.view.directory_hash
        if self._directory_hash != before and self.running_watcher is not None:
            self.running_watcher.recheck_undecided()
        return ()

    async def stop(self) -> None:
        if self.running_watcher is not None:
            await self.running_watcher.stop()

    @cached_property
    def _resolver(self) -> NameServerClient:
        return self._dns.nameserver.new_client()

    async def _resolve_targets(self) -> list[str]:
        """Return the addresses of the CNAME targets, which one wildcard record provides."""
        name = cname_target("any", self.context.settings.base_domain)
        # With split-horizon DNS, the gateways may see addresses that are useless to visitors.
        check_address = self._dns.nameserver.check_address
        return [ip for ip in await self._resolver.addresses(name) if check_address(ip) is None]

    async def _find_zone(self, domain: str) -> str:
        return known_zone(await query_zone(self._resolver, domain))

    async def _reaches_gateways(self, domain: str) -> bool:
        probe = self.context.extensions.reaches_gateways
        return probe is not None and await probe(domain)

    def _shared_token(self, domain: str, app_id: str) -> str:
        claim = get_claim(self.context.state, domain, app_id)
        return "" if claim is None else shared_token(self.context.state, claim)

    def watcher(self) -> DomainWatcher | None:
        """Return the domain watcher, creating it on first use. None if there is no state store."""
        context = self.context
        if self.running_watcher is None and context.store is not None:
            settings = context.settings
            nameserver = self._dns.nameserver
            prober = ProofProber(
                self._resolver,
                nameserver.check_address,
                lambda: context.settings.base_domains,
                lambda: reserved_names(context.settings),
                shared_token=self._shared_token,
            )

            def quorum() -> int:
                view = context.view
                if view.clusters is not None:
                    multi_cluster = len(view.clusters.voters) > 1
                elif view.has_expired:
                    multi_cluster = bool(view.keys)  # the peers' keys outlive the list
                else:
                    # A directory that has never been read may list any number of clusters.
                    multi_cluster = view.mode is not Mode.NONE
                return context.settings.section(DomainsConfig).quorum or (2 if multi_cluster else 1)

            self.running_watcher = DomainWatcher(
                context.store,
                prober,
                settings.cluster,
                settings.gateway,
                quorum,
                reaches_gateways=self._reaches_gateways,
                is_member=context.is_member,
            )
        return self.running_watcher

    async def status(self) -> Mapping[str, Any]:
        return {"domains": None if self.running_watcher is None else self.running_watcher.status()}
