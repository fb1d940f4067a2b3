"""Scriptable loopback resolvers, for testing which queries are sent and where."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable

import dns.message
import dns.rcode
import dns.rrset

Answering = Callable[[dns.message.Message], dns.message.Message | None]


class Resolver:
    """A UDP resolver on loopback that calls `handler` and records `queries`."""

    def __init__(self, answering: Answering, at: tuple[str, int] = ("127.0.0.1", 0)) -> None:
        self.asked: list[str] = []
        self._answering = answering
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(at)
        self.address: tuple[str, int] = self._socket.getsockname()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the resolver."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as last:
            last.sendto(b"", self.address)
        self._thread.join()
        self._socket.close()

    def _run(self) -> None:
        while True:
            packet, peer = self._socket.recvfrom(4096)
            if not packet:
                return
            query = dns.message.from_wire(packet)
            self.asked.append(query.question[0].to_text())
            answer = self._answering(query)
            if answer is not None:
                self._socket.sendto(answer.to_wire(), peer)


def address(query: dns.message.Message) -> dns.message.Message:
    """Respond with one address, like a recursive resolver."""
    answer = dns.message.make_response(query, recursion_available=True)
    name = query.question[0].name
    answer.answer.append(dns.rrset.from_text(name, 77, "IN", "A", "198.51.100.7"))
    return answer


def missing(query: dns.message.Message) -> dns.message.Message:
    """Respond with NXDOMAIN."""
    answer = dns.message.make_response(query, recursion_available=True)
    answer.set_rcode(dns.rcode.NXDOMAIN)
    soa = "ns.test. root.test. 1 2 3 4 60"
    answer.authority.append(dns.rrset.from_text("test.", 60, "IN", "SOA", soa))
    return answer


def stub(
    resolver: Resolver, ending: threading.Event, seconds: float = 60.0
) -> Callable[[str], tuple[str, ...]]:
    """Return a lookup function that retries like the system's stub resolver.

    It gives up after `seconds`, or when `stop` is set.
    """

    def look_up(name: str) -> tuple[str, ...]:
        query = dns.message.make_query(name, "A")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
            asking.settimeout(0.05)
            until = time.monotonic() + seconds
            while not ending.is_set() and time.monotonic() < until:
                asking.sendto(query.to_wire(), resolver.address)
                with contextlib.suppress(TimeoutError):
                    answer = dns.message.from_wire(asking.recv(4096))
                    found = tuple(str(record) for part in answer.answer for record in part)
                    if not found:
                        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
                    return found
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    return look_up


def about_us(query: dns.message.Message) -> dns.message.Message:
    """Respond with a CNAME into the zone `z.` and an address for its target."""
    answer = dns.message.make_response(query, recursion_available=True)
    answer.answer.append(dns.rrset.from_text(query.question[0].name, 60, "IN", "CNAME", "www.z."))
    answer.answer.append(dns.rrset.from_text("www.z.", 60, "IN", "A", "192.0.2.66"))
    return answer
