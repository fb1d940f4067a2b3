"""Writes are executed at most once, even if a host dies at any stage of the exchange and a second
host is available.
"""

import contextlib
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.apps.upstreams import Connection, Request, serve
from tests.support.clients.raw_http import InvalidResponse, RawResponse
from tests.support.gateways.gateway import Gateway, MakeHost
from tests.support.hosts.tunnel_hosts import AnyHost, MakeAnyHost

METHODS = ("POST", "PUT", "PATCH", "DELETE", "PROPPATCH")
OK_HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"
# The stages at which a host can die after reading the request head.
STAGES = (
    "after-head",
    "mid-body",
    "after-body",
    "after-interim",
    "mid-status-line",
    "mid-response-head",
    "before-response-body",
    "mid-response-body",
    "mid-chunk",
    "after-answer",
)
REQUEST_COUNT = 1000


def die_at(stage: str, connection: Connection, request: Request) -> None:
    """Run the exchange up to `stage`. The caller then closes the connection."""
    if stage == "after-head":
        return
    if stage == "mid-body":
        if (
            request.header_values("transfer-encoding")
            or int(request.header("content-length") or 0) > 1
        ):
            connection.read_exactly(1)
        return
    connection.read_body(request)
    sent = {
        "after-interim": b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n",
        "mid-status-line": b"HTTP/1.1 2",
        "mid-response-head": b"HTTP/1.1 200 OK\r\nContent-Le",
        "before-response-body": OK_HEAD,
        "mid-response-body": OK_HEAD + b"o",
        "mid-chunk": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhel",
        "after-answer": OK_HEAD + b"ok",
    }.get(stage)
    if sent:
        connection.send(sent)


def die_as_requested(connection: Connection) -> None:
    """Die as specified by the request path, `/<stage>/<fin|reset>/<n>`."""
    while True:
        request = connection.head()
        _, stage, close_mode, _ = request.raw_target.decode().split("/")
        die_at(stage, connection, request)
        if close_mode == "reset":
            connection.reset()
        return


def write(gateway: Gateway, hostname: str, number: int, raw_target: str) -> RawResponse | None:
    """Send a write with one of four kinds of body. Return None if there was no response."""
    method = METHODS[number % len(METHODS)]
    kind = number % 4
    head = f"{method} {raw_target} HTTP/1.1\r\nHost: {hostname}\r\n"
    body = b""
    if kind == 0:
        body = b"x" * 10
    elif kind == 1:
        body = b"x" * 200_000
    if kind == 2:
        head += "Transfer-Encoding: chunked\r\n\r\n"
        body = b"5\r\nhello\r\n" * 3 + b"0\r\n\r\n"
    elif kind == 3 and method == "DELETE":
        head += "\r\n"
    else:
        head += f"Content-Length: {len(body)}\r\n\r\n"
    with gateway.downstream() as client:
        # An early response may be followed by a reset because the body was not read.
        with contextlib.suppress(OSError):
            client.send(head.encode(), body)
        try:
            return client.read_response(method)
        except InvalidResponse:
            return None


def arrivals(*hosts: AnyHost) -> Counter[bytes]:
    """Count how often each raw target was received across all hosts."""
    return Counter(r.raw_target for host in hosts for r in host.upstream.requests)


def test_no_write_is_executed_twice(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """Of 1,000 writes to hosts that die at every stage, each arrives at most once."""
    first = make_any_host(die_as_requested)
    second = make_any_host(die_as_requested, app=first.app)

    def send_write(number: int) -> tuple[str, RawResponse | None]:
        stage = STAGES[number // 2 % len(STAGES)]
        close_mode = ("fin", "reset")[number % 2]
        raw_target = f"/{stage}/{close_mode}/{number}"
        return stage, write(gateway, first.hostname, number // 20, raw_target)

    with ThreadPoolExecutor(8) as pool:
        outcomes = list(pool.map(send_write, range(REQUEST_COUNT)))
    counts = arrivals(first, second)
    assert [raw for raw, count in counts.items() if count > 1] == []
    assert len(outcomes) == REQUEST_COUNT
    # Most writes must have reached a host, or the test proves nothing.
    assert len(counts) > REQUEST_COUNT * 0.9, Counter(a.status for _, a in outcomes if a)
    for stage, answer in outcomes:
        if stage == "after-answer" and answer is not None and answer.status == 200:
            assert (answer.status, answer.complete) == (200, True)
        elif answer is not None:
            succeeded = answer.status == 200 and answer.complete
            assert not succeeded, stage
            if answer.status == 502:
                assert answer.header("x-smartgw-request-sent") in ("partial", "full", "none"), stage


def test_writes_fail_over_when_an_app_stops_listening(
    gateway: Gateway, make_any_host: MakeAnyHost
) -> None:
    """A refused connection means that nothing was sent, so the other host serves the write."""
    first = make_any_host()
    second = make_any_host(app=first.app)
    first.upstream.close()
    statuses = [
        gateway.request(first.hostname, f"/{number}", "POST", body=b"data").status
        for number in range(20)
    ]
    assert statuses == [200] * 20
    assert arrivals(first, second) == Counter(b"/%d" % number for number in range(20))


def accept_then_close(connection: Connection) -> None: ...


def accept_then_reset(connection: Connection) -> None:
    connection.reset()


def close_during_challenge(connection: Connection) -> None:
    """Read part of the challenge, then close the connection."""
    connection.receive()


def reset_during_challenge(connection: Connection) -> None:
    """Read part of the challenge, then reset the connection."""
    connection.receive()
    connection.reset()


@pytest.mark.parametrize(
    "failure",
    [
        None,
        accept_then_close,
        accept_then_reset,
        close_during_challenge,
        reset_during_challenge,
    ],
)
def test_unsent_write_is_retried_on_second_host(
    gateway: Gateway, make_host: MakeHost, failure: object
) -> None:
    """After a refused connection or a failed challenge, nothing was sent, so the second host
    serves the write.
    """
    first = make_host()
    second = make_host(app=first.app)
    for number in range(20):
        if number % 5 == 0:
            # Start over, because the failure took the host out of rotation and it needs new
            # connections.
            first.upstream.script = serve
            if failure is None and number:
                first.upstream.listen()
            first.publish()
            first.cluster.wait_healthy(first)
            first.upstream.kill()
            if failure is not None:
                first.upstream.script = failure  # type: ignore[assignment]
                first.upstream.listen()
        answer = write(gateway, first.hostname, number, f"/none/fin/{number}")
        assert answer is not None
        assert answer.status == 200
    assert set(arrivals(first, second).values()) == {1}
    if failure is None:
        first.upstream.listen()


def test_host_dies_after_successful_challenge(gateway: Gateway, make_host: MakeHost) -> None:
    """If a verified host dies before reading the write, the write runs at most once and never
    gets a false 200.
    """

    def script(connection: Connection) -> None:
        connection.answer_challenge()
        if connection.number % 2:
            connection.reset()

    good = make_host()
    bad = make_host(app=good.app)
    bad.upstream.script = script
    bad.upstream.kill()
    bad.upstream.listen()
    statuses: Counter[int] = Counter()
    for number in range(40):
        answer = write(gateway, good.hostname, number, f"/proved/fin/{number}")
        statuses[answer.status if answer else 0] += 1
    counts = arrivals(good, bad)
    assert max(counts.values()) == 1
    assert set(statuses) <= {200, 502}, statuses
    assert statuses[200] == len(counts)


@pytest.mark.parametrize("close_mode", ["fin", "reset", "read, then reset"])
def test_pooled_connection_closes_while_write_is_sent(
    gateway: Gateway, make_any_host: MakeAnyHost, close_mode: str
) -> None:
    """If a pooled connection closes just before, during or after a write, the write runs at
    most once.
    """
    pause = random.Random(1)

    def script(connection: Connection) -> None:
        while True:
            request = connection.request()
            connection.reply(b"ok")
            if not request.raw_target.startswith(b"/warm"):
                continue
            if close_mode == "read, then reset":
                connection.request()
                connection.reset()
                return
            time.sleep(pause.choice((0, 0, 0.0005, 0.001, 0.002)))
            if close_mode == "reset":
                connection.reset()
            return

    host = make_any_host(script)
    statuses: Counter[int] = Counter()

    def send_write(number: int) -> None:
        method = METHODS[number % len(METHODS)]
        with gateway.downstream() as client:
            client.send(f"GET /warm HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            assert client.read_response().status in (200, 502)
            time.sleep(pause.choice((0, 0.0005, 0.001, 0.01)))
            length = "" if number % 2 else "Content-Length: 1\r\n"
            client.send(
                f"{method} /w/{number} HTTP/1.1\r\nHost: {host.hostname}\r\n{length}\r\n".encode(),
                b"" if number % 2 else b"1",
            )
            answer = client.read_response(method)
            statuses[answer.status] += 1
            if answer.status == 502:
                assert answer.header("x-smartgw-request-sent") in ("none", "partial", "full")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(send_write, range(100)))
    counts = {raw: n for raw, n in arrivals(host).items() if raw.startswith(b"/w/")}
    assert [raw for raw, count in counts.items() if count > 1] == []
    assert set(statuses) <= {200, 502}
