"""A host changes its address while clients continuously send requests to its app."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.protocol.messages import MessageKind
from tests.support.apps.upstreams import Connection, Upstream
from tests.support.gateways.gateway import Gateway, Host, MakeHost, wait_until

CLIENTS = 8
MOVES = 3


@pytest.fixture(autouse=True)
def waits_for_hosts(gateway: Gateway) -> Iterator[None]:
    with gateway.changed_settings({"upstream": {"restart_timeout": 10.0}}):
        yield


def serve_then_close(connection: Connection) -> None:
    """Close the connection after every 20 responses, so that new connections must be verified."""
    for number in range(20):
        connection.request()
        connection.reply(b"ok", "200 OK", *(["Connection: close"] if number == 19 else []))


def strict_responder(host: Host) -> ChallengeResponder:
    """Sign challenges only for the host's current address, as the protocol specifies."""
    return Host.default_responder(host)


def lenient_responder(host: Host) -> ChallengeResponder:
    """Also sign challenges for previous addresses, as the SDK does during its grace period."""
    signed: set[str] = set()

    def addresses() -> set[str]:
        signed.add(host.address)
        return signed

    return ChallengeResponder(host.identity, host.host_id, host.cluster.cluster_id, addresses)


@pytest.mark.parametrize("responder", [strict_responder, lenient_responder])
@pytest.mark.parametrize("kind", [MessageKind.ANNOUNCE, MessageKind.HEARTBEAT])
def test_no_request_fails_while_a_host_moves(
    gateway: Gateway,
    make_host: MakeHost,
    responder: Callable[[Host], ChallengeResponder],
    kind: MessageKind,
) -> None:
    """The old address keeps serving until the new address is verified."""
    host = make_host(serve_then_close, responder=responder)
    answers = Counter[int]()
    stop = threading.Event()

    def send_requests() -> None:
        while not stop.is_set():
            answers[gateway.request(host.hostname).status] += 1

    clients = [threading.Thread(target=send_requests) for _ in range(CLIENTS)]
    old_upstreams = []
    try:
        for client in clients:
            client.start()
        for _ in range(MOVES):
            # Make sure that there is full load before and after the move.
            answers.clear()
            wait_until(lambda: answers.total() > 40)
            assert set(answers) == {200}
            old_upstreams.append(host.upstream)
            host.upstream = Upstream(serve_then_close)
            host.upstream.responder = host.responder
            host.address = host.upstream.address
            host.publish(kind)
            wait_until(lambda: gateway.host_record(host.host_id)["address"] == host.address)
            wait_until(lambda: len(host.upstream.requests) > 40)
    finally:
        stop.set()
        for client in clients:
            client.join()
        for upstream in old_upstreams:
            upstream.close()
    assert set(answers) == {200}
