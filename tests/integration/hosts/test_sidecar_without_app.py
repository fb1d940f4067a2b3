"""Tests for what a sidecar reports to gateways when its app does not accept connections."""

import json
import threading
import time
from collections.abc import Callable
from queue import Queue

import pytest

from smartgw_hosts.protocol import challenge
from tests.support.apps.upstreams import (
    Connection,
    Request,
    Upstream,
    per_request,
    respond_raw,
    serve,
)
from tests.support.clients.raw_http import Downstream
from tests.support.hosts.challenges import is_valid_proof, new_challenge
from tests.support.hosts.sidecars import RunningSidecar, sidecar
from tests.support.processes.servers import WAIT_TIMEOUT

GET = b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n"
NOT_SENT = "failed=upstream_refused; sent=none"


def prove(client: Downstream) -> None:
    host_challenge = new_challenge()
    client.send(challenge.request(host_challenge))
    answer = client.read_response("POST")
    assert is_valid_proof(host_challenge, answer.status, answer.body)


def on_loop(running: RunningSidecar, function: Callable[[], object]) -> object:
    """Call a function on the sidecar's event loop and return its result."""
    results: Queue[object] = Queue()
    running.call(lambda: results.put(function()))
    return results.get(timeout=WAIT_TIMEOUT)


@pytest.mark.parametrize("raw", [False, True])
def test_the_agent_is_notified_when_the_app_stops_and_returns(raw: bool) -> None:
    """The sidecar reports when its app stops and resumes accepting connections."""
    reports: Queue[bool] = Queue()
    app = Upstream(serve)
    app.refuse()
    with sidecar(app.port, raw=raw, on_app=reports.put) as running, running.connect() as client:
        # This is reported before any announcement or request.
        assert reports.get_nowait() is False
        app.listen()
        assert reports.get(timeout=WAIT_TIMEOUT) is True
        prove(client)
        client.send(GET)
        assert client.read_response().status == 200
        app.kill()
        with running.connect() as other:
            prove(other)
            other.send(GET)
            assert other.read_response().header("x-smartgw-answer") == NOT_SENT
        assert reports.get(timeout=WAIT_TIMEOUT) is False
        app.listen()
        assert reports.get(timeout=WAIT_TIMEOUT) is True
    assert reports.empty()
    app.close()


def test_an_app_outage_is_detected_without_traffic(monkeypatch: pytest.MonkeyPatch) -> None:
    """The status shows the outage even though no request has failed."""
    monkeypatch.setattr("smartgw_hosts.sidecar.upstream.CONNECT_PROBE_INTERVAL", 0.05)
    reports: Queue[bool] = Queue()
    app = Upstream(serve)
    with sidecar(app.port, on_app=reports.put):
        app.kill()
        assert reports.get(timeout=WAIT_TIMEOUT) is False
    app.close()


def test_an_app_that_does_not_speak_http2() -> None:
    """A sidecar that announces HTTP/2 reports whether its app supports it."""
    reports: Queue[bool] = Queue()
    responses = [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\0\0\0\4\0\0\0\0\0"]

    def script(connection: Connection) -> None:
        connection.read_exactly(33)
        connection.send(responses[0])

    app = Upstream(script)
    with sidecar(app.port, http2=True, on_app=reports.put) as running, running.connect() as client:
        assert reports.get_nowait() is False
        prove(client)
        client.send(bytes(33))
        assert client.receive()
        assert reports.empty()
        del responses[0]
        assert reports.get(timeout=WAIT_TIMEOUT) is True
    app.close()


@pytest.mark.parametrize("method", ["GET", "HEAD", "POST"])
def test_a_raw_sidecar_reports_that_nothing_was_sent(method: str) -> None:
    """Without an app, a raw sidecar sends the gateway an HTTP error that says so."""
    app = Upstream(serve)
    app.close()
    body = b"" if method != "POST" else bytes(300_000)
    head = f"{method} / HTTP/1.1\r\nHost: s\r\nContent-Length: {len(body)}\r\n\r\n"
    with sidecar(app.port, raw=True) as running:
        with running.connect() as client:
            prove(client)
            client.send(head.encode(), body)
            answer = client.read_response(method)
            assert (answer.status, answer.header("x-smartgw-answer")) == (502, NOT_SENT)
            assert client.closed(5)
        # A client that sent no challenge is not a gateway and would not understand the response.
        with running.connect() as client:
            client.send(head.encode())
            assert client.closed(5)
            assert client.ended == "reset"


def close(connection: Connection, request: Request) -> None:
    connection.close()
    raise EOFError


def reset(connection: Connection, request: Request) -> None:
    connection.reset()
    raise EOFError


@pytest.mark.parametrize(
    ("script", "reason", "field"),
    [
        (None, "app_unreachable", NOT_SENT),
        (per_request(close), "app_closed", "failed=upstream_reset; sent=full"),
        (respond_raw(b"no\r\n\r\n"), "app_malformed", "failed=upstream_malformed; sent=full"),
    ],
)
def test_sidecar_errors_are_marked(script: object, reason: str, field: str) -> None:
    """A gateway can distinguish sidecar errors from app responses and see what
    was sent.
    """
    app = Upstream(script or serve)  # type: ignore[arg-type]
    if script is None:
        app.refuse()
    with sidecar(app.port) as running, running.connect() as client:
        client.send(GET)
        answer = client.read_response()
    assert json.loads(answer.body)["error"]["reason"] == reason
    assert (answer.status, answer.header("x-smartgw-answer")) == (502, field)
    app.close()


@pytest.mark.parametrize(
    ("head", "sent"),
    [
        (b"GET / HTTP/1.1\r\nHost: s\r\n\r\n", "none"),
        (b"HEAD / HTTP/1.1\r\nHost: s\r\n\r\n", "none"),
        (b"GET / HTTP/1.1\r\nHost: s\r\nContent-Length: 2\r\n\r\nhi", "full"),
        (b"DELETE / HTTP/1.1\r\nHost: s\r\n\r\n", "full"),
    ],
)
def test_a_read_request_that_an_exiting_app_left_unread(head: bytes, sent: str) -> None:
    """A request is reported as unsent only if another host can safely retry it.

    A reset is not sufficient proof for a write or for a request with a body.
    """
    app = Upstream(per_request(reset))
    with sidecar(app.port) as running, running.connect() as client:
        client.send(head)
        answer = client.read_response(head.split()[0].decode())
    assert answer.header("x-smartgw-answer") == f"failed=upstream_reset; sent={sent}"
    app.close()


def test_an_app_cannot_claim_that_nothing_was_sent() -> None:
    """Only the sidecar may set the header, so the app's copy is removed."""
    forged = b"HTTP/1.1 502 No\r\nX-Smartgw-Answer: " + NOT_SENT.encode()
    app = Upstream(respond_raw(forged + b"\r\nContent-Length: 2\r\n\r\nno"))
    with sidecar(app.port) as running, running.connect() as client:
        client.send(GET)
        answer = client.read_response()
    assert (answer.status, answer.body, answer.header("x-smartgw-answer")) == (502, b"no", "")
    app.close()


def test_a_pooled_connection_that_the_app_closed_is_not_used() -> None:
    """An unsent request is not lost when the app exits."""
    ended = threading.Event()

    def script(connection: Connection) -> None:
        connection.request()
        connection.reply()
        ended.wait(WAIT_TIMEOUT)

    app = Upstream(script)
    with sidecar(app.port) as running, running.connect() as client:
        client.send(GET)
        assert client.read_response().status == 200

        def acquire_after_close() -> object:
            # The loop has not read the FIN yet.
            ended.set()
            time.sleep(0.3)
            return running.sidecar.pool.take()

        assert on_loop(running, acquire_after_close) is None
    app.close()


def test_an_invalid_response_is_logged_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smartgw_hosts.sidecar.app_connection._log_limited._kinds", {})
    head = b"HTTP/1.1 200 OK\r\n" + b"Transfer-Encoding: chunked\r\n" * 2
    app = Upstream(respond_raw(head + b"\r\n0\r\n\r\n"))
    with sidecar(app.port) as running:
        for _ in range(3):
            with running.connect() as client:
                client.send(GET)
                assert client.read_response().status == 502
    app.close()
    assert caplog.text.count("more than one Transfer-Encoding header") == 1
