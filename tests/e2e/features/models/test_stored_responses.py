"""Calls for a stored response reach the host that stores it, and only its owner has access."""

import json
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.models.data.response_ids import parse_id, tag_of
from tests.support.api.api_keys import make_key
from tests.support.apps.upstreams import Connection, Request, Script, Upstream, per_request
from tests.support.clients.raw_http import RawResponse
from tests.support.clusters.federation import Federation
from tests.support.gateways.budget_gateway import BudgetGateway, stream
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, seed_file, wait_until

RESPONSES = "/v1/responses"
JSON = "Content-Type: application/json"
SESSION = "Mcp-Session-Id"
KINDS = ("created", "completed")


def model_server() -> Script:
    """Return a server that stores responses in memory. Each response's text is all input so far."""
    stored: dict[str, dict[str, Any]] = {}

    def answer(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        body = json.loads(request.body or b"{}")
        path, _, query = request.raw_target.decode().partition("?")
        in_path, _, action = path.partition("/responses")[2].removeprefix("/").partition("/")
        creates = in_path in ("", "compact")
        referenced_id = body.get("previous_response_id") if creates else in_path
        if referenced_id and referenced_id not in stored:
            connection.reply(b'{"error": {"code": "unknown_at_host"}}', "404 Not Found", JSON)
            return
        if body.get("input") == "busy":
            connection.reply(b'{"error": {"code": "busy"}}', "429 Too Many Requests", JSON)
            return
        if creates:
            response = {
                "id": f"resp_{secrets.token_hex(8)}",
                "previous_response_id": referenced_id,
                "text": (stored[referenced_id]["text"] if referenced_id else "") + body["input"],
                "usage": {"input_tokens": 5, "output_tokens": 1},
            }
            stored[response["id"]] = response
        elif request.method == "DELETE":
            response = stored.pop(referenced_id)
        else:
            response = {**stored[referenced_id], "action": action}
        if body.get("stream") or query == "stream=true":
            events = [{"type": f"response.{kind}", "response": response} for kind in KINDS]
            data = b"".join(b"data: %b\n\n" % json.dumps(event).encode() for event in events)
            stream(connection, [data[offset : offset + 20] for offset in range(0, len(data), 20)])
        else:
            connection.reply(json.dumps(response).encode(), "200 OK", JSON)

    return per_request(answer)


class Client:
    """A caller of one app at one gateway."""

    def __init__(self, gateway: Gateway, app: str, key: str = "") -> None:
        self.gateway = gateway
        self.hostname = f"{app}.{BASE_DOMAIN}"
        self.headers = [f"Authorization: Bearer {key}"] if key else []

    def send(self, path: str, method: str = "GET", body: object = None) -> RawResponse:
        data = b"" if body is None else json.dumps(body).encode()
        return self.gateway.request(
            self.hostname, RESPONSES + path, method, *self.headers, body=data
        )

    def post(self, text: object, previous: str | None = None, **fields: object) -> RawResponse:
        body = {"model": "m", "input": text, "previous_response_id": previous, **fields}
        return self.send("", "POST", body)

    def create(self, text: str, previous: str | None = None) -> str:
        return str(parsed(self.post(text, previous))["id"])


def parsed(answer: RawResponse) -> dict[str, Any]:
    assert answer.status == 200, answer.body
    body: dict[str, Any] = json.loads(answer.body)
    return body


def error_of(answer: RawResponse) -> tuple[int, str]:
    return answer.status, json.loads(answer.body)["error"]["code"]


def streamed(answer: RawResponse) -> list[dict[str, Any]]:
    assert answer.status == 200, answer.body
    return [json.loads(event[5:])["response"] for event in answer.body.split(b"\n\n") if event]


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    """Two clusters with different keys. `gpu` and `spare` have hosts only in c2."""
    folder = tmp_path_factory.mktemp("stored")
    with Federation(folder, ("c1", "c2")) as clusters:
        for app in ("gpu", "gpu", "spare"):
            clusters.host("c2", app, model_server())
        for app in ("gpu", "spare"):
            put(clusters, app, exposure="internal")
        yield clusters


def put(clusters: Federation, path: str, **record: object) -> None:
    """Write an app's record or rules, and wait until all gateways have applied the change."""
    status, body = clusters.gateways["c1"].internal(f"/api/v3/apps/{path}?wait=30", "PUT", record)
    assert status in (200, 201), body


def put_catalog(clusters: Federation, app: str, *apps: str, **record: object) -> None:
    deployments = [{"id": name, "app": name} for name in apps]
    put(clusters, app, catalog={"models": {"m": deployments}}, **{"callers": ["anyone"], **record})


def clients(clusters: Federation, app: str, key: str = "") -> list[Client]:
    return [Client(gateway, app, key) for gateway in clusters.gateways.values()]


def key_for(clusters: Federation, app: str) -> str:
    key = make_key(clusters.gateways["c1"], app, tenant=app)[1]
    for client in clients(clusters, app, key):
        wait_until(lambda client=client: client.send("/none").status == 404)  # type: ignore[misc]
    return key


def check_conversations(first: Client, second: Client) -> None:
    """Repeat each operation often enough that choosing hosts at random would fail."""
    for _ in range(8):
        first_id = first.create("a")
        second_response = parsed(second.post("b", first_id))
        assert (second_response["text"], second_response["previous_response_id"]) == (
            "ab",
            first_id,
        )
        created, completed = streamed(first.post("c", second_response["id"], stream=True))
        third_id = created["id"]
        assert (completed["id"], completed["text"]) == (third_id, "abc")
        for client in (first, second):
            fetched = parsed(client.send(f"/{third_id}"))
            assert (fetched["id"], fetched["previous_response_id"]) == (
                third_id,
                second_response["id"],
            )
            events = streamed(client.send(f"/{third_id}?stream=true"))
            assert [event["id"] for event in events] == [third_id, third_id]
            assert parsed(client.send(f"/{third_id}/input_items"))["action"] == "input_items"
            assert parsed(client.send(f"/{third_id}/cancel", "POST"))["action"] == "cancel"
        assert parsed(first.send(f"/{third_id}", "DELETE"))["id"] == third_id
        assert error_of(second.send(f"/{third_id}")) == (404, "unknown_at_host")
        first, second = second, first


def test_calls_of_a_catalog_reach_the_host_that_has_the_response(clusters: Federation) -> None:
    put_catalog(clusters, "chat", "gpu", "spare")
    check_conversations(*clients(clusters, "chat"))


def test_a_local_host_does_not_get_calls_for_a_response_in_a_peer(clusters: Federation) -> None:
    for cluster in clusters.clusters:
        clusters.host(cluster, "both", model_server())
    put(clusters, "both", exposure="internal")
    put_catalog(clusters, "everywhere", "both")
    check_conversations(*clients(clusters, "everywhere"))


def test_calls_of_a_plain_app_reach_the_host_despite_a_traffic_split(clusters: Federation) -> None:
    app = clusters.app("c2")
    other = clusters.app("c1")
    for cluster, name in (("c2", app), ("c2", app), ("c1", other)):
        clusters.host(cluster, name, model_server())
    put(clusters, other, exposure="internal")
    put(clusters, app, protocol="llm")
    check_conversations(*clients(clusters, app))
    before = clients(clusters, app)[0].create("a")
    route = {"name": "all", "to": {"hosts": 1, "other": 1_000}}
    put(clusters, f"{app}/rules", routes=[route], upstreams={"other": {"app": other}})
    check_conversations(*clients(clusters, app))
    assert parsed(clients(clusters, app)[0].post("b", before))["text"] == "ab"


@pytest.mark.parametrize("to", ["c1", None], ids=["pinned", "unpinned"])
def test_a_stored_response_does_not_let_a_write_reach_the_previous_owner(
    clusters: Federation, to: str | None
) -> None:
    """The gateway rejects the write itself, because this host has no write guard."""
    app = clusters.app("c1", protocol="llm", owner="c2")
    for cluster in clusters.clusters:
        clusters.host(cluster, app, model_server())
    callers = clients(clusters, app)
    response_id = callers[0].create("a")
    assert [caller.post("b", response_id).status for caller in callers] == [200, 200]
    move = f"/api/v3/apps/{app}/move"
    wait_until(lambda: b'"moved"' in clusters.gateways["c1"].internal(move, "POST", {"to": to})[1])
    for caller in callers:
        assert error_of(caller.post("c", response_id)) == (503, "response_unavailable")
        assert parsed(caller.send(f"/{response_id}"))["text"] == "a"


def test_calls_reach_the_url_upstream_that_has_the_response(clusters: Federation) -> None:
    servers = [Upstream(model_server()) for _ in range(2)]
    try:
        upstream = {"urls": [f"http://127.0.0.1:{server.port}/base" for server in servers]}
        put(clusters, "outside", protocol="llm")
        routes = [{"name": "all", "to": "far"}]
        put(clusters, "outside/rules", routes=routes, upstreams={"far": upstream})
        client = clients(clusters, "outside")[0]
        check_conversations(client, client)
    finally:
        for server in servers:
            server.close()


def test_only_the_owner_reaches_a_response(clusters: Federation) -> None:
    llm = {"paths": {"POST /v1/responses/compact": 5}}
    for app in ("mine", "theirs"):
        put_catalog(clusters, app, "spare", callers=["keys"], llm=llm, tenant=app)
    key = key_for(clusters, "mine")
    owner = clients(clusters, "mine", key)[0]
    signed = owner.create("secret")
    raw = upstream_id_of(signed)
    others = [
        *clients(clusters, "mine", key_for(clusters, "mine")),
        *clients(clusters, "theirs", key_for(clusters, "theirs")),
    ]
    attempts = [(client, signed) for client in others] + [
        (caller, raw) for caller in (owner, *others)
    ]
    for client, name in attempts:
        compact = {"model": "m", "input": "!", "previous_response_id": name}
        for answer in (
            client.post("!", name),
            client.send("/compact", "POST", compact),
            client.send(f"/{name}"),
            client.send(f"/{name}", "DELETE"),
            client.send(f"/{name}/cancel", "POST"),
            client.send(f"/{name}/input_items"),
        ):
            assert error_of(answer) == (404, "response_not_found")
    for fields in (
        {"conversation": "conv_1"},
        {"conversation": {"id": "conv_1"}},
        {"request_id": raw},
        {"previousResponseId": raw},
        {"previous_response_id": [raw]},
        {"input": [{"type": "item_reference", "id": "msg_1"}]},
    ):
        answer = others[0].send("", "POST", {"model": "m", "input": "!", **fields})
        assert error_of(answer) == (400, "invalid_request_body"), fields
    compact = {"model": "m", "input": "!", "previous_response_id": signed}
    assert parsed(owner.send("/compact", "POST", compact))["text"] == "secret!"


def upstream_id_of(signed: str) -> str:
    fetched = parse_id(signed)
    assert fetched is not None
    return fetched.upstream_id


def test_call_is_not_rerouted_when_its_home_host_is_gone(clusters: Federation) -> None:
    home = clusters.host("c2", "fragile", model_server())
    put(clusters, "fragile", exposure="internal")
    put_catalog(clusters, "brittle", "fragile")
    local, remote = clients(clusters, "brittle")
    signed = local.create("a")
    for cluster in clusters.clusters:
        clusters.host(cluster, "fragile", model_server())
    clusters.remove_host(home)
    for client in (local, remote):
        for answer in (client.post("b", signed), client.send(f"/{signed}")):
            assert error_of(answer) == (503, "response_unavailable")
    signed = remote.create("a")
    put_catalog(clusters, "brittle", "spare")
    for client in (local, remote):
        assert error_of(client.post("b", signed)) == (503, "response_unavailable")


def test_call_waits_for_its_home_host_instead_of_falling_back(clusters: Federation) -> None:
    """A call waits for its home host to cool down or restart, even if other hosts are idle."""
    server = model_server()
    home = clusters.host("c2", "patient", server)
    put(clusters, "patient", exposure="internal")
    put_catalog(clusters, "waiting", "patient")
    local, remote = clients(clusters, "waiting")
    signed = local.create("a")
    clusters.host("c2", "patient", model_server())
    put_catalog(clusters, "waiting", "patient", "spare")
    for client in (local, remote) * 4:
        assert error_of(client.post("busy", signed, store=False)) == (429, "busy")
        assert parsed(client.post("b", signed))["text"] == "ab"
    clusters.remove_host(home)
    clusters.host("c2", "patient", server, host_id=home.host_id)
    for client in (local, remote) * 4:
        assert parsed(client.post("b", signed))["text"] == "ab"


def test_missing_home_host_does_not_cool_down_its_cluster(clusters: Federation) -> None:
    home = clusters.host("c2", "missing", model_server())
    put(clusters, "missing", exposure="internal")
    put_catalog(clusters, "warm", "missing")
    local = clients(clusters, "warm")[0]
    signed = local.create("a")
    clusters.host("c2", "missing", model_server())
    clusters.host("c1", "reserve", model_server())
    put(clusters, "reserve", exposure="internal")
    deployments = [
        {"id": "missing", "app": "missing"},
        {"id": "r", "app": "reserve", "priority": 5},
    ]
    put(clusters, "warm", catalog={"models": {"m": deployments}}, callers=["anyone"])
    clusters.remove_host(home)
    assert error_of(local.post("b", signed)) == (503, "response_unavailable")
    created = parse_id(local.create("a"))
    assert created is not None
    assert created.home.app == tag_of("missing")


def session_server() -> Script:
    """Return a server that issues session ids and recognizes only its own."""
    sessions: set[str] = set()

    def answer(connection: Connection, request: Request) -> None:
        session = b"".join(request.header_values(SESSION.lower())).decode()
        if not session:
            session = secrets.token_hex(8)
            sessions.add(session)
        status = "200 OK" if session in sessions else "404 Not Found"
        connection.reply(b"", status, f"{SESSION}: {session}")

    return per_request(answer)


def test_a_session_stays_at_the_host_that_created_its_id(clusters: Federation) -> None:
    """Every gateway keeps a session on its original host, even after another joins."""
    app = clusters.app("c2")
    hosts = [clusters.host("c2", app, session_server()) for _ in range(2)]
    put(clusters, app, sticky={"header": SESSION})
    hostname = hosts[0].hostname
    local = clusters.gateways["c1"]
    sessions = [local.request(hostname, "/mcp").header(SESSION.lower()) for _ in range(20)]
    clusters.host("c2", app, session_server())
    for gateway in clusters.gateways.values():
        for session in sessions:
            answer = gateway.request(hostname, "/mcp", "GET", f"{SESSION}: {session}")
            assert (answer.status, answer.header(SESSION.lower())) == (200, session)
    assert (
        local.request(hostname, "/mcp", "GET", f"{SESSION}: mine").header(SESSION.lower()) == "mine"
    )
    for host in hosts:
        clusters.remove_host(host)
    # The 404 of the remaining host tells an MCP client to start a new session.
    assert local.request(hostname, "/mcp", "GET", f"{SESSION}: {sessions[0]}").status == 404


def test_workers_share_a_key_and_ids_survive_a_new_cluster_key(tmp_path: Path) -> None:
    old = tmp_path / "old.seed"
    new = tmp_path / "new.seed"
    seed_file(old, "old")
    seed_file(new, "new")
    with BudgetGateway(tmp_path, {"processes": {"workers": 2}}) as metered:
        host = metered.cluster.host(model_server())
        path = f"/api/v3/apps/{host.app}?wait=30"
        assert metered.gateway.internal(path, "PUT", {"protocol": "llm"})[0] == 200
        first = Client(metered.gateway, host.app)
        check_conversations(first, first)

        def start(**settings: Any) -> Client:
            gateway = metered.cluster.gateway(settings)
            metered.cluster.wait_healthy(host)
            return Client(gateway, host.app)

        before = start(encryption={"key_file": str(old)})
        signed = before.create("a")
        assert b"encryption.key_file" in first.post("b", signed).body
        after = start(identity={"seed_file": str(new)}, encryption={"key_file": str(old)})
        assert parsed(after.post("b", signed))["text"] == "ab"
