"""Two gateways and Valkey: guessing passwords is slow, and locks nobody else out."""

import json
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import count
from typing import Any

import pytest

from smartgw.proxy.plugins.password_failures import MAX_FAILURES
from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.apps.upstreams import serve
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.processes.servers import Nats, Valkey

PROXY = "127.0.9.1"
RIGHT = "anna:right"
_numbers = count(1)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Nats(jetstream=True) as nats, Valkey() as valkey, ExitStack() as stack:
        cluster = Cluster(nats=nats)
        stack.callback(cluster.stop)
        settings = {
            "redis": {"servers": [f"valkey://127.0.0.1:{valkey.port}"], "timeout": 1},
            "proxy": {"trusted_proxies": [f"{PROXY}/32"]},
        }
        cluster.start(Gateway(cluster, settings), Gateway(cluster, settings))
        yield cluster


def new_address() -> str:
    return f"127.0.8.{next(_numbers)}"


def private_app(cluster: Cluster, **rules: Any) -> str:
    """Create an app with a password that no gateway has verified, and return its hostname."""
    number = next(_numbers)
    app = f"private-{number}"
    password = {"basic_auth": {"users": {"anna": hash_password(b"right", b"%016d" % number)}}}
    for path, body in (("", {}), ("/rules", {"plugins": [password], **rules})):
        status, text = cluster.gateways[0].internal(f"/api/v3/apps/{app}{path}", "PUT", body)
        assert status in (200, 201), text
    hostname = cluster.host(serve, app).hostname
    wait_until(
        lambda: all(each.request(hostname).status in (401, 403) for each in cluster.gateways)
    )
    return hostname


def send(gateway: Gateway, hostname: str, source: str, login: str, *headers: str) -> Downstream:
    client = Downstream(gateway.public, source=source)
    authorization = f"Authorization: Basic {b64encode(login.encode()).decode()}"
    lines = ("GET / HTTP/1.1", f"Host: {hostname}", authorization, *headers, "", "")
    client.send("\r\n".join(lines).encode())
    return client


def attempt(gateway: Gateway, hostname: str, source: str, login: str, *headers: str) -> RawResponse:
    with send(gateway, hostname, source, login, *headers) as client:
        return client.read_response()


def statuses(clients: Sequence[Downstream]) -> list[int]:
    with ExitStack() as stack:
        for client in clients:
            stack.enter_context(client)
        return [client.read_response().status for client in clients]


def test_failures_count_on_every_gateway_and_only_for_their_address(cluster: Cluster) -> None:
    first, second = cluster.gateways
    app, guesser = private_app(cluster), new_address()
    assert attempt(second, app, new_address(), RIGHT).status == 200
    for number in range(MAX_FAILURES):
        name = "anna" if number % 2 else "nobody"
        assert attempt(first, app, guesser, f"{name}:{number}").status == 401
    for gateway in cluster.gateways:
        refusal = attempt(gateway, app, guesser, RIGHT)
        assert refusal.status == 429
        assert json.loads(refusal.body)["error"]["reason"] == "too_many_guesses"
        assert 1 < int(refusal.header("retry-after")) <= 601
        assert attempt(gateway, app, new_address(), RIGHT).status == 200


def test_parallel_guesses_exceed_the_limit_by_at_most_one_per_process(cluster: Cluster) -> None:
    app, guesser = private_app(cluster), new_address()
    assert attempt(cluster.gateways[0], app, guesser, RIGHT).status == 200
    guesses = [send(cluster.gateways[n % 2], app, guesser, f"anna:{n}") for n in range(60)]
    counts = Counter(statuses(guesses))
    assert set(counts) == {401, 429}
    assert MAX_FAILURES <= counts[401] <= MAX_FAILURES + 1
    assert attempt(cluster.gateways[0], app, guesser, RIGHT).status == 429


def test_a_stale_password_counts_once_and_right_ones_never(cluster: Cluster) -> None:
    app, user = private_app(cluster), new_address()
    for number in range(3 * (MAX_FAILURES - 1)):
        stale = f"anna:{number % (MAX_FAILURES - 1)}"
        assert attempt(cluster.gateways[number % 2], app, user, stale).status == 401
    page_load = [send(cluster.gateways[n % 2], app, user, RIGHT) for n in range(50)]
    assert statuses(page_load) == [200] * 50


def test_a_user_gets_in_while_twenty_addresses_guess(cluster: Cluster) -> None:
    gateway, app = cluster.gateways[0], private_app(cluster)
    guessers = [new_address() for _ in range(20)]
    guesses = [send(gateway, app, source, f"anna:{n}") for source in guessers for n in range(3)]
    assert attempt(gateway, app, new_address(), RIGHT).status == 200
    assert set(statuses(guesses)) == {401}


def test_behind_a_proxy_the_original_network_counts(cluster: Cluster) -> None:
    gateway, app = cluster.gateways[0], private_app(cluster)

    def status(client: str, login: str) -> int:
        return attempt(gateway, app, PROXY, login, f"X-Forwarded-For: {client}").status

    assert {status(f"2001:db8:1:{n}::1", f"anna:{n}") for n in range(MAX_FAILURES)} == {401}
    assert status("2001:db8:1:ffff::1", RIGHT) == 429
    assert status("2001:db8:2::1", RIGHT) == 200


def test_a_later_ip_filter_comes_before_the_password(cluster: Cluster) -> None:
    gateway, office, outsider = cluster.gateways[0], new_address(), new_address()
    only_office = {"ip_filter": {"allow": [f"{office}/32"]}}
    route = {"name": "all", "match": [{"path": "/"}], "plugins": [only_office]}
    app = private_app(cluster, routes=[route])
    logins = ("anna:wrong", RIGHT)
    assert [attempt(gateway, app, outsider, login).status for login in logins] == [403, 403]
    assert [attempt(gateway, app, office, login).status for login in logins] == [401, 200]
