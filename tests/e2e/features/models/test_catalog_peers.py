"""Calls to models whose hosts are in another cluster."""

import gzip
import json
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from tests.support.api.api_keys import register
from tests.support.apps.upstreams import Connection
from tests.support.clusters.federation import Federation
from tests.support.gateways.budget_gateway import CHAT, remaining_budget
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until

REMOTE_DEPLOYMENT = {"id": "far", "app": "llama"}
USED_TOKENS = 50
MAX_OUTPUT_TOKENS = 5_000


def serve(connection: Connection) -> None:
    """Echo the deployment, the salt and the request body."""
    while True:
        request = connection.request()
        if json.loads(request.body).get("max_tokens", 0) > MAX_OUTPUT_TOKENS:
            connection.reply(
                b"This model supports at most %d tokens" % MAX_OUTPUT_TOKENS, "400 Bad"
            )
            continue
        payload = {
            "deployment": request.header("x-smartgw-deployment"),
            "salt": request.header("x-smartgw-cache-salt"),
            "project": request.header_values("openai-project"),
            "call": json.loads(request.body),
            "usage": {"prompt_tokens": USED_TOKENS, "completion_tokens": 0},
        }
        lines = "Content-Type: application/json", "Set-Cookie: a=b", "OpenAI-Organization: ours"
        connection.reply(json.dumps(payload).encode(), "200 OK", *lines)


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    with Federation(tmp_path_factory.mktemp("two"), ("c1", "c2")) as clusters:
        clusters.clusters["c2"].host(serve, "llama")
        register(clusters.gateways["c1"], "llama", exposure="internal")
        register(clusters.gateways["c1"], "nobody")
        yield clusters


def catalog(clusters: Federation, app: str, *deployments: object, **app_fields: Any) -> str:
    """Create a catalog with the default model `m` and return its hostname."""
    models = {"models": {"m": deployments}, "default": "m"}
    register(clusters.gateways["c1"], app, catalog=models, **app_fields)
    hostname = f"{app}.{BASE_DOMAIN}"

    def lists_catalog(gateway: Gateway) -> bool:
        return gateway.request(hostname, "/v1/models").status == 200

    for gateway in clusters.gateways.values():
        wait_until(partial(lists_catalog, gateway))
    return hostname


def test_peer_serves_call_when_no_local_host_is_available(clusters: Federation) -> None:
    """Even a POST is forwarded, with the deployment and salts, regardless of the app's
    owner.
    """
    hostname = catalog(clusters, "acme", REMOTE_DEPLOYMENT, budget={"app": 1_000_000})
    call = {"max_tokens": 5, "prompt": "x" * 300_000, "model": "m"}
    body = json.dumps({"Cache_Salt": "mine", **call}).encode()
    for gateway in clusters.gateways.values():
        answer = gateway.request(hostname, CHAT, "POST", "OpenAI-Project: other", body=body)
        assert not answer.header_values("openai-organization") + answer.header_values("set-cookie")
        assert answer.header("x-ratelimit-limit-tokens") == "1000000"
        payload = json.loads(answer.body)
        assert payload["project"] == []
        assert payload["call"].pop("cache_salt") == payload["salt"]
        assert (payload["deployment"], payload["call"], len(payload["salt"])) == ("far", call, 43)


def test_peer_serves_compressed_call(clusters: Federation) -> None:
    """The forwarded head describes the decompressed body."""
    hostname = catalog(clusters, "zipped", REMOTE_DEPLOYMENT)
    prompt = " ".join(map(str, range(20_000)))
    body = gzip.compress(json.dumps({"prompt": prompt, "max_tokens": -1}).encode())
    answer = clusters.gateways["c1"].request(
        hostname, CHAT, "POST", "Content-Encoding: gzip", body=body
    )
    call = json.loads(answer.body)["call"]
    assert (call["prompt"], call["max_tokens"]) == (prompt, -1)


def test_peer_charges_catalog_budgets(clusters: Federation) -> None:
    """A call is charged once and gets its cap and model, whichever cluster receives
    it.
    """
    hostname = catalog(
        clusters, "poor", REMOTE_DEPLOYMENT, budget={"day": 300}, llm={"output": 100}
    )
    local, remote = clusters.gateways.values()
    for number, gateway in enumerate((local, remote, local)):
        answer = gateway.request(hostname, CHAT, "POST", body=b"{}")
        payload = json.loads(answer.body)
        assert payload["call"] == {"cache_salt": payload["salt"], "model": "m", "max_tokens": 100}
        assert remaining_budget(answer, "caller-day") == 300 - number * USED_TOKENS - 164
    for cap in (86, 36):
        answer = local.request(hostname, CHAT, "POST", body=b"{}")
        assert json.loads(answer.body)["call"]["max_tokens"] == cap
    refused = local.request(hostname, CHAT, "POST", body=b"{}")
    assert (refused.status, json.loads(refused.body)["error"]["code"]) == (429, "rate_limited")


def test_the_peer_corrects_a_cap_that_its_host_refuses(clusters: Federation) -> None:
    """The gateway that added the cap also corrects it."""
    hostname = catalog(
        clusters, "verbose", REMOTE_DEPLOYMENT, llm={"output": 2 * MAX_OUTPUT_TOKENS}
    )
    answer = clusters.gateways["c1"].request(hostname, CHAT, "POST", body=b"{}")
    assert json.loads(answer.body)["call"]["max_tokens"] == MAX_OUTPUT_TOKENS


def test_deployment_without_hosts_in_any_cluster_is_skipped(clusters: Federation) -> None:
    """A deployment without hosts is skipped, and the others get its share.

    A model has no capacity only if no deployment is left.
    """
    unserved, local = {"id": "gone", "app": "nobody", "weight": 1_000}, clusters.gateways["c1"]
    hostname = catalog(clusters, "halved", unserved, REMOTE_DEPLOYMENT)
    for _ in range(30):
        assert (
            json.loads(local.request(hostname, CHAT, "POST", body=b"{}").body)["deployment"]
            == "far"
        )
    refused = local.request(catalog(clusters, "empty", unserved), CHAT, "POST", body=b"{}")
    assert (refused.status, json.loads(refused.body)["error"]["code"]) == (503, "no_capacity")
