"""Tests for the DNS server's sockets over loopback: ordering, timeouts, limits and shutdown."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator

import dns.asyncquery
import dns.edns
import dns.flags
import dns.message
import dns.rcode
import pytest

from smartgw_dns import server
from smartgw_dns.respond import Responder
from smartgw_dns.server import Server, bind
from tests.support.dns.tcp_client import (
    connected,
    framed_query,
    is_at_eof,
    read_dns_response,
    serving,
)
from tests.support.paths import REPO
from tests.support.processes.servers import WAIT_TIMEOUT, die_with, free_port


async def query_udp(dns_server: Server, name: str = "a.z.") -> dns.message.Message:
    """Query over UDP, which also lets the server's event loop process all earlier input."""
    host, port = dns_server.addresses[0]
    query = dns.message.make_query(name, "A", flags=0)
    return await dns.asyncquery.udp(query, host, 20, port)


# ---- both protocols, both families ----


async def test_all_addresses_are_served_over_udp_and_tcp() -> None:
    """The zones answer on UDP and TCP, IPv4 and IPv6."""
    async with serving("127.0.0.1", "::1") as dns_server:
        for host, port in dns_server.addresses:
            query = dns.message.make_query("Some.Name.Z.", "A")
            for send_query in (dns.asyncquery.udp, dns.asyncquery.tcp):
                response = await send_query(query, host, 20, port)
                assert [rrset.to_text() for rrset in response.answer] == [
                    "Some.Name.Z. 300 IN A 192.0.2.1"
                ]
                assert response.flags & dns.flags.AA
                assert not response.flags & dns.flags.RA
        assert (dns_server.counts.answered_udp, dns_server.counts.answered_tcp) == (2, 2)


@pytest.mark.parametrize(
    ("host", "asked_at"), [("0.0.0.0", "127.0.0.1"), ("0.0.0.0", "127.8.9.10"), ("::", "::1")]
)
async def test_an_answer_comes_from_the_queried_address(host: str, asked_at: str) -> None:
    """A server on a wildcard address replies from the query's destination address."""
    async with serving(host) as dns_server:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            # Bind instead of connecting, because a connected socket receives from only one address.
            client.bind(("::1" if ":" in host else "127.0.0.1", 0))
            port = dns_server.addresses[0][1]
            client.sendto(framed_query()[2:], (asked_at, port))
            while True:
                await asyncio.sleep(0.001)
                with contextlib.suppress(BlockingIOError):
                    response, sender = client.recvfrom(4096)
                    break
            assert sender[:2] == (asked_at, port)
            assert dns.message.from_wire(response).answer


async def test_malformed_datagrams_do_not_disrupt_the_server() -> None:
    """Malformed packets are dropped or get FORMERR, and the next query is answered."""
    async with serving() as dns_server:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            client.connect(dns_server.addresses[0])
            # An empty packet, a partial header, a response, a bare header and an oversized packet.
            for packet in (b"", b"x", framed_query()[2:4] + b"\x80\0", bytes(12), bytes(60_000)):
                client.send(packet)
            assert (await query_udp(dns_server)).answer
            answers = []
            with contextlib.suppress(BlockingIOError):
                while True:
                    answers.append(dns.message.from_wire(client.recv(4096)).rcode())
        assert answers == [dns.rcode.FORMERR, dns.rcode.FORMERR]
        assert dns_server.counts.queries_udp == 6


# ---- one TCP connection ----


async def test_many_messages_in_one_segment_are_answered_in_order() -> None:
    """TCP pipelining (RFC 7766 6.2.1.1) with more queries than one loop iteration handles."""
    async with serving() as dns_server, connected(dns_server) as (reader, writer):
        writer.write(b"".join(framed_query(f"n{ident}.z.", "A", ident) for ident in range(500)))
        for ident in range(500):
            response = await read_dns_response(reader)
            assert response.id == ident
            assert response.answer[0].name.to_text() == f"n{ident}.z."


async def test_expensive_messages_are_deferred_but_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No pipelined message is lost, even if it needs the slow dnspython parser."""
    monkeypatch.setattr(server, "_RETRY_DELAY", 0.01)
    options: list[dns.edns.Option] = [dns.edns.GenericOption(dns.edns.NSID, b"")]
    async with serving() as dns_server, connected(dns_server) as (reader, writer):
        time_available = iter([True, False, False, *[True] * 9, False])
        monkeypatch.setattr(dns_server.responder, "_has_time", lambda: next(time_available, True))
        for ident in range(40):
            query = dns.message.make_query(f"n{ident}.z.", "A", id=ident, options=options).to_wire()
            writer.write(len(query).to_bytes(2, "big") + query)
        writer.write_eof()
        assert [(await read_dns_response(reader)).id for _ in range(40)] == list(range(40))
        assert await is_at_eof(reader)
        assert (dns_server.responder.slow_packets, dns_server.counts.queries_tcp) == (40, 40)


async def test_a_message_can_be_split_at_any_byte() -> None:
    """A TCP message that is split at any offset is answered once it is complete."""
    async with serving() as dns_server, connected(dns_server) as (reader, writer):
        message = framed_query() + framed_query("b.z.")
        for cut in range(1, len(message)):
            writer.write(message[:cut])
            await query_udp(dns_server)
            writer.write(message[cut:])
            names = [(await read_dns_response(reader)).answer[0].name.to_text() for _ in range(2)]
            assert names == ["a.z.", "b.z."], cut


async def test_a_client_that_closes_its_side_gets_its_answers() -> None:
    """After a half-close, all pending queries are answered before the connection closes."""
    async with serving() as dns_server, connected(dns_server) as (reader, writer):
        writer.write(b"".join(framed_query("big.z.", "TXT", ident) for ident in range(100)))
        writer.write_eof()
        assert [(await read_dns_response(reader)).id for _ in range(100)] == list(range(100))
        assert await is_at_eof(reader)


@pytest.mark.parametrize("packet", [b"\0\0", b"\0\3abc", b"\0\x0c" + b"\0\0\x80" + bytes(9)])
async def test_a_malformed_message_closes_the_connection(packet: bytes) -> None:
    """A client that does not speak DNS is disconnected, and others are unaffected."""
    async with serving() as dns_server, connected(dns_server) as (reader, writer):
        writer.write(packet + framed_query())
        assert await is_at_eof(reader)
        async with connected(dns_server) as (other, active_writer):
            active_writer.write(framed_query())
            assert (await read_dns_response(other)).answer


@pytest.mark.extended
async def test_a_client_that_does_not_read_costs_little() -> None:
    """Buffering for a client that does not read is bounded, and no answer is lost."""
    count = 400  # 50 KiB each, far more than the kernel buffers
    async with serving() as dns_server, connected(dns_server) as (reader, writer):
        active_writer = b"".join(
            framed_query("big.z.", "TXT", ident % 65_536) for ident in range(count)
        )
        writer.write(active_writer * 20)
        async with asyncio.timeout(WAIT_TIMEOUT):
            while not any(c.transport.get_write_buffer_size() for c in dns_server.connections):
                await query_udp(dns_server)
        for _ in range(20):
            await query_udp(dns_server)
        (connection,) = dns_server.connections
        written = connection.transport.get_write_buffer_size()
        assert 0 < written < 200_000
        assert len(connection._buffer) < 100_000
        assert dns_server.counts.answered_tcp < count
        for ident in range(count):
            assert (await read_dns_response(reader)).id == ident


# ---- timeouts and limits ----


@pytest.mark.parametrize("answer_count", [0, 3])
@pytest.mark.parametrize("partial_input", [b"", b"\xff"], ids=["silence", "drips"])
async def test_an_idle_connection_is_closed(
    monkeypatch: pytest.MonkeyPatch, answer_count: int, partial_input: bytes
) -> None:
    """The idle timeout (RFC 7766 6.2.3) runs from the last answer, despite partial input."""
    monkeypatch.setattr(server, "_SWEEP_SECONDS", 0.01)
    async with serving(idle=0.2) as dns_server, connected(dns_server) as (reader, writer):
        writer.write(framed_query() * answer_count)
        for _ in range(answer_count):
            await read_dns_response(reader)
        closed = asyncio.ensure_future(is_at_eof(reader))
        while not closed.done():
            writer.write(partial_input)
            await asyncio.wait([closed], timeout=0.02)
        assert await closed
        assert dns_server.connections == {}
        assert not dns_server.per_network


async def test_connections_are_limited_per_network(monkeypatch: pytest.MonkeyPatch) -> None:
    """A network that reaches its connection limit does not affect other networks."""
    monkeypatch.setattr(server, "_MAX_CONNECTIONS_PER_NETWORK", 3)
    monkeypatch.setattr(server, "_MIN_IDLE_SECONDS", 60.0)
    async with serving() as dns_server, contextlib.AsyncExitStack() as stack:
        for number in range(3):
            await stack.enter_async_context(connected(dns_server, f"127.0.0.{number + 1}"))
        await query_udp(dns_server)
        async with connected(dns_server, "127.0.0.9") as (reader, _):
            assert await is_at_eof(reader)
        assert dns_server.counts.connections_rejected == 1
        async with connected(dns_server, "127.0.1.1") as (reader, writer):
            writer.write(framed_query())
            assert (await read_dns_response(reader)).answer
        await stack.aclose()
        while dns_server.connections:
            await query_udp(dns_server)
        async with connected(dns_server, "127.0.0.9") as (reader, writer):
            writer.write(framed_query())
            assert (await read_dns_response(reader)).answer


async def test_twice_the_limit_is_served_if_clients_retry_at_once() -> None:
    async def query(dns_server: Server, source: str) -> None:
        while True:
            with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
                async with connected(dns_server, source) as (reader, writer):
                    writer.write(framed_query())
                    assert (await read_dns_response(reader)).answer
                    return

    async with serving(connections=20) as dns_server, asyncio.timeout(WAIT_TIMEOUT):
        await asyncio.gather(*(query(dns_server, f"127.0.{number}.1") for number in range(40)))


@pytest.mark.parametrize("grace_period", [0.0, 60.0])
async def test_the_longest_idle_connection_is_evicted_at_the_limit(
    monkeypatch: pytest.MonkeyPatch, grace_period: float
) -> None:
    """Idle connections cannot lock others out, but each gets a one-second grace period."""
    monkeypatch.setattr(server, "_MIN_IDLE_SECONDS", grace_period)
    async with (
        serving(connections=2) as dns_server,
        connected(dns_server) as (first, active_writer),
        connected(dns_server) as (second, _),
    ):
        active_writer.write(framed_query())
        await read_dns_response(first)
        async with connected(dns_server) as (third, writer):
            writer.write(framed_query())
            if grace_period:
                assert await is_at_eof(third)
            else:
                assert await is_at_eof(second)
                assert (await read_dns_response(third)).answer
                active_writer.write(framed_query())
                assert (await read_dns_response(first)).answer
            assert len(dns_server.connections) == 2
            assert dns_server.counts.connections_rejected == bool(grace_period)


async def test_idle_connections_do_not_block_udp(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """At the connection limit, UDP and active connections keep working."""
    # On a slow machine, the first connections would become old enough to be evicted.
    monkeypatch.setattr("smartgw_dns.server._MIN_IDLE_SECONDS", 2 * WAIT_TIMEOUT)
    async with (
        serving(connections=200, idle=2 * WAIT_TIMEOUT) as dns_server,
        contextlib.AsyncExitStack() as stack,
        connected(dns_server) as (reader, writer),
    ):
        for number in range(260):
            source = f"127.0.{number // 90}.1"
            await stack.enter_async_context(connected(dns_server, source))
        assert (await query_udp(dns_server)).answer
        async with asyncio.timeout(WAIT_TIMEOUT):
            while dns_server.counts.connections_rejected < 61:  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.01)
        assert len(dns_server.connections) == 200
        writer.write(framed_query())
        assert (await read_dns_response(reader)).answer


# ---- startup and shutdown ----


def open_files() -> set[str]:
    """Return this process's open files, excluding the directory that is being listed."""
    return {
        os.readlink(f"/proc/self/fd/{fd}")
        for fd in os.listdir("/proc/self/fd")
        if os.path.exists(f"/proc/self/fd/{fd}")
    } - {f"/proc/{os.getpid()}/fd"}


async def test_stop_leaves_nothing_open() -> None:
    """stop() closes all sockets and connections, whatever their state."""
    before = open_files()
    dns_server = None
    async with contextlib.AsyncExitStack() as stack:
        async with serving("127.0.0.1", "::1") as dns_server:
            streams = [await stack.enter_async_context(connected(dns_server)) for _ in range(4)]
            streams[1][1].write(framed_query()[:5])
            streams[2][1].write(framed_query("big.z.", "TXT") * 1_000)
            streams[3][1].write(framed_query())
            await read_dns_response(streams[3][0])
        for reader, _ in streams[:2] + streams[3:]:
            assert await is_at_eof(reader)
        assert dns_server.connections == {}
        assert [sock.fileno() for sock in dns_server._datagram] == [-1, -1]
    for _ in range(10):
        await asyncio.sleep(0)
    assert open_files() <= before


async def test_a_server_that_did_not_start_can_be_stopped() -> None:
    """stop() is safe after a failed start."""
    before = open_files()
    dns_server = Server(Responder(bytes(32), 0, lambda: 1e9), [bind("127.0.0.1", 0)])
    await dns_server.stop()
    assert open_files() <= before


def test_a_non_local_address_cannot_be_bound() -> None:
    """Binding a non-local address reports an error and leaks no socket."""
    before = open_files()
    for port in (0, 53_535):
        with pytest.raises(OSError, match=r"192\.0\.2\.1|assign"):
            bind("192.0.2.1", port)
    assert open_files() <= before


SHARED_PORT_PROGRAM = """
import asyncio, sys
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.respond import Responder
from smartgw_dns.server import Server, bind

async def main():
    made = Server(Responder(bytes(32), 0, lambda: 1e9), [bind("127.0.0.1", int(sys.argv[1]))])
    await made.start()
    print("ready", flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
    print(made.counts.answered_udp, made.counts.answered_tcp, flush=True)
    await made.stop()

asyncio.run(main())
"""


@pytest.fixture
def sharing() -> Iterator[tuple[int, list[subprocess.Popen[str]]]]:
    """Yield two processes that serve the same port."""
    port, parent = free_port(), os.getpid()
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", SHARED_PORT_PROGRAM, str(port)],
            cwd=REPO,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=lambda: die_with(parent),
        )
        for _ in range(2)
    ]
    for process in processes:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
    yield port, processes
    for process in processes:
        process.kill()
        process.communicate()


@pytest.mark.extended
def test_two_processes_share_an_address(
    sharing: tuple[int, list[subprocess.Popen[str]]],
) -> None:
    """With SO_REUSEPORT, both processes get clients and every client gets an answer."""
    port, processes = sharing
    for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
        for _ in range(40):
            with socket.socket(socket.AF_INET, kind) as client:
                client.settimeout(20)
                client.connect(("127.0.0.1", port))
                client.sendall(framed_query()[2:] if kind == socket.SOCK_DGRAM else framed_query())
                assert client.recv(4096)
    counts = []
    for process in processes:
        output, _ = process.communicate("end\n", timeout=20)
        counts.append([int(word) for word in output.split()])
    assert [sum(column) for column in zip(*counts, strict=True)] == [40, 40]
    assert all(count > 0 for process_counts in counts for count in process_counts)
