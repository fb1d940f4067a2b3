"""Tests how the outcome of an attempt affects a peer's circuit breaker."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.counters import Counters
from smartgw.proxy.proxy import Proxy
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.rules.routed import PluginResponse, Routed
from smartgw.routing.snapshot import VirtualHost
from smartgw.transport.exchange import ConnectionPool, Exchange, Sent, placeholder_request
from smartgw.transport.headers import peer_response_names
from smartgw.transport.limit_headers import LimitHeaders, LimitPolicy
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.pool import Pools
from smartgw_hosts.http.heads import HeadLimits, parse_response
from smartgw_hosts.ownership.clusters import parse
from tests.support.raw_peer import entry, list_text

SETTINGS = {
    "cluster": "c1",
    "base_domains": ["smart-app.example"],
    "host_networks": ["127.0.0.0/8"],
    "enrollment": {"mode": "first-use"},
}


class Still(ConnectionPool):
    """A peer connection pool whose requests never progress."""

    def for_app(self, app_id: str, request: object) -> Still:
        return self

    def acquire(self, exchange: Exchange) -> None:
        return None

    def withdraw(self, exchange: Exchange) -> None: ...

    def done(self, exchange: Exchange) -> None:
        self.outstanding -= 1


class Client:
    """A fake downstream that records the response status."""

    client_address, status = SimpleNamespace(peer="192.0.2.1", scheme=b"http"), 0

    def await_head(self) -> None: ...

    def send_head(self, exchange: Exchange, status: int, *_: object) -> None:
        self.status = status


class Entry:
    """A gateway in c1 whose requests to c2 wait on a stalled connection."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        settings = Settings.model_validate(SETTINGS)
        pools = Pools(settings, loop, DeadlineChecker(loop, 1.0), HeadLimits(), lambda _: None)
        self.path = Proxy(settings, pools, Counters(), None)
        self.link = Still(cluster_id="c2")
        peers: Any = SimpleNamespace(link=lambda _: self.link)
        self.path.router.peers = peers
        clusters = (entry(f"c{n}", f"http://127.0.0.1:{n}") for n in (1, 2))
        listed = parse(list_text(*clusters))
        self.view = self.path.router.view = ClusterView(Mode.FRESH, "c1", listed)
        self.apps = (app for n in range(1_000) if self.view.owner(app := f"app-{n}") == "c2")

    @property
    def aside(self) -> tuple[str, ...]:
        return self.path.router.failover.open_circuits()

    def write(self, ago: float = 0.0) -> Exchange:
        """Start a write for another app of c2, as if it was sent `elapsed` seconds ago."""
        client: Any = Client()
        request = placeholder_request()
        request.method = b"POST"
        exchange = Exchange(client, request, asyncio.get_running_loop().time() - ago, 30.0)
        exchange.limits = LimitHeaders(LimitPolicy("app", 1, 60), 0, 0)
        exchange.vhost = VirtualHost(next(self.apps), ())
        exchange.request_done = True
        self.path.router.route(exchange)
        assert exchange.pool is self.link
        return exchange

    def set_aside(self) -> None:
        for _ in range(5):
            self.path.attempt_failed(self.write(), Reason.UPSTREAM_REFUSED)
        assert self.aside == ("c2",)


TOLD = [reason for reason, answer in ERROR_SPECS.items() if answer.status in (502, 503, 504)]


@pytest.mark.parametrize("reason", TOLD)
async def test_a_failure_that_a_peer_tells_of_ends_its_breaker(reason: Reason) -> None:
    """5.2: a peer that reports any error is reachable."""
    made = Entry()
    made.set_aside()
    exchange = made.write()
    exchange.sent = Sent.FULL
    status = ERROR_SPECS[reason].status
    head = b"HTTP/1.1 %d No\r\nContent-Length: 0\r\nX-Smartgw-Answer: failed=%b; sent=full"
    told = parse_response(
        head % (status, reason.value.encode()), peer_response_names(), HeadLimits(), b"POST"
    )
    made.path.reply(exchange, told, b"", True)
    assert made.aside == ()
    assert exchange.ended
    assert exchange.reason in (reason, Reason.OWNER_MISMATCH)


@pytest.mark.parametrize(
    ("left", "reason"), [(0.02, Reason.UPSTREAM_TIMEOUT), (5.0, Reason.UPSTREAM_REFUSED)]
)
async def test_a_peer_may_be_the_first_to_know_of_the_deadline(left: float, reason: Reason) -> None:
    """5: an expired deadline is a 504 on either clock; otherwise the first failure is reported."""
    made = Entry()
    exchange = made.write(30.0 - left)
    exchange.sent = Sent.FULL
    exchange.track_attempts().failure = Reason.UPSTREAM_REFUSED
    head = b"HTTP/1.1 504 No\r\nX-Smartgw-Answer: failed=upstream_timeout; sent=full"
    told = parse_response(head, peer_response_names(), HeadLimits(), b"POST")
    made.path.reply(exchange, told, b"", True)
    assert exchange.reason is reason


async def test_what_failed_before_an_answer_is_not_why_that_stalled() -> None:
    """5: the first failure is reported only if there was no response."""
    made = Entry()
    exchange = made.write()
    exchange.track_attempts().failure = Reason.UPSTREAM_RESET
    router = made.path.router
    assert router.error_reason(exchange, Reason.UPSTREAM_TIMEOUT) is Reason.UPSTREAM_RESET
    exchange.status = 200
    assert router.error_reason(exchange, Reason.UPSTREAM_TIMEOUT) is Reason.PEER_TIMEOUT


@pytest.mark.parametrize("reason", [Reason.OVERLOADED, Reason.NO_UPSTREAM])
async def test_what_is_ours_is_no_failure_of_a_peer(reason: Reason) -> None:
    """5.2: local connection limits and list changes do not open the circuit."""
    made = Entry()
    for _ in range(10):
        made.path.attempt_failed(made.write(), reason)
    assert made.aside == ()


@pytest.mark.parametrize("sent", Sent)
async def test_who_waits_in_vain_says_nothing_of_a_peer(sent: Sent) -> None:
    """5.2: a slow app or a busy connection pool is not a peer failure."""
    made = Entry()
    for _ in range(10):
        exchange = made.write(30.0)
        exchange.sent = sent
        made.path.timed_out(exchange, by_client=False)
        assert exchange.reason is Reason.PEER_TIMEOUT
    assert made.aside == ()


async def test_nothing_continues_a_request_whose_error_waits_for_a_plugin() -> None:
    """5.5: neither a Redis reply nor a retry for a moving host resumes the request."""
    made = Entry()
    exchange = made.write()
    exchange.routed = Routed(None, ())
    exchange.routed.held = PluginResponse(504, [], 0, 0)
    exchange.pool = exchange.forward = None
    store: Any = SimpleNamespace(now=1)
    limits = made.path.limits
    limits.store = store
    place = limits._window_for(exchange.vhost, exchange.client)
    limits._on_reply((exchange, place, 1), 0, (1, 0))
    made.path.router._poll_for_host(exchange)
    assert not exchange.ended
