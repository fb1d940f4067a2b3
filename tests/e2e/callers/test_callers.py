"""Apps with restricted access, through a real gateway with a real state store (14.1 to 14.9)."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.api import issuer as issuing
from tests.support.api.services import reason
from tests.support.api_keys import change_key, make_key, register
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, Host, wait_until
from tests.support.programs import run
from tests.support.raw_http import Downstream, RawResponse
from tests.support.servers import PATIENCE, Nats, free_port
from tests.support.upstreams import HANDSHAKE, Connection, Request, accept, each

INSIDE = free_port()
AWAY = "https://away.example"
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
    away = {"issuer": AWAY, "jwks_url": "http://127.0.0.1:1/jwks", "roles": ["caller"]}
    settings["auth"]["issuer"].append(away)
    settings["listen"] = {"private": [f"127.0.0.1:{INSIDE}"]}
    return cluster.gateway(settings)


def closed(cluster: Cluster, gateway: Gateway, *callers: Any, **members: Any) -> Host:
    """Create an app restricted to the given callers and return its host."""
    app = cluster.new_app()
    register(gateway, app, callers=[*callers], **members)
    return cluster.host(app=app)


def ask(gateway: Gateway, host: Host, *fields: str, target: str = "/", method: str = "GET") -> Any:
    return gateway.request(host.hostname, target, method, *fields)


def told(answer: RawResponse) -> tuple[int, str | None]:
    return answer.status, reason(answer)


def received(answer: RawResponse) -> dict[str, str]:
    """Return the headers that the host received, keyed by lowercase name."""
    assert answer.status == 200, answer.body
    return {name.lower(): value for name, value in json.loads(answer.body)["headers"]}


def test_a_key_opens_an_app(cluster: Cluster, gateway: Gateway) -> None:
    """14.2, 14.8, 14.20: requests without a key get 401. The host sees the caller's id but not the
    key.
    """
    host = closed(cluster, gateway, "keys")
    key_id, key = make_key(gateway, host.app, scopes=["GET /open/*"])
    refused = ask(gateway, host)
    assert told(refused) == (401, "unauthorized")
    assert refused.one("www-authenticate") == "Bearer"
    for field in (f"Authorization: Bearer {key}", f"X-Api-Key: {key}", f"api-key: {key}"):
        fields = received(ask(gateway, host, field, target="/open/a"))
        assert fields["x-smartgw-caller"] == f'key;id="{key_id}"'
        assert not fields.keys() & {"authorization", "x-api-key", "api-key"}
    answer = ask(gateway, host, f"X-Api-Key: {key}", target="/other")
    assert told(answer) == (403, "not_allowed")
    assert "method and path" in json.loads(answer.body)["error"]["detail"]
    wrong = f"{key[:-1]}{'a' if key[-1] != 'a' else 'b'}"
    assert told(ask(gateway, host, f"X-Api-Key: {wrong}")) == (401, "unauthorized")
    _, elsewhere = make_key(gateway, "another")
    assert told(ask(gateway, host, f"X-Api-Key: {elsewhere}")) == (403, "not_allowed")
    _, foreign = make_key(gateway, host.app, tenant="other")
    assert told(ask(gateway, host, f"X-Api-Key: {foreign}")) == (401, "unauthorized")


def test_an_open_app_keeps_its_own_credentials(cluster: Cluster, gateway: Gateway) -> None:
    """14.6, 14.20: an app's own credentials are forwarded, but gateway API keys never are."""
    host = cluster.host()
    _, key = make_key(gateway, host.app)
    fields = received(ask(gateway, host, "Authorization: Basic abc", f"X_Api_Key: {key}"))
    assert fields["authorization"] == "Basic abc"
    assert "x_api_key" not in fields
    assert "x-smartgw-caller" not in fields


def test_a_rotated_key_has_two_texts(cluster: Cluster, gateway: Gateway) -> None:
    """14.5: both secrets work during the overlap, then only the new one. The API never shows a
    secret again.
    """
    host = closed(cluster, gateway, "keys")
    key_id, before = make_key(gateway, host.app)
    after = change_key(gateway, "POST", f"{key_id}/rotate", {})["key"]
    for key in (before, after):
        assert ask(gateway, host, f"X-Api-Key: {key}").status == 200
    last = change_key(gateway, "POST", f"{key_id}/rotate", {"overlap": 0})["key"]
    assert told(ask(gateway, host, f"X-Api-Key: {after}")) == (401, "credential_expired")
    assert told(ask(gateway, host, f"X-Api-Key: {before}")) == (401, "unauthorized")
    assert ask(gateway, host, f"X-Api-Key: {last}").status == 200
    shown = gateway.internal("/api/v3/keys")[1] + gateway.internal(f"/api/v3/keys/{key_id}")[1]
    assert b"sgw_" not in shown
    change_key(gateway, "DELETE", key_id)
    assert told(ask(gateway, host, f"X-Api-Key: {last}")) == (401, "credential_revoked")
    assert key_id in [key["id"] for key in json.loads(gateway.internal("/api/v3/keys")[1])["keys"]]
    assert gateway.internal(f"/api/v3/keys/{key_id}/rotate", "POST", {})[0] == 409


def test_a_leaked_key_is_revoked_by_its_text(cluster: Cluster, gateway: Gateway) -> None:
    """14.5: `smartgw api-keys` prints a working secret and accepts that secret in place of the key
    id.
    """
    host, at = closed(cluster, gateway, "keys"), f"--endpoint=127.0.0.1:{gateway.internal_port}"
    key = run("api-keys", "create", "--app", host.app, at)[1].split()[0]
    assert ask(gateway, host, f"X-Api-Key: {key}").status == 200
    assert run("api-keys", "revoke", key, at)[0] == 0
    assert told(ask(gateway, host, f"X-Api-Key: {key}")) == (401, "credential_revoked")


def test_a_browser_shows_its_key_as_a_subprotocol(cluster: Cluster, gateway: Gateway) -> None:
    """14.5, 14.6: the gateway selects the subprotocol if the app does not, and revoking the key
    closes the WebSocket.
    """
    app, seen = cluster.new_app(), []

    def script(connection: Connection, request: Request) -> None:
        seen.append(request.one("sec-websocket-protocol"))
        accept(connection, request)
        assert connection.ended()

    register(gateway, app, callers=["keys"])
    host = cluster.host(each(script), app)
    key_id, key = make_key(gateway, app)
    offered = f"Sec-WebSocket-Protocol: chat, smartgw.{key}\r\n\r\n"
    with gateway.downstream() as client:
        client.send((HANDSHAKE.format(hostname=host.hostname)[:-2] + offered).encode())
        answer = client.read_response()
        assert (answer.status, seen) == (101, ["chat"])
        assert answer.header("sec-websocket-protocol") == f"smartgw.{key}"
        change_key(gateway, "DELETE", key_id)
        assert client.read_to_end() == b"\x88\x02\x03\xe9"


def test_a_key_that_is_revoked_meanwhile_opens_no_websocket(
    cluster: Cluster, gateway: Gateway
) -> None:
    """14.5: a late 101 must not open a WebSocket that the revocation would never close."""
    app, revoked = cluster.new_app(), threading.Event()

    def script(connection: Connection, request: Request) -> None:
        assert revoked.wait(PATIENCE)
        accept(connection, request)

    register(gateway, app, callers=["keys"])
    host = cluster.host(each(script), app)
    key_id, key = make_key(gateway, app)
    field = f"X-Api-Key: {key}"
    with gateway.downstream() as client:
        client.send((HANDSHAKE.format(hostname=host.hostname)[:-2] + field + "\r\n\r\n").encode())
        wait_until(lambda: host.upstream.requests, description="the request at its host")
        change_key(gateway, "DELETE", key_id)
        wait_until(lambda: told(ask(gateway, host, field)) == (401, "credential_revoked"))
        revoked.set()
        assert told(client.read_response()) == (401, "credential_revoked")


def test_a_token_opens_an_app_by_its_role(cluster: Cluster, gateway: Gateway) -> None:
    """14.7, 14.8: a valid token without the role gets 403, and a gateway API token is
    not accepted.
    """
    host = closed(cluster, gateway, ISSUER)

    def bearer(**claims: Any) -> str:
        return f"Authorization: Bearer {issuing.token('user', **claims)}"

    fields = received(ask(gateway, host, bearer(roles=["invoker"])))
    assert fields["x-smartgw-caller"] == f'token;id="tests";issuer="{issuing.NAME}"'
    assert told(ask(gateway, host, bearer(roles=["viewer"]))) == (403, "not_allowed")
    assert told(ask(gateway, host, bearer(roles=["invoker"], exp=1))) == (401, "credential_expired")
    service = f"Authorization: Bearer {issuing.token(roles=['invoker'])}"
    assert told(ask(gateway, host, service)) == (401, "unauthorized")
    # Likewise, the gateway API does not accept a token issued for apps.
    answer = gateway.request(issuing.API, "/api/v3/apps", "GET", bearer(roles=["service"]))
    assert answer.status == 401
    away = f"Authorization: Bearer {issuing.token('user', iss=AWAY)}"
    assert told(ask(gateway, host, away)) == (503, "issuer_unavailable")
    # A signing key that the issuer does not publish.
    assert told(ask(gateway, host, bearer(kid="k2"))) == (401, "unauthorized")


def test_a_cookie_counts_for_pages_of_the_app(cluster: Cluster, gateway: Gateway) -> None:
    """14.6: the cookie is accepted for reads and same-origin requests, and is hidden from
    the host.
    """
    host = closed(cluster, gateway, ISSUER)
    cookie = f"Cookie: a=1; login={issuing.token('user', roles='invoker')}; b=2"
    assert received(ask(gateway, host, cookie))["cookie"] == "a=1; b=2"
    assert ask(gateway, host, cookie, method="POST").status == 401
    assert told(ask(gateway, host, "Cookie: login=caf\xe9")) == (401, "unauthorized")
    for origin, status in (("http://evil.example", 401), (f"http://{host.hostname}", 200)):
        answer = ask(gateway, host, cookie, f"Origin: {origin}", method="POST")
        assert answer.status == status


def inside(hostname: str) -> RawResponse:
    """Send a request to the private listener."""
    with Downstream(("127.0.0.1", INSIDE)) as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        return client.read_response()


def test_an_internal_app_is_as_if_it_was_not_there(cluster: Cluster, gateway: Gateway) -> None:
    """14.3: external clients get the same responses as for an unknown hostname, while the private
    listener serves the app.
    """
    host = closed(cluster, gateway, "keys", exposure="internal", origins=["https://a.example"])
    _, key = make_key(gateway, "*")
    preflight = "Origin: https://a.example", "Access-Control-Request-Method: GET"
    for method, *fields in (("GET",), ("POST", f"X-Api-Key: {key}"), ("OPTIONS", *preflight)):
        heads = []
        for hostname in (host.hostname, f"made-up.{BASE_DOMAIN}"):
            answer = gateway.request(hostname, "/.well-known/smartgw/x", method, *fields)
            assert told(answer) == (404, "unknown_host")
            varying = answer.header("x-request-id").encode(), answer.header("date").encode()
            text = answer.head + answer.body
            for one in varying:
                text = text.replace(one, b"")
            heads.append([line for line in text.split(b"\r\n") if not line.startswith(b"X-Rate")])
        assert heads[0][1:3] == heads[1][1:3]
        assert len(heads[0]) == len(heads[1])
    assert inside(host.hostname).status == 200
    assert b"listen.private" in gateway.internal(f"/api/v3/explain?host={host.hostname}")[1]
    register(gateway, host.app)
    wait_until(lambda: gateway.request(host.hostname).status == 200, description="public again")


def test_rules_ask_for_consumers(cluster: Cluster, gateway: Gateway) -> None:
    """15.13: `require_caller` requires authentication on a route even though the app is public."""
    host = cluster.host()
    register(gateway, host.app)
    doors = {"staff": {"groups": ["staff"]}, "known": {"any": True}}
    routes: list[dict[str, Any]] = [
        {"name": name, "match": [{"prefix": f"/{name}"}], "plugins": [{"require_caller": who}]}
        for name, who in doors.items()
    ]
    routes.append({"name": "rest"})
    status, body = gateway.internal(f"/api/v3/apps/{host.app}/rules", "PUT", {"routes": routes})
    assert status in (200, 201), body
    _, key = make_key(gateway, host.app)
    _, staff = make_key(gateway, host.app, groups=["staff"])
    wait_until(
        lambda: ask(gateway, host, target="/known").status == 401, description="rules in force"
    )
    assert ask(gateway, host).status == 200
    assert "x-api-key" not in received(ask(gateway, host, f"X-Api-Key: {key}", target="/known"))
    refused = ask(gateway, host, f"X-Api-Key: {key}", target="/staff")
    assert told(refused) == (403, "not_allowed")
    assert ask(gateway, host, f"X-Api-Key: {staff}", target="/staff").status == 200
    _, small = make_key(gateway, host.app, budget={"day": 1})
    answers = [ask(gateway, host, f"X-Api-Key: {small}", target="/known") for _ in range(2)]
    assert [answer.status for answer in answers] == [200, 429]


def test_what_is_closed_never_opens(cluster: Cluster, gateway: Gateway) -> None:
    """14.3: neither an unreadable record nor a deleted record makes a restricted app public."""
    host = closed(cluster, gateway, "keys")
    assert gateway.host_record(host.host_id)["open_port"] == [host.app]
    path = f"/api/v3/apps/{host.app}"
    status, body = gateway.internal(path, "DELETE")
    assert (status, json.loads(body)["error"]["reason"]) == (409, "would_expose_app")
    name = f"$KV.smartgw.apps.{host.app.encode().hex()}"
    cluster.publisher.publish(name, b'{"v":99,"callers":["keys"]}')
    wait_until(lambda: told(ask(gateway, host)) == (503, "not_ready"), description="closed")
    cluster.publisher.publish(name, b"{}")
    register(gateway, host.app)
    wait_until(lambda: ask(gateway, host).status == 200, description="open")


def test_closed_apps_end_when_nobody_knows_who_may_call(tmp_path: Path) -> None:
    """14.21: only restricted apps stop after a long shared state outage, and they recover
    afterward.
    """
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        gateway = cluster.gateway({"access": {"max_staleness": 1.0}})
        host, plain = closed(cluster, gateway, "keys"), cluster.host()
        _, key = make_key(gateway, host.app)
        field = f"X-Api-Key: {key}"
        assert ask(gateway, host, field).status == 200
        nats.kill()
        wait_until(lambda: told(ask(gateway, host, field)) == (503, "access_policy_stale"))
        assert ask(gateway, plain).status == 200
        nats.start()
        wait_until(lambda: ask(gateway, host, field).status == 200, description="healed")
        cluster.stop()


def test_no_secret_is_found_anywhere(
    cluster: Cluster, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """14.20: no credential, valid or not, appears in logs, metrics, status, audit, state
    or files.
    """
    settings = issuing.settings(tmp_path)
    settings["auth"]["issuer"][0]["roles"] = ["service", "caller"]
    settings["log"] |= {"access": str(tmp_path / "access.log"), "level": "debug"}
    settings["state"] = {"bucket": "smartgw", "dir": str(tmp_path / "state")}
    gateway = cluster.gateway(settings)
    host = closed(cluster, gateway, "keys", ISSUER)
    crashed = closed(cluster, gateway, "keys")
    crashed.upstream.kill()
    key_id, key = make_key(gateway, "*")
    _, expired = make_key(gateway, "*", expires="2020-01-01T00:00:00Z")
    revoked_id, revoked = make_key(gateway, "*")
    change_key(gateway, "DELETE", revoked_id)
    token, bad = issuing.token("user", roles="invoker"), issuing.token("user", kid="k2")
    secrets = [key, expired, revoked, token, bad, f"{key[:-1]}!", "canary-of-no-form"]
    for secret in secrets:
        for one in (host, crashed, cluster.host()):
            ask(gateway, one, f"Authorization: Bearer {secret}", target="/?a=b")
            ask(gateway, one, f"X-Api-Key: {secret}", method="POST")
    ask(gateway, host, target=f"/{key}/a?key={key}")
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
    found = [(part, text[:80]) for part in parts for text in texts if part.encode() in text]
    assert key_id.encode() in texts[4]
    assert found == []
