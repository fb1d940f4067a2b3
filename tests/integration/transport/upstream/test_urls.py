"""Tests for which upstream URLs are dialed and when they receive requests."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.routing.rules.document import UpstreamUrl
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.dialer import ConnectFailed
from smartgw.transport.upstream.pools import Pools
from smartgw.transport.upstream.url_health import UrlHealth
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.servers import stop_listening


def test_five_consecutive_failures_eject_a_url_temporarily() -> None:
    """A response resets the count, and so does the end of the ejection period."""
    health = UrlHealth()
    assert [health.failed(1.0, 10.0) for _ in range(4)] == [False] * 4
    health.answered()
    assert [health.failed(2.0, 10.0) for _ in range(5)] == [False] * 4 + [True]
    assert [health.is_ejected(now) for now in (2.0, 11.9, 12.0)] == [True, True, False]
    assert not health.failed(12.0, 10.0)
    assert not health.is_ejected(12.0)


def test_health_checks_need_consecutive_results() -> None:
    """A URL is ejected after two failures and restored after two successes."""
    health = UrlHealth()
    results = [True, False, True, False, False, True, False, True, True]
    states = []
    for passed in results:
        health.checked(passed)
        states.append(health.is_ejected(0.0))
    assert states == [False, False, False, False, True, True, True, True, False]


SETTINGS = {"cluster": "c1", "base_domains": ["apps.test"], "host_networks": ["127.0.0.0/8"]}


async def test_only_allowed_addresses_of_a_name_are_dialed() -> None:
    """Only allowed addresses are dialed, even if DNS changes after the check."""
    loop = asyncio.get_running_loop()
    connections: asyncio.Queue[str] = asyncio.Queue()

    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.put_nowait(writer.get_extra_info("sockname")[0])
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    url = UpstreamUrl(False, "far.test", server.sockets[0].getsockname()[1])
    pools = Pools(
        Settings.model_validate(SETTINGS), loop, DeadlineChecker(loop, 1.0), HeadLimits(), print
    )
    handler: Any = SimpleNamespace(counters=Counters(), flush_queue=FlushQueue(loop))
    pools.handler = handler
    answers = [("169.254.169.254", "127.0.0.1"), ("169.254.169.254",)]
    pools.dialer.urls = CachingResolver(2, lambda _: answers.pop(0))
    (await pools.dialer.dial_url(url, None)).close()
    assert await connections.get() == "127.0.0.1"
    assert len(answers) == 1
    pools.dialer.urls = CachingResolver(2, lambda _: ("169.254.169.254",))
    with pytest.raises(ConnectFailed, match="not inside host_networks"):
        await pools.dialer.dial_url(url, None)
    assert connections.empty()
    await stop_listening(server)
    await server.wait_closed()
