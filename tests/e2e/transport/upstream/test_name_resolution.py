"""Resolving host, NATS and Redis names while DNS is healthy, unresponsive or slow.

The gateway runs in its own mount namespace, where the system resolver is a test name server.
"""

import threading
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import dns.message
import dns.rdatatype
import dns.rrset
import pytest

from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.dns.system_resolver import (
    NEEDS_ROOT,
    GatewayWithResolver,
    can_replace_resolver,
    name_server_address,
)
from tests.support.gateways.config_changes import apply
from tests.support.gateways.gateway import Cluster, Gateway, Host, wait_until
from tests.support.processes.servers import Valkey


class NamedGateway(GatewayWithResolver):
    store: Valkey


WRONG_ADDRESSES = {"elsewhere": "127.0.0.99", "foreign": "192.0.2.1"}
"""An address where nothing listens, and one that hosts are not allowed to use."""


class Dns:
    """A name server that resolves every name to 127.0.0.1 but ignores `lost*` queries.

    While `outage` is set, `missing.test` does not exist, the names in `WRONG_ADDRESSES` resolve to
    those addresses, and all other queries go unanswered.
    """

    def __init__(self) -> None:
        self.outage = threading.Event()
        self._server = Resolver(self._answer, name_server_address())
        self.address = self._server.address[0]
        self.close = self._server.close

    def query_count(self, name: str) -> int:
        """Return how many queries for the name have been received."""
        return sum(question.startswith(f"{name}.") for question in self._server.queries)

    def _answer(self, query: dns.message.Message) -> dns.message.Message | None:
        question = query.question[0]
        label = question.name.labels[0].decode()
        if self.outage.is_set() and label == "missing":
            return respond_nxdomain(query)
        if label.startswith("lost") or (self.outage.is_set() and label not in WRONG_ADDRESSES):
            return None
        address = WRONG_ADDRESSES[label] if self.outage.is_set() else "127.0.0.1"
        answer = dns.message.make_response(query)
        if question.rdtype == dns.rdatatype.A:
            answer.answer.append(dns.rrset.from_text(question.name, 1, "IN", "A", address))
        return answer


@pytest.fixture(scope="module")
def resolv_conf(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The file that the gateway sees as /etc/resolv.conf."""
    path = tmp_path_factory.mktemp("dns") / "resolv.conf"
    path.touch()
    if not can_replace_resolver(path):
        pytest.skip(NEEDS_ROOT)
    return path


@pytest.fixture(scope="module")
def name_server(resolv_conf: Path) -> Iterator[Dns]:
    server = Dns()
    resolv_conf.write_text(f"nameserver {server.address}\n")
    yield server
    server.close()


@pytest.fixture(
    scope="module",
    params=[1, 2],
    ids=["one worker", "two workers"],
)
def gateway(
    request: pytest.FixtureRequest,
    name_server: Dns,
    resolv_conf: Path,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[NamedGateway]:
    cluster = Cluster()
    with Valkey() as store:
        changes = {
            "state": {"dir": str(tmp_path_factory.mktemp("state"))},
            "discovery": {"reverify_interval": 1.0},
            "processes": {"workers": request.param},
            "nats": {"servers": [f"nats://bus.test:{cluster.nats.port}"]},
            "redis": {"servers": [f"valkey://store.test:{store.port}"]},
        }
        instance = NamedGateway(cluster, changes)
        instance.resolver = resolv_conf
        instance.store = store
        try:
            instance.start()
            cluster.gateways.append(instance)
            yield instance
        finally:
            cluster.stop()


def _start_named_host(gateway: Gateway, name: str) -> Host:
    """Return a healthy host that is announced under this name."""
    host = gateway.cluster.host(wait=False)
    host.address = host.address.replace("127.0.0.1", name)
    host.publish()
    gateway.cluster.wait_healthy(host)
    return host


def _serves(gateway: Gateway, host: Host) -> bool:
    try:
        return gateway.request(host.hostname).status == 200
    except ConnectionRefusedError:
        return False


def _metric(gateway: Gateway, name: str) -> int:
    status, body = gateway.internal("/metrics")
    assert status == 200
    lines = [line for line in body.decode().splitlines() if line.startswith(f"{name} ")]
    return int(float(lines[0].split()[1]))


def _proof_count(gateway: Gateway) -> int:
    return _metric(gateway, "smartgw_host_verifications_total")


def test_requests_continue_during_dns_outage(gateway: NamedGateway, name_server: Dns) -> None:
    """Hosts keep serving at their cached addresses through repeated verifications."""
    hosts = {
        name: _start_named_host(gateway, f"{name}.test")
        for name in ("silent", "missing", *WRONG_ADDRESSES)
    }
    outcomes = Counter[tuple[str, int]]()
    name_server.outage.set()
    try:
        initial_queries, proofs = (
            {name: name_server.query_count(name) for name in hosts},
            _proof_count(gateway),
        )
        while _proof_count(gateway) < proofs + 3 * len(hosts):
            for name, host in hosts.items():
                answer = gateway.request(host.hostname, "/", "GET", "Connection: close")
                outcomes[name, answer.status] += 1
            if any(name_server.query_count(name) == initial_queries[name] for name in hosts):
                proofs = _proof_count(gateway)  # some cached addresses have not expired yet
    finally:
        name_server.outage.clear()
        for host in hosts.values():
            host.stop()
    assert set(outcomes) == {(name, 200) for name in hosts}


def test_host_announcing_endless_new_names_does_not_affect_others(gateway: NamedGateway) -> None:
    """A host that keeps announcing new names does not affect other named hosts."""
    host = _start_named_host(gateway, "stays.test")
    greedy = gateway.cluster.host(wait=False)
    stopped = threading.Event()

    def announce() -> None:
        number = 0
        while not stopped.wait(0.02):
            number += 1
            greedy.address = f"http://lost{number}.test:80"
            greedy.publish()

    announcer = threading.Thread(target=announce)
    announcer.start()
    outcomes = Counter[int]()
    try:
        proofs = _proof_count(gateway)
        while _proof_count(gateway) < proofs + 10:
            outcomes[gateway.request(host.hostname, "/", "GET", "Connection: close").status] += 1
        new = _start_named_host(gateway, "new.test")
        assert gateway.request(new.hostname).status == 200
    finally:
        stopped.set()
        announcer.join()
        greedy.stop()
    assert set(outcomes) == {200}


def test_gateway_starting_during_dns_outage_uses_saved_addresses(
    gateway: NamedGateway, name_server: Dns
) -> None:
    """Addresses are saved with the host snapshot. NATS is also set by name."""
    host = _start_named_host(gateway, "kept.test")
    folder = Path(gateway.config.read_text().partition('dir = "')[2].partition('"')[0])
    wait_until(
        lambda: any(b"kept.test" in file.read_bytes() for file in folder.glob("snapshot")),
        description="a snapshot",
    )
    # A change is acknowledged once the shared state, with the host's enrollment, is on disk.
    apply(gateway, apps={host.app: {}})
    name_server.outage.set()
    try:
        gateway.kill()
        gateway.start()
        assert _metric(gateway, "smartgw_nats_connected") == 0
        # The gateway accepts clients slightly later, after it has failed to resolve Redis.
        wait_until(partial(_serves, gateway, host), description="an answer")
    finally:
        name_server.outage.clear()
    wait_until(
        lambda: _metric(gateway, "smartgw_nats_connected") == 1, description="the NATS connection"
    )


# This test must run last, because the cluster's hosts do not reconnect to NATS.
def test_nats_and_redis_reconnect_during_dns_outage(
    gateway: NamedGateway, name_server: Dns
) -> None:
    """The gateway reconnects to NATS and Redis while their names cannot be resolved."""

    def wait_for(name: str, *, above: bool) -> None:
        wait_until(lambda: (_metric(gateway, name) > 0) == above, description=f"{name}, {above=}")

    wait_for("smartgw_redis_up", above=True)
    name_server.outage.set()
    try:
        gateway.cluster.nats.kill()
        wait_for("smartgw_nats_connected", above=False)
        gateway.cluster.nats.start()
        wait_for("smartgw_nats_connected", above=True)
        gateway.store.kill()
        wait_for("smartgw_redis_up", above=False)
        gateway.store.start()
        wait_for("smartgw_redis_up", above=True)
    finally:
        name_server.outage.clear()
