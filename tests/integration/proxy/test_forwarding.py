"""Ownership and failover between two real data planes, with their forward tokens."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from smartgw.proxy.worker import topics
from smartgw.proxy.worker.drain import DrainStep
from smartgw_hosts.ownership.clusters import owner
from smartgw_hosts.ownership.source import FetchedList
from tests.support.clients.raw_peer import Forwarder
from tests.support.in_process.local_plane import until
from tests.support.in_process.wired_gateways import WiredGateway, wired_gateways

FAR = str(owner("shop", ("c1", "c2")))
NEAR = "c1" if FAR == "c2" else "c2"
WEBSOCKET = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}
Place = tuple[str | None, int] | tuple[str | None, int, str]


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[list[WiredGateway]]:
    """The gateway that clients call, and the gateway of the cluster that `shop` hashes to."""
    async with wired_gateways(tmp_path, NEAR, FAR) as gateways:
        yield gateways


async def test_a_request_is_served_by_its_owner(pair: list[WiredGateway]) -> None:
    near, far = pair
    await near.add_host()
    await far.add_host()
    rows: list[tuple[dict[str, bool], str | None, str]] = [
        ({}, None, FAR),
        ({"affinity": False}, None, NEAR),
        ({"affinity": False}, FAR, FAR),
        ({}, NEAR, NEAR),
        ({}, "any", NEAR),
        ({}, None, FAR),
    ]
    for number, (switches, pinned, expected) in enumerate(rows):
        for gateway in pair:
            gateway.list_clusters(*pair, **switches)
            await gateway.place(pinned, 2 * number)
        for method in ("GET", "POST"):
            answer = await near.send(method)
            assert answer.source == expected, (switches, pinned, method)
            assert "X-Failover-Cluster" not in answer.headers


@pytest.mark.parametrize(
    ("sender", "receiver", "write"),
    [
        pytest.param((FAR, 2), (FAR, 2), FAR, id="in step"),
        pytest.param((None, 0), (FAR, 1), FAR, id="sender missed a pin"),
        pytest.param((FAR, 2), (FAR, 4), "owner_mismatch", id="sender missed a move"),
        pytest.param((None, 0), (NEAR, 2), "owner_mismatch", id="former owner"),
        pytest.param((FAR, 2), (FAR, 3, NEAR), "app_moving", id="receiver has paused"),
        pytest.param((FAR, 3, NEAR), (FAR, 2), "app_moving", id="sender has paused"),
        pytest.param((NEAR, 3, FAR), (NEAR, 2), "app_moving", id="owner has paused"),
        pytest.param(("c9", 2), ("c9", 2), "owner_unlisted", id="unlisted owner"),
    ],
)
async def test_gateways_that_disagree_about_the_owner_serve_only_reads(
    pair: list[WiredGateway], sender: Place, receiver: Place, write: str
) -> None:
    near, far = pair
    hosts = [await near.add_host(), await far.add_host()]
    await near.place(*sender)
    await far.place(*receiver)
    assert (await near.send("POST")).source == write
    assert [len(host.requests) for host in hosts] == [0, write == FAR]
    assert (await near.send("GET")).status == 200


async def test_a_receiver_holds_a_write_until_it_has_the_senders_epoch(
    pair: list[WiredGateway],
) -> None:
    near, far = pair
    host = await far.add_host()
    await near.place(FAR, 2)
    assert (await near.send("GET")).source == FAR
    write = asyncio.create_task(near.send("POST"))
    await until(lambda: far.counters.restart_waits or write.done())
    assert len(host.requests) == 1
    await far.place(FAR, 2)
    assert (await write).source == FAR


@pytest.mark.parametrize(
    ("owner_is", "read", "write"),
    [
        ("without hosts", NEAR, "no_upstream"),
        ("unreachable", NEAR, "peer_unreachable"),
        ("failing", FAR, FAR),
    ],
)
async def test_only_reads_leave_an_owner_that_cannot_serve_them(
    pair: list[WiredGateway], owner_is: str, read: str, write: str
) -> None:
    near, far = pair
    host = await near.add_host()
    if owner_is == "failing":
        (await far.add_host()).status = 500
    elif owner_is == "unreachable":
        await far.plane.run_drain_step(DrainStep.STOP)
        await far.plane.run_drain_step(DrainStep.RELEASE)
        await far.plane.wait_applied()
        far.listener.close()
    assert (await near.send("POST")).source == write
    assert not host.requests
    answer = await near.send("GET")
    assert answer.source == read
    assert answer.headers.get("X-Failover-Cluster") == (NEAR if read == NEAR else None)
    assert near.counters.failovers == (read == NEAR)


@pytest.mark.parametrize(
    ("pinned", "failover", "status", "read", "write"),
    [
        (NEAR, True, 200, FAR, "no_upstream"),
        (NEAR, True, 500, "no_upstream", "no_upstream"),
        (NEAR, False, 200, "no_upstream", "no_upstream"),
        ("any", False, 200, FAR, FAR),
    ],
)
async def test_failover_from_a_cluster_without_hosts(
    pair: list[WiredGateway], pinned: str, failover: bool, status: int, read: str, write: str
) -> None:
    near, far = pair
    (await far.add_host()).status = status
    for gateway in pair:
        gateway.list_clusters(*pair, failover=failover)
        await gateway.place(pinned)
    answer = await near.send("GET")
    assert (answer.source, (await near.send("POST")).source) == (read, write)
    assert ("X-Failover-Cluster" in answer.headers) == (read == FAR and pinned == NEAR)
    assert not any(far.counters.peer_requests_sent.values()), "a request took a second hop"


@pytest.mark.parametrize(
    ("pinned", "has_host", "expected"),
    [
        (None, FAR, FAR),
        (None, NEAR, "no_upstream"),
        (FAR, NEAR, "no_upstream"),
        (NEAR, FAR, "no_upstream"),
        ("c9", NEAR, "owner_unlisted"),
        ("any", FAR, FAR),
    ],
)
async def test_a_websocket_reaches_only_the_owner(
    pair: list[WiredGateway], pinned: str | None, has_host: str, expected: str
) -> None:
    near, far = pair
    host = await (near if has_host == NEAR else far).add_host()
    for gateway in pair:
        await gateway.place(pinned)
    assert (await near.send(headers=WEBSOCKET)).source == expected
    assert len(host.requests) == (expected == has_host)
    assert (await near.send()).source == has_host


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_only_an_unreachable_peer_opens_its_circuit(
    pair: list[WiredGateway], is_reachable: bool
) -> None:
    near, far = pair
    (await far.add_host()).status = 500
    if not is_reachable:
        await far.plane.run_drain_step(DrainStep.STOP)
        await far.plane.run_drain_step(DrainStep.RELEASE)
        await far.plane.wait_applied()
        far.listener.close()
    for _ in range(6):
        await near.send("POST")
    assert bool(near.counters.peer_circuit_opens) != is_reachable


async def test_a_write_follows_the_directory_that_a_guard_knows(pair: list[WiredGateway]) -> None:
    near, far = pair
    host = await near.add_host()
    await far.add_host()
    host.guard.update(FetchedList(near.context.view.clusters, 0.0))
    near.list_clusters(near)
    await near.plane.wait_applied()
    near.plane.handlers.subscribe(topics.CLUSTERS_STALE, lambda _: near.list_clusters(*pair))
    assert (await near.send("POST")).source == FAR
    assert not host.requests


async def test_a_cluster_that_is_no_longer_listed_cannot_forward(pair: list[WiredGateway]) -> None:
    near, far = pair
    host = await far.add_host()
    assert (await near.send("POST")).source == FAR
    far.list_clusters(far)
    await far.plane.wait_applied()
    assert (await near.send("POST")).status >= 500
    assert len(host.requests) == 1


async def test_a_forward_token_is_bound_to_its_connection_and_used_once(
    pair: list[WiredGateway],
) -> None:
    _, far = pair
    host = await far.add_host()
    address = ("127.0.0.1", int(far.url.rpartition(":")[2]))

    def attack() -> None:
        for fault in ("replay", "connection", "method", "target", "hostname", "age"):
            with Forwarder(address, NEAR, FAR) as peer:
                peer.open()
                token = peer.next_token("shop", **({"time_ms": 1} if fault == "age" else {}))
                value = peer.token_header(
                    token,
                    "blog.apps.test" if fault == "hostname" else "shop.apps.test",
                    "/other" if fault == "target" else "/",
                    "POST" if fault == "method" else "GET",
                    bytes(16) if fault == "connection" else None,
                )
                if fault == "replay":
                    peer.send(value, "shop.apps.test")
                    assert peer.client.read_response("GET").status == 200
                peer.send(value, "shop.apps.test")
                peer.client.read_response("GET")

    await asyncio.to_thread(attack)
    clients = [request.headers["X-Forwarded-For"] for request in host.requests]
    assert clients.count("203.0.113.9") == 1
    assert sum(far.counters.forward_tokens_rejected.values()) == 6
