"""Fuzzes the DNS server.

Packets are mutated from valid and invalid seeds and sent directly, over UDP and over TCP. A final
check confirms that 1,000 idle connections do not block other clients. The run fails on a crash, on
memory growth, or on a response that is too long, unparsable or dependent on earlier queries.
"""

import asyncio
import contextlib
import os
import random
import resource
import socket
import subprocess
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from unittest import mock

import dns.exception
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype

from smartgw_dns import respond
from smartgw_dns.query import HEADER, read
from smartgw_dns.respond import PAYLOAD, Responder
from smartgw_dns.server import Server, bind
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import ANY, ZoneCatalog
from tests.support.dns.oracle import generate
from tests.support.paths import DATA_DIR, REPO
from tests.support.processes.servers import die_with

DATA = DATA_DIR / "dns"
ZONES = 12
NESTED_ZONES = ("in.smart-app.test.", "ent.smart-app.test.")
CACHE_BYTES = 200_000
MAX_GROWTH_BYTES = 4 << 20
CLIENTS = ("127.0.0.1", "192.0.2.7", "2001:db8::7", "::ffff:192.0.2.7")
BATCH = 200
IDLE_CONNECTIONS, _CONNECTIONS_PER_NETWORK = 1_000, 90
_MAX_DATAGRAM_BYTES = 60_000  # The maximum datagram size in bytes.
_OPTIONS = (
    b"",
    b"\0\x0a\0\x08" + b"clientck",
    b"\0\x0a\0\x18" + b"clientck" + bytes(16),
    b"\0\x08\0\x07\0\1\x18\0\xc0\0\2",
    b"\0\x03\0\0",
    b"\0\x0c\0\x08" + bytes(8),
    b"\0\x0b\0\0",
    b"\xff\xff\0\0",
)
_GOOD = b"\xfe\xfd" + dns.message.make_query("mail.smart-app.test", "A", flags=0).to_wire()[2:]
_GOOD_ANSWER = _GOOD[:2] + b"\x84\0\0\1\0\1\0\2\0\3"
_NUMBERS = (0, 1, 2, 3, 12, 63, 64, 127, 128, 191, 192, 255)


def catalog() -> ZoneCatalog:
    """Return the edge-case zone, two nested zones, and the generated zones.

    The edge-case zone has a record at the apex of one of the nested zones.
    """
    edge_cases = master.read((DATA / "smart-app.test.zone").read_text())
    nested = (
        master.read(f"$ORIGIN {name}\n@ 60 SOA a b 1 2 3 4 5\n@ 60 NS a\n* 60 A 192.0.2.9\n")
        for name in NESTED_ZONES
    )
    generated = (generate(7, number) for number in range(ZONES))
    return ZoneCatalog.of([edge_cases, *nested, *(master.read(zone.text) for zone in generated)])


def small_cache() -> AbstractContextManager[object]:
    """Shrink the response cache, so that eviction is exercised and memory peaks early."""
    return mock.patch.object(respond, "MAX_CACHE_BYTES", CACHE_BYTES)


def make_responder() -> Responder:
    """Return a responder with these zones."""
    responder = Responder(bytes(32), 0, lambda: 1e9)
    responder.catalog = catalog()
    return responder


class Packets:
    """Generates queries of all forms, and mutations of valid and invalid packets."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self._pool = [path.read_bytes() for path in sorted((DATA / "packets").glob("*.bin"))]
        names = {
            question for number in range(ZONES) for question, _ in generate(7, number).questions
        }
        self._names = [
            *sorted(names),
            "smart-app.test.",
            *NESTED_ZONES * 10,
            "example.org.",
            ".",
        ]

    def next(self) -> bytes:
        """Return a packet."""
        rng = self.rng
        packet = self._question() if rng.random() < 0.7 else rng.choice(self._pool)
        if rng.random() < 0.6:
            for _ in range(rng.choice((1, 1, 1, 2, 4))):
                packet = self._mutated(packet)
            # Mutated packets become seeds for later mutations.
            if rng.random() < 0.05:
                self._pool[rng.randrange(len(self._pool))] = packet[:4_000]
        return packet[:_MAX_DATAGRAM_BYTES]

    def _question(self) -> bytes:
        rng = self.rng
        name = rng.choice(self._names)
        for _ in range(rng.choice((0, 0, 1, 1, 2))):
            label = rng.choice(("a", "b", "*", "mail", f"n{rng.randrange(1 << 20)}", "x" * 63))
            name = label + ("." + name if name != "." else ".")
        if rng.random() < 0.3:
            name = "".join(rng.choice((char.upper(), char.lower())) for char in name)
        rdtype = rng.choice((1, 1, 2, 5, 6, 15, 16, 28, 39, 43, 255, 252, 65, rng.randrange(300)))
        try:
            query = dns.message.make_query(
                name, dns.rdatatype.RdataType(rdtype), id=rng.getrandbits(16)
            )
        except dns.exception.DNSException:
            return bytes(HEADER)
        query.flags = dns.flags.Flag(rng.choice((0, 0x100, 0x110, 0x20)))
        wire = query.to_wire()
        if rng.random() < 0.5:
            options = b"".join(rng.sample(_OPTIONS, rng.choice((0, 0, 1, 2))))
            payload = rng.choice((0, 512, 1232, 4096, 65_535)).to_bytes(2, "big")
            ttl = rng.choice((bytes(4), b"\0\0\x80\0", b"\0\1\0\0"))
            opt = b"\0\0\x29" + payload + ttl + len(options).to_bytes(2, "big") + options
            wire = wire[:11] + b"\1" + wire[12:] + opt
        return wire

    def _mutated(self, packet: bytes) -> bytes:
        rng = self.rng
        data = bytearray(packet or b"\0")
        at, other = sorted((rng.randrange(len(data)), rng.randrange(len(data))))
        kind = rng.randrange(8)
        if kind == 0:
            data[at] ^= 1 << rng.randrange(8)
        elif kind == 1:
            data[at] = rng.choice(_NUMBERS)
        elif kind == 2:
            del data[at:]
        elif kind == 3:
            del data[at:other]
        elif kind == 4:
            data[at:at] = data[at:other]
        elif kind == 5:
            data[at:at] = rng.randbytes(rng.choice((1, 2, 8)))
        elif kind == 6:
            data[at:] = rng.choice(self._pool)[at:]
        else:
            offset = rng.choice((4, 6, 8, 10))
            data[offset : offset + 2] = rng.choice((b"\0\0", b"\0\1", b"\0\2", b"\xff\xff"))
        return bytes(data)


def response_error(packet: bytes, response: bytes | None, *, udp: bool) -> str:
    """Describe what is wrong with a response, or return "" if it is valid."""
    if len(packet) < HEADER or packet[2] & 0x80:
        return "" if response is None else "a response to a packet that is not a query"
    if response is None:
        return "no answer to a query"
    query = read(packet)
    assert query is not None, "the query was parsed earlier"
    max_bytes = 65_535
    if udp:
        max_bytes = PAYLOAD if query.edns is not None else 512
        if query.qtype == ANY and not query.error and query.edns is None:
            max_bytes = len(packet)
    if len(response) > max_bytes:
        return f"{len(response)} octets, and {max_bytes} are allowed"
    if response[:2] != packet[:2] or not response[2] & 0x80 or (response[2] ^ packet[2]) & 0x78:
        return "another message's answer"
    try:
        # UPDATE messages have different rules for their sections.
        message = dns.message.from_wire(response[:2] + bytes((response[2] & 0x87,)) + response[3:])
    except dns.message.UnknownTSIGKey:
        return "" if query.tsig else "a signed response to an unsigned query"
    except (dns.exception.DNSException, ValueError, IndexError) as error:
        return f"it cannot be read: {error!r}"
    if message.flags & (dns.flags.RA | dns.flags.AD):
        return "it speaks of recursion or validation"
    if message.rcode() == dns.rcode.REFUSED and message.flags & dns.flags.AA:
        return "refused with authority"
    if message.rcode() == dns.rcode.SERVFAIL:
        return "a fault of ours"
    return ""


def compare_with_fresh(responder: Responder, packet: bytes, client: str) -> str:
    """Compare a long-running responder with a fresh one, and return any error."""
    fresh = Responder(bytes(32), 0, lambda: 1e9)
    fresh.catalog = responder.catalog
    for udp in (True, False):
        try:
            expected = (fresh.udp if udp else fresh.tcp)(packet, client)
            actual = {(responder.udp if udp else responder.tcp)(packet, client) for _ in range(2)}
        except Exception:
            return traceback.format_exc()
        if actual != {expected}:
            return f"{actual} depends on what was asked before; else {expected!r}"
        if found := response_error(packet, expected, udp=udp):
            return f"{'UDP' if udp else 'TCP'}: {found}: {expected!r}"
    return ""


# ---- over sockets ----


def raise_file_limit() -> None:
    """Raise the open file limit, because 1,000 connections exceed many defaults."""
    _, max_bytes = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_bytes, max_bytes))


async def serve() -> None:
    """Serve the zones on a free port, print the port, and run until stdin closes."""
    raise_file_limit()
    with small_cache():
        generated = Server(make_responder(), [bind("127.0.0.1", 0)])
        await generated.start()
        print(generated.addresses[0][1], flush=True)
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
        await generated.stop()


class ServerProcess:
    """A DNS server in a separate process."""

    def __init__(self) -> None:
        parent = os.getpid()
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tests.support.fuzzing.dns"],
            cwd=REPO,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            preexec_fn=lambda: die_with(parent),
        )
        assert self.process.stdout is not None
        self.port = int(self.process.stdout.readline())

    def memory(self) -> int:
        """Return the resident memory of the process in bytes."""
        pages = int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE")

    def stop(self) -> str:
        """Stop the server and return its error output."""
        _, stderr = self.process.communicate(timeout=30)
        return stderr or (
            f"it ended with {self.process.returncode}" if self.process.returncode else ""
        )

    def over_udp(self, packets: Sequence[bytes]) -> str:
        """Send packets followed by a valid query, and return any error in the responses."""
        by_id: dict[bytes, list[bytes]] = {}
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(2)
            client.connect(("127.0.0.1", self.port))
            for packet in packets:
                by_id.setdefault(packet[:2], []).append(packet)
                client.send(packet)
            for _ in range(10):  # Retry, because the kernel may drop the query.
                client.send(_GOOD)
                with contextlib.suppress(TimeoutError):
                    while (response := client.recv(65_535))[:HEADER] != _GOOD_ANSWER:
                        errors = [
                            response_error(sent, response, udp=True)
                            for sent in by_id.get(response[:2], [])
                        ]
                        if all(errors):
                            return f"{response!r} to {by_id.get(response[:2])}: {errors}"
                    return ""
        return "a good question is not answered"

    def check_idle_connections(self) -> str:
        """Open the maximum number of idle connections, and check that UDP still works."""
        raise_file_limit()
        with contextlib.ExitStack() as stack:
            for number in range(IDLE_CONNECTIONS):
                source = f"127.{number // _CONNECTIONS_PER_NETWORK}.0.1", 0
                stack.enter_context(socket.create_connection(("127.0.0.1", self.port), 20, source))
            for _ in range(100):
                if found := self.over_udp([]):
                    return f"with {IDLE_CONNECTIONS} silent connections {found}"
        return ""

    def over_tcp(self, packets: Sequence[bytes], rng: random.Random) -> str:
        """Send fragmented messages, some with a wrong length, and return any error."""
        stream = b"".join(
            (len(packet) if rng.random() < 0.98 else rng.getrandbits(16)).to_bytes(2, "big")
            + packet
            for packet in packets
        )
        with socket.create_connection(("127.0.0.1", self.port), 20) as client:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with contextlib.suppress(OSError):
                while stream:
                    size = rng.choice((1, 2, 3, 100, 1_000, 60_000))
                    client.sendall(stream[:size])
                    stream = stream[size:]
                client.shutdown(socket.SHUT_WR)
            received = b""
            try:
                while piece := client.recv(65_536):
                    received += piece
            except ConnectionError:
                pass
            except TimeoutError:
                return "a connection is not closed that the client has closed"
        while len(received) > 2:
            end = 2 + int.from_bytes(received[:2], "big")
            if end <= len(received) and (end < 2 + HEADER or not received[4] & 0x80):
                return f"no answer: {received[:end]!r}"
            received = received[end:]
        return ""


def run(count: int, seed: int) -> Iterator[str]:
    """Send about `count` packets, yielding each error."""
    packets, responder, server = Packets(seed), make_responder(), ServerProcess()
    peak = settled = 0
    for sent in range(0, count, BATCH):
        batch = [packets.next() for _ in range(BATCH)]
        with small_cache():
            for packet in batch:
                if found := compare_with_fresh(responder, packet, packets.rng.choice(CLIENTS)):
                    yield f"{packet!r}: {found}"
        for found in (
            server.over_udp(batch),
            server.over_tcp(batch[:40], packets.rng),
        ):
            if found:
                yield f"over sockets: {found}"
        if server.process.poll() is not None:
            break
        if sent > count / 3:
            settled = settled or server.memory()
            peak = max(peak, server.memory())
    if found := server.check_idle_connections():
        yield found
    if stderr := server.stop():
        yield f"the server says: {stderr[-4_000:]}"
    growth = peak - settled
    if growth > MAX_GROWTH_BYTES:
        yield f"memory grew by {growth >> 10} KiB, from {settled >> 10} KiB"


if __name__ == "__main__":
    asyncio.run(serve())  # Started by ServerProcess.
