"""Decides whether a stopping host may take its time, because no request waits for its restart."""

from collections.abc import Iterable, Sequence

from smartgw.features.hosts.registry.records import HostRecord
from smartgw.routing.rules.document import HostSubset, Rules


def has_substitute(host: HostRecord, others: Sequence[HostRecord], rules: Rules) -> bool:
    """Return whether each of an app's upstreams that selects a host also selects another one."""
    named = (upstream for _, upstream in rules.upstreams if isinstance(upstream, HostSubset))
    peers = [other for other in others if other.deployment == host.deployment]
    return all(
        _selects_any(subset, peers)
        for subset in (HostSubset(), *named)
        if _selects_any(subset, [host])
    )


def _selects_any(subset: HostSubset, hosts: Iterable[HostRecord]) -> bool:
    return any(subset.selects(host.version.encode(), host.region.encode()) for host in hosts)
