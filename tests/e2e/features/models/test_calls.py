"""Over real sockets: buffering, reserving, rewriting and settling model calls."""

import json
import re
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from h2.settings import SettingCodes

from smartgw.proxy.worker.drain import DrainStep
from tests.support.api.api_keys import make_key
from tests.support.apps.upstreams import Connection, Request, per_request, serve
from tests.support.clients.http2 import Http2Client
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.budget_gateway import (
    CHAT,
    BudgetGateway,
    model,
    remaining_budget,
    stream,
)
from tests.support.gateways.gateway import Host, wait_until
from tests.support.gateways.generations import FAST_SHUTDOWN, drain, signal_and_wait
from tests.support.processes.servers import WAIT_TIMEOUT

CHAT_REQUEST = {"model": "m", "messages": [{"role": "user", "content": "hi"}]}
BUDGET = {"app": 100_000, "caller": 20_000}


@pytest.fixture(scope="module")
def metered(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BudgetGateway]:
    """A gateway whose apps have budgets."""
    with BudgetGateway(tmp_path_factory.mktemp("metered")) as metered:
        yield metered


def costs(metered: BudgetGateway, *answers: RawResponse) -> list[tuple[int | None, int | None]]:
    """Return the reserved units and the final cost of each response."""
    return [(line["reserved_units"], line["units"]) for line in metered.log_entries_for(*answers)]


def received_requests(host: Host) -> list[Request]:
    """Return the requests that the host has received."""
    return host.upstream.requests


def test_call_is_reserved_rewritten_and_settled(metered: BudgetGateway) -> None:
    """The host receives an output cap, and the client pays for actual usage."""
    host = metered.app(budget=BUDGET)
    response = metered.call(host, CHAT_REQUEST, CHAT, "Accept-Encoding: gzip, br")
    assert response.status == 200
    assert json.loads(response.body)["usage"]["total_tokens"] == 5
    (received,) = received_requests(host)
    assert json.loads(received.body) == {**CHAT_REQUEST, "max_tokens": 5000}
    assert received.body.startswith(json.dumps(CHAT_REQUEST)[:-1].encode())
    assert received.header("accept-encoding") == "identity"
    assert response.header("x-smartgw-output-cap") == "5000"
    assert response.header("x-ratelimit-identity-limit") == "20000"
    assert response.header("x-ratelimit-identity-remaining") == str(20_000 - 5_080)
    names = [entry.partition(";")[0] for entry in response.header("ratelimit").split(", ")]
    assert names == ['"app"', '"caller-units"', '"app-units"']
    (line,) = metered.log_entries_for(response)
    tokens = {
        "reserved_units": 5080,
        "units": 5,
        "input_tokens": 2,
        "cached_tokens": 0,
        "output_tokens": 3,
    }
    assert {name: line[name] for name in tokens} == tokens
    assert metered.remaining(host) > 19_980


def test_stream_usage_event_is_hidden_unless_requested(metered: BudgetGateway) -> None:
    """The usage event is removed unless the client requested it."""
    host = metered.app()
    call = {**CHAT_REQUEST, "stream": True, "max_tokens": 2}
    without_usage = metered.call(host, call)
    with_usage = metered.call(host, {**call, "stream_options": {"include_usage": True}})
    for response, events in ((without_usage, 4), (with_usage, 5)):
        assert response.body.count(b"data: ") == events
        assert response.body.endswith(b"data: [DONE]\n\n")
    assert b"usage" not in without_usage.body
    assert [units for _, units in costs(metered, without_usage, with_usage)] == [4, 4]
    assert all(
        json.loads(received.body)["stream_options"]["include_usage"]
        for received in received_requests(host)
    )


@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        ("/v1/audio/speech", CHAT_REQUEST, (404, "unknown_operation", None)),
        (CHAT, {**CHAT_REQUEST, "max_tokens": 0}, (400, "invalid_request_body", "max_tokens")),
        (CHAT, b'{"a": 1, "a": 1}', (400, "invalid_request_body", "a")),
        (CHAT, b'{"a": ', (400, "invalid_request_body", None)),
        (f"{CHAT}?Model=x", CHAT_REQUEST, (400, "invalid_request_body", None)),
        (CHAT, {"messages": "x" * 70_000}, (413, "body_too_large", None)),
    ],
)
def test_rejected_calls_never_reach_a_host(
    metered: BudgetGateway, path: str, body: object, expected: tuple[int, str, str | None]
) -> None:
    """Errors contain the fields that OpenAI clients expect."""
    host = metered.app(budget=BUDGET, max_body=65_536)
    response = metered.call(host, body, path)
    error = json.loads(response.body)["error"]
    assert (response.status, error["reason"], error["param"]) == expected
    assert error["code"] == error["reason"]
    assert received_requests(host) == []


@pytest.mark.parametrize(
    ("path", "weight", "wording"),
    [
        (CHAT, 1, "this model's maximum context length is 20000 tokens"),
        ("/v1/responses", 1, "this model's maximum context length is 20000 tokens"),
        ("/v1/messages", 1, r"prompt is too long: 25\d{3} tokens > 20000 maximum"),
        ("/v1/messages", 2, r"prompt is too long: 25\d{3} tokens > 10000 maximum"),
    ],
)
def test_a_call_that_can_never_fit_gets_a_context_overflow_error(
    metered: BudgetGateway, path: str, weight: int, wording: str
) -> None:
    """Agents match this code and wording, and then compact their conversation."""
    weights = {"input": weight, "output": weight}
    host = metered.app(budget={"caller": 20_000}, llm={"weights": weights})
    response = metered.call(host, {"messages": [{"role": "user", "content": "x" * 50_000}]}, path)
    error = json.loads(response.body)["error"]
    assert (response.status, error["reason"]) == (400, "over_budget")
    assert error["code"] == "context_length_exceeded"
    assert re.search(wording, error["message"])
    assert "output limit" not in error["message"], "the caller has set none"
    assert received_requests(host) == []


def test_a_fixed_price_above_the_budget_is_not_a_context_overflow(metered: BudgetGateway) -> None:
    host = metered.app(budget={"caller": 5}, llm={"paths": {"POST /v1/audio/speech": 6}})
    response = metered.call(host, {}, "/v1/audio/speech")
    assert (response.status, json.loads(response.body)["error"]["code"]) == (400, "over_budget")


def test_no_call_is_too_large_without_a_budget(metered: BudgetGateway) -> None:
    response = metered.call(metered.app(), {**CHAT_REQUEST, "max_tokens": 10_000_000})
    assert response.status == 200
    assert not response.header_values("x-ratelimit-limit-tokens")


@pytest.mark.parametrize("chunked", [False, True])
def test_the_added_cap_fits_the_models_context(metered: BudgetGateway, chunked: bool) -> None:
    """A cap that the host rejects is corrected. Other errors are passed
    through immediately.
    """
    large = b"x" * 10_000

    def vllm(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        call = json.loads(request.body)
        if "error" in call:
            error = call["error"].encode()
        elif call["max_tokens"] > 96:
            error = b"maximum context length is 4096 tokens and your request has 4000 input tokens"
        else:
            usage = b'{"usage": {"prompt_tokens": 4000, "completion_tokens": 96}}'
            connection.reply(usage, "200 OK", "Content-Type: application/json")
            return
        if chunked:
            connection.send(b"HTTP/1.1 400 Bad Request\r\nTransfer-Encoding: chunked\r\n\r\n")
            for part in (error[:5], error[5:], b""):
                connection.send(b"%x\r\n%b\r\n" % (len(part), part))
        else:
            connection.reply(error, "400 Bad Request")

    host = metered.app(per_request(vllm), llm={"output": 4096})
    corrected = metered.call(host, CHAT_REQUEST)
    assert (corrected.status, corrected.header("x-smartgw-output-cap")) == (200, "96")
    assert [json.loads(request.body)["max_tokens"] for request in received_requests(host)] == [
        4096,
        96,
    ]
    assert costs(metered, corrected) == [(4176, 4096)]
    assert metered.call(host, {**CHAT_REQUEST, "max_tokens": 97}).status == 400
    for error in (b"unknown role", large):
        refused = metered.call(host, {"error": error.decode()})
        assert (refused.status, refused.body) == (400, error)
    assert len(received_requests(host)) == 5


def test_upstream_model_is_set_for_every_operation(metered: BudgetGateway) -> None:
    """`llm.model` also applies to forms and to operations with a fixed price."""

    def accept(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reply()

    paths = dict.fromkeys(("POST /v1/audio/transcriptions", "POST /v1/audio/speech"), 5)
    host = metered.app(per_request(accept), llm={"model": "org/large", "paths": paths})
    form = b'--x\r\nContent-Disposition: form-data; name="model"\r\n\r\n%b\r\n--x--\r\n'
    form_type = "Content-Type: multipart/form-data; boundary=x"
    answers = [
        metered.call(host, form % b"m", "/v1/audio/transcriptions", form_type),
        metered.call(host, CHAT_REQUEST, "/v1/audio/speech", "Content-Type: application/json"),
        metered.call(host, CHAT_REQUEST, "/v1/messages/count_tokens"),
        metered.call(host, b"RIFF", "/v1/audio/transcriptions", "Content-Type: audio/wav"),
    ]
    assert [answer.status for answer in answers] == [200] * 4
    renamed = json.dumps({**CHAT_REQUEST, "model": "org/large"}).encode()
    bodies = [form % b"org/large", renamed, renamed, b"RIFF"]
    assert [request.body for request in received_requests(host)] == bodies


def test_call_over_budget_gets_retry_time(metered: BudgetGateway) -> None:
    """A call that exceeds the budget costs nothing and learns when to retry."""
    gate = threading.Event()

    def slow(connection: Connection, request: Request) -> None:
        if len(received_requests(host)) == 3:
            gate.wait()
        model(connection, request)

    host = metered.app(per_request(slow), budget={"app": 100_000, "caller": 600, "day": 5_000})
    call = {**CHAT_REQUEST, "max_tokens": 500}
    answers = [metered.call(host, call) for _ in range(2)]
    assert [response.status for response in answers] == [200, 200]
    first = threading.Thread(target=metered.call, args=(host, call))
    first.start()
    wait_until(lambda: len(received_requests(host)) == 3, description="the call at its host")
    refused = metered.call(host, call)
    gate.set()
    first.join()
    assert refused.status == 429
    assert 50 <= int(refused.header("retry-after")) <= 60
    assert refused.header("x-ratelimit-identity-quota-limit") == "5000"
    assert remaining_budget(refused, "caller-day") > 4_000
    assert json.loads(refused.body)["error"]["type"] == "rate_limit_error"
    assert metered.call(host, call).status == 200


def test_host_failure_before_response_costs_nothing(metered: BudgetGateway) -> None:
    """The retry reuses the reservation. If there is no other host, the call is free."""
    host = metered.app(budget=BUDGET)
    other = metered.cluster.host(per_request(model), host.app)
    host.upstream.kill()
    answers = [metered.call(host, CHAT_REQUEST) for _ in range(4)]
    assert [response.status for response in answers] == [200] * 4
    assert costs(metered, *answers) == [(5080, 5)] * 4
    other.upstream.kill()
    failed = metered.call(host, CHAT_REQUEST)
    assert failed.status in (502, 503, 504)
    assert not costs(metered, failed)[0][1]
    host.stop()
    other.stop()
    wait_until(lambda: metered.call(host, CHAT_REQUEST).status == 503)
    assert {line["units"] or 0 for line in metered.entries(host.app, 6)[4:]} == {0}


def test_interrupted_call_costs_reserved_amount(metered: BudgetGateway) -> None:
    """A truncated response or a client disconnect costs the reserved amount."""
    events = [b'data: {"choices": [{"delta": {}}]}\n\n'] * 2
    held = threading.Event()

    def truncate_response(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        stream(connection, events, complete=False)
        if b"leave" in request.body:
            held.wait()
        connection.close()

    host = metered.app(per_request(truncate_response), budget=BUDGET)
    call: dict[str, Any] = {**CHAT_REQUEST, "stream": True, "max_tokens": 7}
    with metered.gateway.downstream() as client:
        metered.start_call(host, call, client)
        client.read_to_end()
    with metered.gateway.downstream() as client:
        metered.start_call(host, {**call, "user": "leave"}, client)
        client.read_until(b"delta")
    sizes = {len(json.dumps(call)), len(json.dumps({**call, "user": "leave"}))}
    lines = metered.entries(host.app, 2)
    assert {line["bytes_received"] for line in lines} == sizes
    assert all(line["units"] == line["reserved_units"] > 0 for line in lines)
    held.set()


@pytest.mark.parametrize("backlogged", [False, True])
def test_stopped_stream_costs_an_estimate_unless_the_client_fell_behind(
    metered: BudgetGateway, backlogged: bool
) -> None:
    """The gateway cannot count output that is waiting in the server's buffers."""
    event = b'data: {"id": "%b", "choices": [{"delta": {"content": "hi"}}]}\n\n' % (b"x" * 10_000)
    count = 200 if backlogged else 1

    def generate(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        with suppress(OSError):
            stream(connection, [event * count], complete=False)
            connection.wait_closed()

    host = metered.app(per_request(generate), budget=BUDGET, llm={"interrupted": "estimate"})
    with Http2Client(metered.gateway, host.hostname) as client:
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1_024})
        body = json.dumps({**CHAT_REQUEST, "stream": True}).encode()
        response = client.streams[client.request(CHAT, "POST", body=body)]
        client.receive_until(lambda: len(response.body) >= len(event) * min(count, 50))
    (entry,) = metered.entries(host.app, 1)
    assert (entry["units"] == entry["reserved_units"]) == backlogged


def test_stalled_stream_times_out_but_slow_stream_does_not(metered: BudgetGateway) -> None:
    """The idle timeout applies between chunks, regardless of the total duration."""
    event = b'data: {"choices": [{"delta": {}}]}\n\n'
    done = threading.Event()

    def slow(connection: Connection, request: Request) -> None:
        connection.read_body(request)

        def events() -> Iterator[bytes]:
            for _ in range(6):
                yield event
                time.sleep(0.5)
            if b"stall" in request.body:
                done.wait(2 * WAIT_TIMEOUT)

        stream(connection, events())

    host = metered.app(per_request(slow), budget=BUDGET, timeouts={"idle": 1})
    call = {**CHAT_REQUEST, "stream": True}
    assert metered.call(host, call).body.count(b"data:") == 6
    with metered.gateway.downstream() as client:
        metered.start_call(host, {**call, "user": "stall"}, client)
        started = time.monotonic()
        client.read_to_end()
        assert time.monotonic() - started > 3.4
    done.set()


def test_other_protocols_cost_one_unit_per_request(metered: BudgetGateway) -> None:
    """For other protocols, each request costs one unit and is forwarded unchanged."""
    host = metered.app(serve, protocol="http", budget={"caller": 3})
    answers = [metered.call(host, b"{not json", "/x") for _ in range(4)]
    assert [response.status for response in answers] == [200] * 3 + [429]
    assert {received.body for received in received_requests(host)} == {b"{not json"}


def test_key_is_restricted_to_its_models(metered: BudgetGateway) -> None:
    """The restriction applies to the requested model, wherever the call specifies it."""
    speech = "/v1/audio/speech"
    llm = metered.app(serve, callers=["keys"], llm={"paths": {f"POST {speech}": 5}})
    v2 = metered.app(serve, protocol="v2", callers=["keys"])
    _, key = make_key(metered.gateway, llm.app, v2.app, models=["small-*"])
    small, big = {**CHAT_REQUEST, "model": "small-1"}, {**CHAT_REQUEST, "model": "big"}
    for host, path, body, status in (
        (llm, CHAT, small, 200),
        (llm, CHAT, big, 403),
        (llm, CHAT, {**small, "Model": "big"}, 400),
        (llm, f"{CHAT}?{'&' * 1_001}model=big", small, 400),
        (llm, speech, small, 200),
        (llm, speech, big, 403),
        (v2, "/v2/models/small-1/infer", {}, 200),
        (v2, "/v2/models/big/infer", {}, 403),
    ):
        assert metered.call(host, body, path, f"X-Api-Key: {key}").status == status, (path, body)


def test_key_budgets_combine_with_app_budgets(metered: BudgetGateway) -> None:
    """A key with its own daily budget is still subject to the app's per-caller bucket."""
    host = metered.app(serve, protocol="http", callers=["keys"], budget={"caller": 1, "day": 5})
    key_id, key = make_key(metered.gateway, host.app, budget={"day": 100})
    first, second = (metered.call(host, {}, "/", f"X-Api-Key: {key}") for _ in range(2))
    assert (remaining_budget(first, "caller-day"), second.status) == (99, 429)
    _, explained = metered.gateway.internal(f"/api/v3/explain?host={host.hostname}&key={key_id}")
    assert json.loads(explained)["reason"] == "rate_limited"


def test_log_identifies_rejected_key(metered: BudgetGateway) -> None:
    """Rejections are attributed to the key, unless it belongs to another tenant."""
    host = metered.app(callers=["keys"])
    kinds: list[dict[str, Any]] = [{"scopes": ["GET /*"]}, {"expires": "2020-01-01T00:00:00Z"}]
    keys = [make_key(metered.gateway, "*", **kind) for kind in (*kinds, {"tenant": "other"})]
    answers = [metered.call(host, CHAT_REQUEST, CHAT, f"X-Api-Key: {key}") for _, key in keys]
    logged = [(line["status"], line.get("caller")) for line in metered.log_entries_for(*answers)]
    assert logged == [(403, keys[0][0]), (401, keys[1][0]), (401, None)]


def test_out_of_range_numbers_are_client_errors(metered: BudgetGateway) -> None:
    """An out-of-range number is a client error, even after a long prompt."""
    host, prompt = metered.app(), b'"prompt": "%b"' % (b"x" * 400_000)
    for extra_fields in (
        b'"n": ' + b"9" * 5_000,
        b'"stream": true, "stream_options": {"a": 1e999}',
    ):
        for body in (b"{%b}" % extra_fields, b"{%b, %b}" % (prompt, extra_fields)):
            assert (
                json.loads(metered.call(host, body).body)["error"]["code"] == "invalid_request_body"
            )


def test_body_limit_applies_to_buffered_chunked_body(metered: BudgetGateway) -> None:
    """A large chunked body below the limit is forwarded unchanged."""
    host = metered.app()
    rules = {"plugins": [{"body_limit": {"max_bytes": 200_000}}]}
    assert metered.gateway.internal(f"/api/v3/apps/{host.app}/rules", "PUT", rules)[0] < 300
    head = f"POST {CHAT} HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
    for size, status in ((200_000, 413), (100_000, 200)):
        body = json.dumps({**CHAT_REQUEST, "max_tokens": 1, "user": "x" * size}).encode()
        with metered.gateway.downstream() as client:
            client.send(head.encode(), b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body))
            assert client.read_response("POST").status == status
    assert [received.body for received in received_requests(host)] == [body]


def test_client_disconnect_cancels_large_call(metered: BudgetGateway) -> None:
    """Closing the host connection lets the model stop generating."""
    request_arrived, ended = threading.Event(), threading.Event()

    def wait_for_disconnect(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        request_arrived.set()
        if connection.wait_closed():
            ended.set()

    with metered.gateway.downstream() as client:
        metered.start_call(
            metered.app(per_request(wait_for_disconnect)),
            {**CHAT_REQUEST, "user": "x" * 400_000},
            client,
        )
        assert request_arrived.wait(WAIT_TIMEOUT)
    assert ended.wait(WAIT_TIMEOUT)


def test_app_without_policy_is_not_metered(metered: BudgetGateway) -> None:
    """An app without a policy has no budget and no budget fields in the access log."""
    host = metered.cluster.host()
    response = metered.gateway.request(host.hostname)
    assert response.header("ratelimit").count(";r=") == 1
    assert "units" not in metered.log_entries_for(response)[0]


def test_usage_is_reported_in_api_and_metrics(metered: BudgetGateway) -> None:
    """The API and the metrics report each app's usage by caller."""
    host = metered.app(budget=BUDGET)
    metered.gateway.internal("/metrics/apps")
    metered.call(host, CHAT_REQUEST)
    metered.call(host, {**CHAT_REQUEST, "max_tokens": 0})
    expected = {"calls": 1, "refusals": 1, "units": 5, "input": 2, "cached": 0, "output": 3}

    def usage_is_reported() -> bool:
        rows = json.loads(metered.gateway.internal(f"/api/v3/usage?app={host.app}")[1])["usage"]
        return [{name: row[name] for name in expected} for row in rows] == [expected]

    wait_until(usage_is_reported, description="the usage")
    labels = f'{{app="{host.app}",caller="(anonymous)",status="200"}}'
    sample = f"smartgw_caller_units_total{labels} 5.0\n".encode()
    # The metrics come from the access log's queue, which may be one report behind the usage.
    wait_until(
        lambda: sample in metered.gateway.internal("/metrics/apps")[1], description="metrics"
    )


def test_usage_survives_gateway_restart(metered: BudgetGateway) -> None:
    """After a graceful shutdown, the other gateways report that gateway's usage."""
    host = metered.app(budget=BUDGET)
    stopping_gateway = metered.cluster.gateway(FAST_SHUTDOWN)
    metered.cluster.wait_healthy(host)
    body = json.dumps(CHAT_REQUEST).encode()
    responses = [stopping_gateway.request(host.hostname, CHAT, "POST", body=body) for _ in range(3)]
    assert [item.status for item in responses] == [200] * 3
    assert signal_and_wait(stopping_gateway) == 0
    stopping_gateway.stop()
    rows = json.loads(metered.gateway.internal(f"/api/v3/usage?app={host.app}")[1])["usage"]
    assert [row["units"] for row in rows] == [15]


def test_calls_and_streams_outlast_the_drain_timeout(metered: BudgetGateway) -> None:
    """A gateway that an operator drains finishes them, also on a shared HTTP/2 connection."""
    release = threading.Event()

    def respond_when_released(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/events":
            connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
            release.wait(WAIT_TIMEOUT)
            connection.send(b"1\r\nb\r\n0\r\n\r\n")
        elif release.wait(WAIT_TIMEOUT):
            model(connection, request)

    llm, plain = (
        metered.app(per_request(respond_when_released)),
        metered.app(per_request(respond_when_released), protocol="http"),
    )
    timeouts = {"shutdown_delay": 0, "drain_timeout": 0.3, "stream_drain_timeout": 3 * WAIT_TIMEOUT}
    stopping_gateway = metered.cluster.gateway({"processes": timeouts})
    metered.cluster.wait_healthy(llm, plain)
    with (
        metered.gateway.changed_settings({"timeouts": {"keepalive": 3 * WAIT_TIMEOUT}}),
        stopping_gateway.downstream() as events,
        Http2Client(stopping_gateway, plain.hostname) as shared,
    ):
        events.send(f"GET /events HTTP/1.1\r\nHost: {plain.hostname}\r\n\r\n".encode())
        call = shared.request(
            CHAT, "POST", body=json.dumps(CHAT_REQUEST).encode(), hostname=llm.hostname
        )
        assert (events.head().status, events.chunk()) == (200, b"a")
        wait_until(lambda: len(received_requests(llm) + received_requests(plain)) == 2)
        drain(stopping_gateway)
        wait_until(lambda: DrainStep.CLOSE_IDLE.description in stopping_gateway.log())
        assert not events.readable(0.3)
        release.set()
        assert (events.chunk(), shared.read_response(call).status) == (b"b", 200)
    assert "Traceback" not in stopping_gateway.log()
    stopping_gateway.stop()
