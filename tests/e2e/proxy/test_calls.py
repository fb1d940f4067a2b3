"""14.10 to 14.19 over real sockets: buffering, reserving, rewriting and settling model calls."""

from __future__ import annotations

import json
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.api_keys import make_key
from tests.support.budget_gateway import CHAT, BudgetGateway, model, remaining_budget, stream
from tests.support.gateway import Host, wait_until
from tests.support.generations import FAST_SHUTDOWN, exit_code, signal_and_wait
from tests.support.http2 import Http2Client
from tests.support.raw_http import RawResponse
from tests.support.servers import PATIENCE
from tests.support.upstreams import Connection, Request, each, serve

HI = {"model": "m", "messages": [{"role": "user", "content": "hi"}]}
BUDGET = {"app": 100_000, "caller": 20_000}


@pytest.fixture(scope="module")
def metered(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BudgetGateway]:
    """A gateway whose apps have budgets."""
    with BudgetGateway(tmp_path_factory.mktemp("metered")) as metered:
        yield metered


def costs(metered: BudgetGateway, *answers: RawResponse) -> list[tuple[int | None, int | None]]:
    """Return the reserved units and the final cost of each response."""
    return [(line["reserved_units"], line["units"]) for line in metered.log_entries_for(*answers)]


def seen(host: Host) -> list[Request]:
    """Return the requests that the host has received."""
    return host.upstream.requests


def test_a_call_is_reserved_changed_and_settled(metered: BudgetGateway) -> None:
    """14.12 to 14.19: the host receives an output cap, and the client pays for actual usage."""
    host = metered.app(budget=BUDGET)
    told = metered.call(host, HI, CHAT, "Accept-Encoding: gzip, br")
    assert told.status == 200
    assert json.loads(told.body)["usage"]["total_tokens"] == 5
    (got,) = seen(host)
    assert json.loads(got.body) == {**HI, "max_tokens": 4096}
    assert got.body.startswith(json.dumps(HI)[:-1].encode())
    assert got.one("accept-encoding") == "identity"
    assert told.header("x-smartgw-output-cap") == "4096"
    assert told.header("x-ratelimit-identity-limit") == "20000"
    assert told.header("x-ratelimit-identity-remaining") == str(20_000 - 4_176)
    names = [named.partition(";")[0] for named in told.header("ratelimit").split(", ")]
    assert names == ['"app"', '"caller-units"', '"app-units"']
    (line,) = metered.log_entries_for(told)
    tokens = {
        "reserved_units": 4176,
        "units": 5,
        "input_tokens": 2,
        "cached_tokens": 0,
        "output_tokens": 3,
    }
    assert {name: line[name] for name in tokens} == tokens
    assert metered.remaining(host) > 19_980


def test_a_stream_tells_its_usage_to_the_gateway_only(metered: BudgetGateway) -> None:
    """14.14, 14.17: the usage event is removed unless the client requested it."""
    host = metered.app()
    call = {**HI, "stream": True, "max_tokens": 2}
    quiet = metered.call(host, call)
    asked = metered.call(host, {**call, "stream_options": {"include_usage": True}})
    for told, events in ((quiet, 4), (asked, 5)):
        assert told.body.count(b"data: ") == events
        assert told.body.endswith(b"data: [DONE]\n\n")
    assert b"usage" not in quiet.body
    assert [units for _, units in costs(metered, quiet, asked)] == [4, 4]
    assert all(json.loads(got.body)["stream_options"]["include_usage"] for got in seen(host))


@pytest.mark.parametrize(
    ("path", "body", "want"),
    [
        ("/v1/audio/speech", HI, (404, "unknown_operation", None)),
        (CHAT, {**HI, "max_tokens": 0}, (400, "invalid_request_body", "max_tokens")),
        (CHAT, b'{"a": 1, "a": 1}', (400, "invalid_request_body", "a")),
        (CHAT, b'{"a": ', (400, "invalid_request_body", None)),
        (CHAT, {**HI, "max_tokens": 50_000}, (400, "over_budget", None)),
        (f"{CHAT}?Model=x", HI, (400, "invalid_request_body", None)),
        (CHAT, {"messages": "x" * 70_000}, (413, "body_too_large", None)),
    ],
)
def test_calls_that_no_host_hears_of(
    metered: BudgetGateway, path: str, body: object, want: tuple[int, str, str | None]
) -> None:
    """14.10, 14.11, 14.15, 14.19: errors contain the fields that OpenAI clients expect."""
    host = metered.app(budget=BUDGET, max_body=65_536)
    told = metered.call(host, body, path)
    error = json.loads(told.body)["error"]
    assert (told.status, error["reason"], error["param"]) == want
    assert error["code"] == error["reason"]
    assert seen(host) == []


@pytest.mark.parametrize("chunked", [False, True])
def test_the_added_cap_fits_the_models_context(metered: BudgetGateway, chunked: bool) -> None:
    """14.14: a cap that the host rejects is corrected. Other errors are passed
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

    host = metered.app(each(vllm))
    fitted = metered.call(host, HI)
    assert (fitted.status, fitted.header("x-smartgw-output-cap")) == (200, "96")
    assert [json.loads(request.body)["max_tokens"] for request in seen(host)] == [4096, 96]
    assert costs(metered, fitted) == [(4176, 4096)]
    assert metered.call(host, {**HI, "max_tokens": 97}).status == 400
    for error in (b"unknown role", large):
        refused = metered.call(host, {"error": error.decode()})
        assert (refused.status, refused.body) == (400, error)
    assert len(seen(host)) == 5


def test_the_upstream_model_is_put_into_every_operation(metered: BudgetGateway) -> None:
    """14.14: `llm.model` also applies to forms and to operations with a fixed price."""

    def accept(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reply()

    paths = dict.fromkeys(("POST /v1/audio/transcriptions", "POST /v1/audio/speech"), 5)
    host = metered.app(each(accept), llm={"model": "org/large", "paths": paths})
    form = b'--x\r\nContent-Disposition: form-data; name="model"\r\n\r\n%b\r\n--x--\r\n'
    form_type = "Content-Type: multipart/form-data; boundary=x"
    answers = [
        metered.call(host, form % b"m", "/v1/audio/transcriptions", form_type),
        metered.call(host, HI, "/v1/audio/speech", "Content-Type: application/json"),
        metered.call(host, HI, "/v1/messages/count_tokens"),
        metered.call(host, b"RIFF", "/v1/audio/transcriptions", "Content-Type: audio/wav"),
    ]
    assert [answer.status for answer in answers] == [200] * 4
    renamed = json.dumps({**HI, "model": "org/large"}).encode()
    bodies = [form % b"org/large", renamed, renamed, b"RIFF"]
    assert [request.body for request in seen(host)] == bodies


def test_a_compressed_call(metered: BudgetGateway) -> None:
    """14.15: a compressed body is rejected because the gateway would have to decompress it."""
    host = metered.app()
    assert metered.call(host, HI, CHAT, "Content-Encoding: gzip").status == 415


def test_a_caller_waits_for_its_budget(metered: BudgetGateway) -> None:
    """14.11: a call that exceeds the budget costs nothing and learns when to retry."""
    gate = threading.Event()

    def slow(connection: Connection, request: Request) -> None:
        if len(seen(host)) == 3:
            gate.wait()
        model(connection, request)

    host = metered.app(each(slow), budget={"app": 100_000, "caller": 600, "day": 5_000})
    call = {**HI, "max_tokens": 500}
    answers = [metered.call(host, call) for _ in range(2)]
    assert [told.status for told in answers] == [200, 200]
    first = threading.Thread(target=metered.call, args=(host, call))
    first.start()
    wait_until(lambda: len(seen(host)) == 3, description="the call at its host")
    refused = metered.call(host, call)
    gate.set()
    first.join()
    assert refused.status == 429
    assert 50 <= int(refused.header("retry-after")) <= 60
    assert refused.header("x-ratelimit-identity-quota-limit") == "5000"
    assert remaining_budget(refused, "caller-day") > 4_000
    assert json.loads(refused.body)["error"]["type"] == "rate_limit_error"
    assert metered.call(host, call).status == 200


def test_a_host_that_dies_first_costs_nothing(metered: BudgetGateway) -> None:
    """14.16, 3.7: the retry reuses the reservation. If there is no other host, the call is free."""
    host = metered.app(budget=BUDGET)
    other = metered.cluster.host(each(model), host.app)
    host.upstream.kill()
    answers = [metered.call(host, HI) for _ in range(4)]
    assert [told.status for told in answers] == [200] * 4
    assert costs(metered, *answers) == [(4176, 5)] * 4
    other.upstream.kill()
    gone = metered.call(host, HI)
    assert gone.status in (502, 503, 504)
    assert not costs(metered, gone)[0][1]
    host.stop()
    other.stop()
    wait_until(lambda: metered.call(host, HI).status == 503)
    assert {line["units"] or 0 for line in metered.entries(host.app, 6)[4:]} == {0}


def test_what_broke_off_costs_what_was_reserved(metered: BudgetGateway) -> None:
    """14.16: a truncated response or a client disconnect costs the reserved amount."""
    events = [b'data: {"choices": [{"delta": {}}]}\n\n'] * 2
    held = threading.Event()

    def breaks(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        stream(connection, events, complete=False)
        if b"leave" in request.body:
            held.wait()
        connection.close()

    host = metered.app(each(breaks), budget=BUDGET)
    call: dict[str, Any] = {**HI, "stream": True, "max_tokens": 7}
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


def test_a_stall_ends_but_not_a_slow_stream(metered: BudgetGateway) -> None:
    """14.18: the idle timeout applies between chunks, regardless of the total duration."""
    event = b'data: {"choices": [{"delta": {}}]}\n\n'
    over = threading.Event()

    def slow(connection: Connection, request: Request) -> None:
        connection.read_body(request)

        def events() -> Iterator[bytes]:
            for _ in range(6):
                yield event
                time.sleep(0.5)
            if b"stall" in request.body:
                over.wait(2 * PATIENCE)

        stream(connection, events())

    host = metered.app(each(slow), budget=BUDGET, timeouts={"idle": 1})
    call = {**HI, "stream": True}
    assert metered.call(host, call).body.count(b"data:") == 6
    with metered.gateway.downstream() as client:
        metered.start_call(host, {**call, "user": "stall"}, client)
        began = time.monotonic()
        client.read_to_end()
        assert time.monotonic() - began > 3.4
    over.set()


def test_requests_as_units(metered: BudgetGateway) -> None:
    """14.10, 14.12: for other protocols, each request costs one unit and is forwarded unchanged."""
    host = metered.app(serve, protocol="http", budget={"caller": 3})
    answers = [metered.call(host, b"{not json", "/x") for _ in range(4)]
    assert [told.status for told in answers] == [200] * 3 + [429]
    assert {got.body for got in seen(host)} == {b"{not json"}


def test_a_key_for_some_models_opens_no_others(metered: BudgetGateway) -> None:
    """14.9: the restriction applies to the requested model, wherever the call specifies it."""
    speech = "/v1/audio/speech"
    llm = metered.app(serve, callers=["keys"], llm={"paths": {f"POST {speech}": 5}})
    v2 = metered.app(serve, protocol="v2", callers=["keys"])
    _, key = make_key(metered.gateway, llm.app, v2.app, models=["small-*"])
    small, big = {**HI, "model": "small-1"}, {**HI, "model": "big"}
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


def test_a_key_has_its_own_budgets_and_the_others_of_the_app(metered: BudgetGateway) -> None:
    """14.11: a key with its own daily budget is still subject to the app's per-caller bucket."""
    host = metered.app(serve, protocol="http", callers=["keys"], budget={"caller": 1, "day": 5})
    key_id, key = make_key(metered.gateway, host.app, budget={"day": 100})
    first, second = (metered.call(host, {}, "/", f"X-Api-Key: {key}") for _ in range(2))
    assert (remaining_budget(first, "caller-day"), second.status) == (99, 429)
    _, explained = metered.gateway.internal(f"/api/v3/explain?host={host.hostname}&key={key_id}")
    assert json.loads(explained)["reason"] == "rate_limited"


def test_the_log_names_a_key_that_may_not(metered: BudgetGateway) -> None:
    """14.22: rejections are attributed to the key, unless it belongs to another tenant."""
    host = metered.app(callers=["keys"])
    kinds: list[dict[str, Any]] = [{"scopes": ["GET /*"]}, {"expires": "2020-01-01T00:00:00Z"}]
    keys = [make_key(metered.gateway, "*", **kind) for kind in (*kinds, {"tenant": "other"})]
    answers = [metered.call(host, HI, CHAT, f"X-Api-Key: {key}") for _, key in keys]
    told = [(line["status"], line.get("caller")) for line in metered.log_entries_for(*answers)]
    assert told == [(403, keys[0][0]), (401, keys[1][0]), (401, None)]


def test_numbers_out_of_range_are_the_clients_fault(metered: BudgetGateway) -> None:
    """14.15: this also holds after a long prompt, which is parsed incrementally."""
    host, prompt = metered.app(), b'"prompt": "%b"' % (b"x" * 400_000)
    for members in (b'"n": ' + b"9" * 5_000, b'"stream": true, "stream_options": {"a": 1e999}'):
        for body in (b"{%b}" % members, b"{%b, %b}" % (prompt, members)):
            assert (
                json.loads(metered.call(host, body).body)["error"]["code"] == "invalid_request_body"
            )


def test_a_plugin_limits_a_held_body_of_unknown_length(metered: BudgetGateway) -> None:
    """14.12, 15.13: a large chunked body below the limit is forwarded unchanged."""
    host = metered.app()
    rules = {"plugins": [{"body_limit": {"max_bytes": 200_000}}]}
    assert metered.gateway.internal(f"/api/v3/apps/{host.app}/rules", "PUT", rules)[0] < 300
    head = f"POST {CHAT} HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
    for size, status in ((200_000, 413), (100_000, 200)):
        body = json.dumps({**HI, "max_tokens": 1, "user": "x" * size}).encode()
        with metered.gateway.downstream() as client:
            client.send(head.encode(), b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body))
            assert client.read_response("POST").status == status
    assert [got.body for got in seen(host)] == [body]


def test_the_host_hears_that_the_client_of_a_large_call_has_left(metered: BudgetGateway) -> None:
    """3.6: closing the host connection lets the model stop generating."""
    came, ended = threading.Event(), threading.Event()

    def thinks(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        came.set()
        if connection.ended():
            ended.set()

    with metered.gateway.downstream() as client:
        metered.start_call(metered.app(each(thinks)), {**HI, "user": "x" * 400_000}, client)
        assert came.wait(PATIENCE)
    assert ended.wait(PATIENCE)


def test_an_open_app_is_as_it_was(metered: BudgetGateway) -> None:
    """14.1: an app without a policy has no budget and no budget fields in the access log."""
    host = metered.cluster.host()
    told = metered.gateway.request(host.hostname)
    assert told.header("ratelimit").count(";r=") == 1
    assert "units" not in metered.log_entries_for(told)[0]


def test_what_was_used_is_told(metered: BudgetGateway) -> None:
    """14.22: the API and the metrics report each app's usage by caller."""
    host = metered.app(budget=BUDGET)
    metered.gateway.internal("/metrics/apps")
    metered.call(host, HI)
    metered.call(host, {**HI, "max_tokens": 0})
    want = {"calls": 1, "refusals": 1, "units": 5, "input": 2, "cached": 0, "output": 3}

    def told() -> bool:
        found = json.loads(metered.gateway.internal(f"/api/v3/usage?app={host.app}")[1])["usage"]
        return [{name: row[name] for name in want} for row in found] == [want]

    wait_until(told, description="the usage")
    labels = f'{{app="{host.app}",caller="(anonymous)",status="200"}}'
    metrics = metered.gateway.internal("/metrics/apps")[1].decode()
    assert f"smartgw_caller_units_total{labels} 5\n" in metrics


def test_a_restart_forgets_no_usage(metered: BudgetGateway) -> None:
    """14.22: after a graceful shutdown, the other gateways report that gateway's usage."""
    host = metered.app(budget=BUDGET)
    ending = metered.cluster.gateway(FAST_SHUTDOWN)
    metered.cluster.wait_healthy(host)
    body = json.dumps(HI).encode()
    told = [ending.request(host.hostname, CHAT, "POST", body=body) for _ in range(3)]
    assert [one.status for one in told] == [200] * 3
    assert signal_and_wait(ending) == 0
    ending.stop()
    found = json.loads(metered.gateway.internal(f"/api/v3/usage?app={host.app}")[1])["usage"]
    assert [row["units"] for row in found] == [15]


def test_calls_and_streams_outlast_other_requests_at_the_end(metered: BudgetGateway) -> None:
    """11.1: this holds even on a shared HTTP/2 connection. The gateway exits after the
    last call.
    """
    go = threading.Event()

    def late(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/events":
            connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
            go.wait(PATIENCE)
            connection.send(b"1\r\nb\r\n0\r\n\r\n")
        elif go.wait(PATIENCE) and request.raw_target != b"/":
            model(connection, request)

    llm, plain = metered.app(each(late)), metered.app(each(late), protocol="http")
    times = {"shutdown_delay": 0, "drain_timeout": 0.3, "stream_drain_timeout": 3 * PATIENCE}
    ending = metered.cluster.gateway({"processes": times, "timeouts": {"keepalive": 3 * PATIENCE}})
    metered.cluster.wait_healthy(llm, plain)
    with (
        ending.downstream() as events,
        ending.downstream() as slow,
        Http2Client(ending, plain.hostname) as shared,
    ):
        for client, path in ((events, "/events"), (slow, "/")):
            client.send(f"GET {path} HTTP/1.1\r\nHost: {plain.hostname}\r\n\r\n".encode())
        call = shared.request(CHAT, "POST", body=json.dumps(HI).encode(), hostname=llm.hostname)
        beside = shared.request("/")
        assert (events.head().status, events.chunk()) == (200, b"a")
        wait_until(lambda: len(seen(llm) + seen(plain)) == 4)
        ending.signal(signal.SIGTERM)
        assert slow.closed()
        assert shared.read_response(beside).reset is not None
        go.set()
        assert (events.chunk(), shared.read_response(call).status) == (b"b", 200)
        assert exit_code(ending) == 0
    assert "Traceback" not in ending.log()
    ending.stop()
