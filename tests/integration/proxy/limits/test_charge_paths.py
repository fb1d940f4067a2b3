"""Tests how requests from other gateways and from several processes reach their counters."""

import os
import socket
import time
from contextlib import AsyncExitStack
from typing import Any

import pytest

from smartgw.base.errors import Reason
from smartgw.control.limit_table import open_limit_table
from smartgw.proxy.worker.data_plane import ProcessConfig
from smartgw.routing.clusters.forward_tokens import NONCE_BYTES, Keyring, TokenSigner
from smartgw.settings.gateway import Settings
from smartgw.telemetry.labels import TokenKind
from smartgw.transport.client_address import PeerConnectionState
from smartgw.transport.listeners import HTTP, ListeningSocket
from tests.support.gateways.gateway import identity_of
from tests.support.in_process.local_plane import SETTINGS, LocalPlane
from tests.support.in_process.proxy import ADMITTED, InProcessProxy
from tests.support.in_process.workers import InProcessPlane
from tests.support.processes.servers import Valkey

CLIENT, PEER = "192.0.2.1", "198.51.100.1"


def keyring(cluster: str) -> Keyring:
    keys = {name: [identity_of(name).public_key] for name in ("c1", "c2")}
    return Keyring(cluster, [identity_of(cluster)], keys)


async def forward(proxy: InProcessProxy, kind: TokenKind, headers: dict[str, str]) -> str:
    """Send a request of `CLIENT` to the app `shop`, as another gateway does."""
    sender, nonce = "c1" if kind is TokenKind.SIBLING else "c2", bytes(NONCE_BYTES)
    keys = keyring(sender)
    key = keys.sending_key("c1", keys.offers("c1")[0])
    assert key is not None
    token = TokenSigner(key, nonce).seal(
        kind=kind,
        scheme=b"http",
        directory_hash="0" * 16,
        client=CLIENT,
        app_id="shop",
        time_ms=int(time.time() * 1_000),
        remaining_ms=30_000,
        counter=1,
        method=b"GET",
        authority=b"shop.apps.example",
        target=b"/",
    )
    exchange = proxy.exchange("shop", {"x-smartgw-forward": token.decode(), **headers}, client=PEER)
    exchange.downstream.client_address.peer_connection = PeerConnectionState(sender, nonce)
    proxy.verifier.keyring = keyring("c1")
    proxy.proxy.accept(exchange)
    return await proxy.outcome(exchange)


@pytest.mark.parametrize(
    ("kind", "headers", "charged_app"),
    [
        (TokenKind.AFFINITY, {}, "shop"),
        (TokenKind.FAILOVER, {}, "shop"),
        (TokenKind.AFFINITY, {"x-smartgw-charge": "blog"}, "blog"),
        (TokenKind.SIBLING, {}, None),
    ],
)
async def test_a_forwarded_request_is_charged_to_its_client_once_per_cluster(
    kind: TokenKind, headers: dict[str, str], charged_app: str | None
) -> None:
    proxy = InProcessProxy(rate_limits={"requests": 1})
    for app in ("shop", "blog"):
        proxy.put_app(app)
    assert await forward(proxy, kind, headers) == ADMITTED
    assert await forward(proxy, kind, headers) == ("rate_limited" if charged_app else ADMITTED)
    for app in ("shop", "blog"):
        expected = "rate_limited" if app == charged_app else ADMITTED
        assert await proxy.send(app, client=CLIENT) == expected
        assert await proxy.send(app, client=PEER) == ADMITTED


async def test_a_client_cannot_have_another_app_charged() -> None:
    proxy = InProcessProxy(rate_limits={"requests": 1})
    for app in ("shop", "blog"):
        proxy.put_app(app)
    outcomes = [await proxy.send("shop", {"x-smartgw-charge": "blog"}) for _ in range(2)]
    assert (outcomes, await proxy.send("blog")) == ([ADMITTED, "rate_limited"], ADMITTED)


async def test_a_malformed_request_is_charged_but_keeps_its_error() -> None:
    proxy = InProcessProxy(rate_limits={"unknown_hostname_requests": 1})
    proxy.put_app("shop")
    for _ in range(2):
        exchange = proxy.exchange("missing")
        proxy.proxy.reject(exchange, Reason.BAD_HOSTNAME, "")
        assert await proxy.outcome(exchange) == "bad_hostname"
        assert await proxy.send("not..valid", client=PEER) == "bad_hostname"
    for client in (CLIENT, PEER):
        assert await proxy.send("missing", client=client) == "rate_limited"


async def test_a_refused_forward_is_not_charged_to_the_peer() -> None:
    proxy = InProcessProxy(rate_limits={"unknown_hostname_requests": 1})
    proxy.put_app("shop")
    exchange = proxy.exchange("missing", {"x-smartgw-forward": "forged"})
    exchange.downstream.client_address.cluster = "c2"
    proxy.proxy.accept(exchange)
    assert await proxy.outcome(exchange) == Reason.FORWARD_REFUSED.value
    assert await proxy.send("missing") == Reason.UNKNOWN_HOST.value


async def start_process(stack: AsyncExitStack, settings: Settings, table: int | None) -> LocalPlane:
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    sockets = [ListeningSocket(HTTP, "", listener)]
    plane = InProcessPlane(settings, sockets, ProcessConfig(limit_table=table))
    plane.set_complete(complete=True)
    await plane.serve()
    stack.push_async_callback(plane.close)
    local = LocalPlane(plane, listener.getsockname()[1])
    await local.apply()
    return local


@pytest.mark.parametrize(
    ("workers", "second_cluster", "is_alone", "is_shared", "uses_redis"),
    [
        (1, "c1", False, True, True),
        (1, "c2", False, False, True),
        (1, "c1", True, False, False),
        (2, "c1", False, True, True),
        (2, "c1", True, True, False),
    ],
)
async def test_the_processes_of_a_cluster_share_their_counts(
    workers: int,
    second_cluster: str,
    *,
    is_alone: bool,
    is_shared: bool,
    uses_redis: bool,
) -> None:
    async with AsyncExitStack() as stack:
        valkey = stack.enter_context(Valkey())
        sections: dict[str, Any] = SETTINGS | {
            "processes": {"workers": workers},
            "redis": {"servers": [valkey.url], "timeout": 1},
            "rate_limits": {"unknown_hostname_requests": 2},
        }
        if (table := open_limit_table(Settings.model_validate(sections), None)) is not None:
            stack.callback(os.close, table)
        first, second = [
            await start_process(stack, Settings.model_validate(sections | {"cluster": name}), table)
            for name in ("c1", second_cluster)
        ]
        # Several workers learn this from their table.
        for process in (first, second) if workers == 1 else (first,):
            process.plane.set_alone(is_alone)
            await process.plane.wait_applied()
        statuses = [(await process.get("unknown")).status for process in (first, second, first)]
        assert statuses == [404, 404, 429 if is_shared else 404]
        assert ("unknown" in valkey.request("KEYS", "*")) is uses_redis
