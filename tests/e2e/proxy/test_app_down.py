"""Load balancing when a host's app refuses connections or always fails."""

import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.support.apps.upstreams import Connection, Request, Upstream, per_request, serve
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    MakeHost,
    Sidecar,
    wait_until,
)
from tests.support.hosts.tunnel_hosts import MakeAnyHost
from tests.support.processes.servers import free_port

REFUSED_HEADERS = ("Connection: close", "X-Smartgw-Answer: failed=upstream_refused; sent=none")


def report_app_unreachable(connection: Connection, request: Request) -> None:
    """Respond like a sidecar that cannot reach its app."""
    connection.reply(b"", "502 Bad Gateway", *REFUSED_HEADERS)
    raise EOFError


def statuses(gateway: Gateway, hostname: str, count: int, method: str = "GET") -> Counter[int]:
    """Send `count` requests, eight at a time, and count the response statuses."""
    with ThreadPoolExecutor(8) as pool:
        send = partial(gateway.request, hostname, "/", method, body=b"x" * 99 * (method == "POST"))
        return Counter(answer.status for answer in pool.map(lambda _: send(), range(count)))


def is_connected_to(port: int) -> bool:
    """Return whether any connection to the port is in state ESTABLISHED or CLOSE_WAIT."""
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    return any(row[2].endswith(f":{port:04X}") and row[3] in ("01", "08") for row in rows)


@pytest.fixture(params=[False, True], ids=["http", "raw"])
def sidecar_without_app(
    request: pytest.FixtureRequest, cluster: Cluster, gateway: Gateway
) -> Iterator[Sidecar]:
    """A sidecar whose app is not running yet, next to a sidecar with a working app."""
    app, running_app = cluster.new_app(), Upstream(serve)
    ids = cluster.new_host_id(), cluster.new_host_id()
    with Sidecar(cluster, ids[0], [app], running_app.port, raw=request.param):
        appless = Sidecar(cluster, ids[1], [app], free_port(), raw=request.param)
        try:
            appless.spawn()
            wait_until(
                lambda: gateway.state(appless.host_id) == "unhealthy", description="it is known"
            )
            yield appless
        finally:
            appless.stop()
    running_app.close()


def test_a_host_without_its_app_gets_no_traffic(
    gateway: Gateway, sidecar_without_app: Sidecar
) -> None:
    """All 100 requests succeed, the status explains why one host gets no traffic, and
    that host is used as soon as its app starts.
    """
    hostname = f"{sidecar_without_app.apps[0]}.{BASE_DOMAIN}"
    assert gateway.reason(sidecar_without_app.host_id) == "app_unreachable"
    assert statuses(gateway, hostname, 100) == {200: 100}
    app = Upstream(serve, port=sidecar_without_app.to_port)
    wait_until(
        lambda: gateway.state(sidecar_without_app.host_id) == "healthy",
        description="the app's return",
    )
    wait_until(
        lambda: gateway.request(hostname).status == 200 and app.requests, description="its traffic"
    )
    app.close()
    # A write sent on a connection that is already closing cannot be retried.
    wait_until(
        lambda: not is_connected_to(sidecar_without_app.to_port),
        description="the end of its connections",
    )
    assert statuses(gateway, hostname, 100, "POST") == {200: 100}
    wait_until(
        lambda: gateway.reason(sidecar_without_app.host_id) == "app_unreachable",
        description="the app's end",
    )


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_request_that_reached_no_app_is_retried_on_next_host(
    gateway: Gateway, make_host: MakeHost, method: str
) -> None:
    """When a sidecar reports that nothing was sent, even writes go to the next host."""
    appless = make_host(per_request(report_app_unreachable))
    running_app = make_host(app=appless.app)
    assert statuses(gateway, appless.hostname, 60, method) == {200: 60}
    assert appless.upstream.requests
    assert len(running_app.upstream.requests) == 60


def test_partially_received_body_is_replayed_to_next_host(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """The retry is possible as long as the body received so far is still buffered."""
    appless = make_host(per_request(report_app_unreachable))
    running_app = make_host(app=appless.app)
    head = f"POST / HTTP/1.1\r\nHost: {appless.hostname}\r\nContent-Length: 3000\r\n\r\n"
    while len(appless.upstream.requests) < 3:
        with gateway.downstream() as client:
            client.send(head.encode(), b"a" * 1000)
            time.sleep(0.02)
            client.send(b"b" * 1000)
            time.sleep(0.02)
            client.send(b"c" * 1000)
            assert client.read_response("POST").status == 200
        assert running_app.upstream.requests[-1].body == b"a" * 1000 + b"b" * 1000 + b"c" * 1000


def test_undelivered_write_is_reported_as_not_sent(gateway: Gateway, make_host: MakeHost) -> None:
    """With no host left, or a body that is no longer buffered, the client gets a 502 that
    reports that nothing was sent.
    """
    appless = make_host(per_request(report_app_unreachable))
    for size in (10, 200_000):
        answer = gateway.request(appless.hostname, "/", "POST", body=bytes(size))
        assert (answer.status, answer.header("x-smartgw-request-sent")) == (502, "none")
        assert answer.header("x-smartgw-answer") == ""
        assert b"upstream_refused" in answer.body


@pytest.mark.parametrize("status", ["200 OK", "503 Busy", "500 Oops"])
def test_app_response_is_never_treated_as_sidecar_report(
    gateway: Gateway, make_host: MakeHost, status: str
) -> None:
    """Only a 502 counts as a sidecar report, so an app cannot trigger a retry of a request
    that it has processed.
    """
    host = make_host(
        per_request(lambda connection, _: connection.reply(b"mine", status, REFUSED_HEADERS[1]))
    )
    answer = gateway.request(host.hostname, "/", "POST", body=b"x")
    assert (answer.body, answer.header("x-smartgw-answer")) == (b"mine", "")
    assert answer.head.startswith(f"HTTP/1.1 {status}".encode())
    assert len(host.upstream.requests) == 1


@pytest.mark.parametrize("failure_mode", ["answers 503", "resets"])
def test_fast_failing_host_does_not_attract_traffic(
    gateway: Gateway, make_any_host: MakeAnyHost, failure_mode: str
) -> None:
    """A host that fails instantly gets little traffic next to a slow, healthy host."""

    def slow(connection: Connection, request: Request) -> None:
        time.sleep(0.05)
        connection.reply()

    def fail(connection: Connection, request: Request) -> None:
        if failure_mode == "resets":
            connection.reset()
            raise EOFError
        connection.reply(b"busy", "503 Busy")

    failing = make_any_host(per_request(fail))
    make_any_host(per_request(slow), app=failing.app)
    status_counts = statuses(gateway, failing.hostname, 200)
    assert status_counts.total() == 200
    assert status_counts[200] > 140


def test_failing_app_does_not_affect_other_app_on_same_host(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """When one of two apps on a host always fails, the other app keeps its share."""

    def respond(connection: Connection, request: Request) -> None:
        failing = request.header("host").startswith(f"{apps[0]}.")
        connection.reply(b"busy", "503 Busy" if failing else "200 OK")

    apps = [gateway.cluster.new_app(), gateway.cluster.new_app()]
    shared = make_host(per_request(respond), apps)
    other = make_host(app=apps[1])
    for _ in range(60):
        assert statuses(gateway, shared.hostname, 5) == {503: 5}
        assert gateway.request(other.hostname).status == 200
    assert 10 < len(other.upstream.requests) < 50


def test_repeated_app_restarts_lose_only_in_flight_requests(
    cluster: Cluster, gateway: Gateway
) -> None:
    """When an app exits under load, only its in-flight requests are lost."""
    app = cluster.new_app()
    steady, restarted = Upstream(serve), Upstream(serve)
    ids = cluster.new_host_id(), cluster.new_host_id()
    stop, lost = threading.Event(), list[tuple[int, str | None]]()
    hostname = f"{app}.{BASE_DOMAIN}"

    def load() -> None:
        while not stop.is_set():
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
                wait_until(
                    lambda: state() == "unhealthy", description="the app to be reported unhealthy"
                )
                restarted.listen()
                wait_until(lambda: state() == "healthy", description="its return")
        finally:
            stop.set()
            for thread in threads:
                thread.join()
    assert set(lost) <= {(502, "full")}
    assert len(lost) <= 2 * len(threads)
    assert restarted.requests
    steady.close()
    restarted.close()
