"""Slow, idle, greedy and excessively many clients, and floods of NATS messages."""

import resource
import select
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from smartgw_hosts.protocol.messages import Description, Message, MessageKind, encode
from tests.support.apps.upstreams import Connection
from tests.support.clients.client_swarm import ClientSwarm, addresses
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import (
    Cluster,
    Config,
    Gateway,
    Host,
    identity_of,
    wait_until,
    whole_gateway,
)
from tests.support.processes.resources import (
    MIB,
    PeakMemory,
    metrics,
)
from tests.support.processes.servers import WAIT_TIMEOUT

QUICK = {
    "request_headers": 1.0,
    "request_body_idle": 1.0,
    "response_body_idle": 1.0,
}
"""Leaves out `keepalive`, which would disconnect the well-behaved client on a busy machine."""
_COUNT = 40


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A dedicated cluster in which each test starts its own gateways."""
    cluster = Cluster()
    try:
        yield cluster
    finally:
        cluster.stop()


def send_large_response(connection: Connection) -> None:
    """Send a response that is too large for any buffer."""
    chunk = b"x" * 65_536
    while True:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (1_024 * len(chunk)))
        for _ in range(1_024):
            connection.send(chunk)


class BlockedApp:
    """An app that does not respond until it is released."""

    def __init__(self) -> None:
        self.answer = threading.Event()

    def __call__(self, connection: Connection) -> None:
        while True:
            connection.request()
            self.answer.wait(60)
            connection.reply()


class LimitedGateway(Gateway):
    """A gateway that runs under an operating system resource limit."""

    limit = ""

    def command(self) -> list[str]:
        return ["prlimit", self.limit, *super().command()] if self.limit else super().command()


class BackgroundClient:
    """A client that keeps sending requests on a keep-alive connection in the background."""

    def __init__(self, gateway: Gateway, host: Host) -> None:
        self._client = gateway.downstream()
        self._request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
        self._stopped = threading.Event()
        self.slowest = 0.0
        self.answers: list[RawResponse] = []
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._stopped.wait(0.02):
            start = time.monotonic()
            self._client.send(self._request)
            self.answers.append(self._client.read_response())
            self.slowest = max(self.slowest, time.monotonic() - start)

    def __enter__(self) -> BackgroundClient:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopped.set()
        self._thread.join()
        self._client.close()

    @property
    def served(self) -> bool:
        """Return whether every response was a complete 200."""
        return bool(self.answers) and all(
            answer.status == 200 and answer.complete for answer in self.answers
        )


def test_slow_clients_are_closed(cluster: Cluster) -> None:
    """Stalled headers, bodies and readers time out without affecting others (R43).

    They also use little memory until then.
    """
    gateway = cluster.gateway({"timeouts": QUICK})
    host, other = cluster.host(send_large_response), cluster.host()
    line = f"Host: {host.hostname}\r\n".encode()
    heads, bodies, readers, silent = (ClientSwarm(gateway.port) for _ in range(4))
    kinds = {"heads": heads, "bodies": bodies, "readers": readers, "silent": silent}
    peak = PeakMemory(gateway)
    with BackgroundClient(gateway, other) as background:
        wait_until(lambda: background.served)
        heads.add(_COUNT, addresses(4), b"GET / HTTP/1.1\r\n" + line + b"X-Slow: ")
        bodies.add(
            _COUNT, addresses(4), b"POST / HTTP/1.1\r\nContent-Length: 99\r\n" + line + b"\r\n"
        )
        readers.add(_COUNT, addresses(4), b"GET / HTTP/1.1\r\n" + line + b"\r\n")
        silent.add(_COUNT, addresses(4), b"")
        deadline = time.monotonic() + WAIT_TIMEOUT
        # The gauge alone is not enough: it can drop before the clients have read their responses.
        while time.monotonic() < deadline and (
            heads.open or bodies.open or silent.open or metrics(gateway)["smartgw_connections"] > 1
        ):
            peak.sample()
            time.sleep(0.05)
            for clients in (heads, bodies, silent):
                clients.poll()
        open_connections = metrics(gateway)["smartgw_connections"]
    for clients in kinds.values():
        clients.close()
    assert open_connections == 1, {name: clients.open for name, clients in kinds.items()}
    assert heads.answers == bodies.answers == {"408": _COUNT}
    assert silent.answers == {}
    assert background.served
    # Each slow reader holds one read buffer and one write buffer, both of which are bounded.
    assert peak.growth_mib < _COUNT * 0.4 + 4


def test_slow_app_and_greedy_address_cannot_starve_others(cluster: Cluster) -> None:
    """No app or address can hold more capacity than remains free.

    Excess requests get 503 with Retry-After, while other apps and addresses are still served.
    """
    limits = {"requests": 60, "connections_per_address": 50, "connections": 400}
    gateway = cluster.gateway({"limits": limits})
    slow = BlockedApp()
    host, other = cluster.host(slow), cluster.host()
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    clients, greedy = ClientSwarm(gateway.port), ClientSwarm(gateway.port)
    with BackgroundClient(gateway, other) as background:
        clients.add(60, addresses(6), request)
        greedy.add(90, addresses(1, 99), b"")
        clients.poll(0.5)
        greedy.poll(0.2)
        assert gateway.request(other.hostname).status == 200
        waiting = metrics(gateway)["smartgw_requests_in_flight"]
        slow.answer.set()
        clients.poll(1.0)
    assert 28 <= waiting <= 32
    assert 28 <= clients.answers["503"] <= 32
    assert clients.answers["200"] + clients.answers["503"] == 60
    assert (greedy.open, greedy.answers) == (50, {"503": 40})
    assert clients.answers["503"] == clients.retry_after
    assert greedy.retry_after == 40
    assert background.served
    clients.close()
    greedy.close()


_LARGE_HEAD = b"GET / HTTP/1.1\r\n" + (b"X-Filler: " + b"x" * 15_000 + b"\r\n") * 2
_MAX_HEADS = 6_000
_HEADROOM = 0.7
"""The memory that a gateway may use beyond its idle size, as a fraction of that size. Shedding ends
below 80% of the limit, so the idle size must be well under that."""


@dataclass(frozen=True)
class IdleSize:
    """Bytes that a gateway uses without traffic. They depend on the build and on the machine."""

    resident: int
    virtual: int


@pytest.fixture(scope="module")
def idle() -> IdleSize:
    cluster = Cluster()
    try:
        gateway = cluster.gateway()
        assert gateway.request(cluster.host().hostname).status == 200
        pages = Path(f"/proc/{gateway.worker_pid}/statm").read_text().split()
    finally:
        cluster.stop()
    page = resource.getpagesize()
    return IdleSize(resident=int(pages[1]) * page, virtual=int(pages[0]) * page)


@pytest.mark.parametrize("resource_name", ["memory", "address space", "descriptors"])
def test_load_is_shed_when_resources_run_low(
    cluster: Cluster, idle: IdleSize, resource_name: str
) -> None:
    """When memory or descriptors run low, new connections get 503 with Retry-After, existing
    ones are still served, and the gateway recovers by itself."""
    headroom = int(idle.resident * _HEADROOM)
    limits = {"connections_per_address": 2_000}
    if resource_name == "memory":
        limits["memory_mib"] = whole_gateway((idle.resident + headroom) // MIB)
    LimitedGateway.limit = {
        "memory": "",
        "address space": f"--as={idle.virtual + headroom}",
        "descriptors": "--nofile=256",
    }[resource_name]
    # Long enough for all request heads to be buffered at once, however slowly they arrive.
    changes: Config = {"timeouts": {**QUICK, "request_headers": 2 * WAIT_TIMEOUT}, "limits": limits}
    gateway = LimitedGateway(cluster, changes)
    cluster.gateways.append(gateway)
    gateway.start()
    other = cluster.host()
    clients = ClientSwarm(gateway.port)
    head = b"" if resource_name == "descriptors" else _LARGE_HEAD

    def flood_until_shed() -> bool:
        # Only a connection that arrives after the gateway has noticed is refused.
        clients.add(100 if clients.open < _MAX_HEADS else 1, addresses(20), head, rate=6_000)
        clients.poll(0.05)
        return clients.answers["503"] > 0

    with BackgroundClient(gateway, other) as background:
        log = len(gateway.log())
        wait_until(flood_until_shed, description="a connection to be refused")
        assert gateway.running
        clients.close()
        wait_until(lambda: _serves(gateway, other), description="an answer on a new connection")
    assert clients.answers["503"] == clients.retry_after
    assert background.served
    assert gateway.rss() < idle.resident + headroom
    assert len(gateway.log()) - log < 2_000


def _serves(gateway: Gateway, host: Host) -> bool:
    try:
        return gateway.request(host.hostname, timeout=2.0).status == 200
    except OSError:
        return False


def messages(cluster: Cluster, hosts: Sequence[Host], count: int) -> list[bytes]:
    """Return `count` flood messages of each kind, encoded for NATS."""
    out = []
    replays = [host.message(MessageKind.HEARTBEAT) for host in hosts]
    for number in range(count):
        host = hosts[number % len(hosts)]
        unknown_identity = identity_of(f"unenrolled {number}")
        known = Message(
            kind=MessageKind.HEARTBEAT,
            host_id=host.host_id,
            boot=host.boot + 1_000_000,
            sequence=number + 1,
            time_ms=int(time.time() * 1000),
            description=Description(
                address="http://127.0.0.1:1",
                apps=host.apps,
                key=host.identity.public_key,
                weight=100,
                region="",
                version="",
            ),
        )
        assert known.description is not None
        unknown = replace(
            known,
            host_id=f"unenrolled-{number}",
            description=replace(known.description, key=unknown_identity.public_key),
        )
        subject, payload = encode(known, cluster.cluster_id, host.identity)
        unsigned = payload.partition(b"\n")[2]
        out += [
            _publish(subject, b"smartgw1 " + b"A" * 86 + b"==\n" + unsigned),
            _publish(*encode(known, cluster.cluster_id, unknown_identity)),
            _publish(
                *encode(
                    replace(known, kind=MessageKind.LEAVE), cluster.cluster_id, unknown_identity
                )
            ),
            _publish(*encode(unknown, cluster.cluster_id, unknown_identity)),
            _publish(*replays[number % len(replays)]),
            _publish(subject, payload[: number % len(payload)]),
        ]
    return out


def _publish(subject: str, payload: bytes) -> bytes:
    return b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload)


class Flooder:
    """A dedicated NATS connection that sends messages at a fixed rate."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), 5)
        self._socket.sendall(b'CONNECT {"verbose":false,"pedantic":false,"name":"flood"}\r\n')

    def send(self, batch: Sequence[bytes], rate: float, seconds: float, peak: PeakMemory) -> int:
        """Send the batch repeatedly at `rate` messages per second and return the number sent."""
        start, sent, last_sampled = time.monotonic(), 0, 0.0
        while (elapsed := time.monotonic() - start) < seconds:
            due = int(elapsed * rate) - sent
            first = sent % len(batch)
            part = batch[first : first + due]
            self._socket.sendall(b"".join(part))
            sent += len(part)
            if elapsed - last_sampled > 0.25:
                last_sampled = elapsed
                peak.sample()
                self._discard_input()
            time.sleep(0.02)
        return sent

    def close(self) -> None:
        self._socket.close()

    def _discard_input(self) -> None:
        while select.select([self._socket], [], [], 0)[0]:
            if b"PING" in self._socket.recv(65536):
                self._socket.sendall(b"PONG\r\n")


def test_nats_message_flood(cluster: Cluster) -> None:
    """A message flood is counted, memory stays bounded and traffic is unaffected."""
    gateway = cluster.gateway()
    hosts = [cluster.host(wait=False) for _ in range(4)]
    cluster.wait_healthy(*hosts)
    batch = messages(cluster, hosts, 250)
    flooder = Flooder(cluster.nats.port)
    initial_metrics, peak, log = metrics(gateway), PeakMemory(gateway), len(gateway.log())
    with BackgroundClient(gateway, hosts[0]) as background:
        sent = flooder.send(batch, 500_000 / 60, 1.0, peak)
        new_host = cluster.host()
        current_metrics = metrics(gateway)
    flooder.close()
    counted = sum(
        value - initial_metrics[name]
        for name, value in current_metrics.items()
        if "rejected_total{" in name
    ) + (
        current_metrics["smartgw_nats_messages_dropped_total"]
        - initial_metrics["smartgw_nats_messages_dropped_total"]
    )
    provisional_hosts = current_metrics['smartgw_hosts{state="provisional"}']
    assert sent * 0.99 - provisional_hosts <= counted <= sent
    assert provisional_hosts <= 1_000
    assert current_metrics['smartgw_hosts{state="healthy"}'] == 5
    assert gateway.request(new_host.hostname).status == 200
    assert background.served
    assert peak.growth_mib < 32
    assert len(gateway.log()) - log < 4_000
