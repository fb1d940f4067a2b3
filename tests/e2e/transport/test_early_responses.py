"""An app that accepts a request before it has read the body still gets all of it."""

import contextlib
import queue
import random
import signal
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import h2.events
import pytest

from smartgw_hosts.http.chunked import chunk, last_chunk
from tests.support.apps.upstreams import Connection, Request, Script, Upstream, per_request
from tests.support.clients.http2 import Http2Client
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    Sidecar,
    wait_for_log_entries,
    wait_until,
)
from tests.support.gateways.generations import metric
from tests.support.hosts.http2_hosts import Http2HostConnection, http2_script
from tests.support.hosts.tunnel_hosts import tunneled_host
from tests.support.processes.servers import WAIT_TIMEOUT

BODY = random.Random(1).randbytes(2_000_000)
ANSWERS = {
    "/sized": b"HTTP/1.1 202 Accepted\r\nContent-Length: 6\r\n\r\nqueued",
    "/chunked": b"HTTP/1.1 202 OK\r\nTransfer-Encoding: chunked\r\n\r\n6\r\nqueued\r\n0\r\n\r\n",
    "/until-close": b"HTTP/1.1 202 Accepted\r\n\r\nqueued",
    "/half-closed": b"HTTP/1.1 202 Accepted\r\nContent-Length: 6\r\n\r\nqueued",
    "/303": b"HTTP/1.1 303 See Other\r\nLocation: /\r\nContent-Length: 6\r\n\r\nqueued",
}
RECEIVED: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
"""The bodies that the apps have read after their answers. None is one that broke off."""

type Way = tuple[Gateway, str]


def http1_app(connection: Connection, request: Request) -> None:
    path = request.raw_target.decode()
    if path not in ANSWERS:
        connection.read_body(request)
        connection.reply()
        return
    connection.send(ANSWERS[path])
    if path in ("/until-close", "/half-closed"):
        connection.socket.shutdown(socket.SHUT_WR)
    try:
        RECEIVED.put(connection.read_body(request).body)
    except EOFError, OSError:
        RECEIVED.put(None)
        raise


def http2_app(*, is_verified: bool) -> Script:
    bodies: dict[tuple[int, int], bytes] = {}

    def behavior(host: Http2HostConnection, event: h2.events.Event) -> None:
        key = host.connection.number, getattr(event, "stream_id", 0)
        match event:
            case h2.events.RequestReceived():
                bodies[key] = b""
                host.respond(event.stream_id, b"queued", status="202")
            case h2.events.DataReceived():
                bodies[key] += event.data
                host.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                host.flush()
            case h2.events.StreamEnded():
                RECEIVED.put(bodies.pop(key))
            case h2.events.StreamReset() if key in bodies:
                RECEIVED.put(None)

    def script(connection: Connection) -> None:
        host = Http2HostConnection(connection, {})
        while True:
            for event in host.events():
                behavior(host, event)

    return http2_script(behavior) if is_verified else script


@pytest.fixture(
    scope="module",
    params=["sdk", "http2 host", "tunnel", "http2 tunnel", "sidecar", "raw", "other cluster"],
)
def way(
    request: pytest.FixtureRequest,
    cluster: Cluster,
    gateway: Gateway,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Way]:
    """A gateway and the hostname of an app, for each kind of path between the two."""
    script = per_request(http1_app)
    with contextlib.ExitStack() as stack:
        if request.param == "sdk":
            host = cluster.host(script)
        elif request.param == "http2 host":
            host = cluster.host(http2_app(is_verified=True), http2=True)
        elif request.param == "tunnel":
            host = stack.enter_context(tunneled_host(cluster, gateway, script=script))
        elif request.param == "http2 tunnel":
            script = http2_app(is_verified=False)
            host = stack.enter_context(tunneled_host(cluster, gateway, script=script, http2=True))
        elif request.param == "other cluster":
            folder = tmp_path_factory.mktemp("clusters")
            clusters = stack.enter_context(Federation(folder, ("c1", "c2")))
            host = clusters.host("c2", clusters.app("c2"), script)
            gateway = clusters.gateways["c1"]
        else:
            app, host_id = cluster.new_app(), cluster.new_host_id()
            server = stack.enter_context(contextlib.closing(Upstream(script)))
            is_raw = request.param == "raw"
            stack.enter_context(Sidecar(cluster, host_id, [app], server.port, raw=is_raw))
            yield gateway, f"{app}.{BASE_DOMAIN}"
            return
        stack.callback(host.stop)
        yield gateway, host.hostname


def head(hostname: str, path: str, length: int | None = len(BODY)) -> bytes:
    """Return the head of a resumable upload, which no host collects."""
    framing = "Transfer-Encoding: chunked" if length is None else f"Content-Length: {length}"
    lines = (f"POST {path} HTTP/1.1", f"Host: {hostname}", "Upload-Offset: 0", framing, "", "")
    return "\r\n".join(lines).encode()


def app_has_read(body: bytes | None) -> bool:
    return RECEIVED.get(timeout=WAIT_TIMEOUT) == body


def wait_until_idle(gateway: Gateway) -> None:
    wait_until(lambda: metric(gateway, "smartgw_requests_in_flight") == 0)


@pytest.mark.parametrize("is_chunked", [False, True], ids=["sized", "chunked"])
def test_the_body_follows_the_complete_response(way: Way, is_chunked: bool) -> None:
    """The client's connection stays usable, and closing it right after the body loses nothing."""
    gateway, hostname = way
    with gateway.downstream() as client:
        for path in ANSWERS:
            client.send(head(hostname, path, None if is_chunked else len(BODY)))
            answer = client.read_response("POST")
            assert (answer.body, answer.header("connection")) == (b"queued", ""), path
            parts = [BODY[start : start + 1_000] for start in range(0, len(BODY), 1_000)]
            client.send(*[*map(chunk, parts), last_chunk([])] if is_chunked else parts)
    assert [app_has_read(BODY) for _ in ANSWERS] == [True] * len(ANSWERS)
    wait_until_idle(gateway)


@pytest.mark.parametrize(("path", "ending"), [("/sized", "data"), ("/chunked", "trailers")])
def test_the_body_of_an_http2_client_follows_the_response(way: Way, path: str, ending: str) -> None:
    gateway, hostname = way
    with Http2Client(gateway, hostname) as client:
        number = client.request(path, "POST", ("upload-offset", "0"), end=False)
        stream = client.streams[number]
        client.receive_until(lambda: stream.body == b"queued")
        for start in range(0, len(BODY), 10_000):
            client.receive_until(lambda: client.h2.local_flow_control_window(number) >= 10_000)
            is_last = start + 10_000 == len(BODY) and ending == "data"
            client.h2.send_data(number, BODY[start : start + 10_000], end_stream=is_last)
            client.flush()
        if ending == "trailers":
            client.h2.send_headers(number, [("x-sum", "1")], end_stream=True)
        client.flush()
        assert (client.read_response(number).status, stream.reset) == (202, None)
    assert app_has_read(BODY)
    wait_until_idle(gateway)


def test_the_app_notices_a_client_that_leaves_after_the_response(way: Way) -> None:
    gateway, hostname = way
    with gateway.downstream() as client:
        client.send(head(hostname, "/sized"), b"start")
        assert client.read_response("POST").status == 202
    assert app_has_read(None)
    wait_until_idle(gateway)


def test_an_http2_client_that_waits_for_the_end_gets_it_and_can_go_on(gateway, make_host) -> None:
    host = make_host(per_request(http1_app))
    with Http2Client(gateway, host.hostname) as client:
        number = client.request("/sized", "POST", ("content-length", "4"), end=False)
        assert client.read_response(number).body == b"queued"
        client.send(number, b"late")
        assert app_has_read(b"late")


@contextlib.contextmanager
def never_reads(status: str) -> Iterator[Script]:
    is_over = threading.Event()

    def behavior(connection: Connection, _: Request) -> None:
        connection.reply(b"no need", status)
        is_over.wait(2 * WAIT_TIMEOUT)
        raise EOFError

    try:
        yield per_request(behavior)
    finally:
        is_over.set()


@pytest.mark.parametrize("status", ["401 Unauthorized", "307 Temporary Redirect"])
def test_a_refusal_stops_the_upload(gateway, make_any_host, status: str) -> None:
    """Many clients read nothing before they have sent everything."""
    size = 30_000_000  # more than the sockets can buffer
    with never_reads(status) as script, gateway.downstream() as client:
        client.send(head(make_any_host(script).hostname, "/", size), bytes(size))
        answer = client.read_response("POST")
        assert (answer.body, answer.header("connection")) == (b"no need", "close")


def test_a_connection_outlives_an_app_that_accepts_and_closes(gateway, make_any_host) -> None:
    def script(connection: Connection) -> None:
        request = connection.head()
        connection.reply(request.raw_target, "200 OK", "Connection: close")
        assert has_answer.wait(WAIT_TIMEOUT)

    has_answer = threading.Event()
    host = make_any_host(script)
    with gateway.downstream() as client:
        client.send(head(host.hostname, "/first"))
        assert client.read_response("POST").body == b"/first"
        has_answer.set()
        client.send(BODY, head(host.hostname, "/second", 0))
        assert client.read_response("POST").body == b"/second"
    assert len(host.upstream.requests) == 2


def test_a_stopping_gateway_waits_until_the_app_has_the_body(cluster: Cluster, make_host) -> None:
    """The body exceeds the app's window, but fits in the gateway's buffer."""
    body, may_read, received = BODY[:100_000], threading.Event(), bytearray()

    def behavior(host: Http2HostConnection, event: h2.events.Event) -> None:
        if isinstance(event, h2.events.RequestReceived):
            host.respond(event.stream_id, status="202")
            assert may_read.wait(WAIT_TIMEOUT)
        elif isinstance(event, h2.events.DataReceived):
            received.extend(event.data)
            host.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            with contextlib.suppress(OSError):  # the gateway exits after its last write
                host.flush()

    gateway = cluster.gateway({"processes": {"shutdown_delay": 0, "drain_timeout": WAIT_TIMEOUT}})
    try:
        host = make_host(http2_script(behavior), http2=True)
        with gateway.downstream() as client:
            client.send(head(host.hostname, "/", len(body)))
            assert client.read_response("POST").status == 202
            gateway.signal(signal.SIGTERM)
            wait_until(lambda: "no longer accepting" in gateway.log())
            client.send(body)
        with pytest.raises(TimeoutError):
            wait_until(lambda: not gateway.running, timeout=2)
        may_read.set()
        wait_until(lambda: received == body)
    finally:
        may_read.set()
        gateway.stop()


@pytest.fixture(scope="module")
def impatient(cluster: Cluster, tmp_path_factory) -> Iterator[tuple[Gateway, Path]]:
    """A gateway that waits only briefly for a body, and its access log.

    The same timeout covers the wait for the early response, so it must allow for a busy machine.
    """
    log = tmp_path_factory.mktemp("log") / "access.log"
    gateway = cluster.gateway({"timeouts": {"request_body_idle": 5.0}, "log": {"access": str(log)}})
    yield gateway, log
    gateway.stop()


def test_a_client_that_stops_sending_is_closed(impatient, make_host) -> None:
    gateway, log = impatient
    host = make_host(per_request(http1_app))
    with gateway.downstream() as client:
        client.send(head(host.hostname, "/sized"), b"start")
        assert client.read_response("POST").status == 202
        assert client.closed()
    assert app_has_read(None)
    entry = wait_for_log_entries(log, uri="/sized")[0]
    assert (entry["status"], entry["bytes_received"]) == (202, len(b"start"))


def test_an_app_that_accepts_and_never_reads_does_not_block_its_client(
    impatient, make_host
) -> None:
    gateway, _ = impatient
    size = 30_000_000  # more than the sockets can buffer
    with never_reads("200 OK") as script, gateway.downstream() as client:
        client.send(head(make_host(script).hostname, "/", size), bytes(size))
        assert client.read_response("POST").body == b"no need"
        assert client.closed()
