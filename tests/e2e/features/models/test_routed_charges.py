"""The app that a client calls is charged once, wherever the call enters and is served."""

import json
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from tests.support.api.api_keys import register
from tests.support.apps.upstreams import Connection
from tests.support.clusters.federation import Federation
from tests.support.gateways.budget_gateway import CHAT, remaining_budget, stream
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until

pytestmark = pytest.mark.smoke

USED_TOKENS = 50
STREAMED_TOKENS = 3_000
METERED = {"budget": {"day": 1}}
EVENT = b'data: {"choices": [{"delta": {"content": " a"}}]}\n\n'


def serve(connection: Connection) -> None:
    """Echo a call. A stream ignores its cap and reports no usage."""
    while True:
        request = connection.request()
        call = json.loads(request.body or b"{}")
        if call.get("stream"):
            stream(connection, [EVENT * 100] * (STREAMED_TOKENS // 100))
            continue
        usage = {"prompt_tokens": USED_TOKENS, "completion_tokens": 0}
        body = {"path": request.raw_target.decode(), "call": call, "usage": usage}
        connection.reply(json.dumps(body).encode(), "200 OK", "Content-Type: application/json")


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    """Three clusters. The first has no hosts, so it forwards everything."""
    with Federation(tmp_path_factory.mktemp("three")) as clusters:
        yield clusters


def create_routing_app(
    clusters: Federation, app: str, upstream: dict[str, Any], route: dict[str, Any], **record: Any
) -> str:
    """Return the hostname of a new app that routes everything to an app in the second cluster."""
    gateway = clusters.gateways["c1"]
    other = clusters.app("c2")
    register(gateway, other, **upstream)
    clusters.host("c2", other, serve)
    register(gateway, app, **record)
    ready = {"respond": {"status": 200, "body": "ready"}}
    rules = {
        "routes": [
            {"name": "ready", "match": [{"path": "/ready"}], "plugins": [ready]},
            {"name": "all", "to": "other", **route},
        ],
        "upstreams": {"other": {"app": other}},
    }
    status, body = gateway.internal(f"/api/v3/apps/{app}/rules", "PUT", rules)
    assert status < 300, body
    hostname = f"{app}.{BASE_DOMAIN}"

    def applied(gateway: Gateway) -> bool:
        return gateway.request(hostname, "/ready").body == b"ready"

    for gateway in clusters.gateways.values():
        wait_until(partial(applied, gateway))
    return hostname


@pytest.mark.parametrize(("app", "upstream"), [("to-plain", {}), ("to-metered", METERED)])
def test_a_route_to_another_cluster_is_charged_once(
    clusters: Federation, app: str, upstream: dict[str, Any]
) -> None:
    hostname = create_routing_app(clusters, app, upstream, {}, budget={"day": 3})
    local, remote, _ = clusters.gateways.values()
    statuses = [
        gateway.request(hostname, "/").status for gateway in (local, remote, local, local, remote)
    ]
    assert statuses == [200, 200, 200, 429, 429]


def test_the_upstream_apps_budget_applies_in_neither_cluster(clusters: Federation) -> None:
    hostname = create_routing_app(clusters, "free", METERED, {})
    for gateway in clusters.gateways.values():
        assert gateway.request(hostname, "/").status == 200


@pytest.mark.parametrize(
    ("app", "path", "rewritten"),
    [("cheap-path", "/v1/tokenize", CHAT), ("unknown-path", CHAT, "/engine/generate")],
)
def test_a_rewritten_call_is_charged_by_its_tokens(
    clusters: Federation, app: str, path: str, rewritten: str
) -> None:
    route = {"plugins": [{"rewrite": {"to": rewritten}}]}
    record: dict[str, Any] = {"protocol": "llm", "llm": {"output": 100}, "budget": {"day": 1_000}}
    hostname = create_routing_app(clusters, app, {}, route, **record)
    forged = "x-smartgw-charge: plain 1"
    for number, gateway in enumerate(clusters.gateways.values()):
        answer = gateway.request(hostname, path, "POST", forged, body=b"{}")
        served = json.loads(answer.body)
        assert (served["path"], served["call"]) == (rewritten, {"max_tokens": 100})
        assert remaining_budget(answer, "caller-day") == 1_000 - number * USED_TOKENS - 164


def test_output_beyond_the_cap_is_charged_without_usage(clusters: Federation) -> None:
    hostname = create_routing_app(
        clusters, "uncapped", {}, {}, protocol="llm", budget={"day": 5_000}
    )
    local = clusters.gateways["c1"]
    call = b'{"stream": true, "max_completion_tokens": 1}'
    assert local.request(hostname, CHAT, "POST", body=call).body.count(EVENT) == STREAMED_TOKENS
    remaining = remaining_budget(local.request(hostname, "/v1/models"), "caller-day")
    assert 5_000 - STREAMED_TOKENS - 100 < remaining < 5_000 - STREAMED_TOKENS


def fail(connection: Connection) -> None:
    connection.request()
    connection.reset()


def test_a_read_that_fails_over_is_charged_once(clusters: Federation) -> None:
    """The owner charges the read, so the cluster that serves the retry does not."""
    app = clusters.app("c2")
    register(clusters.gateways["c1"], app, budget={"day": 10})
    failing = clusters.clusters["c2"].host(fail, app)
    clusters.clusters["c3"].host(serve, app)
    hostname = f"{app}.{BASE_DOMAIN}"

    def cost(cluster: str) -> Any:
        query = f"host={hostname}&client=127.0.0.1"
        explained = clusters.gateways[cluster].internal(f"/api/v3/explain?{query}")[1]
        return json.loads(explained).get("cost")

    for cluster in clusters.gateways:
        wait_until(partial(cost, cluster))
    for entry in ("c1", "c3"):
        assert clusters.gateways[entry].request(hostname, "/").header("x-failover-cluster") == "c3"
    assert cost("c2")["budgets"][0]["remaining"] == 8
    clusters.remove_host(failing)
    # This request reaches none of the owner's hosts, so it is the first that the third cluster
    # charges.
    assert remaining_budget(clusters.gateways["c1"].request(hostname, "/"), "caller-day") == 9
