"""Routing by model name, through a real gateway to real hosts."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.api.services import reason
from tests.support.apps.upstreams import Connection
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    Host,
    seed_file,
    wait_until,
)
from tests.support.processes.servers import Nats, free_port

pytestmark = pytest.mark.smoke

PORT = free_port()
ACME = f"acme.{BASE_DOMAIN}"
GLOBEX = f"globex.{BASE_DOMAIN}"
CHAT = "/v1/chat/completions"
VARYING_HEADERS = (b"Date", b"X-Request-Id", b"Content-Length")


def serve(connection: Connection) -> None:
    """Respond like a model server."""
    while True:
        request = connection.request()
        usage = {"prompt_tokens": 3, "completion_tokens": 2}
        body = {"deployment": request.header("x-smartgw-deployment"), "usage": usage}
        connection.reply(json.dumps(body).encode(), "200 OK", "Content-Type: application/json")


@pytest.fixture(scope="module")
def hosts() -> dict[str, Host]:
    """The hosts, keyed by app."""
    return {}


@pytest.fixture(scope="module")
def gateway(hosts: dict[str, Host], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        seed = seed_file(tmp_path_factory.mktemp("keys") / "cluster.seed", "cluster c1")
        listen = {"private": [f"127.0.0.1:{PORT}"]}
        gateway = cluster.gateway({"listen": listen, "identity": {"seed_file": str(seed)}})
        for app in ("llama", "next"):
            hosts[app] = cluster.host(serve, app)
        llama = {"id": "stable", "app": "llama", "weight": 1}
        acme = {
            "llama-3": [llama, {"id": "canary", "app": "next", "weight": 0}],
            "acme/own": [{"id": "own", "app": "next", "weight": 1}],
            "gone": [{"id": "gone", "app": "nobody", "weight": 1}],
        }
        budget = dict.fromkeys(("app", "caller"), 1_000_000_000)
        register(gateway, "acme", {"models": acme, "default": "acme/own"}, budget=budget)
        register(gateway, "globex", {"models": {"secret": [llama]}}, callers=["keys"])
        yield gateway
        cluster.stop()


def register(gateway: Gateway, app: str, catalog: dict[str, Any], **app_fields: Any) -> None:
    """Register a catalog."""
    body = {"callers": ["anyone"], "catalog": catalog, **app_fields}
    status, answer = gateway.internal(f"/api/v3/apps/{app}", "PUT", body)
    assert status in (200, 201), answer


def call(gateway: Gateway, body: object, *fields: str, path: str = CHAT) -> RawResponse:
    """Send a call to the first catalog."""
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return gateway.request(ACME, path, "POST", "Content-Type: application/json", *fields, body=data)


def test_models_are_listed_regardless_of_host_health(gateway: Gateway) -> None:
    """The list uses the OpenAI format, and each model is also available at its own path."""
    result = json.loads(gateway.request(ACME, "/v1/models").body)
    assert [model["id"] for model in result["data"]] == ["acme/own", "gone", "llama-3"]
    for path in ("/v1/models/acme/own", "/v1/models/acme%2Fown"):
        assert json.loads(gateway.request(ACME, path).body) == result["data"][0]
    assert reason(gateway.request(ACME, "/v1/models/secret")) == "model_not_found"


def test_a_call_reaches_a_host_of_its_model(gateway: Gateway, hosts: dict[str, Host]) -> None:
    """The host gets the gateway's deployment and salts, never the client's."""
    sent = ("X-Smartgw-Deployment: canary", "x_smartgw_cache_salt: mine")
    answer = call(gateway, {"messages": [], "model": "llama-3"}, *sent)
    assert json.loads(answer.body)["deployment"] == "stable"
    request = hosts["llama"].upstream.requests[-1]
    assert request.header("x-smartgw-app") == "llama"
    salts = [request.header(f"x-smartgw-{kind}-salt") for kind in ("cache", "media")]
    assert all(re.fullmatch(r"[A-Za-z0-9_-]{43}", salt) for salt in salts)
    assert len({*salts}) == 2
    assert json.loads(call(gateway, {"messages": []}).body)["deployment"] == "own"


@pytest.mark.parametrize(
    ("body", "status", "code", "param"),
    [
        ({"model": "secret"}, 404, "model_not_found", None),
        ({"model": "gone"}, 503, "no_capacity", None),
        ({"model": 3}, 400, "invalid_request_body", "model"),
        (b'{"model":"llama-3","mod\\u0065l":"secret"}', 400, "invalid_request_body", "model"),
    ],
)
def test_errors_use_openai_format(
    gateway: Gateway, hosts: dict[str, Host], body: object, status: int, code: str, param: str
) -> None:
    """Calls to an unknown model or a model without hosts never reach a host."""
    before = sum(len(host.upstream.requests) for host in hosts.values())
    answer = call(gateway, body)
    error = json.loads(answer.body)["error"]
    assert (answer.status, error["code"], error["param"]) == (status, code, param)
    assert error["message"]
    assert error.get("detail", "") in error["message"]
    assert error["type"]
    assert sum(len(host.upstream.requests) for host in hosts.values()) == before


def test_other_tenants_model_appears_not_to_exist(gateway: Gateway) -> None:
    """Another tenant's model gets the same response as a model that does not exist."""
    responses = []
    for name in ("secret", "nobody-has-this"):
        answer = call(gateway, {"model": name})
        body = json.loads(answer.body)
        request_id = body["error"].pop("request_id")
        assert answer.header("x-request-id") == request_id
        # The remaining rate limit is always lower for the second request, so ignore those headers.
        fields = [(name, value) for name, value in answer.headers if b"imit" not in name]
        responses.append(
            (answer.status, body, [header for header in fields if header[0] not in VARYING_HEADERS])
        )
    assert responses[0] == responses[1]


def test_a_large_prompt_passes_byte_for_byte(gateway: Gateway, hosts: dict[str, Host]) -> None:
    """The position of the model field in the body does not matter."""
    body = b'{"max_tokens": 5,"prompt":"%b" , "model":"llama-3"}' % (b"no words " * 2_300_000)
    assert call(gateway, body, path="/v1/completions").status == 200
    request = hosts["llama"].upstream.requests[-1]
    salt = request.header("x-smartgw-cache-salt").encode()
    assert request.body == b'{"cache_salt": "%b", %b' % (salt, body[1:])


def test_private_listener_requires_no_key(gateway: Gateway) -> None:
    """On `listen.private`, the hostname still determines the tenant."""
    body = b'{"model":"secret"}'
    head = f"POST {CHAT} HTTP/1.1\r\nHost: {GLOBEX}\r\nContent-Length: {len(body)}\r\n\r\n"
    assert gateway.request(GLOBEX, CHAT, "POST", body=body).status == 401
    with Downstream(("127.0.0.1", PORT)) as client:
        client.send(head.encode(), body)
        assert json.loads(client.read_response("POST").body)["deployment"] == "stable"


def test_explain_shows_deployment(gateway: Gateway) -> None:
    """Explain shows where a call to the default model goes, or why it cannot be served."""
    query = f"?host={ACME}&method=POST&path=/v1/completions"
    result = json.loads(gateway.internal(f"/api/v3/explain{query}")[1])
    assert result["outcome"] == "depends"
    (model,) = [step["result"] for step in result["steps"] if step["step"] == "model"]
    assert model == "acme/own, for example: own"


@pytest.mark.extended
def test_calls_are_split_by_weight_and_counted_per_deployment(gateway: Gateway) -> None:
    deployments = [{"id": "stable", "app": "llama", "weight": 9}, {"id": "canary", "app": "next"}]
    register(gateway, "split", {"models": {"m": deployments}})

    def metrics() -> dict[str, int]:
        line = r'smartgw_upstream_requests_total\{app="split",route="m",upstream="(\w+)"\} (\S+)'
        text = gateway.internal("/metrics/apps")[1].decode()
        return {name: int(float(count)) for name, count in re.findall(line, text)}

    metrics()  # counting starts at the first scrape
    served: Counter[str] = Counter()
    for _ in range(2_000):
        response = gateway.request(f"split.{BASE_DOMAIN}", CHAT, "POST", body=b'{"model": "m"}')
        served[json.loads(response.body)["deployment"]] += 1
    assert served["canary"] == pytest.approx(200, abs=70)  # five standard deviations
    wait_until(lambda: metrics() == served, description=metrics)
