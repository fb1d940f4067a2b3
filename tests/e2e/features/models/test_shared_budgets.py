"""Two gateways share budgets through one Valkey server."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from smartgw_hosts.protocol.messages import MessageKind
from tests.support.api.api_keys import make_key
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.gateways.budget_gateway import CHAT, BudgetGateway, model, remaining_budget
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, Host, wait_until
from tests.support.processes.resources import metrics
from tests.support.processes.servers import Valkey

CALLS = 200
DAILY_BUDGET = 20_000
USED_TOKENS = 50
CALL = b'{"max_tokens": 1000}'
RESERVED_TOKENS = 64 + 5 + 1000


@pytest.fixture(scope="module")
def valkey() -> Iterator[Valkey]:
    with Valkey() as server:
        yield server


@pytest.fixture(scope="module")
def metered(valkey: Valkey, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BudgetGateway]:
    redis_settings = {"redis": {"servers": [valkey.url]}}
    with BudgetGateway(tmp_path_factory.mktemp("metered"), redis_settings) as metered:
        metered.add_gateway(redis_settings)
        yield metered


@pytest.mark.smoke
def test_concurrent_calls_do_not_exceed_budget(metered: BudgetGateway) -> None:
    """After 200 calls across two gateways, the remaining budget is exact."""
    gate = threading.Event()

    def slow(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        gate.wait()
        usage = b'{"usage": {"prompt_tokens": 20, "completion_tokens": 30}}'
        connection.reply(usage, "200 OK", "Content-Type: application/json")

    host = metered.app(per_request(slow), budget={"day": DAILY_BUDGET})
    gateways = metered.cluster.gateways

    def call(number: int) -> int:
        gateway: Gateway = gateways[number % 2]
        return gateway.request(host.hostname, CHAT, "POST", body=CALL).status

    with ThreadPoolExecutor(CALLS) as pool:
        calls = [pool.submit(call, number) for number in range(CALLS)]
        fitting = DAILY_BUDGET // RESERVED_TOKENS
        refused = CALLS - fitting
        try:
            wait_until(
                lambda: sum(future.done() for future in calls) >= refused,
                description="the refusals",
            )
            wait_until(lambda: len(host.upstream.requests) >= fitting, description="the calls")
            assert len(host.upstream.requests) == fitting
        finally:
            gate.set()
        results = [future.result() for future in calls]
    assert (results.count(200), results.count(429)) == (fitting, refused)
    left = DAILY_BUDGET - fitting * USED_TOKENS
    wait_until(lambda: metered.remaining(host, "caller-day") == left, description="the settlements")


def test_a_group_shares_its_budget_across_keys_and_apps(metered: BudgetGateway) -> None:
    """A group's budget also applies to apps that have no budget of their own."""
    gateway = metered.gateway
    assert gateway.internal("/api/v3/budget-groups/team", "PUT", {"month": 2})[0] == 201
    keys = [make_key(gateway, "*", budget_group="team")[1] for _ in range(3)]
    hosts = [metered.app(protocol="http", callers=["keys"]) for _ in keys]
    responses = [
        gateway.request(host.hostname, "/", "GET", f"Authorization: Bearer {key}")
        for host, key in zip(hosts, keys, strict=True)
    ]
    assert [response.status for response in responses] == [200, 200, 429]
    assert remaining_budget(responses[0], "group-month") == 1
    assert b"monthly budget has 0 of 2 left" in responses[2].body


def test_metered_calls_are_rejected_while_redis_is_down(
    metered: BudgetGateway, valkey: Valkey
) -> None:
    """Calls to apps with budgets are rejected before reaching a host. Other apps keep
    working.
    """
    host = metered.app(budget={"caller": 10_000})
    unmetered_host = metered.cluster.host()
    gateway = metered.gateway
    assert gateway.request(host.hostname, "/v1/models").status == 200
    requests_before = len(host.upstream.requests)
    valkey.kill()
    refused = gateway.request(host.hostname, "/v1/models")
    assert (refused.status, refused.header("retry-after")) == (503, "1")
    assert b"redis_unavailable" in refused.body
    assert gateway.request(unmetered_host.hostname).status == 200
    assert len(host.upstream.requests) == requests_before
    valkey.start()
    wait_until(
        lambda: gateway.request(host.hostname, "/v1/models").status == 200, description="the store"
    )


def test_added_cap_fits_remaining_daily_budget(metered: BudgetGateway) -> None:
    """A daily budget below the default cap can be used up."""

    def costly(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        output = min(1_500, json.loads(request.body)["max_tokens"])
        usage = {"usage": {"prompt_tokens": 64, "completion_tokens": output}}
        connection.reply(json.dumps(usage).encode(), "200 OK", "Content-Type: application/json")

    host = metered.app(per_request(costly), budget={"day": 4_000})
    for left in (4_000, 2_436, 872):
        wait_until(
            lambda n=left: metered.remaining(host, "caller-day") == n,  # type: ignore[misc]
            description="the settlement",
        )
        answer = metered.call(host, {})
        assert (answer.status, answer.header("x-smartgw-output-cap")) == (200, str(left - 64))
    assert metered.call(host, {}).status == 429


def test_fallback_replaces_the_reservation_in_redis(metered: BudgetGateway, valkey: Valkey) -> None:
    """Calls that are declined, then corrected, then answered pay once."""
    calls = 12
    day = 1_000_000
    accepted: list[int] = []

    def declining(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reply(b"Loading model", "503 Unavailable", "Retry-After: 300")

    def small_context(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        call = json.loads(request.body)
        if call["max_tokens"] > 500:
            connection.reply(b"This model supports at most 500 tokens", "400 Bad Request")
            return
        accepted.append(call["max_tokens"])
        usage = b'{"usage": {"prompt_tokens": 20, "completion_tokens": 30}}'
        connection.reply(usage, "200 OK", "Content-Type: application/json")

    workers = metered.cluster.gateway(
        {"redis": {"servers": [valkey.url]}, "processes": {"workers": 2}}
    )
    first = metered.cluster.host(per_request(declining))
    second = metered.cluster.host(per_request(small_context))
    deployments = [
        {"id": "ours", "app": first.app, "llm": {"output": 3_000}},
        {"id": "spare", "app": second.app, "priority": 1, "llm": {"weights": {"input": 3}}},
    ]
    app = metered.cluster.new_app("catalog")
    hostname = f"{app}.{BASE_DOMAIN}"
    budget = {"day": day}
    metered.put(app, catalog={"models": {"m": deployments}}, budget=budget)

    def call(number: int) -> None:
        gateway = workers if number % 3 else metered.gateway

        def answered() -> bool:
            answer = gateway.request(hostname, CHAT, "POST", body=b'{"model": "m"}')
            # A worker may not have the catalog or Redis yet. Those rejections cost nothing.
            is_early = answer.status == 404 or b"redis_unavailable" in answer.body
            assert is_early or answer.status == 200, answer.body
            return not is_early

        wait_until(answered, description="a response")

    def spent() -> int:
        too_large = json.dumps({"model": "m", "max_tokens": day - 500}).encode()
        refused = metered.gateway.request(hostname, CHAT, "POST", body=too_large)
        assert refused.status == 429
        return day - remaining_budget(refused, "caller-day")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(call, range(calls)))
    assert first.upstream.requests
    assert accepted == [500] * calls
    wait_until(lambda: spent() == calls * (3 * 20 + 30), description="the settlements")


def test_a_call_that_redis_charged_too_late_costs_nothing(
    metered: BudgetGateway, valkey: Valkey
) -> None:
    """The call gets 503 while Redis is paused, and its charge is refunded."""
    host = metered.app(budget={"day": DAILY_BUDGET})
    wait_until(
        lambda: metered.gateway.request(host.hostname, "/v1/models").status == 200,
        description="Redis",
    )
    valkey.freeze()
    try:
        refused = metered.call(host, CALL)
    finally:
        valkey.thaw()
    assert refused.status == 503
    assert [request.method for request in host.upstream.requests] == ["GET"]

    def refunded() -> bool:
        answer = metered.gateway.request(host.hostname, "/v1/models")
        served = len(host.upstream.requests)
        return (
            answer.status == 200 and remaining_budget(answer, "caller-day") == DAILY_BUDGET - served
        )

    wait_until(refunded, description="the refund")


def leave(metered: BudgetGateway, host: Host) -> None:
    """Take a host out of service, but leave its server running."""
    metered.cluster.heartbeating.discard(host)
    host.publish(MessageKind.LEAVE)
    wait_until(lambda: metered.gateway.reason(host.host_id) == "left")
    metered.gateway.wait_for_routing_table()


def test_a_call_is_not_sent_to_a_host_that_left_during_its_charge(
    metered: BudgetGateway, valkey: Valkey
) -> None:
    gateway = metered.gateway
    host = metered.app(budget={"day": DAILY_BUDGET})
    wait_until(lambda: gateway.request(host.hostname, "/v1/models").status == 200)
    with gateway.downstream() as client:
        valkey.freeze()
        try:
            metered.start_call(host, {}, client)
            wait_until(lambda: metrics(gateway)["smartgw_requests_in_flight"] or client.readable(0))
            leave(metered, host)
        finally:
            valkey.thaw()
        metered.cluster.host(per_request(model), host.app)
        # On a slow machine, the charge times out instead.
        assert client.read_response().status in (200, 503)
    assert [request.method for request in host.upstream.requests] == ["GET"]


def test_a_corrected_call_does_not_wait_for_a_host_that_has_left(metered: BudgetGateway) -> None:
    has_left = threading.Event()

    def small_context(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        if request.method == "POST":
            has_left.wait()
        connection.reply(b"This model supports at most 500 tokens", "400 Bad Request")

    host = metered.app(per_request(small_context), budget={"day": DAILY_BUDGET})
    wait_until(lambda: metered.gateway.request(host.hostname, "/v1/models").status == 400)
    with metered.gateway.downstream() as client:
        metered.start_call(host, {}, client)
        wait_until(lambda: host.upstream.requests[-1].method == "POST")
        metered.cluster.host(per_request(model), host.app)
        leave(metered, host)
        has_left.set()
        assert client.read_response().status == 200
