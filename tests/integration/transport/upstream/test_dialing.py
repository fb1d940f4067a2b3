"""Tests for how a PeerPool dials a peer's gateways and when it marks them as failing."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.routing.clusters.forward_tokens import Keyring
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.transport import headers
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.dialer import ConnectFailed
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw.transport.upstream.peer_pool import INITIAL_DIAL_WINDOW, DialWindow, PeerPools
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.ownership.clusters import GatewayAddress, parse
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.clients.raw_peer import cluster_key, entry, list_text
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.services.tcp_servers import listening

UNAVAILABLE, HEALTHY, SILENT, ALSO_SILENT, DROPPING = range(7001, 7006)


class Pools:
    """A fake of the process's connection pools. `dials` counts the dials to each port."""

    def __init__(self) -> None:
        self.dials: Counter[int] = Counter()
        self.tasks: list[asyncio.Task[None]] = []
        self.dialing = 0
        self.idle = 75.0
        self.limit = 1_000
        self.loop = asyncio.get_running_loop()
        self.blocked_pools: dict[object, None] = {}
        self.with_idle: dict[object, None] = {}
        self.hang = False
        self.refused = asyncio.Event()
        self.hanging = asyncio.Event()
        self.dialer = self
        self.failed: list[object] = []
        counters = SimpleNamespace(peer_connection_failures=Counter())
        self.handler = SimpleNamespace(
            counters=counters, attempt_failed=lambda exchange, _, **__: self.failed.append(exchange)
        )

    def make_room(self) -> bool:
        return True

    def assign_free_slots(self) -> None:
        assert not self.blocked_pools

    def spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        self.tasks.append(asyncio.get_running_loop().create_task(coroutine))

    async def dial_gateway(self, gateway: GatewayAddress, *_: object) -> Any:
        self.dials[gateway.port] += 1
        if gateway.port == UNAVAILABLE and not self.hang:
            self.refused.set()
            raise ConnectFailed(Verdict(Proof.UNREACHABLE, "refused"))
        if gateway.port == DROPPING:
            await asyncio.sleep(0)
            raise ConnectFailed(Verdict(Proof.UNREACHABLE, "reset"), dropped=True)
        if gateway.port in (SILENT, ALSO_SILENT):
            await asyncio.sleep(0)
            raise ConnectFailed(Verdict(Proof.TIMEOUT, "no connection in time"), silent=True)
        if gateway.port == UNAVAILABLE:
            self.hanging.set()
        await asyncio.Event().wait()


def make_peer_pool(pools: Any, *ports: int, scheme: str = "http") -> tuple[PeerPools, Any]:
    """Return the peer connections of c1 and its pool for c2, whose gateways use these ports."""
    links = PeerPools(pools)
    gateways = [f"{scheme}://127.0.0.1:{port}" for port in ports]
    clusters = parse(list_text(entry("c1", "http://127.0.0.1:7000"), entry("c2", *gateways)))
    peers = {"c2": (cluster_key("c2").public_key,)}
    ring = Keyring("c1", (cluster_key("c1"),), peers)
    links.update(ClusterView(Mode.FRESH, "c1", clusters, peers), ring)
    return links, links.get("c2")


async def test_no_request_waits_for_a_probe_of_an_unavailable_gateway(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The probe runs in the background, while requests dial the other gateway."""
    monkeypatch.setattr("smartgw.transport.upstream.peer_pool._PROBE_SECONDS", 0.01)
    pools: Any = Pools()
    links, pool = make_peer_pool(pools, UNAVAILABLE, HEALTHY)
    try:
        # The less loaded of two gateways is chosen, so one request goes to the unavailable one.
        exchanges = [WaitingExchange() for _ in range(3)]
        assert pool.acquire(exchanges[0]) is pool.acquire(exchanges[1]) is None
        async with asyncio.timeout(WAIT_TIMEOUT):
            await pools.refused.wait()
            pools.hang = True
            await pools.hanging.wait()
            assert pools.dials[HEALTHY] == 2
            pool.acquire(exchanges[2])
            await asyncio.sleep(0)
        assert pools.dials[HEALTHY] == 3
        assert not pools.failed
    finally:
        links.close()
        await cancel_and_wait(*pools.tasks)


async def test_a_burst_waits_for_the_gateway_that_works() -> None:
    """Concurrent handshakes are limited, and an unavailable gateway fails no request."""
    pools: Any = Pools()
    links, pool = make_peer_pool(pools, UNAVAILABLE, HEALTHY, scheme="https")
    try:
        for _ in range(3 * INITIAL_DIAL_WINDOW):
            pool.acquire(WaitingExchange())
        async with asyncio.timeout(WAIT_TIMEOUT):
            await pools.refused.wait()
        await asyncio.sleep(0)
        assert pools.dials == {UNAVAILABLE: INITIAL_DIAL_WINDOW, HEALTHY: INITIAL_DIAL_WINDOW}
        assert not pools.failed
    finally:
        links.close()
        await cancel_and_wait(*pools.tasks)


async def test_a_burst_at_a_silent_gateway_waits_for_one_timeout() -> None:
    """A burst of requests to a silent gateway fails over after a single timeout."""
    pools: Any = Pools()
    _, pool = make_peer_pool(pools, SILENT, scheme="https")
    for _ in range(3 * INITIAL_DIAL_WINDOW):
        pool.acquire(WaitingExchange())
    await pools.tasks[0]
    assert len(pools.failed) == 3 * INITIAL_DIAL_WINDOW
    await cancel_and_wait(*pools.tasks)


@pytest.mark.parametrize(
    ("ports", "rounds"), [((ALSO_SILENT, SILENT), 2), ((DROPPING,), 3), ((UNAVAILABLE,), 2)]
)
async def test_a_burst_fails_over_together_when_no_gateway_is_left(
    ports: tuple[int, ...], rounds: int
) -> None:
    """The burst does not wait for one failed handshake per request."""
    pools: Any = Pools()
    _, pool = make_peer_pool(pools, *ports, scheme="https")
    for endpoint in pool.endpoints[:-1]:
        pool.mark_suspect(endpoint, "it has failed before")
    for _ in range(10 * INITIAL_DIAL_WINDOW):
        pool.acquire(WaitingExchange())
    for task in pools.tasks:
        await task
    assert len(pools.failed) == 10 * INITIAL_DIAL_WINDOW
    assert pools.dials.total() <= rounds * INITIAL_DIAL_WINDOW


async def test_a_single_request_fails_over_after_one_dropped_handshake() -> None:
    """A request fails over when a peer accepts the connection and then closes it."""
    pools: Any = Pools()
    _, pool = make_peer_pool(pools, DROPPING, scheme="https")
    pool.acquire(WaitingExchange())
    for task in pools.tasks:
        await task
    assert (len(pools.failed), pools.dials.total()) == (1, 1)


@pytest.mark.parametrize(
    ("method", "ports", "later_dials"),
    [
        (b"GET", (SILENT, ALSO_SILENT), 1),
        (b"POST", (SILENT, ALSO_SILENT), 2),  # A write has nowhere else to go.
        (b"GET", (UNAVAILABLE, DROPPING), 2),  # These failures take no time.
    ],
)
async def test_a_read_waits_for_one_timeout_once_every_gateway_has_failed(
    method: bytes, ports: tuple[int, ...], later_dials: int
) -> None:
    pools: Any = Pools()
    _, pool = make_peer_pool(pools, *ports, scheme="https")
    for expected_dials in (len(ports), later_dials):
        pools.dials.clear()
        exchange = WaitingExchange()
        exchange.request = SimpleNamespace(method=method, length=0)
        pool.acquire(exchange)
        for task in pools.tasks:
            await task
        assert pools.failed.pop() is exchange
        assert pools.dials.total() == expected_dials


async def test_a_queued_write_does_not_delay_the_failover_of_a_read() -> None:
    pools: Any = Pools()
    _, pool = make_peer_pool(pools, SILENT, ALSO_SILENT, scheme="https")
    for endpoint in pool.endpoints:
        pool.mark_suspect(endpoint, "it has failed before")
    write, read = WaitingExchange(), WaitingExchange()
    write.request = SimpleNamespace(method=b"POST", length=0)
    pool.acquire(write)
    pool.acquire(read)
    for task in pools.tasks:
        await task
    assert pools.failed == [read, write]


async def test_the_last_handshakes_of_a_burst_fail_no_gateway_that_responds() -> None:
    """Surplus handshakes after a burst do not mark a responsive gateway as failed."""
    pools: Any = Pools()
    _, pool = make_peer_pool(pools, DROPPING, scheme="https")
    burst = [WaitingExchange() for _ in range(INITIAL_DIAL_WINDOW)]
    for exchange in burst:
        pool.acquire(exchange)
    await asyncio.sleep(0)
    pool.endpoints[0].last_response = pools.loop.time()
    for exchange in burst:
        pool.withdraw(exchange)
    await asyncio.gather(*pools.tasks)
    assert not pool.all_suspect()


def test_lost_handshakes_halve_the_window_once_a_round() -> None:
    """Simultaneous handshakes count as one loss. Losing a lone handshake fails the gateway."""
    window = DialWindow()
    window.succeed(wanted=True)
    sizes = [window.size]
    for started_at in range(1, 6):
        assert all(window.back_off(started_at, started_at + 0.5) for _ in range(10))
        sizes.append(window.size)
    assert sizes == [33, 16, 8, 4, 2, 1]
    assert not window.back_off(6, 6.5)


class Handler:
    """A connection handler that sends exchanges and stores their result in `outcome`."""

    def __init__(self, pools: Pools) -> None:
        self.pools = pools
        self.flush_queue = FlushQueue(asyncio.get_running_loop())
        self.counters = SimpleNamespace(
            upstream_connections=0, upstream_connections_total=0, peer_connections_opened=0
        )
        self.outcome: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def stream_ready(self, exchange: Any, connection: UpstreamConnection) -> None:
        self.connection = connection
        connection.send_request(exchange, exchange.request, None)

    def run(self, exchange: Any, callback: Callable[..., None], *arguments: object) -> None:
        callback(exchange, *arguments)

    def reply(self, *_: object) -> None:
        pass

    def upstream_failed(self, exchange: Any, reason: object, detail: str) -> None:
        self.connection.reset()
        self.outcome.set_result(detail)


class ConnectingPools(Pools):
    """Opens real connections, but skips the peer handshake."""

    def __init__(self) -> None:
        super().__init__()
        self.handler: Any = Handler(self)
        self.checker = DeadlineChecker(asyncio.get_running_loop(), 1.0)

    async def dial_gateway(self, gateway: GatewayAddress, *_: object) -> Any:
        loop = asyncio.get_running_loop()
        signer: Any = SimpleNamespace(head=lambda *_: b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")

        def make_connection() -> UpstreamConnection:
            return UpstreamConnection(
                self.handler,
                loop,
                self.checker,
                HeadLimits(),
                headers.peer_response_names(),
                handshake=None,
                on_proof=lambda *_: None,
                on_lost=self.assign_free_slots,
                signer=signer,
            )

        return (await loop.create_connection(make_connection, gateway.host, gateway.port))[1]


class WaitingExchange:
    """The parts of an exchange that connections use."""

    tenant = ""
    client = "192.0.2.1"
    app_id, request = "app", SimpleNamespace(method=b"GET", length=0)
    request_done = True
    upstream = None
    upgrade = None


@pytest.mark.parametrize(
    ("response", "failing"),
    [
        (b"", True),
        (b"HTTP/1.1 200 OK\r\nContent-Le", True),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhel", False),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n", False),
    ],
    ids=["nothing", "half a head", "a counted body", "a chunked body"],
)
async def test_a_truncated_response_is_attributed_to_the_app(
    response: bytes, failing: bool
) -> None:
    """An app cannot cause the gateway that relays its response to be deprioritized."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    async with listening(serve) as port:
        pools = ConnectingPools()
        links, pool = make_peer_pool(pools, port)
        try:
            async with asyncio.timeout(WAIT_TIMEOUT):
                pool.acquire(WaitingExchange())
                await pools.handler.outcome
            assert bool(pool._gateways[0].failing) is failing
        finally:
            links.close()
