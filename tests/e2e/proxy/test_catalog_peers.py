"""Calls to models whose hosts are in another cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from tests.support.api_keys import register
from tests.support.budget_gateway import CHAT, remaining_budget
from tests.support.federation import Federation
from tests.support.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.upstreams import Connection

FAR = {"id": "far", "app": "llama"}
USED = 50
MAX_OUTPUT = 5_000


def serve(connection: Connection) -> None:
    """Echo the deployment, the salt and the request body."""
    while True:
        request = connection.request()
        if json.loads(request.body).get("max_tokens", 0) > MAX_OUTPUT:
            connection.reply(b"This model supports at most %d tokens" % MAX_OUTPUT, "400 Bad")
            continue
        told = {
            "deployment": request.one("x-smartgw-deployment"),
            "salt": request.one("x-smartgw-cache-salt"),
            "project": request.all("openai-project"),
            "call": json.loads(request.body),
            "usage": {"prompt_tokens": USED, "completion_tokens": 0},
        }
        lines = "Content-Type: application/json", "Set-Cookie: a=b", "OpenAI-Organization: ours"
        connection.reply(json.dumps(told).encode(), "200 OK", *lines)


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    with Federation(tmp_path_factory.mktemp("two"), ("c1", "c2"), jetstream=True) as clusters:
        clusters.clusters["c2"].host(serve, "llama")
        register(clusters.gateways["c1"], "llama", exposure="internal")
        register(clusters.gateways["c1"], "nobody")
        yield clusters


def catalog(clusters: Federation, app: str, *deployments: object, **members: Any) -> str:
    """Create a catalog with the default model `m` and return its hostname."""
    models = {"models": {"m": deployments}, "default": "m"}
    register(clusters.gateways["c1"], app, catalog=models, **members)
    hostname = f"{app}.{BASE_DOMAIN}"

    def lists(gateway: Gateway) -> bool:
        return gateway.request(hostname, "/v1/models").status == 200

    for gateway in clusters.gateways.values():
        wait_until(partial(lists, gateway))
    return hostname


def test_a_peer_serves_a_call_that_no_host_here_takes(clusters: Federation) -> None:
    """13.17: even a POST is forwarded, with the deployment and salts, regardless of the app's
    owner.
    """
    hostname = catalog(clusters, "acme", FAR)
    call = {"max_tokens": 5, "prompt": "x" * 300_000, "model": "m"}
    body = json.dumps({"Cache_Salt": "mine", **call}).encode()
    for gateway in clusters.gateways.values():
        answer = gateway.request(hostname, CHAT, "POST", "OpenAI-Project: other", body=body)
        assert not answer.header_values("openai-organization") + answer.header_values("set-cookie")
        assert answer.header("x-ratelimit-limit-tokens") == "250000"
        told = json.loads(answer.body)
        assert told["project"] == []
        assert told["call"].pop("cache_salt") == told["salt"]
        assert (told["deployment"], told["call"], len(told["salt"])) == ("far", call, 43)


def test_the_peer_charges_the_budgets_of_the_catalog(clusters: Federation) -> None:
    """14.2, 14.14: a call is charged once and gets its cap and model, whichever cluster receives
    it.
    """
    hostname = catalog(clusters, "poor", FAR, budget={"day": 300}, llm={"output": 100})
    near, far = clusters.gateways.values()
    for number, gateway in enumerate((near, far, near)):
        answer = gateway.request(hostname, CHAT, "POST", body=b"{}")
        told = json.loads(answer.body)
        assert told["call"] == {"cache_salt": told["salt"], "model": "m", "max_tokens": 100}
        assert remaining_budget(answer, "caller-day") == 300 - number * USED - 164
    for cap in (86, 36):
        answer = near.request(hostname, CHAT, "POST", body=b"{}")
        assert json.loads(answer.body)["call"]["max_tokens"] == cap
    refused = near.request(hostname, CHAT, "POST", body=b"{}")
    assert (refused.status, json.loads(refused.body)["error"]["code"]) == (429, "rate_limited")


def test_the_peer_corrects_a_cap_that_its_host_refuses(clusters: Federation) -> None:
    """14.14: the gateway that added the cap also corrects it."""
    hostname = catalog(clusters, "verbose", FAR, llm={"output": 2 * MAX_OUTPUT})
    answer = clusters.gateways["c1"].request(hostname, CHAT, "POST", body=b"{}")
    assert json.loads(answer.body)["call"]["max_tokens"] == MAX_OUTPUT


def test_a_deployment_drops_out_that_no_cluster_serves(clusters: Federation) -> None:
    """13.17: the other deployments get its share. A model has no capacity only if none is left."""
    gone, near = {"id": "gone", "app": "nobody", "weight": 1_000}, clusters.gateways["c1"]
    hostname = catalog(clusters, "halved", gone, FAR)
    for _ in range(30):
        assert (
            json.loads(near.request(hostname, CHAT, "POST", body=b"{}").body)["deployment"] == "far"
        )
    refused = near.request(catalog(clusters, "empty", gone), CHAT, "POST", body=b"{}")
    assert (refused.status, json.loads(refused.body)["error"]["code"]) == (503, "no_capacity")
