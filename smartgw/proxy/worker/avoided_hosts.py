"""Lists the hosts and upstream URLs that this process avoids, for the control plane."""

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from smartgw.base import slices
from smartgw.routing.host_score import HostFault
from smartgw.routing.rules.document import UrlUpstream
from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.transport.upstream.host_pool import HostPool

_MAX_PER_TENANT: Final = 100


class Avoidance(NamedTuple):
    """A host ID or URL that an app's requests avoid. Times are those of the workers' clock.

    Attributes:
        failed_at: The time of the latest bad result.
    """

    app_id: str
    host: str
    fault: HostFault
    failed_at: float


async def find_avoided(
    pools: Sequence[HostPool], snapshot: Snapshot, now: float
) -> list[Avoidance]:
    """Return what is avoided among `pools`, up to a limit for each tenant."""
    found = []
    counts = Counter[str]()
    scores = ((pool, *item) for pool in pools for item in list(pool.scores.items()))
    async for pool, app_id, score in slices.sliced(scores, seconds=0.001):
        if not score.is_reported(now) or (app := snapshot.app(app_id)) is None:
            continue
        if counts[app.tenant] < _MAX_PER_TENANT and _score_applies(pool, app):
            counts[app.tenant] += 1
            found.append(Avoidance(app_id, pool.host_id, score.fault, score.last_fault_at))
    return found


def _score_applies(pool: HostPool, app: VirtualHost) -> bool:
    """Return whether the app avoids bad hosts, and this host is one of several.

    A score remains when avoidance is turned off, and when the host or all the others leave.
    """
    if not app.config.avoid_bad_hosts:
        return False
    if pool.url is None:
        hosts = app.hosts + app.dedicated
        return len(hosts) > 1 and any(host.host_id == pool.host_id for host in hosts)
    rules = app.config.rules
    return rules is not None and any(
        isinstance(upstream, UrlUpstream) and len(upstream.urls) > 1 and pool.url in upstream.urls
        for upstream in rules.upstreams.values()
    )
