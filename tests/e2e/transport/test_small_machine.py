"""With default settings, a gateway fits in 512 MB under attack, and honest clients lose nothing.

To see each test's peak memory, pass `--log-cli-level=INFO`.
"""

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

import pytest

from tests.bench.cases import Case
from tests.bench.load import Load
from tests.support.clients.greedy_client import (
    Payload,
    begin_upload,
    echoes,
    finish_upload,
    open_websocket,
)
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import wait_until
from tests.support.machines.internet import can_create_namespaces
from tests.support.machines.small_machine import (
    HOME,
    IPV6_CLIENTS,
    PRIVATE,
    SHOP,
    Observations,
    SmallMachine,
    repeating,
    run_small_machine,
)

# The floods take every core, and the kernel counts socket memory for the whole computer.
pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.needs("ip")]

_log = logging.getLogger(__name__)
Observe = Callable[[], AbstractContextManager[Observations]]

OFFICE = "198.51.100.3"
UPLOADER = "198.51.100.4"
OFFICE_WEBSOCKETS = 50
"""More than any one /64 of the IPv6 attack has, and far fewer than its /48."""
MIN_ADMITTED = 700
MIN_REQUESTS = 100
MIN_BACKLOG_MIB = 16


@dataclass(frozen=True)
class Attack:
    """A flood. Each has its own addresses, so that it starts with an unused rate limit."""

    payload: Payload
    addresses: Sequence[str]
    connections: int = 990


ATTACKS = {
    "http1_uploads": Attack(Payload.http1_upload(SHOP), ["198.51.100.101"]),
    "http2_uploads": Attack(Payload.http2_uploads(SHOP), ["198.51.100.102"], 800),
    "http1_unread": Attack(Payload.http1_download(SHOP), ["198.51.100.103"]),
    "http2_unread": Attack(Payload.http2_downloads(SHOP), ["198.51.100.104"], 800),
    "websocket_flood": Attack(Payload.websocket_messages(SHOP), ["198.51.100.105"]),
    "public_pipelining": Attack(Payload.pipelined_requests(SHOP), ["198.51.100.106"]),
    "private_pipelining": Attack(
        Payload.pipelined_requests(PRIVATE), ["198.51.100.107", "198.51.100.108"], 1_980
    ),
    "ipv6_network": Attack(Payload.websocket_messages(SHOP), IPV6_CLIENTS, 1_500),
}


@pytest.fixture(scope="module", params=[1, 2], ids=["one_worker", "two_workers"])
def small(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SmallMachine]:
    if not can_create_namespaces():
        pytest.skip("creating network namespaces requires root")
    with run_small_machine(tmp_path_factory.mktemp("small"), request.param) as machine:
        yield machine


@pytest.fixture
def observe(
    small: SmallMachine,
    request: pytest.FixtureRequest,
    record_property: Callable[[str, object], None],
) -> Observe:
    """Checks that during a block the gateway fits, serves the visitor and keeps its tunnels."""

    @contextmanager
    def observed() -> Iterator[Observations]:
        small.reset()
        closed_before = closed_tunnels(small)
        with small.observed() as seen:
            try:
                yield seen
            finally:
                peak = seen.peak()
                record_property("peak_processes_mib", round(peak.processes))
                record_property("peak_sockets_mib", round(peak.sockets))
                _log.info("%s: %s", request.node.name, seen.summary())
        assert not seen.failures(), seen.summary()
        assert closed_tunnels(small) == closed_before

    return observed


def closed_tunnels(small: SmallMachine) -> float:
    """Count the closed tunnels, except extra ones that a host drains after a backlog."""
    return sum(
        value
        for name, value in small.metrics().items()
        if name.startswith("smartgw_tunnels_closed_total") and "drained" not in name
    )


def client_errors(small: SmallMachine) -> float:
    return small.metrics().get('smartgw_requests_total{status_class="4xx"}', 0)


@contextmanager
def attacked(small: SmallMachine, attack: Attack, seen: Observations) -> Iterator[None]:
    """Run an attack, check that it has taken hold, and keep it up during the block."""
    payload = attack.payload
    errors_before = client_errors(small)
    requests_before = small.requests_for(payload.hostname, payload.path)
    with small.flood(payload) as flood:
        flood.open(attack.addresses, attack.connections)
        admitted = len(flood.admitted)
        before_payload = small.sample()
        first_sample = len(seen.samples)
        flood.push()
        seen.wait_until_steady()
        samples = [before_payload, *seen.samples[first_sample:]]
        backlog = max(sample.total for sample in samples) - before_payload.total
        _log.info(
            "%d connections sent %d MiB, and %d MiB piled up", admitted, flood.sent >> 20, backlog
        )
        assert not seen.failures(), seen.summary()

        # An attack that is turned away at the start would prove nothing.
        assert admitted >= MIN_ADMITTED
        assert backlog >= MIN_BACKLOG_MIB
        if payload.hostname == PRIVATE:
            # One refusal on each connection belongs to its opening exchange.
            wait_until(lambda: client_errors(small) - errors_before >= admitted + MIN_REQUESTS)
            assert small.requests_for(PRIVATE, payload.path) == 0
        else:
            requests = small.requests_for(payload.hostname, payload.path) - requests_before
            assert requests >= MIN_REQUESTS
        yield


@contextmanager
def idle_websockets(small: SmallMachine, count: int) -> Iterator[list[Downstream]]:
    """Keep WebSockets from the office to the shop open."""
    with ExitStack() as stack:
        clients = []
        for _ in range(count):
            clients.append(stack.enter_context(small.connect(SHOP, OFFICE)))
            assert open_websocket(clients[-1], SHOP) == 101, f"WebSocket {len(clients)}"
        yield clients


@pytest.mark.parametrize("name", ATTACKS)
def test_an_attack_harms_nobody_else(small: SmallMachine, observe: Observe, name: str) -> None:
    """The office and the slow upload use the shop, whose tunnel most attacks fill."""
    length = 1

    def send_a_byte() -> None:
        nonlocal length
        upload.send(b"1\r\na\r\n")
        length += 1

    with observe() as seen, ExitStack() as stack:
        office = stack.enter_context(idle_websockets(small, OFFICE_WEBSOCKETS))
        upload = stack.enter_context(small.connect(SHOP, UPLOADER))
        begin_upload(upload, SHOP, "/slow")
        wait_until(lambda: small.requests_for(SHOP, "/slow"))
        with repeating(send_a_byte, pause=2):
            stack.enter_context(attacked(small, ATTACKS[name], seen))
        assert finish_upload(upload) == (200, b"%d" % (length + 1))
        assert all(map(echoes, office))


def test_status_names_the_attacker(small: SmallMachine, observe: Observe) -> None:
    attacker = "198.51.100.200"

    def status() -> str:
        return small.machine.run("status")[1]

    def named_addresses() -> list[str]:
        return re.findall(r"\b198\.51\.100\.\d+", status())

    assert attacker not in named_addresses()
    attack = Attack(Payload.websocket_messages(SHOP), [attacker])
    with observe() as seen, attacked(small, attack, seen):
        wait_until(lambda: attacker in named_addresses(), description=status)


def test_900_idle_websockets_from_one_address(small: SmallMachine, observe: Observe) -> None:
    with observe() as seen, idle_websockets(small, 900) as office:
        seen.wait_until_steady()
        assert all(map(echoes, office))


def test_200_uploads_from_one_address(small: SmallMachine, observe: Observe) -> None:
    count = 200
    with observe(), ExitStack() as stack:
        uploads = []
        for _ in range(count):
            client = stack.enter_context(small.connect(SHOP, UPLOADER))
            uploads.append(begin_upload(client, SHOP, "/photos"))
        wait_until(lambda: small.requests_for(SHOP, "/photos") == count)
        with ThreadPoolExecutor(count) as pool:
            results = list(pool.map(partial(finish_upload, rest=bytes(1_000_000)), uploads))
        assert results == [(200, b"1000001")] * count


@pytest.mark.needs("wrk")
def test_a_load_test_with_900_connections(small: SmallMachine, observe: Observe) -> None:
    connections = 900
    case = Case(
        name="load",
        description="wrk over TLS",
        connections=connections,
        path="/",
        headers=(),
        tls=True,
        hostname=HOME,
        varied=False,
    )
    with observe(), Load(case, small.machine.ports.https, seconds=10, script=None) as load:
        # wrk reports no error for a connection that is never accepted.
        wait_until(lambda: small.metrics()["smartgw_connections"] >= connections)
        result = load.result()
        assert result.errors == 0
        assert result.requests > connections
