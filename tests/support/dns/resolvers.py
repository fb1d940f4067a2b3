"""Scriptable loopback resolvers, for testing which queries are sent and where."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

QueryHandler = Callable[[dns.message.Message], dns.message.Message | None]


class Resolver:
    """A UDP resolver on loopback that calls `handler` and records `queries`."""

    def __init__(
        self, handler: QueryHandler, bind_address: tuple[str, int] = ("127.0.0.1", 0)
    ) -> None:
        self.queries: list[str] = []
        self._handler = handler
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(bind_address)
        self.address: tuple[str, int] = self._socket.getsockname()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the resolver."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as wakeup_socket:
            wakeup_socket.sendto(b"", self.address)
        self._thread.join()
        self._socket.close()

    def _run(self) -> None:
        while True:
            packet, peer = self._socket.recvfrom(4096)
            if not packet:
                return
            query = dns.message.from_wire(packet)
            self.queries.append(query.question[0].to_text())
            response = self._handler(query)
            if response is not None:
                self._socket.sendto(response.to_wire(), peer)


def respond_with_address(query: dns.message.Message) -> dns.message.Message:
    """Respond with one address, like a recursive resolver."""
    response = dns.message.make_response(query, recursion_available=True)
    name = query.question[0].name
    response.answer.append(dns.rrset.from_text(name, 77, "IN", "A", "198.51.100.7"))
    return response


def respond_with_loopback(query: dns.message.Message) -> dns.message.Message:
    """Resolve every name to this machine."""
    answer = dns.message.make_response(query, recursion_available=True)
    question = query.question[0]
    if question.rdtype == dns.rdatatype.A:
        answer.answer.append(dns.rrset.from_text(question.name, 60, "IN", "A", "127.0.0.1"))
    return answer


def respond_nxdomain(query: dns.message.Message) -> dns.message.Message:
    """Respond with NXDOMAIN."""
    response = dns.message.make_response(query, recursion_available=True)
    response.set_rcode(dns.rcode.NXDOMAIN)
    soa = "ns.test. root.test. 1 2 3 4 60"
    response.authority.append(dns.rrset.from_text("test.", 60, "IN", "SOA", soa))
    return response


def stub(
    resolver: Resolver, stop: threading.Event, seconds: float = 60.0
) -> Callable[[str], tuple[str, ...]]:
    """Return a lookup function that retries like the system's stub resolver.

    It gives up after `seconds`, or when `stop` is set.
    """

    def look_up(name: str) -> tuple[str, ...]:
        query = dns.message.make_query(name, "A")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(0.05)
            deadline = time.monotonic() + seconds
            while not stop.is_set() and time.monotonic() < deadline:
                client.sendto(query.to_wire(), resolver.address)
                with contextlib.suppress(TimeoutError):
                    response = dns.message.from_wire(client.recv(4096))
                    addresses = tuple(str(record) for part in response.answer for record in part)
                    if not addresses:
                        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
                    return addresses
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    return look_up


def respond_with_local_alias(query: dns.message.Message) -> dns.message.Message:
    """Respond with a CNAME into the zone `z.` and an address for its target."""
    response = dns.message.make_response(query, recursion_available=True)
    response.answer.append(dns.rrset.from_text(query.question[0].name, 60, "IN", "CNAME", "www.z."))
    response.answer.append(dns.rrset.from_text("www.z.", 60, "IN", "A", "192.0.2.66"))
    return response
