"""Writes that wait during a move, and at a gateway that may have missed one.

The gateway of c2 has two workers, and reaches NATS through a relay. The hosts have no write guard,
so only the gateways keep writes away from the old owner.
"""

import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from smartgw.routing.clusters.peer_hello import HelloResult, hello
from smartgw.routing.clusters.peer_hello import finish as finish_hello
from tests.support.clients.raw_peer import HELLO_NONCE, Forwarder
from tests.support.clusters.faulty_networks import FaultyRelay
from tests.support.clusters.federation import Federation
from tests.support.clusters.moving_app import Shop
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.gateways.rollout_gateways import gateway_name, wait_for_all_reports

MAX_REQUESTS = 64


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    settings = {
        "upstream": {"restart_timeout": 60},
        "limits": {"requests": MAX_REQUESTS},
        "c2": {"processes": {"workers": 2, "shutdown_delay": 0}},
    }
    with Federation(tmp_path_factory.mktemp("waiting"), ("c1", "c2"), settings=settings) as running:
        wait_for_all_reports([*running.gateways.values()])
        yield running


@pytest.fixture(scope="module")
def nats_relay(federation: Federation) -> Iterator[FaultyRelay]:
    gateway = federation.gateways["c2"]
    with closing(FaultyRelay(("127.0.0.1", federation.nats.port))) as relay:
        shut_down(gateway)
        gateway.edit_config({"nats": {"servers": [f"nats://127.0.0.1:{relay.port}"]}})
        gateway.start()
        yield relay


def shut_down(gateway: Gateway) -> None:
    """Let a gateway save its hosts and report that it is leaving, however long that takes."""
    # A gateway that starts from disk is ready before it has heard from every host, and saves no
    # hosts until then. For just as long, it answers 503 instead of 404 for unknown hostnames.
    wait_until(lambda: gateway.request("unknown.example").status == 404)
    os.kill(gateway.pid, signal.SIGTERM)
    wait_until(lambda: not gateway.running)


@contextmanager
def cut(relay: FaultyRelay) -> Iterator[None]:
    relay.set("reset")
    try:
        yield
    finally:
        relay.set("pass")


@contextmanager
def waiting(federation: Federation, at: str) -> Iterator[None]:
    """After the block, wait until one more request has begun to wait at a cluster's gateway."""
    before = federation.metric(at, "smartgw_restart_waits_total")
    yield
    wait_until(lambda: federation.metric(at, "smartgw_restart_waits_total") > before)


def reaches(phase: str, move: Any) -> bool:
    # On a busy machine, the other gateway can be too slow to report its hosts.
    return bool(move != "no_healthy_host" and move["phase"] == phase)


def hold(shop: Shop, to: str) -> None:
    wait_until(lambda: reaches("held", shop.move(to, hold=True)))


def finish(shop: Shop, to: str) -> None:
    wait_until(lambda: reaches("moved", shop.move(to)))


def call(federation: Federation, method: str, path: str, body: object = None) -> Any:
    status, answer = federation.gateways["c1"].internal(f"/api/v3/{path}?wait=30", method, body)
    assert status < 300, answer
    return json.loads(answer or "null")


def epoch_reported_by_c2(federation: Federation, shop: Shop) -> int:
    """Ask the gateway of c2 which apps have moved, as a gateway without a quorum does."""
    with Forwarder(("127.0.0.1", federation.peer_ports["c2"]), "c1", "c2") as peer:
        response = peer.send_hello(hello(peer.ring, "c2", HELLO_NONCE, generation=0))
        result = finish_hello(response.body.strip(), peer.ring, "c2", HELLO_NONCE)
    assert isinstance(result, HelloResult)
    assert result.missed_moves is not None
    return result.missed_moves.epoch_of(shop.id)


@pytest.mark.parametrize("owner", ["c2", "c1"], ids=["finished", "aborted"])
def test_writes_and_uploads_wait_for_the_end_of_a_move(federation: Federation, owner: str) -> None:
    shop = Shop(federation, "c1", "c2")
    hold(shop, "c2")
    writes = {}
    with ThreadPoolExecutor(4) as threads:
        for at, gateway in federation.gateways.items():
            for size in (5, 10_000_000):
                path = f"/{at}/{size}"
                with waiting(federation, at):
                    writes[path] = threads.submit(
                        gateway.request, shop.hostname, path, "POST", body=bytes(size)
                    )
        assert shop.received == []
        if owner == "c2":
            finish(shop, "c2")
        else:
            assert shop.api("DELETE", "/move")[1]["phase"] == "aborted"
    assert [write.result().body for write in writes.values()] == [owner.encode()] * 4
    assert sorted(shop.received) == [(owner, path) for path in sorted(writes)]


def test_a_write_whose_client_has_left_reaches_no_host(federation: Federation) -> None:
    shop = Shop(federation, "c1", "c2")
    hold(shop, "c2")
    with waiting(federation, "c1"):
        small = shop.start_write("c1", "/left")
    # The gateway stops reading this body before its last byte, and so does not read the EOF.
    large = federation.gateways["c1"].downstream()
    head = f"POST /left HTTP/1.1\r\nHost: {shop.hostname}\r\nContent-Length: 70001\r\n\r\n"
    with waiting(federation, "c1"):
        large.send(head.encode())
    large.send(bytes(70_000))
    hold(shop, "c2")  # gives the gateway time to read that part
    large.send(b"x")
    small.close()
    large.close()
    assert shop.api("DELETE", "/move")[1]["phase"] == "aborted"
    wait_until(lambda: federation.metric("c1", "smartgw_requests_in_flight") == 0)
    assert shop.post("c1", "/stayed").status == 200
    assert [request.raw_target for request in shop.hosts["c1"].upstream.requests] == [b"/stayed"]


def test_a_write_whose_key_is_revoked_reaches_no_host(federation: Federation) -> None:
    shop = Shop(federation, "c1", "c2", callers=["keys"])
    keys = {path: call(federation, "POST", "keys", {"apps": [shop.id]}) for path in ("/a", "/b")}
    hold(shop, "c2")
    with ExitStack() as stack:
        clients = []
        for path, key in keys.items():
            with waiting(federation, "c2"):
                client = shop.start_write("c2", path, f"Authorization: Bearer {key['key']}")
            clients.append(stack.enter_context(client))
        call(federation, "DELETE", f"keys/{keys['/a']['id']}")
        finish(shop, "c2")
        assert [client.read_response("POST").status for client in clients] == [401, 200]
    assert shop.received == [("c2", "/b")]


def test_a_waiting_write_must_pass_a_guard_that_was_added(federation: Federation) -> None:
    shop = Shop(federation, "c1", "c2")
    hold(shop, "c2")
    with waiting(federation, "c1"):
        client = shop.start_write("c1", "/")
    with client:
        rules = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}
        call(federation, "PUT", f"apps/{shop.id}/rules", rules)
        finish(shop, "c2")
        assert client.read_response("POST").status == 403
    assert shop.received == []


def test_a_flood_of_waiting_writes_leaves_room_for_other_apps(federation: Federation) -> None:
    shop = Shop(federation, "c1", "c2")
    other = Shop(federation, "c1")
    hold(shop, "c2")
    with ExitStack() as stack:
        flood = [stack.enter_context(shop.start_write("c1", "/")) for _ in range(3 * MAX_REQUESTS)]
        wait_until(lambda: sum(not client.readable(0) for client in flood) <= MAX_REQUESTS // 2)
        assert other.writers() == [b"c1", b"c1"]
        finish(shop, "c2")
        statuses = [client.read_response("POST").status for client in flood]
    assert set(statuses) == {200, 503}
    assert shop.received == [("c2", "/")] * statuses.count(200)


def test_a_move_needs_a_stopped_gateway_of_the_old_owner(federation: Federation) -> None:
    shop = Shop(federation, "c2", "c1")
    gateway = federation.gateways["c2"]
    stopped = {"gateway": gateway_name(gateway), "reason": "stopped"}
    shut_down(gateway)
    try:
        status, refusal = shop.api("POST", "/move", {"to": "c1"})
        assert (status, refusal["error"]["reason"]) == (409, "gateway_stopped")
        assert stopped["gateway"] in refusal["error"]["message"]
        assert shop.api("GET", "")[1]["moving_to"] is None
        # A move that has already begun waits for the gateway instead.
        assert shop.move("c1", hold=True, force=True)["phase"] == "held"
        move = shop.move("c1")
        assert (move["phase"], move["unconfirmed"]) == ("pausing", [stopped])
    finally:
        gateway.start()
    finish(shop, "c1")
    assert shop.writers() == [b"c1", b"c1"]


def test_a_gateway_that_starts_without_nats_holds_only_the_moved_app(
    federation: Federation, nats_relay: FaultyRelay
) -> None:
    moved = Shop(federation, "c2", "c1")
    staying = Shop(federation, "c2")
    gateway = federation.gateways["c2"]
    shut_down(gateway)
    assert moved.move("c1", force=True)["phase"] == "moved"
    with cut(nats_relay):
        gateway.start()
        wait_until(lambda: gateway.request(moved.hostname, "/read").body == b"c2")
        with waiting(federation, "c2"):
            client = moved.start_write("c2", "/write")
        assert staying.writers() == [b"c2", b"c2"]
        assert not client.readable(2.0)
    with client:
        assert client.read_response("POST").body == b"c1"
    assert ("c2", "/write") not in moved.received


def test_a_running_gateway_without_nats_learns_of_a_move_from_its_peer(
    federation: Federation, nats_relay: FaultyRelay
) -> None:
    moved = Shop(federation, "c2", "c1")
    staying = Shop(federation, "c2")
    gateway = federation.gateways["c2"]
    reports = gateway.log().count("apps have moved")
    with cut(nats_relay):
        assert moved.move("c1", force=True)["phase"] == "moved"
        wait_until(lambda: gateway.log().count("apps have moved") > reports)
        # It passes the move on, although it has not applied it.
        wait_until(lambda: epoch_reported_by_c2(federation, moved) == 2)
        with waiting(federation, "c2"):
            client = moved.start_write("c2", "/write")
        assert staying.writers() == [b"c2", b"c2"]
    with client:
        assert client.read_response("POST").body == b"c1"
    assert moved.received == [("c1", "/write")]


@pytest.mark.slow
def test_an_owner_that_starts_in_isolation_serves_writes(
    federation: Federation, nats_relay: FaultyRelay
) -> None:
    shop = Shop(federation, "c2")
    other_site, gateway = federation.gateways.values()
    shut_down(gateway)
    other_site.freeze()
    try:
        with cut(nats_relay):
            gateway.start()
            wait_until(lambda: gateway.request(shop.hostname).status == 200)
            assert shop.post("c2").body == b"c2"
    finally:
        other_site.thaw()


def test_a_lone_cluster_lets_no_write_wait_after_a_start(tmp_path: Path) -> None:
    """Without NATS, a gateway with other clusters would hold writes for several seconds."""
    with Federation(tmp_path, ("c1",), settings={"upstream": {"restart_timeout": 60}}) as lone:
        shop = Shop(lone, "c1")
        gateway = lone.gateways["c1"]
        shut_down(gateway)
        lone.nats.kill()
        gateway.start()
        wait_until(lambda: gateway.request(shop.hostname).status == 200)
        waits = lone.metric("c1", "smartgw_restart_waits_total")
        assert shop.post("c1").body == b"c1"
        assert lone.metric("c1", "smartgw_restart_waits_total") == waits
