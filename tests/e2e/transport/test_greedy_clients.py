"""One address cannot take an app or a gateway down, and honest clients lose nothing meanwhile."""

import itertools
import json
import queue
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property

import grpc
import h2.events
import h2.settings
import pytest

from tests.support.apps.upstreams import Upstream
from tests.support.clients.greedy_client import (
    GreedyClient,
    Source,
    answer,
    begin_upload,
    finish_upload,
)
from tests.support.clients.raw_http import Downstream
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Config, Gateway, wait_until, whole_gateway
from tests.support.hosts.http2_hosts import Http2HostConnection, http2_script
from tests.support.hosts.tunnel_hosts import tunneled_host
from tests.support.plugins.searches import Search
from tests.support.processes.resources import metrics, raise_file_limit
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

PLACES = 32
CONNECTIONS = 800
REQUESTS = 2_000
SETTINGS: Config = {
    "upstream": {"max_connections_per_host": PLACES},
    # As with the defaults, a sibling's tunnel fills before the connections to that sibling do.
    "tunnels": {"max_streams": PLACES - 2},
    "limits": {"connections": CONNECTIONS, "requests": REQUESTS, "memory_mib": whole_gateway(320)},
}
GREEDY, VISITOR, HONEST = "127.0.0.2", "127.0.0.3", "127.0.0.4"
KINDS = ("direct", "tunnel", "url", "sibling", "peer")


@dataclass
class Attack:
    """What the greedy client does.

    Attributes:
        http1: the number of requests over HTTP/1.1.
        http2: the number of requests over HTTP/2.
        reaches_host: whether the requests get as far as the host.
    """

    begin: Callable[[GreedyClient, int], None]
    http1: int = 3 * PLACES
    http2: int = 3 * PLACES
    reaches_host: bool = True


ATTACKS = {
    "slow_headers": Attack(GreedyClient.send_headers_slowly, CONNECTIONS, CONNECTIONS, False),
    "slow_bodies": Attack(GreedyClient.send_bodies_slowly),
    "slow_reading": Attack(GreedyClient.read_slowly),
    "idle_uploads": Attack(GreedyClient.open_idle_uploads, http2=REQUESTS),
    "idle_event_streams": Attack(GreedyClient.open_event_streams),
    "large_bodies": Attack(GreedyClient.send_large_bodies, http1=350, http2=900),
}
REPRESENTATIVE = {
    ("slow_bodies", "http1", "tunnel"),
    ("slow_reading", "http2", "peer"),
    ("idle_uploads", "http2", "url"),
}
CELLS = [
    pytest.param(*cell, marks=() if cell in REPRESENTATIVE else pytest.mark.slow)
    for cell in itertools.product(ATTACKS, ("http1", "http2"), KINDS)
]


@dataclass
class Target:
    """Two apps that share one server."""

    hostname: str
    neighbor: str
    upstream: Upstream


class Site:
    """The gateway that clients connect to, a sibling, and a peer in cluster c2."""

    def __init__(self, federation: Federation) -> None:
        self.federation = federation
        self.entry = federation.gateways["c1"]

    @cached_property
    def sibling(self) -> Gateway:
        port = free_port()
        self.federation.urls["c1"].append(f"http://127.0.0.1:{port}")
        self.federation.update_directory()
        return self.federation.start("c1", port)

    @contextmanager
    def target(self, kind: str) -> Iterator[Target]:
        """Run two new apps behind this kind of upstream."""
        owner = "c2" if kind == "peer" else "c1"
        apps = [self.federation.app(owner), self.federation.app(owner)]
        hostname, neighbor = map(self.federation.hostname, apps)
        with ExitStack() as stack:
            upstream = self._serve(kind, owner, apps, stack)
            wait_until(lambda: self.entry.request(hostname).status == 200)
            wait_until(lambda: self.entry.request(neighbor).status == 200)
            yield Target(hostname, neighbor, upstream)

    def _serve(self, kind: str, owner: str, apps: list[str], stack: ExitStack) -> Upstream:
        cluster = self.federation.clusters[owner]
        if kind in ("direct", "peer"):
            host = cluster.host(answer, apps)
            stack.callback(host.stop)
            return host.upstream
        if kind in ("tunnel", "sibling"):
            gateway = self.sibling if kind == "sibling" else self.entry
            tunneled = tunneled_host(cluster, gateway, script=answer, app=apps[0], apps=apps)
            return stack.enter_context(tunneled).upstream
        upstream = Upstream(answer)
        stack.callback(upstream.close)
        rules = {
            "routes": [{"name": "all", "to": "server"}],
            "upstreams": {"server": {"urls": [upstream.address]}},
        }
        for app in apps:
            status, body = self.entry.internal(f"/api/v3/apps/{app}/rules", "PUT", rules)
            assert status < 300, json.loads(body)
        return upstream

    def in_flight(self) -> float:
        return metrics(self.entry)["smartgw_requests_in_flight"]

    @contextmanager
    def attacked(self, hostname: str, attack: Attack, protocol: str) -> Iterator[None]:
        """Run an attack during the block. Afterward, all of its requests must be released."""
        before = self.in_flight()
        http2 = protocol == "http2"
        with GreedyClient(Source(self.entry, GREEDY), hostname, http2=http2) as client:
            attack.begin(client, attack.http2 if http2 else attack.http1)
            if attack.reaches_host:
                wait_until(lambda: self.in_flight() >= 2 * PLACES)
            yield
        wait_until(lambda: self.in_flight() <= before)

    def begin_upload(self, address: str, hostname: str) -> Downstream:
        """Send the head and the first byte of a chunked upload."""
        return begin_upload(Source(self.entry, address).downstream(), hostname, f"/{address}")

    def assert_served(self, hostname: str) -> None:
        """Check that a visitor can read and write."""
        with Source(self.entry, VISITOR).downstream() as client:
            client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
            response = client.read_response()
            assert (response.status, response.body) == (200, b"0")
        with self.begin_upload(VISITOR, hostname) as client:
            assert finish_upload(client, bytes(200_000)) == (200, b"200001")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    raise_file_limit()
    with Federation(tmp_path_factory.mktemp("greedy"), ("c1", "c2"), settings=SETTINGS) as clusters:
        yield Site(clusters)


@pytest.mark.parametrize(("name", "protocol", "kind"), CELLS)
def test_other_clients_are_served(site: Site, name: str, protocol: str, kind: str) -> None:
    attack = ATTACKS[name]
    with site.target(kind) as target, site.attacked(target.hostname, attack, protocol):
        if attack.reaches_host:
            wait_until(lambda: len(target.upstream.requests) > PLACES * 2 // 3)
        site.assert_served(target.hostname)
        site.assert_served(target.neighbor)
        site.assert_served(target.hostname)
    assert "Memory usage is near the limit" not in site.entry.log()


@pytest.mark.slow
@pytest.mark.parametrize("length", [0, 1])
def test_the_heads_of_open_streams_cannot_fill_the_memory(site: Site, length: int) -> None:
    """A stream that announces an empty body is not even a request until it ends."""
    gateway = site.federation.start(
        "c1", limits={"requests": 20_000, "memory_mib": whole_gateway(256)}
    )
    try:
        with (
            site.target("direct") as target,
            GreedyClient(Source(gateway, GREEDY), target.hostname, http2=True) as client,
        ):
            client.send_large_heads(10_000, length)
            assert gateway.request(target.hostname).status == 200
            assert gateway.request(target.neighbor).status == 200
        assert "Memory usage is near the limit" not in gateway.log()
    finally:
        gateway.stop()


@pytest.mark.parametrize(
    "seconds", [0, pytest.param(30, marks=[pytest.mark.slow, pytest.mark.search])]
)
def test_a_slow_upload_outlasts_attacks(site: Site, seconds: int, search: Search) -> None:
    """The upload is older and slower than any request that is evicted."""
    with site.target("tunnel") as target, site.begin_upload(HONEST, target.hostname) as upload:
        wait_until(lambda: target.upstream.requests[-1].method == "POST")
        end = time.monotonic() + search.length(short=seconds, long=600)
        sent = 1
        while sent == 1 or time.monotonic() < end:
            with site.attacked(target.hostname, ATTACKS["slow_bodies"], "http1"):
                site.assert_served(target.hostname)
                upload.send(b"1\r\na\r\n")
                sent += 1
        assert finish_upload(upload) == (200, b"%d" % (sent + 1))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_200_uploads_from_one_address_outlast_an_attack(site: Site, kind: str) -> None:
    defaults = {"upstream": {"max_connections_per_host": None}, "tunnels": {"max_streams": None}}
    attack = Attack(GreedyClient.send_bodies_slowly, http2=600)
    with ExitStack() as stack:
        stack.enter_context(site.entry.changed_settings(defaults))
        target = stack.enter_context(site.target(kind))
        requests = target.upstream.requests
        stack.enter_context(site.attacked(target.hostname, attack, "http2"))
        wait_until(lambda: len(requests) > 350)
        uploads = [
            stack.enter_context(site.begin_upload(HONEST, target.hostname)) for _ in range(200)
        ]
        path = f"/{HONEST}".encode()
        wait_until(lambda: sum(request.raw_target == path for request in requests) >= 190)
        for _ in range(3):
            site.assert_served(target.hostname)
        assert [finish_upload(upload) for upload in uploads] == [(200, b"2")] * 200


def test_a_grpc_client_stream_may_pause_during_an_attack(site: Site) -> None:
    def echo(host: Http2HostConnection, event: h2.events.Event) -> None:
        match event:
            case h2.events.RequestReceived() if (b"te", b"trailers") in event.headers:
                calls[host, event.stream_id] = b""
            case h2.events.DataReceived() if (host, event.stream_id) in calls:
                calls[host, event.stream_id] += event.data
            case h2.events.StreamEnded() if (host, event.stream_id) in calls:
                content = calls[host, event.stream_id].replace(b"\0\0\0\0\1", b"")
                head = [(":status", "200"), ("content-type", "application/grpc")]
                host.h2.send_headers(event.stream_id, head)
                host.h2.send_data(event.stream_id, len(content).to_bytes(5) + content)
                host.h2.send_headers(event.stream_id, [("grpc-status", "0")], end_stream=True)
                host.flush()
            case h2.events.StreamEnded():
                host.respond(event.stream_id)

    calls: dict[tuple[Http2HostConnection, int], bytes] = {}
    messages: queue.Queue[bytes] = queue.Queue()
    script = http2_script(echo, {h2.settings.SettingCodes.MAX_CONCURRENT_STREAMS: 1})
    host = site.federation.host("c1", site.federation.app("c1"), script, http2=True)
    options = [("grpc.default_authority", host.hostname)]
    with ExitStack() as stack:
        stack.callback(host.stop)
        stack.callback(messages.put, b"")
        address = f"127.0.0.1:{site.entry.port}"
        channel = stack.enter_context(grpc.insecure_channel(address, options))
        call = channel.stream_unary("/test/Join").future(iter(messages.get, b""))
        messages.put(b"a")
        wait_until(lambda: any(calls.values()))
        with site.attacked(host.hostname, ATTACKS["slow_bodies"], "http2"):
            with site.begin_upload(VISITOR, host.hostname) as upload:
                assert finish_upload(upload) == (200, b"ok")
            messages.put(b"b")
            messages.put(b"")
            assert call.result(WAIT_TIMEOUT) == b"ab"
