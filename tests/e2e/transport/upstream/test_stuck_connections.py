"""Reads leave a connection that loses its packets, although new connections work."""

import contextlib
import secrets
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urlsplit

import h2.events
import pytest

from smartgw.transport.sockets import tcp_state
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clusters.faulty_networks import FaultyFederation, request_count, respond_as
from tests.support.gateways.gateway import Gateway, MakeHost, wait_until
from tests.support.hosts.http2_hosts import Http2HostConnection, http2_script
from tests.support.hosts.tunnel_hosts import invited_host
from tests.support.machines.packet_filter import drop_incoming

LARGE_TARGET = "/" + secrets.token_hex(2_000)
MTU = 1_500


def cut_after_acknowledging(sock: socket.socket) -> None:
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
    drop_incoming(sock)


def drop_on_port(port: int, *, larger_than: int = 0) -> None:
    """Drop packets on this process's open connections from or to a port."""
    for path in filter(Path.is_socket, Path("/proc/self/fd").iterdir()):
        with (
            contextlib.suppress(OSError),
            socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as sock,
        ):
            if (port,) in (sock.getpeername()[1:2], sock.getsockname()[1:2]):
                drop_incoming(sock, larger_than=larger_than)


def test_only_a_stuck_read_is_sent_again(gateway: Gateway, make_host: MakeHost) -> None:
    seen: list[bytes] = []

    def respond(connection: Connection, request: Request) -> None:
        target = request.raw_target
        seen.append(target)
        if target != b"/slow" and seen.count(target) == 1:
            cut_after_acknowledging(connection.socket)
        if seen.count(target) == 1:
            connection.wait_closed(60 if target == b"/read" else 6)
        connection.reply()

    def respond_http2(host: Http2HostConnection, event: h2.events.Event) -> None:
        if isinstance(event, h2.events.StreamEnded):
            seen.append(b"/http2")
            if seen.count(b"/http2") == 1:
                cut_after_acknowledging(host.connection.socket)
            else:
                host.respond(event.stream_id, b"ok")
        host.flush()

    host = make_host(per_request(respond))
    http2_host = make_host(http2_script(respond_http2), http2=True)
    with ThreadPoolExecutor(4) as pool:
        responses = [
            pool.submit(gateway.request, host.hostname, "/read"),
            pool.submit(gateway.request, host.hostname, "/slow"),
            pool.submit(gateway.request, host.hostname, "/write", "POST"),
            pool.submit(gateway.request, http2_host.hostname, "/http2"),
        ]
        assert [response.result().status for response in responses] == [200] * 4
    assert sorted(seen) == [b"/http2", b"/http2", b"/read", b"/read", b"/slow", b"/write"]


def test_a_lost_segment_is_visible_at_both_ends() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as receiver,
    ):
        sending = Mock(get_extra_info=lambda _: sender)
        receiving = Mock(get_extra_info=lambda _: receiver)
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        drop_incoming(receiver, larger_than=MTU)
        sender.sendall(b"unread")
        wait_until(lambda: tcp_state(receiving).bytes_received == 6)
        assert not tcp_state(receiving).has_gap
        receiver.recv(6)
        sender.sendall(bytes(2 * MTU))
        sender.sendall(b"end")
        wait_until(lambda: tcp_state(receiving).has_gap and tcp_state(sending).timeouts)


@pytest.mark.slow
def test_a_stuck_peer_connection_causes_no_failover(tmp_path: Path) -> None:
    with FaultyFederation(tmp_path, ("c1", "c2")) as mesh:
        app = mesh.app("c2")
        hosts = mesh.start_hosts(app)
        assert mesh.request("c1", app).body == b"c2"
        drop_on_port(mesh.relays["c2"].port)
        assert mesh.request("c1", app, "/read").body == b"c2"
        assert request_count(hosts["c2"], "/read") == 1


@pytest.mark.slow
def test_a_read_leaves_a_tunnel_that_only_delivers_responses(gateway: Gateway) -> None:
    def stream(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 150\r\n\r\n")
        for _ in range(150):
            connection.send(b"x")
            time.sleep(0.1)

    with contextlib.ExitStack() as stack:
        stuck = invited_host(gateway, per_request(stream), "")
        stack.callback(stuck.stop)
        stack.callback(stuck.upstream.kill)
        client = stack.enter_context(gateway.downstream())
        client.send(f"GET / HTTP/1.1\r\nHost: {stuck.hostname}\r\n\r\n".encode())
        wait_until(lambda: stuck.upstream.requests)
        port = urlsplit(stuck._urls[0]).port or 0
        drop_on_port(port, larger_than=MTU)
        stack.callback(drop_on_port, port, larger_than=1 << 20)
        pool = stack.enter_context(ThreadPoolExecutor(1))
        read = pool.submit(gateway.request, stuck.hostname, LARGE_TARGET, timeout=12)
        stack.callback(invited_host(gateway, respond_as("other"), stuck.app).stop)
        assert read.result().body == b"other"
