"""Tells the write guards of this cluster's hosts where their apps are placed."""

from collections.abc import Iterable, Iterator, Set

from smartgw.control.context import Context
from smartgw.features.hosts.registry.records import HostRecord
from smartgw.state.placements import PLACEMENTS
from smartgw_hosts.protocol.ids import ANY_CLUSTER
from smartgw_hosts.protocol.placement import Notice


def notice_for(
    context: Context, host: HostRecord | None, max_bytes: int, *, confirmed_age: int | None = None
) -> str:
    """Return the notice for a host, or "" if the host or the shared state is unknown.

    Pass `confirmed_age` only for a notice that is sent immediately and never repeated.
    """
    state = context.state
    if host is None or not context.shared.known:
        return ""
    known = state.index(PLACEMENTS)
    apps = host.apps if known else ()
    placed = [(app_id, found) for app_id in apps if (found := known.get(app_id)) is not None]
    # If the notice is truncated, keep the apps whose writes this host must reject.
    writable = (context.settings.cluster, ANY_CLUSTER)
    placed.sort(key=lambda item: (item[1].owner in writable and not item[1].moving, -item[1].epoch))
    return Notice(state.generation, dict(placed), confirmed_age).text(max_bytes)


def hosts_of(app_ids: Set[str], hosts: Iterable[HostRecord]) -> Iterator[HostRecord]:
    """Yield the hosts that serve any of these apps."""
    return (host for host in hosts if not app_ids.isdisjoint(host.apps))
