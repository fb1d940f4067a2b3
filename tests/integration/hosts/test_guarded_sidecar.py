"""The guard in the sidecar: a write for another cluster's app never reaches the app."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from smartgw_hosts.ownership.clusters import directory_hash, owner
from smartgw_hosts.protocol import challenge
from tests.support.apps.upstreams import Script, Upstream, respond_raw, serve
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.challenges import is_valid_proof, new_challenge
from tests.support.hosts.sidecars import RunningSidecar, sidecar
from tests.support.services.directory_server import LiveValidator, http_response, list_text

IDS = ("c1", "c2", "c3")
LOCAL_APP = next(f"app-{n}" for n in range(100) if owner(f"app-{n}", IDS) == "c1")
REMOTE_APP = next(f"app-{n}" for n in range(100) if owner(f"app-{n}", IDS) == "c2")
OWNER_HEADER = f"c2; directory={directory_hash(IDS)}"


@pytest.fixture(scope="module")
def gateway() -> Iterator[LiveValidator]:
    """Yield a fake gateway that serves a list of three clusters."""
    running = LiveValidator()
    running.response = http_response(list_text(*IDS), 200, "Age: 0")
    yield running
    running.close()


@contextmanager
def guarded_sidecar(
    *gateways: LiveValidator, script: Script = serve, raw: bool = False
) -> Iterator[tuple[Upstream, RunningSidecar]]:
    """Yield an app and its guarded sidecar, after the sidecar has loaded any cluster list."""
    app = Upstream(script)
    urls = [gateway.url for gateway in gateways]
    try:
        with sidecar(app.port, raw=raw, guarded=((LOCAL_APP, REMOTE_APP), urls)) as running:
            guard = running.sidecar.guard
            if guard is not None and gateways:
                wait_until(lambda: guard.owner_of(LOCAL_APP))
            yield app, running
    finally:
        app.close()


def head(app: str, method: str = "POST", *lines: str, length: int = 0) -> bytes:
    """Build a request head for an app."""
    fields = [f"{method} / HTTP/1.1", f"Host: {app}.smart-app.example", *lines]
    return "\r\n".join([*fields, f"Content-Length: {length}", "", ""]).encode()


def send_request(running: RunningSidecar, *request: bytes, method: str = "POST") -> RawResponse:
    """Send a request on a new connection and return the response."""
    with running.connect() as client:
        client.send(*request)
        return client.read_response(method)


def assert_refused(response: RawResponse) -> None:
    """Assert that the response is the guard's complete 421."""
    assert (response.status, response.header("x-smartgw-owner")) == (421, OWNER_HEADER)
    error = json.loads(response.body)["error"]
    assert (error["status"], error["reason"]) == (421, "not_owner")
    assert (error["owner"], error["directory_hash"]) == ("c2", directory_hash(IDS))
    assert response.header("cache-control") == "no-store"


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE", "MKCOL", "post"])
def test_a_write_is_refused(gateway: LiveValidator, method: str) -> None:
    """A non-owner returns the SDK's 421 with the owner and directory, without calling the app."""
    with guarded_sidecar(gateway) as (app, running):
        assert_refused(send_request(running, head(REMOTE_APP, method, length=2), b"{}"))
        assert send_request(running, head(LOCAL_APP, method, length=2), b"{}").status == 200
    assert [request.header("host").partition(".")[0] for request in app.requests] == [LOCAL_APP]
    assert app.accepted == 1


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS"])
def test_reads_pass(gateway: LiveValidator, method: str) -> None:
    """The rule applies only to writes, so reads are served anywhere and are not flagged."""
    with guarded_sidecar(gateway) as (app, running):
        response = send_request(running, head(REMOTE_APP, method), method=method)
        assert (response.status, response.header_values("x-smartgw-owner")) == (200, [])
    assert len(app.requests) == 1


def test_the_gateway_names_the_app(gateway: LiveValidator) -> None:
    """X-Smartgw-App identifies the app when the hostname does not contain its label."""
    with guarded_sidecar(gateway) as (app, running):
        assert_refused(send_request(running, head("shop", "POST", f"X-Smartgw-App: {REMOTE_APP}")))
        assert (
            send_request(running, head(REMOTE_APP, "POST", f"X-Smartgw-App: {LOCAL_APP}")).status
            == 200
        )
    assert app.requests[0].header("x-smartgw-app") == LOCAL_APP


def test_the_connection_stays_usable(gateway: LiveValidator) -> None:
    """RFC 9112 9.3: the body of a refused write is never read as a request."""
    smuggled = head(LOCAL_APP, "DELETE")
    with guarded_sidecar(gateway) as (app, running), running.connect() as client:
        for _ in range(2):
            client.send(head(REMOTE_APP, length=len(smuggled)), smuggled[:10])
            assert_refused(client.read_response("POST"))
            client.send(smuggled[10:], head(LOCAL_APP))
            assert client.read_response("POST").status == 200
        client.send(
            head(REMOTE_APP, "POST", "Transfer-Encoding: chunked").replace(
                b"Content-Length: 0\r\n", b""
            )
        )
        assert_refused(client.read_response("POST"))
        client.send(b"5\r\nhello\r\n0\r\n\r\n")
        question = new_challenge()
        client.send(challenge.request(question))
        response = client.read_response("POST")
        assert is_valid_proof(question, response.status, response.body)
    assert [request.method for request in app.requests] == ["POST", "POST"]


def test_expect(gateway: LiveValidator) -> None:
    """RFC 9110 10.1.1: a client that expects 100 gets the 421 and sends no body."""
    with guarded_sidecar(gateway) as (app, running), running.connect() as client:
        client.send(head(REMOTE_APP, "PUT", "Expect: 100-continue", length=1_000_000))
        response = client.read_response("PUT")
        assert_refused(response)
        assert response.interim == []
        assert response.header("connection") == "close"
        assert client.closed()
    assert app.requests == []


def test_without_a_list_writes_are_flagged() -> None:
    """A host without a cluster list accepts the write and flags it."""
    with guarded_sidecar() as (app, running):
        response = send_request(running, head(REMOTE_APP))
        assert (response.status, response.header_values("x-smartgw-owner")) == (200, [])
        assert response.header("x-smartgw-owner-unknown") == "yes"
        read = send_request(running, head(REMOTE_APP, "GET"), method="GET")
        assert read.header_values("x-smartgw-owner-unknown") == []
        guard = running.sidecar.guard
        assert guard is not None
        assert guard.counters == {"refused": 0, "unsure": 1}
    assert len(app.requests) == 2


def test_the_flag_is_added_alongside_other_sidecar_headers() -> None:
    """The flag is also set on a reframed response that closes its connection."""
    with guarded_sidecar(script=respond_raw(b"HTTP/1.1 200 OK\r\n\r\nok", then_close=True)) as (
        _,
        running,
    ):
        response = send_request(running, head(REMOTE_APP, "POST", "Connection: close"))
        assert (response.body, response.framing, response.header("connection")) == (
            b"ok",
            "chunked",
            "close",
        )
        assert response.header("x-smartgw-owner-unknown") == "yes"


def test_an_app_cannot_set_the_owner_header(gateway: LiveValidator) -> None:
    """Only the SDK may set the header, so the sidecar does not trust the app's value."""
    forged = b"x-smartgw-owner: c2; epoch=0\r\nX_Smartgw_Owner: c2\r\n"
    forged += b"X-Smartgw-Owner-Unknown: yes\r\n"
    app_response = b"HTTP/1.1 421 Misdirected\r\n" + forged + b"Content-Length: 0\r\n\r\n"
    with guarded_sidecar(gateway, script=respond_raw(app_response)) as (_, running):
        for method in ("POST", "GET"):
            response = send_request(running, head(LOCAL_APP, method), method=method)
            assert response.status == 421
            assert b"owner" not in response.head.lower()


def test_raw_relays_everything(gateway: LiveValidator) -> None:
    """With --raw, the sidecar does not parse requests and therefore rejects none."""
    with guarded_sidecar(gateway, raw=True) as (app, running):
        response = send_request(running, head(REMOTE_APP))
        assert (response.status, response.header_values("x-smartgw-owner")) == (200, [])
    assert len(app.requests) == 1
