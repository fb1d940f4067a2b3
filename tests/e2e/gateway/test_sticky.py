"""3.7: sticky sessions over real sockets, with workers, clusters, drains and WebSockets."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.support.faulty_networks import Wired, answering_as
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, Host, wait_until
from tests.support.raw_http import RawResponse
from tests.support.servers import Nats
from tests.support.upstreams import HANDSHAKE, Connection, Request, Script, accept, each

TIMES = 20


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    yield cluster
    cluster.stop()
    nats.stop()


@pytest.fixture(scope="module")
def gateways(cluster: Cluster) -> list[Gateway]:
    """Two gateways in one cluster, the second with two workers."""
    return cluster.start(
        Gateway(cluster, {}), Gateway(cluster, {"processes": {"workers": 2, "shutdown_delay": 0}})
    )


def register(gateways: list[Gateway], app: str, sticky: object) -> None:
    """Enable sticky sessions for an app and wait until all gateways have applied it."""
    status, body = gateways[0].internal(f"/api/v3/apps/{app}", "PUT", {"sticky": sticky})
    assert status in (200, 201), body
    for gateway in gateways:
        wait_until(
            lambda gateway=gateway: explained(gateway, app)["policy"]["sticky"] == sticky,  # type: ignore[misc]
            description="the record to apply",
        )


def explained(gateway: Gateway, app: str, **asked: str) -> dict[str, Any]:
    """Return how the gateway would handle a request for the app."""
    query = urlencode({"host": f"{app}.{BASE_DOMAIN}", **asked})
    status, body = gateway.internal(f"/api/v3/explain?{query}")
    assert status == 200, body
    found: dict[str, Any] = json.loads(body)
    return found


def cookie_of(answer: RawResponse) -> str:
    """Return the Cookie header that a browser would send after this response."""
    pairs = [value.partition(b";")[0].decode() for value in answer.header_values("set-cookie")]
    return f"Cookie: {'; '.join(pairs)}"


def hosts_of(cluster: Cluster, app: str, *fields: str) -> dict[str, Host]:
    """Start three hosts that identify themselves in their responses."""
    found = {}
    for name in ("one", "two", "three"):
        found[name] = cluster.host(answering_as(name, "200 OK", *fields), app)
    return found


def test_a_caller_with_a_cookie_comes_back(cluster: Cluster, gateways: list[Gateway]) -> None:
    """3.7: every gateway and worker sends the caller to the host of the first response.

    The app never sees the cookie. When that host goes away, the caller moves to another host and
    gets a new cookie.
    """
    app = cluster.new_app()
    hosts = hosts_of(cluster, app)
    register(gateways, app, "cookie")
    hostname = f"{app}.{BASE_DOMAIN}"
    seen = set()
    for _ in range(TIMES):
        first = gateways[0].request(hostname)
        cookie = cookie_of(first)
        seen.add(first.body)
        for gateway in gateways * 3:
            again = gateway.request(hostname, "/again", "GET", f"{cookie}; mine=1")
            assert (again.body, again.header_values("set-cookie")) == (first.body, [])
    assert len(seen) > 1
    requests = [request for host in hosts.values() for request in host.upstream.requests]
    assert {request.one("cookie") for request in requests} == {"", "mine=1"}
    told = explained(gateways[1], app, header=cookie)["sticky"]
    kept = hosts.pop(first.body.decode())
    assert told == {"host_id": kept.host_id, "reason": "selected by the cookie smartgw_host"}
    kept.stop()
    for gateway in gateways:
        wait_until(lambda gateway=gateway: gateway.state(kept.host_id) != "healthy")  # type: ignore[misc]
    moved = gateways[1].request(hostname, "/", "GET", cookie)
    assert moved.body.decode() in hosts
    for gateway in gateways * 3:
        assert gateway.request(hostname, "/", "GET", cookie_of(moved)).body == moved.body


def test_a_host_that_refuses_gives_its_caller_to_another(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    """3.7: nothing was sent, so even a write moves to the next host, and the caller stays."""
    app = cluster.new_app()
    hosts = hosts_of(cluster, app)
    register(gateways, app, "cookie")
    hostname = f"{app}.{BASE_DOMAIN}"
    first = gateways[0].request(hostname)
    cluster.heartbeating.discard(hosts[first.body.decode()])
    hosts[first.body.decode()].upstream.close()
    moved = gateways[0].request(hostname, "/w", "POST", cookie_of(first), body=b"x")
    assert (moved.status, moved.body != first.body) == (200, True)
    assert gateways[0].request(hostname, "/", "GET", cookie_of(moved)).body == moved.body


def test_the_apps_own_session_is_kept(cluster: Cluster, gateways: list[Gateway]) -> None:
    """3.7: the gateway sets its cookie along with the app's; other requests go to any host."""
    app = cluster.new_app()
    hosts_of(cluster, app, "Set-Cookie: sid=31d4; Path=/; Max-Age=600")
    register(gateways, app, {"cookie": "sid"})
    hostname = f"{app}.{BASE_DOMAIN}"
    first = gateways[0].request(hostname)
    own, ours = [value.decode() for value in first.header_values("set-cookie")]
    assert own == "sid=31d4; Path=/; Max-Age=600"
    assert ours.endswith("; Path=/; Max-Age=600; HttpOnly")
    for gateway in gateways * TIMES:
        assert gateway.request(hostname, "/", "GET", cookie_of(first)).body == first.body
    without = cookie_of(first).replace("sid=31d4; ", "")
    found = {gateways[0].request(hostname, "/", "GET", without).body for _ in range(TIMES)}
    assert len(found) > 1


@pytest.mark.parametrize("sticky", [{"header": "x-tenant"}, "address"])
def test_a_header_or_an_address_has_one_host(
    cluster: Cluster, gateways: list[Gateway], sticky: object
) -> None:
    """3.7: every gateway and worker picks the same host, without setting a cookie."""
    app = cluster.new_app()
    hosts = hosts_of(cluster, app)
    register(gateways, app, sticky)
    hostname = f"{app}.{BASE_DOMAIN}"
    answers = [gateway.request(hostname, "/", "GET", "X-Tenant: 7") for gateway in gateways * TIMES]
    (body,) = {answer.body for answer in answers}
    assert not any(answer.header_values("set-cookie") for answer in answers)
    told = explained(gateways[1], app, header="X-Tenant: 7", client="127.0.0.1")
    assert told["sticky"]["host_id"] == hosts[body.decode()].host_id


def test_a_drained_host_keeps_who_has_it(cluster: Cluster, gateways: list[Gateway]) -> None:
    """11.1, 3.7: a drained host gets no new callers but keeps existing ones until it stops."""
    app = cluster.new_app()
    hosts = hosts_of(cluster, app)
    register(gateways, app, "cookie")
    hostname = f"{app}.{BASE_DOMAIN}"
    first = gateways[1].request(hostname)
    host = hosts[first.body.decode()]
    assert gateways[1].internal("/api/v3/drain", "POST", {"host": host.host_id})[0] == 200
    ask = partial(gateways[1].request, hostname, "/", "GET")
    # Wait until both workers know about the drain.
    wait_until(lambda: all(ask().body != first.body for _ in range(TIMES)))
    for _ in range(TIMES):
        assert ask(cookie_of(first)).body == first.body


def test_a_websocket_gets_the_cookie_and_keeps_the_host(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    """3.7: a 101 response sets the sticky cookie like any other response."""

    def named(name: str) -> Script:
        def switch(connection: Connection, request: Request) -> None:
            accept(connection, request, fields=f"X-Host-Of: {name}\r\n".encode())
            connection.ended(5)

        return each(switch)

    app = cluster.new_app()
    for name in ("one", "two"):
        cluster.host(named(name), app)
    register(gateways, app, "cookie")
    handshake = HANDSHAKE.format(hostname=f"{app}.{BASE_DOMAIN}")
    for _ in range(5):
        with gateways[1].downstream() as client:
            client.send(handshake.encode())
            first = client.read_response()
        assert first.status == 101
        for gateway in gateways * 3:
            with gateway.downstream() as client:
                again = handshake.replace("\r\n\r\n", f"\r\n{cookie_of(first)}\r\n\r\n")
                client.send(again.encode())
                assert client.read_response().header("x-host-of") == first.header("x-host-of")


def test_the_owners_cluster_decides(tmp_path: Path) -> None:
    """3.7: the owner cluster picks the host, and a failover cluster leaves the cookie alone."""
    with Wired(tmp_path, ("c1", "c2"), jetstream=True) as two:
        app = two.app("c2")
        for cluster in ("c1", "c2"):
            for name in ("one", "two", "three"):
                two.host(cluster, app, answering_as(f"{cluster} {name}"))
        register([*two.gateways.values()], app, "cookie")
        first = two.ask("c1", app)
        cookie = cookie_of(first)
        assert first.body.startswith(b"c2 ")
        for at in ("c1", "c2") * TIMES:
            again = two.ask(at, app, "/", "POST", fields=[cookie])
            assert (again.body, again.header_values("set-cookie")) == (first.body, [])
        told = explained(two.gateways["c1"], app, header=cookie)["sticky"]
        assert told == {"host_id": None, "reason": "chosen by cluster c2"}
        two.wires["c2"].set("refuse")
        for fields in ([cookie], []):
            instead = two.ask("c1", app, fields=fields)
            assert (instead.header("x-failover-cluster"), instead.header_values("set-cookie")) == (
                "c1",
                [],
            )
        two.heal()
        assert two.ask("c1", app, fields=[cookie]).body == first.body
