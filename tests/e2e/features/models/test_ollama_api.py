"""Ollama's native API is routed and metered, and cannot manage the server."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.api.api_keys import make_key
from tests.support.apps.upstreams import Connection
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.budget_gateway import BudgetGateway
from tests.support.gateways.gateway import BASE_DOMAIN, Host, wait_until

TEXT = {"response": "Hi", "done": False}
DONE = {"done": True, "prompt_eval_count": 7, "eval_count": 3}
TAGS = {"models": [{"name": "small:latest"}, {"name": "small:70b"}]}


def serve(connection: Connection) -> None:
    """Stream the `lines` of the request."""
    while True:
        request = connection.request()
        if request.raw_target == b"/api/tags":
            connection.reply(json.dumps(TAGS).encode())
        elif request.raw_target == b"/api/show":
            connection.reply(b'{"system": "secret", "capabilities": []}')
        else:
            lines = json.loads(request.body).get("lines", [DONE])
            body = "".join(json.dumps(line) + "\n" for line in lines)
            connection.reply(body.encode(), "200 OK", "Content-Type: application/x-ndjson")


@pytest.fixture(scope="module")
def metered(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BudgetGateway]:
    with BudgetGateway(tmp_path_factory.mktemp("ollama")) as metered:
        yield metered


@pytest.fixture(scope="module", autouse=True)
def host(metered: BudgetGateway) -> Host:
    host = metered.app(serve, callers=["anyone", "keys"], exposure="public", llm={"output": 4096})
    models = {name: [{"id": "gpu", "app": host.app}] for name in ("small:latest", "small:70b")}
    metered.put("team", catalog={"models": models}, callers=["anyone", "keys"])
    return host


def call(metered: BudgetGateway, path: str = "/api/generate", **fields: Any) -> RawResponse:
    body = json.dumps({"model": "small", **fields}).encode()
    return metered.gateway.request(f"team.{BASE_DOMAIN}", path, "POST", body=body)


def test_server_settings_are_cleared(metered: BudgetGateway, host: Host) -> None:
    options = {"num_ctx": 10**6, "num_gpu": 0, "seed": 1, "num_predict": -1}
    assert call(metered, keep_alive=0, runner="mlx", options=options).status == 200
    assert json.loads(host.upstream.requests[-1].body) == {
        "model": "small:latest",
        "keep_alive": None,
        "runner": None,
        "options": {"seed": 1, "num_predict": 4096},
    }


def test_unlimited_output_gets_the_default_cap(metered: BudgetGateway, host: Host) -> None:
    body = {"max_tokens": -1, "n_predict": -1, "extra_body": {"max_tokens": -1}}
    assert metered.call(host, body).status == 200
    assert json.loads(host.upstream.requests[-1].body) == {"max_tokens": 4096, "extra_body": {}}
    assert metered.call(host, {"max_tokens": -1}, "/v1/completions").status == 200
    assert json.loads(host.upstream.requests[-1].body) == {"max_tokens": 4096}


def test_chat_is_capped_on_servers_that_ignore_options(metered: BudgetGateway, host: Host) -> None:
    assert call(metered, "/api/chat", options={"num_predict": 1}, max_tokens=-1).status == 200
    assert json.loads(host.upstream.requests[-1].body)["max_tokens"] == 1


@pytest.mark.parametrize(
    "fields",
    [
        {"\u212aeep_alive": 0},
        {"Options": {"num_predict": -1}},
        {"MODEL": "other"},
        {"options": {"num_predict": 0}},
        {"options": []},
        {"template": "{{range 1000000000}}x{{end}}"},
    ],
)
def test_evasions_get_an_ollama_error(metered: BudgetGateway, fields: dict[str, Any]) -> None:
    response = call(metered, **fields)
    assert response.status == 400
    assert json.loads(response.body)["error"].startswith("Invalid request: ")


def test_show_omits_the_system_prompt(metered: BudgetGateway, host: Host) -> None:
    response = call(metered, "/api/show", model="", name="small", Model="other", verbose=True)
    assert json.loads(response.body) == {"capabilities": []}
    assert json.loads(host.upstream.requests[-1].body) == {"model": "small:latest"}


@pytest.mark.parametrize("is_catalog", [True, False])
def test_a_key_sees_only_its_models(metered: BudgetGateway, host: Host, is_catalog: bool) -> None:
    app, allowed = ("team", "small:latest") if is_catalog else (host.app, "small")
    _, key = make_key(metered.gateway, app, models=[allowed])

    def send(method: str, path: str, body: bytes = b"") -> RawResponse:
        header = f"Authorization: Bearer {key}"
        return metered.gateway.request(f"{app}.{BASE_DOMAIN}", path, method, header, body=body)

    wait_until(lambda: send("GET", "/api/tags").status == 200, description="the key")
    listed = json.loads(send("GET", "/api/tags").body)["models"]
    assert [model["name"] for model in listed] == ["small:latest"]
    assert send("POST", "/api/chat", b'{"model": "small:latest"}').status == 200
    assert send("POST", "/api/chat", b'{"model": "small:70b"}').status == 403
    assert send("POST", "/api/show", b'{"name": "small:70b"}').status == 403


def test_streams_are_charged_like_event_streams(metered: BudgetGateway) -> None:
    served, loaded, truncated, failed, failed_later = metered.log_entries_for(
        call(metered, lines=[TEXT, DONE], images=["A" * 100_000]),
        call(metered, lines=[{"done": True, "done_reason": "load"}]),
        call(metered, lines=[TEXT]),
        call(metered, lines=[{"error": "out of memory"}]),
        call(metered, lines=[TEXT, {"error": "out of memory"}]),
    )
    assert served["units"] == 10
    assert 4_096 + 1_600 < served["reserved_units"] < 6_000
    assert loaded["units"] == failed["units"] == 1
    assert truncated["units"] == truncated["reserved_units"]
    assert failed_later["units"] == failed_later["reserved_units"]
    assert failed["outcome"] == failed_later["outcome"] != served["outcome"]


def test_failed_streams_can_be_estimated(metered: BudgetGateway) -> None:
    host = metered.app(serve, llm={"interrupted": "estimate"})
    tool = {"message": {"tool_calls": [{"function": {"name": "f", "arguments": {"a": "b"}}}]}}
    responses = [
        metered.call(host, {"lines": [line, {"error": "out of memory"}]}, "/api/chat")
        for line in (TEXT, tool)
    ]
    text, tool_call = metered.log_entries_for(*responses)
    assert 1 < text["units"] < 200
    assert tool_call["units"] == tool_call["reserved_units"]
