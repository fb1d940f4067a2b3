"""Load balancing when a host's app refuses connections or always fails (contract 3.7)."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from smartgw.proxy.load_balancer import FAILURE_THRESHOLD
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, MakeHost, Sidecar, wait_until
from tests.support.servers import free_port
from tests.support.upstreams import Connection, Request, Upstream, each, serve

TOLD = ("Connection: close", "X-Smartgw-Answer: failed=upstream_refused; sent=none")


def told_by_the_sidecar(connection: Connection, request: Request) -> None:
    """Respond like a sidecar that cannot reach its app."""
    connection.reply(b"", "502 Bad Gateway", *TOLD)
    raise EOFError


def statuses(gateway: Gateway, hostname: str, count: int, method: str = "GET") -> Counter[int]:
    """Send `count` requests, eight at a time, and count the response statuses."""
    with ThreadPoolExecutor(8) as pool:
        ask = partial(gateway.request, hostname, "/", method, body=b"x" * 99 * (method == "POST"))
        return Counter(answer.status for answer in pool.map(lambda _: ask(), range(count)))


def is_connected_to(port: int) -> bool:
    """Return whether any connection to the port is in state ESTABLISHED or CLOSE_WAIT."""
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    return any(row[2].endswith(f":{port:04X}") and row[3] in ("01", "08") for row in rows)


@pytest.fixture(params=[False, True], ids=["http", "raw"])
def half(request: pytest.FixtureRequest, cluster: Cluster, gateway: Gateway) -> Iterator[Sidecar]:
    """A sidecar whose app is not running yet, next to a sidecar with a working app."""
    app, there = cluster.new_app(), Upstream(serve)
    ids = cluster.new_host_id(), cluster.new_host_id()
    with Sidecar(cluster, ids[0], [app], there.port, raw=request.param):
        without = Sidecar(cluster, ids[1], [app], free_port(), raw=request.param)
        try:
            without.spawn()
            wait_until(
                lambda: gateway.state(without.host_id) == "unhealthy", description="it is known"
            )
            yield without
        finally:
            without.stop()
    there.close()


def test_a_host_without_its_app_gets_no_traffic(gateway: Gateway, half: Sidecar) -> None:
    """3.7, P01: all 100 requests succeed, the status explains why one host gets no traffic, and
    that host is used as soon as its app starts.
    """
    hostname = f"{half.apps[0]}.{BASE_DOMAIN}"
    assert gateway.reason(half.host_id) == "app_unreachable"
    assert statuses(gateway, hostname, 100) == {200: 100}
    app = Upstream(serve, port=half.to_port)
    wait_until(lambda: gateway.state(half.host_id) == "healthy", description="the app's return")
    wait_until(
        lambda: gateway.request(hostname).status == 200 and app.requests, description="its traffic"
    )
    app.close()
    # A write sent on a connection that is already closing cannot be retried (3.7).
    wait_until(lambda: not is_connected_to(half.to_port), description="the end of its connections")
    assert statuses(gateway, hostname, 100, "POST") == {200: 100}
    wait_until(
        lambda: gateway.reason(half.host_id) == "app_unreachable", description="the app's end"
    )


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_what_met_no_app_is_tried_at_the_next_host(
    gateway: Gateway, make_host: MakeHost, method: str
) -> None:
    """3.7: when a sidecar reports that nothing was sent, even writes go to the next host."""
    without = make_host(each(told_by_the_sidecar))
    there = make_host(app=without.app)
    assert statuses(gateway, without.hostname, 60, method) == {200: 60}
    assert without.upstream.requests
    assert len(there.upstream.requests) == 60


def test_a_body_that_is_still_coming_goes_whole_to_the_next_host(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """3.7, 5.6: the retry is possible as long as the body received so far is still buffered."""
    without = make_host(each(told_by_the_sidecar))
    there = make_host(app=without.app)
    head = f"POST / HTTP/1.1\r\nHost: {without.hostname}\r\nContent-Length: 3000\r\n\r\n"
    while len(without.upstream.requests) < 3:
        with gateway.downstream() as client:
            client.send(head.encode(), b"a" * 1000)
            time.sleep(0.02)
            client.send(b"b" * 1000)
            time.sleep(0.02)
            client.send(b"c" * 1000)
            assert client.read_response("POST").status == 200
        assert there.upstream.requests[-1].body == b"a" * 1000 + b"b" * 1000 + b"c" * 1000


def test_a_write_that_nobody_was_given_says_so(gateway: Gateway, make_host: MakeHost) -> None:
    """5.5: with no host left, or a body that is no longer buffered, the client gets a 502 that
    reports that nothing was sent.
    """
    without = make_host(each(told_by_the_sidecar))
    for size in (10, 200_000):
        answer = gateway.request(without.hostname, "/", "POST", body=bytes(size))
        assert (answer.status, answer.header("x-smartgw-request-sent")) == (502, "none")
        assert answer.header("x-smartgw-answer") == ""
        assert b"upstream_refused" in answer.body


def test_an_unproven_host_is_not_believed(cluster: Cluster, make_host: MakeHost) -> None:
    """3.7: a host that was not verified on this connection may have processed the request."""
    trusting = cluster.gateway({"upstream": {"verify": "periodic"}})
    try:
        without = make_host(each(told_by_the_sidecar))
        there = make_host(app=without.app)
        found = statuses(trusting, without.hostname, 40, "POST")
        assert found[502] == len(without.upstream.requests) > 0
        assert found[200] == len(there.upstream.requests)
        answers = [trusting.request(without.hostname) for _ in range(20)]
        assert {answer.header("x-smartgw-answer") for answer in answers} == {""}
    finally:
        trusting.stop()


@pytest.mark.parametrize("status", ["200 OK", "503 Busy", "500 Oops"])
def test_an_apps_answer_is_an_answer(gateway: Gateway, make_host: MakeHost, status: str) -> None:
    """3.7: only a 502 counts as a sidecar report, so an app cannot trigger a retry of a request
    that it has processed.
    """
    host = make_host(each(lambda connection, _: connection.reply(b"mine", status, TOLD[1])))
    answer = gateway.request(host.hostname, "/", "POST", body=b"x")
    assert (answer.body, answer.header("x-smartgw-answer")) == (b"mine", "")
    assert answer.head.startswith(f"HTTP/1.1 {status}".encode())
    assert len(host.upstream.requests) == 1


@pytest.mark.parametrize("how", ["answers 503", "resets"])
def test_who_fails_fast_does_not_draw_the_traffic(
    gateway: Gateway, make_host: MakeHost, how: str
) -> None:
    """3.7, P01b: a host that fails instantly gets little traffic next to a slow, healthy host."""

    def slow(connection: Connection, request: Request) -> None:
        time.sleep(0.05)
        connection.reply()

    def fail(connection: Connection, request: Request) -> None:
        if how == "resets":
            connection.reset()
            raise EOFError
        connection.reply(b"busy", "503 Busy")

    failing = make_host(each(fail))
    make_host(each(slow), app=failing.app)
    found = statuses(gateway, failing.hostname, 200)
    assert found.total() == 200
    assert found[200] > 140


def test_one_failing_app_moves_no_other_off_its_host(gateway: Gateway, make_host: MakeHost) -> None:
    """3.7: when one of two apps on a host always fails, the other app keeps its share."""

    def behave(connection: Connection, request: Request) -> None:
        failing = request.one("host").startswith(f"{apps[0]}.")
        connection.reply(b"busy", "503 Busy" if failing else "200 OK")

    apps = [gateway.cluster.new_app(), gateway.cluster.new_app()]
    shared = make_host(each(behave), apps)
    other = make_host(app=apps[1])
    for _ in range(60):
        assert statuses(gateway, shared.hostname, FAILURE_THRESHOLD) == {503: FAILURE_THRESHOLD}
        assert gateway.request(other.hostname).status == 200
    assert 10 < len(other.upstream.requests) < 50


def test_an_app_that_is_started_again_and_again(cluster: Cluster, gateway: Gateway) -> None:
    """3.7: when an app exits under load, only its in-flight requests are lost."""
    app = cluster.new_app()
    steady, restarted = Upstream(serve), Upstream(serve)
    ids = cluster.new_host_id(), cluster.new_host_id()
    over, lost = threading.Event(), list[tuple[int, str | None]]()
    hostname = f"{app}.{BASE_DOMAIN}"

    def load() -> None:
        while not over.is_set():
            answer = gateway.request(hostname, "/", "POST", body=b"x")
            if answer.status != 200:
                lost.append((answer.status, answer.header("x-smartgw-request-sent")))

    with (
        Sidecar(cluster, ids[0], [app], steady.port, raw=False),
        Sidecar(cluster, ids[1], [app], restarted.port, raw=False) as sidecar,
    ):
        state = partial(gateway.state, sidecar.host_id)
        threads = [threading.Thread(target=load) for _ in range(4)]
        for thread in threads:
            thread.start()
        try:
            for _ in range(2):
                # Accepted connections are served to completion, but those in the accept queue are
                # not.
                restarted.refuse()
                wait_until(lambda: state() == "unhealthy", description="the app's end told")
                restarted.listen()
                wait_until(lambda: state() == "healthy", description="its return")
        finally:
            over.set()
            for thread in threads:
                thread.join()
    assert set(lost) <= {(502, "full")}
    assert len(lost) <= 2 * len(threads)
    assert restarted.requests
    steady.close()
    restarted.close()
