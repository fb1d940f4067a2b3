"""gRPC: HTTP/2 from a real client to a real server behind a sidecar."""

import base64
import re
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import grpc
import h2.errors
import h2.events
import pytest

from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.clients.tls import shared_ca, write_certificate
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    MakeHost,
    Sidecar,
    wait_until,
)
from tests.support.hosts.http2_hosts import Http2HostConnection
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

pytestmark = pytest.mark.smoke


@dataclass
class App(grpc.GenericRpcHandler):  # type: ignore[misc]
    """A gRPC server whose messages are plain bytes."""

    waiting: threading.Event = field(default_factory=threading.Event)
    cancelled: threading.Event = field(default_factory=threading.Event)

    def service(self, call: Any) -> Any:
        """Return the handler for the requested method."""
        kinds = {
            "Echo": grpc.unary_unary_rpc_method_handler(self.echo),
            "Split": grpc.unary_stream_rpc_method_handler(self.split),
            "Join": grpc.stream_unary_rpc_method_handler(self.join),
            "Talk": grpc.stream_stream_rpc_method_handler(self.talk),
            "Fail": grpc.unary_unary_rpc_method_handler(self.fail),
            "Wait": grpc.unary_unary_rpc_method_handler(self.wait),
        }
        return kinds.get(call.method.rpartition("/")[2])

    def echo(self, request: bytes, context: Any) -> bytes:
        """Echo the message, and return request metadata in the trailers."""
        sent = dict(context.invocation_metadata())
        context.set_trailing_metadata((("x-echo", sent.get("x-sent", "")),))
        return request

    def split(self, request: bytes, context: Any) -> Iterator[bytes]:
        """Return each byte as a message."""
        for byte in request:
            yield bytes([byte])

    def join(self, requests: Iterator[bytes], context: Any) -> bytes:
        """Concatenate all messages into one."""
        return b"".join(requests)

    def talk(self, requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
        """Reply to each message immediately."""
        for request in requests:
            yield request.upper()

    def fail(self, request: bytes, context: Any) -> bytes:
        """Abort the call with an application error."""
        context.abort(grpc.StatusCode.NOT_FOUND, "no such thing: \u00e4")
        raise AssertionError

    def wait(self, request: bytes, context: Any) -> bytes:
        """Block until the client disconnects."""
        context.add_callback(self.cancelled.set)
        self.waiting.set()
        self.cancelled.wait(WAIT_TIMEOUT)
        return b""


class DialingSidecar(Sidecar):
    """A sidecar that opens a tunnel to one gateway."""

    def __init__(self, gateway: Gateway, host_id: str, app: str, to_port: int) -> None:
        super().__init__(gateway.cluster, host_id, [app], to_port, http2=True)
        self.gateway = gateway

    def command(self) -> list[str]:
        return [
            *(sys.executable, "-m", "smartgw", "host", f"http://127.0.0.1:{self.to_port}"),
            *("--tunnel", f"http://127.0.0.1:{self.gateway.port}", *self.mode_flags),
            *("--id", self.host_id, "--key", str(self.key), "--app", *self.apps),
        ]

    def ready(self) -> bool:
        if self.gateway.state(self.host_id) != "healthy":
            return False
        self.gateway.wait_for_routing_table()
        return True


@dataclass
class Site:
    """The app and three channels to it: cleartext HTTP/2, TLS, and through a tunnel."""

    app: App
    gateway: Gateway
    hostname: str
    channels: list[Any]


@pytest.fixture(scope="module")
def site(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    app, tls_port = App(), free_port()
    server = grpc.server(ThreadPoolExecutor(32), handlers=[app])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    gateway = cluster.gateway(
        {
            "listen": {"https": [f"127.0.0.1:{tls_port}"]},
            "certs": {
                "files": [write_certificate(tmp_path_factory.mktemp("grpc"))],
                "redirect": False,
            },
        }
    )
    name, tunneled_app = cluster.new_app(), cluster.new_app()
    hostname = f"{name}.{BASE_DOMAIN}"
    sidecar = Sidecar(cluster, cluster.new_host_id(), [name], port, http2=True).start()
    dialing = DialingSidecar(gateway, cluster.new_host_id(), tunneled_app, port).start()
    credentials = grpc.ssl_channel_credentials(shared_ca().root)
    tls_options = (("grpc.ssl_target_name_override", hostname),)
    host, plain = gateway.public
    tunnel_options = (("grpc.default_authority", f"{tunneled_app}.{BASE_DOMAIN}"),)
    channels = [
        grpc.insecure_channel(f"{host}:{plain}", (("grpc.default_authority", hostname),)),
        grpc.secure_channel(f"127.0.0.1:{tls_port}", credentials, tls_options),
        grpc.insecure_channel(f"{host}:{plain}", tunnel_options),
    ]
    yield Site(app, gateway, hostname, channels)
    for channel in channels:
        channel.close()
    dialing.stop()
    sidecar.stop()
    gateway.stop()
    server.stop(None)


@pytest.mark.parametrize("channel_index", [0, 1, 2], ids=["plain", "tls", "tunnel"])
def test_all_four_rpc_types(site: Site, channel_index: int) -> None:
    """Messages are streamed in both directions, with initial and trailing metadata."""
    channel = site.channels[channel_index]
    answer, call = channel.unary_unary("/t.App/Echo").with_call(
        b"x" * 1_000_000, metadata=(("x-sent", "yes"),), timeout=WAIT_TIMEOUT
    )
    assert (len(answer), dict(call.trailing_metadata())["x-echo"]) == (1_000_000, "yes")
    assert list(channel.unary_stream("/t.App/Split")(b"abc", timeout=WAIT_TIMEOUT)) == [
        b"a",
        b"b",
        b"c",
    ]
    parts = (b"%d," % n for n in range(100))
    joined = channel.stream_unary("/t.App/Join")(parts, timeout=WAIT_TIMEOUT)
    assert joined == b"".join(b"%d," % n for n in range(100))

    replies: list[bytes] = []

    def has_replies(number: int) -> bool:
        return len(replies) == number

    def words() -> Iterator[bytes]:
        for number, word in enumerate((b"one", b"two", b"three")):
            # Send each message only after the app has answered the previous one.
            wait_until(partial(has_replies, number))
            yield word

    for answer in channel.stream_stream("/t.App/Talk")(words(), timeout=WAIT_TIMEOUT):
        replies.append(answer)
    assert replies == [b"ONE", b"TWO", b"THREE"]


@pytest.mark.parametrize("channel_index", [0, 2], ids=["plain", "tunnel"])
def test_app_error_is_delivered_in_trailers(site: Site, channel_index: int) -> None:
    """The app's status code and message reach the client."""
    with pytest.raises(grpc.RpcError) as error:
        site.channels[channel_index].unary_unary("/t.App/Fail")(b"", timeout=WAIT_TIMEOUT)
    assert error.value.code() is grpc.StatusCode.NOT_FOUND
    assert error.value.details() == "no such thing: \u00e4"


@pytest.mark.parametrize(
    ("cancel_mode", "channel_index"), [("deadline", 0), ("cancelled", 0), ("cancelled", 2)]
)
def test_client_cancellation_reaches_the_app(
    site: Site, cancel_mode: str, channel_index: int
) -> None:
    """The app is notified of the cancellation immediately, and other calls are unaffected."""
    app, channel = site.app, site.channels[channel_index]
    app.waiting.clear()
    app.cancelled.clear()
    timeout = 0.2 if cancel_mode == "deadline" else WAIT_TIMEOUT
    while not app.waiting.is_set():
        # On a busy machine, the deadline may expire before the call reaches the app.
        timeout *= 2
        call = channel.unary_unary("/t.App/Wait").future(b"", timeout=timeout)
        app.waiting.wait(timeout)
    if cancel_mode == "cancelled":
        call.cancel()
    assert app.cancelled.wait(WAIT_TIMEOUT)
    expected = {"deadline": "DEADLINE_EXCEEDED", "cancelled": "CANCELLED"}
    assert call.code().name == expected[cancel_mode]
    assert channel.unary_unary("/t.App/Echo")(b"on", timeout=WAIT_TIMEOUT) == b"on"


@pytest.mark.extended
def test_thousand_concurrent_calls(site: Site) -> None:
    """All calls share one connection, and each gets its own response."""
    echo = site.channels[0].unary_unary("/t.App/Echo")
    calls = [echo.future(b"%d" % n, timeout=WAIT_TIMEOUT) for n in range(1_000)]
    assert [call.result() for call in calls] == [b"%d" % n for n in range(1_000)]


@pytest.mark.parametrize("text", [False, True], ids=["binary", "text"])
def test_grpc_web_over_http1(site: Site, text: bool) -> None:
    """A gRPC-Web call reaches a plain gRPC server, and the trailers are appended to
    the body.
    """
    kind = "application/grpc-web" + ("-text" if text else "")

    def call(method: str, message: bytes) -> bytes:
        body = len(message).to_bytes(5) + message
        answer = site.gateway.request(
            site.hostname,
            f"/t.App/{method}",
            "POST",
            f"Content-Type: {kind}+proto",
            body=base64.b64encode(body) if text else body,
        )
        assert (answer.status, answer.header("content-type")) == (200, kind)
        parts = re.findall(rb"[^=]+=*", answer.body) if text else []
        return b"".join(map(base64.b64decode, parts)) if text else answer.body

    split = call("Split", b"ab")
    assert split.startswith(b"\0\0\0\0\1a\0\0\0\0\1b\x80")
    assert b"\r\ngrpc-status: 0\r\n" in b"\r\n" + split[17:]
    error = call("Fail", b"")
    assert error[:1] == b"\x80"
    assert b"grpc-status: 5\r\n" in error


def test_gateway_error_has_grpc_status_and_reason(site: Site) -> None:
    """A real client shows why the gateway rejected the call."""
    host, port = site.gateway.public
    options = (("grpc.default_authority", f"nobody.{BASE_DOMAIN}"),)
    with (
        grpc.insecure_channel(f"{host}:{port}", options) as channel,
        pytest.raises(grpc.RpcError) as error,
    ):
        channel.unary_unary("/t.App/Echo")(b"", timeout=WAIT_TIMEOUT)
    assert error.value.code() is grpc.StatusCode.UNIMPLEMENTED
    assert error.value.details().startswith("unknown_host: ")


@pytest.mark.parametrize("kind", ["application/grpc-web", "application/grpc-web-text"])
def test_gateway_error_in_grpc_web(site: Site, kind: str) -> None:
    """A gRPC-Web error has its status in the body, where cross-origin pages can read it."""
    content_type = f"Content-Type: {kind}+proto"
    answer = site.gateway.request(f"nobody.{BASE_DOMAIN}", "/t.App/Echo", "POST", content_type)
    assert (answer.status, answer.header("content-type")) == (200, kind)
    body = base64.b64decode(answer.body) if kind.endswith("text") else answer.body
    assert body[:5] == b"\x80" + (len(body) - 5).to_bytes(4)
    assert body[5:].startswith(b"grpc-status: 12\r\ngrpc-message: unknown_host: ")


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n", "--http2"),
        (b"\0\0\0\4\0\0\0\0\0", "--http2"),
        (
            b"HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n6\r\n\0\0\0\0\1a\r\n",
            "upstream_reset: ",
        ),
    ],
    ids=["http1-app", "http2-frames", "broken-stream"],
)
def test_failed_call_reports_cause(
    site: Site, make_host: MakeHost, response: bytes, expected: str
) -> None:
    """The error identifies the cause: a host without `--http2`, or a broken stream."""

    def respond(connection: Connection, request: Request) -> None:
        connection.send(response)
        connection.close()

    app = make_host(per_request(respond))
    wait_until(lambda: site.gateway.state(app.host_id) == "healthy")
    site.gateway.wait_for_routing_table()
    host, port = site.gateway.public
    options = (("grpc.default_authority", app.hostname),)
    with (
        grpc.insecure_channel(f"{host}:{port}", options) as channel,
        pytest.raises(grpc.RpcError) as error,
    ):
        list(channel.unary_stream("/t.App/Split")(b"", timeout=WAIT_TIMEOUT))
    assert error.value.code().name == ("UNIMPLEMENTED" if b"404" in response else "UNAVAILABLE")
    assert expected in error.value.details()


def test_refused_stream_is_retried_through_tunnel(site: Site, cluster: Cluster) -> None:
    """The write is retried on the app's only host."""
    streams: list[int] = []

    def refuse_the_first(host: Http2HostConnection, event: Any) -> None:
        if isinstance(event, h2.events.StreamEnded):
            streams.append(event.stream_id)
            if len(streams) == 1:
                host.h2.reset_stream(event.stream_id, h2.errors.ErrorCodes.REFUSED_STREAM)
            else:
                host.respond(event.stream_id, b"done")
        host.flush()

    def serve(connection: Connection) -> None:
        host = Http2HostConnection(connection, {})
        while True:
            for event in host.events():
                refuse_the_first(host, event)

    app = Upstream(serve)
    name = cluster.new_app()
    with DialingSidecar(site.gateway, cluster.new_host_id(), name, app.port):
        answer = site.gateway.request(f"{name}.{BASE_DOMAIN}", "/", "POST", body=b"once")
    app.close()
    assert (answer.status, answer.body, len(streams)) == (200, b"done", 2)
