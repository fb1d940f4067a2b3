"""Tests how the outcome of an attempt affects a peer's circuit breaker."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.proxy.proxy import Proxy
from smartgw.routing.app_config import AppConfig
from smartgw.routing.clusters.siblings import SiblingTable
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.rules.routed import PluginResponse, Routed
from smartgw.routing.snapshot import VirtualHost
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters
from smartgw.transport.exchange import ConnectionPool, Exchange, Sent, placeholder_request
from smartgw.transport.headers import peer_response_names
from smartgw.transport.limit_headers import LimitHeaders, LimitPolicy
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts.http.heads import HeadLimits, parse_response
from smartgw_hosts.ownership.clusters import parse
from tests.support.clients.raw_peer import entry, list_text

SETTINGS = {
    "cluster": "c1",
    "base_domains": ["smart-app.example"],
    "host_networks": ["127.0.0.0/8"],
    "upstream": {"restart_timeout": 0},
}


class StalledPool(ConnectionPool):
    """A peer connection pool whose requests never progress."""

    def for_app(self, app_id: str, request: object) -> StalledPool:
        return self

    def acquire(self, exchange: Exchange) -> None:
        return None

    def withdraw(self, exchange: Exchange) -> None: ...

    def done(self, exchange: Exchange) -> None:
        self.outstanding -= 1


class FakeClient:
    """A fake downstream that records the response status."""

    client_address, status = SimpleNamespace(peer="192.0.2.1", listener=None, scheme=b"http"), 0

    def await_head(self) -> None: ...

    def send_head(self, exchange: Exchange, status: int, *_: object) -> None:
        self.status = status


class EntryGateway:
    """A gateway in c1 whose requests to c2 wait on a stalled connection."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        settings = Settings.model_validate(SETTINGS)
        pools = Pools(settings, loop, DeadlineChecker(loop, 1.0), HeadLimits(), lambda _: None)
        self.link = StalledPool(cluster_id="c2")
        peers: Any = SimpleNamespace(get=lambda _: self.link, siblings=SiblingTable({}))
        self.path = Proxy(settings, pools, Counters(), None, peers=peers)
        clusters = (entry(f"c{n}", f"http://127.0.0.1:{n}") for n in (1, 2))
        listed = parse(list_text(*clusters))
        self.view = self.path.targets.view = ClusterView(Mode.FRESH, "c1", listed)
        self.apps = (app for n in range(1_000) if self.view.owner(app := f"app-{n}") == "c2")

    @property
    def open_circuits(self) -> tuple[str, ...]:
        return self.path.chooser.failover.open_circuits()

    def write(self, elapsed: float = 0.0, vhost: VirtualHost | None = None) -> Exchange:
        """Start a write for another app of c2, as if it was sent `elapsed` seconds ago."""
        client: Any = FakeClient()
        request = placeholder_request()
        request.method = b"POST"
        exchange = Exchange(client, request, asyncio.get_running_loop().time(), 30.0)
        exchange.limits = LimitHeaders(LimitPolicy("app", 1, 60), 0, 0)
        exchange.vhost = vhost or VirtualHost(next(self.apps), ())
        exchange.end_request()
        self.path.targets.route(exchange)
        assert exchange.pool is self.link
        exchange.response_deadline -= elapsed
        return exchange

    def open_circuit(self) -> None:
        for _ in range(5):
            self.path.attempt_failed(self.write(), Reason.UPSTREAM_REFUSED)
        assert self.open_circuits == ("c2",)


UPSTREAM_FAILURES = [
    reason for reason, answer in ERROR_SPECS.items() if answer.status in (502, 503, 504)
]


@pytest.mark.parametrize("reason", UPSTREAM_FAILURES)
async def test_failure_reported_by_a_peer_closes_its_breaker(reason: Reason) -> None:
    """A peer that reports any error is reachable."""
    gateway = EntryGateway()
    gateway.open_circuit()
    exchange = gateway.write()
    exchange.sent = Sent.FULL
    status = ERROR_SPECS[reason].status
    head = b"HTTP/1.1 %d No\r\nContent-Length: 0\r\nX-Smartgw-Answer: failed=%b; sent=full"
    response = parse_response(
        head % (status, reason.value.encode()), peer_response_names(), HeadLimits(), b"POST"
    )
    gateway.path.reply(exchange, response, b"", True)
    assert gateway.open_circuits == ()
    assert exchange.ended
    assert exchange.reason in (reason, Reason.OWNER_MISMATCH)


@pytest.mark.parametrize(
    ("remaining", "reason"), [(0.02, Reason.UPSTREAM_TIMEOUT), (5.0, Reason.UPSTREAM_REFUSED)]
)
async def test_a_peer_may_be_the_first_to_know_of_the_deadline(
    remaining: float, reason: Reason
) -> None:
    """An expired deadline is a 504 on either clock; otherwise the first failure is reported."""
    gateway = EntryGateway()
    exchange = gateway.write(30.0 - remaining)
    exchange.sent = Sent.FULL
    exchange.track_attempts().failure = Reason.UPSTREAM_REFUSED
    head = b"HTTP/1.1 504 No\r\nX-Smartgw-Answer: failed=upstream_timeout; sent=full"
    response = parse_response(head, peer_response_names(), HeadLimits(), b"POST")
    gateway.path.reply(exchange, response, b"", True)
    assert exchange.reason is reason


async def test_earlier_failure_is_not_blamed_for_a_stalled_response() -> None:
    """The first failure is reported only if there was no response."""
    gateway = EntryGateway()
    exchange = gateway.write()
    exchange.track_attempts().failure = Reason.UPSTREAM_RESET
    router = gateway.path.router
    assert router.error_reason(exchange, Reason.UPSTREAM_TIMEOUT) is Reason.UPSTREAM_RESET
    exchange.status = 200
    assert router.error_reason(exchange, Reason.UPSTREAM_TIMEOUT) is Reason.PEER_TIMEOUT


@pytest.mark.parametrize("reason", [Reason.OVERLOADED, Reason.NO_UPSTREAM])
async def test_local_errors_do_not_count_against_a_peer(reason: Reason) -> None:
    """Local connection limits and list changes do not open the circuit."""
    gateway = EntryGateway()
    for _ in range(10):
        gateway.path.attempt_failed(gateway.write(), reason)
    assert gateway.open_circuits == ()


@pytest.mark.parametrize("sent", Sent)
async def test_timeouts_do_not_count_against_a_peer(sent: Sent) -> None:
    """A slow app or a busy connection pool is not a peer failure."""
    gateway = EntryGateway()
    for _ in range(10):
        exchange = gateway.write(30.0)
        exchange.sent = sent
        gateway.path.timed_out(exchange, by_client=False)
        assert exchange.reason is Reason.PEER_TIMEOUT
    assert gateway.open_circuits == ()


async def test_request_stays_stopped_while_a_plugin_handles_its_error() -> None:
    """Neither a Redis reply nor a retry for a moving host resumes the request."""
    gateway = EntryGateway()
    exchange = gateway.write()
    exchange.routed = Routed(None, ())
    exchange.routed.held = PluginResponse(504, [], 0, 0)
    exchange.pool = exchange.to_peer = None
    limits = gateway.path.limits
    charge = limits._charge_for(exchange.vhost, exchange.client)
    charge.exchange = exchange
    limits._resume(charge, charge.admit(1, 0))
    gateway.path.targets.waiter._poll(exchange, gateway.path.router.dispatch)
    assert not exchange.ended


@pytest.mark.parametrize("sent", [b"none", b"partial", b"full"])
async def test_write_for_any_cluster_moves_on_only_if_unsent(sent: bytes) -> None:
    """A peer reports its first failure, even if its second host then received the write."""
    gateway = EntryGateway()
    targets = gateway.path.targets
    clusters = (entry(f"c{n}", f"http://127.0.0.1:{n}") for n in (1, 2, 3))
    targets.view = ClusterView(Mode.FRESH, "c1", parse(list_text(*clusters)))
    exchange = gateway.write(vhost=VirtualHost("shop", (), config=AppConfig(owner="any")))
    exchange.sent = Sent.FULL
    head = b"HTTP/1.1 502 No\r\nX-Smartgw-Answer: failed=upstream_refused; sent=" + sent
    response = parse_response(head, peer_response_names(), HeadLimits(), b"POST")
    gateway.path.reply(exchange, response, b"", True)
    assert exchange.ended == (sent != b"none")
