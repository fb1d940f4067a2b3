"""CORS over real sockets: preflight handling and cross-origin response headers."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
    respond_raw,
)
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    Host,
    MakeHost,
    wait_for_log_entries,
)
from tests.support.gateways.policy_gateway import PolicyGateway

ALLOWED_ORIGIN = "https://page.example"
OTHER_ORIGIN = "https://other.example"
ALLOWLIST_APP, PASSTHROUGH_APP, PASSTHROUGH_ALLOWLIST_APP, RATE_LIMITED_APP = (
    "cors-listed",
    "cors-own",
    "cors-own-listed",
    "cors-limited",
)
SECOND_ALLOWLIST_APP = "cors-others-listed"
POLICIES: dict[str, dict[str, Any]] = {
    ALLOWLIST_APP: {"origins": [ALLOWED_ORIGIN, "http://localhost:5173"]},
    PASSTHROUGH_APP: {"cors_passthrough": True},
    PASSTHROUGH_ALLOWLIST_APP: {"cors_passthrough": True, "origins": [ALLOWED_ORIGIN]},
    SECOND_ALLOWLIST_APP: {"origins": ["https://third.example"]},
    RATE_LIMITED_APP: {"origins": [ALLOWED_ORIGIN], "limit": 2},
}
PREFLIGHT_HEADERS = (
    "Access-Control-Request-Method: PUT",
    "Access-Control-Request-Headers: authorization, x-a",
)


@pytest.fixture(scope="module")
def policy_gateway(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[PolicyGateway]:
    """A gateway configured with the CORS configs of these apps."""
    log = tmp_path_factory.mktemp("cors") / "access.log"
    with PolicyGateway(cluster, POLICIES, {"log": {"access": str(log)}}) as gateway:
        cluster.gateways.append(gateway)
        yield gateway


def cors_headers(answer: RawResponse) -> dict[str, str]:
    """Return the Access-Control-* and Vary headers by lowercase name. Each must occur only once."""
    names = {name.decode().lower() for name, _ in answer.headers}
    return {n: answer.header(n) for n in names if n.startswith("access-control-") or n == "vary"}


def send_request(gateway: Gateway, host: Host, *lines: str, method: str = "GET") -> RawResponse:
    """Send one request with the given header lines and return the response."""
    return gateway.request(host.hostname, "/", method, *lines)


# ---- preflights ----


def test_gateway_answers_preflight(policy_gateway: PolicyGateway, make_host: MakeHost) -> None:
    """A preflight is answered by the gateway; the app does not see it."""
    host = make_host(app=ALLOWLIST_APP)
    answer = send_request(
        policy_gateway, host, f"Origin: {ALLOWED_ORIGIN}", *PREFLIGHT_HEADERS, method="OPTIONS"
    )
    assert (answer.status, answer.body, answer.framing) == (204, b"", "none")
    assert cors_headers(answer) == {
        "access-control-allow-origin": ALLOWED_ORIGIN,
        "access-control-allow-methods": "PUT",
        "access-control-allow-headers": "authorization, x-a",
        "access-control-allow-credentials": "true",
        "access-control-max-age": "600",
        "vary": "Origin",
    }
    assert answer.header("x-request-id")
    assert answer.header("date")
    assert host.upstream.requests == []


@pytest.mark.parametrize(
    "origin",
    [OTHER_ORIGIN, "null", "https://page.example:8443", f"{ALLOWED_ORIGIN}, {ALLOWED_ORIGIN}"],
)
def test_refused_preflight(policy_gateway: PolicyGateway, make_host: MakeHost, origin: str) -> None:
    """An origin that is not allowed gets a 204 without Access-Control-Allow-* headers."""
    host = make_host(app=ALLOWLIST_APP)
    answer = send_request(
        policy_gateway, host, f"Origin: {origin}", *PREFLIGHT_HEADERS, method="OPTIONS"
    )
    assert answer.status == 204
    assert cors_headers(answer) == {"access-control-max-age": "600", "vary": "Origin"}
    assert host.upstream.requests == []


def test_multiple_origin_headers_are_ignored(
    policy_gateway: PolicyGateway, make_host: MakeHost
) -> None:
    """Multiple Origin headers count as no origin, even if each of them is allowed."""
    host = make_host(app=ALLOWLIST_APP)
    lines = (f"Origin: {ALLOWED_ORIGIN}", f"Origin: {ALLOWED_ORIGIN}")
    assert "access-control-allow-origin" not in cors_headers(
        send_request(policy_gateway, host, *lines)
    )
    preflight = send_request(policy_gateway, host, *lines, *PREFLIGHT_HEADERS, method="OPTIONS")
    assert "access-control-allow-origin" not in cors_headers(preflight)


def test_app_without_allowlist_handles_cors_itself(gateway: Gateway, make_host: MakeHost) -> None:
    """An app without a CORS config receives preflights, and its headers are passed through."""
    host = make_host(respond_raw(response_with("Access-Control-Allow-Origin: *", "Vary: Accept")))
    answer = send_request(
        gateway, host, f"Origin: {ALLOWED_ORIGIN}", *PREFLIGHT_HEADERS, method="OPTIONS"
    )
    assert cors_headers(answer) == {"access-control-allow-origin": "*", "vary": "Accept"}
    assert len(host.upstream.requests) == 1


@pytest.mark.parametrize(
    "lines",
    [
        (),
        (f"Origin: {ALLOWED_ORIGIN}",),
        ("Access-Control-Request-Method: PUT",),
        (f"Origin: {ALLOWED_ORIGIN}", "Access-Control-Request-Headers: x-a"),
        (f"Origin: {ALLOWED_ORIGIN}", "Access_Control_Request_Method: PUT"),
    ],
)
def test_non_preflight_options_reach_the_app(
    policy_gateway: PolicyGateway, make_host: MakeHost, lines: tuple[str, ...]
) -> None:
    """OPTIONS requests that are not preflights reach the app with their headers."""
    host = make_host(
        respond_raw(b"HTTP/1.1 200 OK\r\nAllow: GET\r\nContent-Length: 0\r\n\r\n"), ALLOWLIST_APP
    )
    answer = send_request(policy_gateway, host, *lines, method="OPTIONS")
    assert (answer.status, answer.header("allow")) == (200, "GET")
    (request,) = host.upstream.requests
    assert [line for line in lines if line.encode() not in request.head] == [
        line for line in lines if "_" in line
    ]


def test_preflight_with_no_host_up(
    policy_gateway: PolicyGateway, cluster: Cluster, make_host: MakeHost
) -> None:
    """A preflight succeeds even with every upstream down, so that the web page can read why
    the actual request fails.
    """
    host = make_host(app=ALLOWLIST_APP)
    host.upstream.kill()
    preflight = send_request(
        policy_gateway, host, f"Origin: {ALLOWED_ORIGIN}", *PREFLIGHT_HEADERS, method="OPTIONS"
    )
    assert preflight.status == 204
    assert cors_headers(preflight)["access-control-allow-origin"] == ALLOWED_ORIGIN
    answer = send_request(policy_gateway, host, f"Origin: {ALLOWED_ORIGIN}", method="PUT")
    assert answer.status in (502, 503)
    assert cors_headers(answer)["access-control-allow-origin"] == ALLOWED_ORIGIN
    assert json.loads(answer.body)["error"]["reason"]


def test_connection_is_reusable_after_preflight(
    policy_gateway: PolicyGateway, make_host: MakeHost
) -> None:
    """RFC 9112 9.3: the connection stays usable after a preflight, and a preflight's body is
    not parsed as a request.
    """
    host = make_host(app=ALLOWLIST_APP)
    head = (
        f"OPTIONS * HTTP/1.1\r\nHost: {host.hostname}\r\nOrigin: "
        f"{ALLOWED_ORIGIN}\r\n{PREFLIGHT_HEADERS[0]}\r\n"
    )
    smuggled = f"GET /smuggled HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n"
    with policy_gateway.downstream() as client:
        client.send(f"{head}\r\n".encode() * 2)
        assert [client.read_response("OPTIONS").status for _ in range(2)] == [204, 204]
        client.send(f"{head}Content-Length: {len(smuggled)}\r\n\r\n{smuggled}".encode())
        assert client.read_response("OPTIONS").status == 204
        client.send(f"GET /after HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        assert client.read_response().status == 200
    assert [request.raw_target for request in host.upstream.requests] == [b"/after"]


def test_preflights_do_not_count_toward_rate_limit(
    policy_gateway: PolicyGateway, make_host: MakeHost
) -> None:
    """Preflights carry rate limit headers but are not counted, even when the limit is
    exhausted. The web page can read the 429.
    """
    host = make_host(app=RATE_LIMITED_APP)
    origin = f"Origin: {ALLOWED_ORIGIN}"
    for remaining, expected in (("2", 200), ("1", 200), ("0", 429)):
        for _ in range(3):
            preflight = send_request(
                policy_gateway, host, origin, *PREFLIGHT_HEADERS, method="OPTIONS"
            )
            assert preflight.status == 204
            assert preflight.header("x-ratelimit-limit") == "2"
            assert preflight.header("x-ratelimit-remaining") == remaining
        answer = send_request(policy_gateway, host, origin)
        assert answer.status == expected
        assert cors_headers(answer)["access-control-allow-origin"] == ALLOWED_ORIGIN
    assert answer.header("retry-after")
    assert len(host.upstream.requests) == 2


def test_preflights_are_logged(policy_gateway: PolicyGateway, make_host: MakeHost) -> None:
    """A preflight appears in the access log with an app but no host."""
    host = make_host(app=ALLOWLIST_APP)
    log = Path(policy_gateway.config.read_text().partition('access = "')[2].partition('"')[0])
    lines = (
        "X-Request-Id: logged-preflight",
        "User-Agent: tests",
        f"Origin: {ALLOWED_ORIGIN}",
        *PREFLIGHT_HEADERS,
    )
    send_request(policy_gateway, host, *lines, method="OPTIONS")
    (entry,) = wait_for_log_entries(log, request_id="logged-preflight")
    assert (entry["method"], entry["status"], entry["app_id"]) == ("OPTIONS", 204, ALLOWLIST_APP)
    assert (entry["user_agent"], entry["host_id"], entry["reason"]) == ("tests", None, None)


# ---- responses ----


APP_CORS_HEADERS = (
    "Access-Control-Allow-Origin: *",
    "access-control-allow-origin: https://evil.example",
    "Access-Control-Allow-Credentials: false",
    "Access-Control-Expose-Headers: Upload-Offset,X-Page",
    "Access_Control_Allow_Origin: *",
    "Vary: Accept-Encoding",
)


def response_with(*lines: str) -> bytes:
    """Build a 200 response with the given header lines."""
    return "\r\n".join(["HTTP/1.1 200 OK", *lines, "Content-Length: 2", "", "ok"]).encode()


def test_response_has_single_allow_origin_header(
    policy_gateway: PolicyGateway, make_host: MakeHost
) -> None:
    """R45, P07, 3.9: when the app also sets CORS headers, the response has only the gateway's
    Access-Control-Allow-Origin and one `Vary: Origin`. Both the app's and the gateway's headers are
    exposed.
    """
    host = make_host(respond_raw(response_with(*APP_CORS_HEADERS)), ALLOWLIST_APP)
    headers = cors_headers(send_request(policy_gateway, host, f"Origin: {ALLOWED_ORIGIN}"))
    exposed = {name.strip() for name in headers.pop("access-control-expose-headers").split(",")}
    assert headers == {
        "access-control-allow-origin": ALLOWED_ORIGIN,
        "access-control-allow-credentials": "true",
        "vary": "Accept-Encoding, Origin",
    }
    assert {"X-RateLimit-Remaining", "RateLimit", "X-Failover-Cluster", "X-Request-Id"} <= exposed
    assert {"Upload-Offset", "X-Page"} <= exposed


@pytest.mark.parametrize(
    "lines", [(), (f"Origin: {OTHER_ORIGIN}",), ("Origin: null",), ("Origin:",)]
)
def test_no_allow_origin_header_for_other_origins(
    policy_gateway: PolicyGateway, make_host: MakeHost, lines: tuple[str, ...]
) -> None:
    """Other origins get no allow header, whatever the app sets. `Vary: Origin` is
    always set.
    """
    host = make_host(respond_raw(response_with(*APP_CORS_HEADERS)), ALLOWLIST_APP)
    assert cors_headers(send_request(policy_gateway, host, *lines)) == {
        "vary": "Accept-Encoding, Origin"
    }
    bare = make_host(respond_raw(response_with()), SECOND_ALLOWLIST_APP)
    assert cors_headers(send_request(policy_gateway, bare, *lines)) == {"vary": "Origin"}


def test_origin_reaches_the_app(policy_gateway: PolicyGateway, make_host: MakeHost) -> None:
    """The Origin header is forwarded unchanged and in its original position."""
    host = make_host(app=ALLOWLIST_APP)
    send_request(policy_gateway, host, "X-A: 1", f"oRIGIN:  {ALLOWED_ORIGIN}", "X-B: 2")
    (request,) = host.upstream.requests
    assert f"X-A: 1\r\noRIGIN:  {ALLOWED_ORIGIN}\r\nX-B: 2".encode() in request.head


def test_cors_headers_on_interim_and_upgrade_responses(
    policy_gateway: PolicyGateway, make_host: MakeHost
) -> None:
    """The app's CORS headers are removed from a 102, and a 101 gets the gateway's."""

    def script(connection: Connection, request: Request) -> None:
        app_headers = b"Access-Control-Allow-Origin: *\r\nVary: Accept\r\n"
        connection.send(b"HTTP/1.1 102 Processing\r\nLink: </a>\r\n", app_headers, b"\r\n")
        accept_websocket(connection, request, headers=app_headers)
        connection.wait_closed()
        raise EOFError

    host = make_host(per_request(script), ALLOWLIST_APP)
    with policy_gateway.downstream() as client:
        handshake = HANDSHAKE.format(hostname=host.hostname).replace(
            "\r\n\r\n", f"\r\nOrigin: {ALLOWED_ORIGIN}\r\n\r\n"
        )
        client.send(handshake.encode())
        answer = client.final_head()
    (interim,) = answer.interim
    assert cors_headers(interim) == {"vary": "Accept"}
    assert interim.header("link") == "</a>"
    assert answer.status == 101
    assert cors_headers(answer)["access-control-allow-origin"] == ALLOWED_ORIGIN
    assert cors_headers(answer)["vary"] == "Accept, Origin"


def test_gateway_errors_have_cors_headers(
    policy_gateway: PolicyGateway, make_host: MakeHost
) -> None:
    """R45, 3.9: gateway errors need CORS headers too, or browsers would hide the reason."""
    host = make_host(respond_raw(b"nonsense\r\n\r\n"), ALLOWLIST_APP)
    answer = send_request(policy_gateway, host, f"Origin: {ALLOWED_ORIGIN}")
    assert answer.status == 502
    headers = cors_headers(answer)
    assert headers["access-control-allow-origin"] == ALLOWED_ORIGIN
    assert headers["access-control-allow-credentials"] == "true"
    assert headers["vary"] == "Origin"
    assert "X-Smartgw-Request-Sent" in headers["access-control-expose-headers"]
    assert cors_headers(send_request(policy_gateway, host, f"Origin: {OTHER_ORIGIN}")) == {
        "vary": "Origin"
    }
    assert cors_headers(
        policy_gateway.request(f"nobody.{BASE_DOMAIN}", "/", "GET", f"Origin: {ALLOWED_ORIGIN}")
    ) == {"vary": "Origin"}


# ---- opting out ----


def test_cors_passthrough(policy_gateway: PolicyGateway, make_host: MakeHost) -> None:
    """An app that handles CORS itself receives preflights, and its responses are unchanged."""
    app_headers = ("Access-Control-Allow-Origin: *", "Vary: Accept", "Access-Control-Max-Age: 5")
    host = make_host(respond_raw(response_with(*app_headers)), PASSTHROUGH_APP)
    for method, lines in (("OPTIONS", PREFLIGHT_HEADERS), ("GET", ())):
        answer = send_request(
            policy_gateway, host, f"Origin: {ALLOWED_ORIGIN}", *lines, method=method
        )
        assert (answer.status, answer.body) == (200, b"ok")
        assert cors_headers(answer) == {
            "access-control-allow-origin": "*",
            "vary": "Accept",
            "access-control-max-age": "5",
        }
    preflight, _ = host.upstream.requests
    assert preflight.header("access-control-request-method") == "PUT"
    assert preflight.header("access-control-request-headers") == "authorization, x-a"


def test_gateway_errors_with_cors_passthrough(
    policy_gateway: PolicyGateway, make_host: MakeHost
) -> None:
    """Gateway errors use the app's list of allowed origins, if it has one."""
    broken = respond_raw(b"nonsense\r\n\r\n")
    for app, allowed in ((PASSTHROUGH_APP, ""), (PASSTHROUGH_ALLOWLIST_APP, ALLOWED_ORIGIN)):
        answer = send_request(policy_gateway, make_host(broken, app), f"Origin: {ALLOWED_ORIGIN}")
        assert answer.status == 502
        assert answer.header("access-control-allow-origin") == allowed
        assert answer.header("vary") == "Origin"
