"""Forwards avoid a gateway that has no host for an app while a sibling has one."""

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.hosts.tunnel_hosts import TunneledHost, tunneled_host
from tests.support.processes.servers import free_port


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    """c2 has two gateways. Without shared state, a tunnel host reaches only the one it dials."""
    with Federation(tmp_path_factory.mktemp("hostless"), ("c1", "c2")) as federation:
        port = free_port()
        federation.start("c2", port)
        federation.urls["c2"].append(f"http://127.0.0.1:{port}")
        federation.update_directory()
        yield federation


def rejections(gateway: Gateway) -> float:
    """Return how many requests the gateway has rejected for lack of a host."""
    name = 'smartgw_gateway_errors_total{reason="no_upstream"} '
    lines = gateway.internal("/metrics")[1].decode().splitlines()
    return sum(float(line.removeprefix(name)) for line in lines if line.startswith(name))


def write_all(gateway: Gateway, hostname: str, bodies: list[bytes]) -> Counter[int]:
    with ThreadPoolExecutor(8) as pool:
        answers = pool.map(lambda body: gateway.request(hostname, "/", "POST", body=body), bodies)
        return Counter(answer.status for answer in answers)


def check_writes(sender: Gateway, host: TunneledHost, *, hostless: Gateway) -> None:
    """Check that every write succeeds and reaches the app exactly once."""
    sent: list[bytes] = []
    before = rejections(hostless)

    def write_until_rejected() -> bool:
        bodies = [b"write %d" % (len(sent) + number) for number in range(40)]
        sent.extend(bodies)
        assert write_all(sender, host.hostname, bodies) == {200: 40}
        return rejections(hostless) > before

    wait_until(write_until_rejected, description="a forward to the gateway without a host")
    # These are too large to retry, so they must reach the right gateway on the first attempt.
    uploads = [bytes([number]) * 200_000 for number in range(16)]
    assert write_all(sender, host.hostname, uploads) == {200: 16}
    received = [request.body for request in host.upstream.requests]
    assert sorted(received) == sorted(sent + uploads)


def test_each_app_is_served_by_the_gateway_with_its_host(clusters: Federation) -> None:
    sender = clusters.gateways["c1"]
    owner = clusters.clusters["c2"]
    first, second = owner.gateways
    with (
        tunneled_host(owner, first, app=clusters.app("c2")) as first_host,
        tunneled_host(owner, second, app=clusters.app("c2")) as second_host,
    ):
        check_writes(sender, first_host, hostless=second)
        check_writes(sender, second_host, hostless=first)


def test_an_app_without_any_host_gets_503(clusters: Federation) -> None:
    hostname = clusters.hostname(clusters.app("c2"))
    for _ in range(5):
        answer = clusters.gateways["c1"].request(hostname, "/", "POST", body=b"x")
        assert (answer.status, answer.header("x-smartgw-request-sent")) == (503, "none")
        assert b"no_upstream" in answer.body
