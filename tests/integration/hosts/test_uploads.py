"""A sidecar collects uploads before they reach the app."""

import contextlib
from collections.abc import Iterator

import pytest

from smartgw_hosts.sidecar import uploads
from tests.support.apps.upstreams import per_request
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.sidecar_client import GET, app_with_sidecar

BODY = bytes(range(256)) * 400


def head(length: int = len(BODY), *lines: str) -> bytes:
    fields = ("PUT /upload HTTP/1.1", "Host: s", f"Content-Length: {length}", *lines, "", "")
    return "\r\n".join(fields).encode()


def echo(connection, request) -> None:
    if request.header("expect"):
        connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
    connection.read_body(request)
    connection.reply(request.body)


@contextlib.contextmanager
def serving() -> Iterator[tuple]:
    with app_with_sidecar(per_request(echo)) as (app, running), running.connect() as client:
        budget = running.sidecar.uploads
        free = budget.free
        yield app, running, client, lambda: free - budget.free
        wait_until(lambda: budget.free == free)


@pytest.mark.parametrize("expects", [False, True])
def test_the_app_gets_an_upload_only_when_it_is_complete(expects: bool) -> None:
    with serving() as (app, _, client, used):
        for earlier in (0, 2):
            client.send(head(len(BODY), *["Expect: 100-continue"] * expects))
            if expects:
                assert client.head().status == 100
            client.send(BODY[:-1])
            wait_until(lambda: used() == len(BODY) - 1)
            assert len(app.requests) == earlier
            client.send(BODY[-1:] + GET)
            answer = client.read_response()
            assert (answer.body, answer.interim) == (BODY, [])
            assert client.read_response().status == 200


def test_a_small_body_that_stalls_is_collected_too() -> None:
    with serving() as (app, _, client, used):
        client.send(head(4) + b"ab")
        wait_until(lambda: used() == 2)
        assert app.requests == []
        client.send(b"cd")
        assert client.read_response().body == b"abcd"


def test_declared_sizes_cost_nothing_and_an_abandoned_upload_reaches_no_app() -> None:
    with serving() as (app, running, _, used), contextlib.ExitStack() as visitors:
        for _ in range(20):
            visitor = visitors.enter_context(running.connect())
            visitor.send(head(uploads.MAX_UPLOAD_BYTES) + b"x")
        wait_until(lambda: used() == 20)
        visitors.close()
        wait_until(lambda: used() == 0)
        assert app.requests == []


def test_an_upload_beyond_the_budget_is_streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "BUDGET_BYTES", 10_000)
    with serving() as (app, _, client, used):
        client.send(head() + BODY[:4_000])
        wait_until(lambda: used() == 4_000)
        client.send(BODY[4_000:6_000])
        wait_until(lambda: app.requests)
        client.send(BODY[6_000:])
        assert client.read_response().body == BODY


@pytest.mark.parametrize(
    "start",
    [
        head(uploads.MAX_UPLOAD_BYTES + 1),
        head(5_000, "Content-Type: application/grpc-web"),
        b"PUT / HTTP/1.1\r\nHost: s\r\nTransfer-Encoding: chunked\r\n\r\n",
    ],
    ids=["large", "grpc", "chunked"],
)
def test_other_bodies_are_streamed(start: bytes) -> None:
    with serving() as (app, _, client, _):
        client.send(start)
        wait_until(lambda: app.requests)


@pytest.mark.parametrize("expects", [False, True])
def test_an_upload_for_a_stopped_app_is_refused_while_it_can_go_elsewhere(expects: bool) -> None:
    with serving() as (app, running, client, _):
        app.refuse()
        assert running.sidecar.pool.up
        client.send(head(len(BODY), *["Expect: 100-continue"] * expects))
        answer = client.read_response()
        assert (answer.status, answer.interim) == (502, [])


def test_an_invited_upload_waits_for_a_restarting_app() -> None:
    with serving() as (app, running, client, _):
        client.send(head(len(BODY), "Expect: 100-continue"))
        assert client.head().status == 100
        app.refuse()
        client.send(BODY)
        wait_until(lambda: not running.sidecar.pool.up)
        app.listen()
        assert client.read_response().body == BODY
