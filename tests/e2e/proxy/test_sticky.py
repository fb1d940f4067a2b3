"""Sticky sessions over real sockets, with workers, clusters, drains and WebSockets."""

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Script,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_http import RawResponse
from tests.support.clusters.faulty_networks import FaultyFederation, respond_as
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Host, wait_until
from tests.support.processes.servers import Nats

REPETITIONS = 20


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
            lambda gateway=gateway: explain(gateway, app)["policy"]["sticky"] == sticky,  # type: ignore[misc]
            description="the record to apply",
        )


def explain(gateway: Gateway, app: str, **params: str) -> dict[str, Any]:
    """Return how the gateway would handle a request for the app."""
    query = urlencode({"host": f"{app}.{BASE_DOMAIN}", **params})
    status, body = gateway.internal(f"/api/v3/explain?{query}")
    assert status == 200, body
    explanation: dict[str, Any] = json.loads(body)
    return explanation


def cookie_of(answer: RawResponse) -> str:
    """Return the Cookie header that a browser would send after this response."""
    pairs = [value.partition(b";")[0].decode() for value in answer.header_values("set-cookie")]
    return f"Cookie: {'; '.join(pairs)}"


def hosts_of(cluster: Cluster, app: str, *headers: str) -> dict[str, Host]:
    """Start three hosts that identify themselves in their responses."""
    explanation = {}
    for name in ("one", "two", "three"):
        explanation[name] = cluster.host(respond_as(name, "200 OK", *headers), app)
    return explanation


def test_caller_with_cookie_returns_to_the_same_host(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    """Every gateway and worker sends the caller to the host of the first response.

    The app never sees the cookie. When that host goes away, the caller moves to another host and
    gets a new cookie.
    """
    app = cluster.new_app()
    hosts = hosts_of(cluster, app)
    register(gateways, app, "cookie")
    hostname = f"{app}.{BASE_DOMAIN}"
    seen_hosts = set()
    for _ in range(REPETITIONS):
        first = gateways[0].request(hostname)
        cookie = cookie_of(first)
        seen_hosts.add(first.body)
        for gateway in gateways * 3:
            follow_up = gateway.request(hostname, "/again", "GET", f"{cookie}; mine=1")
            assert (follow_up.body, follow_up.header_values("set-cookie")) == (first.body, [])
    assert len(seen_hosts) > 1
    requests = [request for host in hosts.values() for request in host.upstream.requests]
    assert {request.header("cookie") for request in requests} == {"", "mine=1"}
    explained_sticky = explain(gateways[1], app, header=cookie)["sticky"]
    sticky_host = hosts.pop(first.body.decode())
    assert explained_sticky == {
        "host_id": sticky_host.host_id,
        "reason": "selected by the cookie smartgw_host",
    }
    sticky_host.stop()
    for gateway in gateways:
        wait_until(lambda gateway=gateway: gateway.state(sticky_host.host_id) != "healthy")  # type: ignore[misc]
    moved = gateways[1].request(hostname, "/", "GET", cookie)
    assert moved.body.decode() in hosts
    for gateway in gateways * 3:
        assert gateway.request(hostname, "/", "GET", cookie_of(moved)).body == moved.body


def test_caller_moves_when_its_host_refuses_connections(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    """Nothing was sent, so even a write moves to the next host, and the caller stays."""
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


def test_stickiness_follows_the_apps_session_cookie(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    """The gateway sets its cookie along with the app's; other requests go to any host."""
    app = cluster.new_app()
    hosts_of(cluster, app, "Set-Cookie: sid=31d4; Path=/; Max-Age=600")
    register(gateways, app, {"cookie": "sid"})
    hostname = f"{app}.{BASE_DOMAIN}"
    first = gateways[0].request(hostname)
    app_cookie, gateway_cookie = [value.decode() for value in first.header_values("set-cookie")]
    assert app_cookie == "sid=31d4; Path=/; Max-Age=600"
    assert gateway_cookie.endswith("; Path=/; Max-Age=600; HttpOnly")
    for gateway in gateways * REPETITIONS:
        assert gateway.request(hostname, "/", "GET", cookie_of(first)).body == first.body
    no_session_cookie = cookie_of(first).replace("sid=31d4; ", "")
    explanation = {
        gateways[0].request(hostname, "/", "GET", no_session_cookie).body
        for _ in range(REPETITIONS)
    }
    assert len(explanation) > 1


@pytest.mark.parametrize("sticky", [{"header": "x-tenant"}, "address"])
def test_header_or_address_maps_to_one_host(
    cluster: Cluster, gateways: list[Gateway], sticky: object
) -> None:
    """Every gateway and worker picks the same host, without setting a cookie."""
    app = cluster.new_app()
    hosts = hosts_of(cluster, app)
    register(gateways, app, sticky)
    hostname = f"{app}.{BASE_DOMAIN}"
    answers = [
        gateway.request(hostname, "/", "GET", "X-Tenant: 7") for gateway in gateways * REPETITIONS
    ]
    (body,) = {answer.body for answer in answers}
    assert not any(answer.header_values("set-cookie") for answer in answers)
    explained_sticky = explain(gateways[1], app, header="X-Tenant: 7", client="127.0.0.1")
    assert explained_sticky["sticky"]["host_id"] == hosts[body.decode()].host_id


def test_drained_host_keeps_existing_callers(cluster: Cluster, gateways: list[Gateway]) -> None:
    """A drained host gets no new callers but keeps existing ones until it stops."""
    app = cluster.new_app()
    hosts = hosts_of(cluster, app)
    register(gateways, app, "cookie")
    hostname = f"{app}.{BASE_DOMAIN}"
    first = gateways[1].request(hostname)
    host = hosts[first.body.decode()]
    assert gateways[1].internal("/api/v3/drain", "POST", {"host": host.host_id})[0] == 200
    ask = partial(gateways[1].request, hostname, "/", "GET")
    # Wait until both workers know about the drain.
    wait_until(lambda: all(ask().body != first.body for _ in range(REPETITIONS)))
    for _ in range(REPETITIONS):
        assert ask(cookie_of(first)).body == first.body


def test_a_websocket_gets_the_cookie_and_keeps_the_host(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    """A 101 response sets the sticky cookie like any other response."""

    def named_script(name: str) -> Script:
        def switch(connection: Connection, request: Request) -> None:
            accept_websocket(connection, request, headers=f"X-Host-Of: {name}\r\n".encode())
            connection.wait_closed(5)

        return per_request(switch)

    app = cluster.new_app()
    for name in ("one", "two"):
        cluster.host(named_script(name), app)
    register(gateways, app, "cookie")
    handshake = HANDSHAKE.format(hostname=f"{app}.{BASE_DOMAIN}")
    for _ in range(5):
        with gateways[1].downstream() as client:
            client.send(handshake.encode())
            first = client.read_response()
        assert first.status == 101
        for gateway in gateways * 3:
            with gateway.downstream() as client:
                follow_up = handshake.replace("\r\n\r\n", f"\r\n{cookie_of(first)}\r\n\r\n")
                client.send(follow_up.encode())
                assert client.read_response().header("x-host-of") == first.header("x-host-of")


def test_owner_cluster_picks_the_sticky_host(tmp_path: Path) -> None:
    """The owner cluster picks the host, and a failover cluster leaves the cookie alone."""
    with FaultyFederation(tmp_path, ("c1", "c2")) as clusters:
        app = clusters.app("c2")
        for cluster in ("c1", "c2"):
            for name in ("one", "two", "three"):
                clusters.host(cluster, app, respond_as(f"{cluster} {name}"))
        register([*clusters.gateways.values()], app, "cookie")
        first = clusters.request("c1", app)
        cookie = cookie_of(first)
        assert first.body.startswith(b"c2 ")
        for cluster_id in ("c1", "c2") * REPETITIONS:
            follow_up = clusters.request(cluster_id, app, "/", "POST", fields=[cookie])
            assert (follow_up.body, follow_up.header_values("set-cookie")) == (first.body, [])
        explained_sticky = explain(clusters.gateways["c1"], app, header=cookie)["sticky"]
        assert explained_sticky == {"host_id": None, "reason": "chosen by cluster c2"}
        clusters.relays["c2"].set("refuse")
        for headers in ([cookie], []):
            failover_response = clusters.request("c1", app, fields=headers)
            assert (
                failover_response.header("x-failover-cluster"),
                failover_response.header_values("set-cookie"),
            ) == (
                "c1",
                [],
            )
        clusters.heal()
        assert clusters.request("c1", app, fields=[cookie]).body == first.body


@pytest.mark.extended
def test_a_session_leaves_a_host_that_keeps_failing(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    def fail_after_login(connection: Connection, request: Request) -> None:
        connection.reply(b"bad", "500 Broken" if request.header("x-signed-in") else "200 OK")

    app = cluster.new_app()
    bad = cluster.host(per_request(fail_after_login), app)
    register(gateways, app, "cookie")
    cookie = cookie_of(gateways[0].request(bad.hostname))
    cluster.host(respond_as("good", "200 OK"), app)
    send = partial(gateways[0].request, bad.hostname, "/", "GET", "X-Signed-In: yes")
    assert {send(cookie).status for _ in range(10)} == {500}
    wait_until(lambda: send(cookie).status == 200, 30)
    moved = [answer for answer in (send(cookie), send(cookie)) if answer.status == 200]
    assert cookie_of(moved[0]) not in (cookie, "Cookie: ")
