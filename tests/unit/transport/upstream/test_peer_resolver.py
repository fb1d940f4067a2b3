"""Tests resolving the addresses of the gateways in the directory."""

import asyncio
from collections.abc import Callable

from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.transport.upstream.peer_addresses import Endpoints, GatewayResolver
from smartgw_hosts.ownership.clusters import ClusterList, parse
from smartgw_hosts.resolver import CachingResolver
from tests.support.clients.raw_peer import entry, list_text
from tests.support.processes.servers import WAIT_TIMEOUT


def _view(*gateways: str) -> ClusterView:
    return ClusterView(Mode.FRESH, "c1", parse(list_text(entry("c1", *gateways))))


async def _until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_gateways_are_known_by_address_at_once_and_by_name_soon() -> None:
    """The gateway never dials an address that a listed gateway listens on."""
    updates: list[Endpoints] = []
    resolver = GatewayResolver(updates.append, CachingResolver())
    try:
        resolver.update(_view("http://192.0.2.1:80", "http://[2001:db8::1]:81"))
        assert updates == [frozenset({("192.0.2.1", 80), ("2001:db8::1", 81)})]
        resolver.update(_view("http://192.0.2.1:80", "http://localhost:82"))
        await _until(lambda: ("127.0.0.1", 82) in updates[-1])
        assert ("192.0.2.1", 80) in updates[-1]
        resolver.update(_view("http://localhost:83", "http://no-such-name.invalid:84"))
        await _until(lambda: ("127.0.0.1", 83) in updates[-1])
        assert not [port for _, port in updates[-1] if port != 83]
        resolver.update(ClusterView(Mode.UNKNOWN, "c1", ClusterList(())))
        assert updates[-1] == frozenset()
    finally:
        await resolver.tasks.stop()
