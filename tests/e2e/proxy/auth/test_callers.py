"""Apps with restricted access, through a real gateway with a real state store."""

import base64
import json
import re
import threading
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import bcrypt
import pytest

from tests.support.api import issuer as issuing
from tests.support.api.api_keys import change_key, make_key, register
from tests.support.api.services import reason
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
    respond_raw,
)
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Host, wait_until
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port

pytestmark = pytest.mark.smoke

PRIVATE_PORT = free_port()
UNREACHABLE_ISSUER = "https://away.example"
ISSUER = {"issuer": issuing.NAME, "role": "invoker"}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        yield cluster
        cluster.stop()


@pytest.fixture(scope="module")
def gateway(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Gateway:
    settings = issuing.settings(tmp_path_factory.mktemp("issuer"))
    settings["auth"]["issuer"][0] |= {"roles": ["service", "caller"], "cookie": "login"}
    # An issuer whose JWKS endpoint is unreachable.
    unreachable = {
        "issuer": UNREACHABLE_ISSUER,
        "jwks_url": "http://127.0.0.1:1/jwks",
        "roles": ["caller"],
    }
    settings["auth"]["issuer"].append(unreachable)
    settings["listen"] = {"private": [f"127.0.0.1:{PRIVATE_PORT}"]}
    return cluster.gateway(settings)


def restricted_host(cluster: Cluster, gateway: Gateway, *callers: Any, **app_fields: Any) -> Host:
    """Create an app restricted to the given callers and return its host."""
    app = cluster.new_app()
    register(gateway, app, callers=[*callers], **app_fields)
    return cluster.host(app=app)


def send_request(
    gateway: Gateway, host: Host, *fields: str, target: str = "/", method: str = "GET"
) -> Any:
    return gateway.request(host.hostname, target, method, *fields)


def status_and_reason(answer: RawResponse) -> tuple[int, str | None]:
    return answer.status, reason(answer)


def received_headers(answer: RawResponse) -> dict[str, str]:
    """Return the headers that the host received, keyed by lowercase name."""
    assert answer.status == 200, answer.body
    return {name.lower(): value for name, value in json.loads(answer.body)["headers"]}


def test_api_key_grants_access(cluster: Cluster, gateway: Gateway) -> None:
    """Requests without a key get 401. The host sees the caller's id but not the
    key.
    """
    host = restricted_host(cluster, gateway, "keys")
    key_id, key = make_key(gateway, host.app, scopes=["GET /open/*"])
    refused = send_request(gateway, host)
    assert status_and_reason(refused) == (401, "unauthorized")
    assert refused.header("www-authenticate") == "Bearer"
    for header in (f"Authorization: Bearer {key}", f"X-Api-Key: {key}", f"api-key: {key}"):
        fields = received_headers(send_request(gateway, host, header, target="/open/a"))
        assert fields["x-smartgw-caller"] == f'key;id="{key_id}"'
        assert not fields.keys() & {"authorization", "x-api-key", "api-key"}
    answer = send_request(gateway, host, f"X-Api-Key: {key}", target="/other")
    assert status_and_reason(answer) == (403, "not_allowed")
    assert "method and path" in json.loads(answer.body)["error"]["detail"]
    wrong = f"{key[:-1]}{'a' if key[-1] != 'a' else 'b'}"
    assert status_and_reason(send_request(gateway, host, f"X-Api-Key: {wrong}")) == (
        401,
        "unauthorized",
    )
    _, other_app_key = make_key(gateway, "another")
    assert status_and_reason(send_request(gateway, host, f"X-Api-Key: {other_app_key}")) == (
        403,
        "not_allowed",
    )
    _, foreign = make_key(gateway, host.app, tenant="other")
    assert status_and_reason(send_request(gateway, host, f"X-Api-Key: {foreign}")) == (
        401,
        "unauthorized",
    )


def test_only_the_header_with_the_key_is_consumed(cluster: Cluster, gateway: Gateway) -> None:
    host = restricted_host(cluster, gateway, "keys")
    _, key = make_key(gateway, host.app)
    _, other = make_key(gateway, host.app)
    for ours, name, value in (
        (f"X-Api-Key: {key}", "authorization", "Bearer abc"),
        (f"Api_Key: {key}", "authorization", "Basic YTpi"),
        (f"Authorization: Bearer {key}", "x-api-key", "the app's own"),
        (f"Sec-WebSocket-Protocol: smartgw.{key}", "authorization", "Token abc"),
    ):
        answer = send_request(gateway, host, ours, f"{name}: {value}")
        assert received_headers(answer)[name] == value
        assert key.encode() not in answer.body
        assert send_request(gateway, host, ours, f"{name}: Bearer {other}").status == 401
        assert send_request(gateway, host, f"{name}: {value}").status == 401


def test_a_catalog_accepts_no_second_credential(gateway: Gateway) -> None:
    catalog = {"models": {"m": [{"id": "a", "app": "gpu"}]}}
    register(gateway, "catalog", callers=["keys"], catalog=catalog)
    _, key = make_key(gateway, "catalog")
    call = (f"catalog.{BASE_DOMAIN}", "/v1/models", "GET", f"X-Api-Key: {key}")
    assert gateway.request(*call).status == 200
    assert gateway.request(*call, "Authorization: Bearer abc").status == 401


def test_a_cdn_cannot_share_the_response_to_a_credential(
    cluster: Cluster, gateway: Gateway
) -> None:
    public = "public, max-age=60"
    head = f"HTTP/1.1 200 OK\r\nCache-Control: {public}\r\nContent-Length: 0\r\n\r\n"
    host = cluster.host(respond_raw(head.encode()))
    _, key = make_key(gateway, host.app)
    caller = {"require_caller": {"any": True}}
    users = {"ann": bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode()}
    cached = {"headers": {"response": {"set": {"Cache-Control": public}}}}
    guards = {
        "key": [caller],
        "password": [{"basic_auth": {"users": users}}],
        "fixed": [caller, cached, {"respond": {"status": 200, "body": "hello"}}],
    }
    routes = [
        {"name": name, "match": [{"prefix": f"/{name}"}], "plugins": plugins}
        for name, plugins in guards.items()
    ]
    rules = {"routes": [*routes, {"name": "open"}]}
    assert gateway.internal(f"/api/v3/apps/{host.app}/rules?wait=30", "PUT", rules)[0] == 201
    for target, header in (
        ("/key", f"X-Api-Key: {key}"),
        ("/key", f"Authorization: Bearer {key}"),
        ("/fixed", f"X-Api-Key: {key}"),
        ("/password", f"Authorization: Basic {base64.b64encode(b'ann:secret').decode()}"),
    ):
        answer = send_request(gateway, host, header, target=target)
        assert (answer.status, answer.header("cache-control")) == (200, "private, max-age=60")
    assert send_request(gateway, host).header("cache-control") == public


def test_public_app_receives_its_own_credentials(cluster: Cluster, gateway: Gateway) -> None:
    """An app's own credentials are forwarded, but gateway API keys never are."""
    host = cluster.host()
    key_id, key = make_key(gateway, host.app)
    fields = received_headers(
        send_request(gateway, host, "Authorization: Basic abc", f"X_Api_Key: {key}")
    )
    assert fields["authorization"] == "Basic abc"
    assert "x_api_key" not in fields
    assert fields["x-smartgw-caller"] == f'key;id="{key_id}"'


def test_rotated_key_accepts_both_secrets_during_overlap(
    cluster: Cluster, gateway: Gateway
) -> None:
    """Both secrets work during the overlap, then only the new one. The API never shows a
    secret again.
    """
    host = restricted_host(cluster, gateway, "keys")
    key_id, before = make_key(gateway, host.app)
    after = change_key(gateway, "POST", f"{key_id}/rotate", {})["key"]
    for key in (before, after):
        assert send_request(gateway, host, f"X-Api-Key: {key}").status == 200
    last = change_key(gateway, "POST", f"{key_id}/rotate", {"overlap": 0})["key"]
    assert status_and_reason(send_request(gateway, host, f"X-Api-Key: {after}")) == (
        401,
        "credential_expired",
    )
    assert status_and_reason(send_request(gateway, host, f"X-Api-Key: {before}")) == (
        401,
        "unauthorized",
    )
    assert send_request(gateway, host, f"X-Api-Key: {last}").status == 200
    api_output = gateway.internal("/api/v3/keys")[1] + gateway.internal(f"/api/v3/keys/{key_id}")[1]
    assert b"sgw_" not in api_output
    change_key(gateway, "DELETE", key_id)
    assert status_and_reason(send_request(gateway, host, f"X-Api-Key: {last}")) == (
        401,
        "credential_revoked",
    )
    assert key_id in [key["id"] for key in json.loads(gateway.internal("/api/v3/keys")[1])["keys"]]
    assert gateway.internal(f"/api/v3/keys/{key_id}/rotate", "POST", {})[0] == 409


def test_leaked_key_can_be_revoked_by_its_secret(cluster: Cluster, gateway: Gateway) -> None:
    """`smartgw api-keys` prints a working secret and accepts that secret in place of the key
    id.
    """
    host, endpoint_flag = (
        restricted_host(cluster, gateway, "keys"),
        f"--endpoint=127.0.0.1:{gateway.internal_port}",
    )
    key = run("api-keys", "create", "--app", host.app, "ann", endpoint_flag)[1].split()[0]
    assert f"{key.split('_')[1]}  ann" in run("api-keys", endpoint_flag)[1]
    assert send_request(gateway, host, f"X-Api-Key: {key}").status == 200
    assert run("api-keys", "revoke", key, endpoint_flag)[0] == 0
    assert status_and_reason(send_request(gateway, host, f"X-Api-Key: {key}")) == (
        401,
        "credential_revoked",
    )


def test_browser_can_send_key_as_websocket_subprotocol(cluster: Cluster, gateway: Gateway) -> None:
    """The gateway selects the subprotocol if the app does not, and revoking the key
    closes the WebSocket.
    """
    app, seen = cluster.new_app(), []

    def script(connection: Connection, request: Request) -> None:
        seen.append(request.header("sec-websocket-protocol"))
        accept_websocket(connection, request)
        assert connection.wait_closed()

    register(gateway, app, callers=["keys"])
    host = cluster.host(per_request(script), app)
    key_id, key = make_key(gateway, app)
    offered = f"Sec-WebSocket-Protocol: chat, smartgw.{key}\r\n\r\n"
    with gateway.downstream() as client:
        client.send((HANDSHAKE.format(hostname=host.hostname)[:-2] + offered).encode())
        answer = client.read_response()
        assert (answer.status, seen) == (101, ["chat"])
        assert answer.header("sec-websocket-protocol") == f"smartgw.{key}"
        change_key(gateway, "DELETE", key_id)
        assert client.read_to_end() == b"\x88\x02\x03\xe9"


def test_key_revoked_during_handshake_opens_no_websocket(
    cluster: Cluster, gateway: Gateway
) -> None:
    """A late 101 must not open a WebSocket that the revocation would never close."""
    app, revoked = cluster.new_app(), threading.Event()

    def script(connection: Connection, request: Request) -> None:
        assert revoked.wait(WAIT_TIMEOUT)
        accept_websocket(connection, request)

    register(gateway, app, callers=["keys"])
    host = cluster.host(per_request(script), app)
    key_id, key = make_key(gateway, app)
    header = f"X-Api-Key: {key}"
    with gateway.downstream() as client:
        client.send((HANDSHAKE.format(hostname=host.hostname)[:-2] + header + "\r\n\r\n").encode())
        wait_until(lambda: host.upstream.requests, description="the request at its host")
        change_key(gateway, "DELETE", key_id)
        wait_until(
            lambda: (
                status_and_reason(send_request(gateway, host, header))
                == (401, "credential_revoked")
            )
        )
        revoked.set()
        assert status_and_reason(client.read_response()) == (401, "credential_revoked")


def test_token_grants_access_by_role(cluster: Cluster, gateway: Gateway) -> None:
    """A valid token without the role gets 403, and a gateway API token is
    not accepted.
    """
    host = restricted_host(cluster, gateway, ISSUER)

    def bearer(**claims: Any) -> str:
        return f"Authorization: Bearer {issuing.token('user', **claims)}"

    fields = received_headers(send_request(gateway, host, bearer(roles=["invoker"])))
    assert fields["x-smartgw-caller"] == f'token;id="tests";issuer="{issuing.NAME}"'
    assert status_and_reason(send_request(gateway, host, bearer(roles=["viewer"]))) == (
        403,
        "not_allowed",
    )
    assert status_and_reason(send_request(gateway, host, bearer(roles=["invoker"], exp=1))) == (
        401,
        "credential_expired",
    )
    service = f"Authorization: Bearer {issuing.token(roles=['invoker'])}"
    assert status_and_reason(send_request(gateway, host, service)) == (401, "unauthorized")
    # Likewise, the gateway API does not accept a token issued for apps.
    answer = gateway.request(issuing.API, "/api/v3/apps", "GET", bearer(roles=["service"]))
    assert answer.status == 401
    unreachable = f"Authorization: Bearer {issuing.token('user', iss=UNREACHABLE_ISSUER)}"
    assert status_and_reason(send_request(gateway, host, unreachable)) == (
        503,
        "issuer_unavailable",
    )
    # A signing key that the issuer does not publish.
    assert status_and_reason(send_request(gateway, host, bearer(kid="k2"))) == (401, "unauthorized")


def test_cookie_authenticates_same_origin_requests(cluster: Cluster, gateway: Gateway) -> None:
    """The cookie is accepted for reads and same-origin requests, and is hidden from
    the host.
    """
    host = restricted_host(cluster, gateway, ISSUER)
    cookie = f"Cookie: a=1; login={issuing.token('user', roles='invoker')}; b=2"
    assert received_headers(send_request(gateway, host, cookie))["cookie"] == "a=1; b=2"
    assert send_request(gateway, host, cookie, method="POST").status == 401
    assert status_and_reason(send_request(gateway, host, "Cookie: login=caf\xe9")) == (
        401,
        "unauthorized",
    )
    for origin, status in (("http://evil.example", 401), (f"http://{host.hostname}", 200)):
        answer = send_request(gateway, host, cookie, f"Origin: {origin}", method="POST")
        assert answer.status == status


def request_private_listener(hostname: str) -> RawResponse:
    """Send a request to the private listener."""
    with Downstream(("127.0.0.1", PRIVATE_PORT)) as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        return client.read_response()


def test_internal_app_is_indistinguishable_from_unknown_app(
    cluster: Cluster, gateway: Gateway
) -> None:
    """External clients get the same responses as for an unknown hostname, while the private
    listener serves the app.
    """
    host = restricted_host(
        cluster, gateway, "keys", exposure="internal", origins=["https://a.example"]
    )
    _, key = make_key(gateway, "*")
    preflight = "Origin: https://a.example", "Access-Control-Request-Method: GET"
    requests = (("GET",), ("POST", f"X-Api-Key: {key}"), ("OPTIONS", *preflight))
    for path, (method, *fields) in product(("/", "/.well-known/smartgw/x"), requests):
        heads = []
        for hostname in (host.hostname, f"x{host.hostname[1:]}"):
            answer = gateway.request(hostname, path, method, *fields)
            assert status_and_reason(answer) == (404, "unknown_host")
            varying = answer.header("x-request-id").encode(), answer.header("date").encode()
            text = answer.head + answer.body
            for value in (*varying, hostname.encode()):
                text = text.replace(value, b"")
            # The remaining allowance and the length of the request ID vary between requests.
            text = re.sub(rb";r=\d+;t=\d+|Content-Length: \d+", b"", text)
            heads.append([line for line in text.split(b"\r\n") if not line.startswith(b"X-Rate")])
        assert heads[0] == heads[1]
    assert request_private_listener(host.hostname).status == 200
    assert b"listen.private" in gateway.internal(f"/api/v3/explain?host={host.hostname}")[1]
    register(gateway, host.app, callers=["anyone"], exposure="auto")
    wait_until(lambda: gateway.request(host.hostname).status == 200, description="public again")


def test_route_can_require_a_caller(cluster: Cluster, gateway: Gateway) -> None:
    """`require_caller` requires authentication on a route even though the app is public."""
    host = cluster.host()
    register(gateway, host.app)
    requirements = {"staff": {"groups": ["staff"]}, "known": {"any": True}}
    routes: list[dict[str, Any]] = [
        {
            "name": name,
            "match": [{"prefix": f"/{name}"}],
            "plugins": [{"require_caller": requirement}],
        }
        for name, requirement in requirements.items()
    ]
    routes.append({"name": "rest"})
    status, body = gateway.internal(f"/api/v3/apps/{host.app}/rules", "PUT", {"routes": routes})
    assert status in (200, 201), body
    _, key = make_key(gateway, host.app)
    _, staff = make_key(gateway, host.app, groups=["staff"])
    wait_until(
        lambda: send_request(gateway, host, target="/known").status == 401,
        description="rules applied",
    )
    assert send_request(gateway, host).status == 200
    assert "x-api-key" not in received_headers(
        send_request(gateway, host, f"X-Api-Key: {key}", target="/known")
    )
    refused = send_request(gateway, host, f"X-Api-Key: {key}", target="/staff")
    assert status_and_reason(refused) == (403, "not_allowed")
    assert send_request(gateway, host, f"X-Api-Key: {staff}", target="/staff").status == 200
    _, low_budget_key = make_key(gateway, host.app, budget={"day": 1})
    answers = [
        send_request(gateway, host, f"X-Api-Key: {low_budget_key}", target="/known")
        for _ in range(2)
    ]
    assert [answer.status for answer in answers] == [200, 429]


def test_restricted_app_never_becomes_public(cluster: Cluster, gateway: Gateway) -> None:
    """Neither an unreadable record nor a deleted record makes a restricted app public."""
    host = restricted_host(cluster, gateway, "keys")
    assert gateway.host_record(host.host_id)["open_port"] == [host.app]
    path = f"/api/v3/apps/{host.app}"
    assert gateway.internal(f"{path}?wait=30", "DELETE")[0] == 200
    assert send_request(gateway, host).status == 404
    name = f"$KV.smartgw.apps.{host.app.encode().hex()}"
    cluster.publisher.publish(name, b'{"v":99,"callers":["keys"]}')
    wait_until(
        lambda: status_and_reason(send_request(gateway, host)) == (503, "not_ready"),
        description="closed",
    )
    cluster.publisher.publish(name, b"{}")
    register(gateway, host.app)
    wait_until(lambda: send_request(gateway, host).status == 200, description="open")


def test_restricted_apps_fail_closed_when_state_is_stale(tmp_path: Path) -> None:
    """Only restricted apps stop after a long shared state outage, and they recover
    afterward. Their WebSockets end.
    """

    def hold_websocket(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        connection.wait_closed()

    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        gateway = cluster.gateway({"access": {"max_staleness": 1.0}})
        host, plain = restricted_host(cluster, gateway, "keys"), cluster.host()
        _, key = make_key(gateway, host.app)
        header = f"X-Api-Key: {key}"
        assert send_request(gateway, host, header).status == 200
        chat = cluster.new_app()
        register(gateway, chat, callers=["keys"])
        chat_host = cluster.host(per_request(hold_websocket), chat)
        handshake = HANDSHAKE.format(hostname=chat_host.hostname)[:-2]
        _, chat_key = make_key(gateway, chat)
        with gateway.downstream() as client:
            client.send(f"{handshake}X-Api-Key: {chat_key}\r\n\r\n".encode())
            assert client.read_response().status == 101
            nats.kill()
            assert client.read_to_end().startswith(b"\x88")  # a close frame
        wait_until(
            lambda: (
                status_and_reason(send_request(gateway, host, header))
                == (503, "access_policy_stale")
            )
        )
        assert send_request(gateway, plain).status == 200
        nats.start()
        wait_until(lambda: send_request(gateway, host, header).status == 200, description="healed")
        cluster.stop()


@pytest.mark.extended
@pytest.mark.usefixtures("gateway")
def test_credentials_are_never_leaked(
    cluster: Cluster, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """No credential, valid or not, appears in logs, metrics, status, audit, state
    or files.
    """
    settings = issuing.settings(tmp_path)
    del settings["auth"]  # The issuers are inherited from the file's first gateway.
    settings["log"] |= {"access": str(tmp_path / "access.log"), "level": "debug"}
    settings["state"] = {"bucket": "smartgw", "dir": str(tmp_path / "state")}
    gateway = cluster.gateway(settings)
    host = restricted_host(cluster, gateway, "keys", ISSUER)
    crashed = restricted_host(cluster, gateway, "keys")
    crashed.upstream.kill()
    key_id, key = make_key(gateway, "*")
    _, expired = make_key(gateway, "*", expires="2020-01-01T00:00:00Z")
    revoked_id, revoked = make_key(gateway, "*")
    change_key(gateway, "DELETE", revoked_id)
    token, bad = issuing.token("user", roles="invoker"), issuing.token("user", kid="k2")
    secrets = [key, expired, revoked, token, bad, f"{key[:-1]}!", "canary-of-no-form"]
    for secret in secrets:
        for value in (host, crashed, cluster.host()):
            send_request(gateway, value, f"Authorization: Bearer {secret}", target="/?a=b")
            send_request(gateway, value, f"X-Api-Key: {secret}", method="POST")
    send_request(gateway, host, target=f"/{key}/a?key={key}")
    parts = {secret.split(".")[-1] if "." in secret else secret[-38:-6] for secret in secrets}
    texts = [gateway.log().encode()]
    for path in ("/metrics", "/metrics/apps", "/api/v3/status", "/api/v3/keys", "/api/v3/requests"):
        texts.append(gateway.internal(path)[1])
    texts.append(gateway.internal(f"/api/v3/explain?host={host.hostname}")[1])
    wait_until(lambda: (tmp_path / "state" / "c1").exists() or any((tmp_path / "state").iterdir()))
    gateway.stop()
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    files += [path for path in cluster.nats.folder.rglob("*") if path.is_file()]
    texts += [path.read_bytes() for path in files]
    texts += [request.head for request in host.upstream.requests]
    leaks = [(part, text[:80]) for part in parts for text in texts if part.encode() in text]
    assert key_id.encode() in texts[4]
    assert leaks == []
