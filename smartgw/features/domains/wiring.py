"""Builds the watcher of domains, for gateways that have any."""

from collections.abc import Callable
from functools import partial

from smartgw.base.settings.load import Settings, split_host_port
from smartgw.features.domains.prober import ProofProber
from smartgw.features.domains.service import DomainWatcher
from smartgw.features.domains.settings import DomainsConfig
from smartgw.routing.clusters.view import ClusterView
from smartgw.state.interface import DurableState
from smartgw.state.service import reserved
from smartgw_dns.authority import Authority
from smartgw_dns.zones.catalog import Catalog
from smartgw_hosts.protocol import addresses


def make_watcher(
    settings: Callable[[], Settings],
    durable: DurableState,
    catalog: Callable[[], Catalog],
    clusters: Callable[[], ClusterView],
) -> DomainWatcher:
    """Return the watcher. `settings` and `clusters` return the present values."""
    own = settings()
    judge = partial(addresses.public, networks=own.section(DomainsConfig).networks)
    authority = Authority(
        catalog, [*map(split_host_port, own.section(DomainsConfig).resolvers)], judge
    )
    prober = ProofProber(
        authority, judge, lambda: settings().base_domains, lambda: reserved(settings())
    )

    def quorum() -> int:
        known = clusters().clusters
        several = known is not None and len(known.clusters) > 1
        return own.section(DomainsConfig).clusters or (2 if several else 1)

    return DomainWatcher(durable, prober, own.cluster, own.gateway, quorum)
