"""A caller's limits cover the models, tools and stored state anywhere in a call to a catalog."""

import json
from collections.abc import Iterator
from contextlib import closing
from operator import itemgetter
from typing import Any

import pytest

from tests.support.api.api_keys import make_key
from tests.support.apps.model_provider import (
    CACHE_WRITE_TOKENS,
    INPUT_TOKENS,
    OUTPUT_TOKENS,
    ModelProvider,
)
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.budget_gateway import BudgetGateway
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until

HELLO = [{"role": "user", "content": "hello"}]
MESSAGE = {"max_tokens": 9, "messages": HELLO}


class Caller:
    """A new key for a catalog."""

    def __init__(self, metered: BudgetGateway, app: str = "models", **fields: Any) -> None:
        self._gateway = metered.gateway
        self._hostname = f"{app}.{BASE_DOMAIN}"
        self._key = f"X-Api-Key: {make_key(metered.gateway, app, **fields)[1]}"
        wait_until(lambda: self.get("models").status == 200)

    def get(self, operation: str) -> RawResponse:
        return self._gateway.request(self._hostname, f"/v1/{operation}", "GET", self._key)

    def post(self, operation: str, **fields: object) -> RawResponse:
        body = json.dumps({"model": "small", **fields}).encode()
        path = f"/v1/{operation}"
        return self._gateway.request(self._hostname, path, "POST", self._key, body=body)


@pytest.fixture(scope="module")
def provider() -> Iterator[ModelProvider]:
    with closing(ModelProvider()) as running:
        yield running


@pytest.fixture(scope="module")
def metered(
    tmp_path_factory: pytest.TempPathFactory, provider: ModelProvider
) -> Iterator[BudgetGateway]:
    models: dict[str, Any] = {
        name: [{"id": "hosted", "url": provider.url, "llm": {"model": f"{name}-2027"}}]
        for name in ("small", "large")
    }
    models["elsewhere"] = [{"id": "gpu", "app": "gpu"}]
    prices = {"*": {"input": 3, "cache_write": 3.75, "output": 15}}
    with BudgetGateway(tmp_path_factory.mktemp("gateway")) as running:
        settings = {"models": {}, "priced": {"prices": prices}, "advised": {"tools": ["advisor"]}}
        for app, llm in settings.items():
            running.put(app, catalog={"models": models}, callers=["keys"], llm=llm)
        yield running


def advice_of(model: str) -> dict[str, Any]:
    return {**MESSAGE, "tools": [{"type": "advisor_20260301", "name": "advisor", "model": model}]}


@pytest.mark.parametrize("limit", [{"models": ["small"]}, {"budget": {"day": 10_000}}])
def test_a_limit_covers_the_providers_tools(metered: BudgetGateway, limit: dict[str, Any]) -> None:
    refused = Caller(metered, **limit).post("messages", **advice_of("small"))
    assert refused.status == 400
    assert b"`advisor`" in refused.body
    assert Caller(metered, "advised", **limit).post("messages", **advice_of("small")).status == 200


def test_an_allowed_tool_reaches_only_the_callers_models(
    metered: BudgetGateway, provider: ModelProvider
) -> None:
    limited, unlimited = Caller(metered, "advised", models=["small"]), Caller(metered)
    assert limited.post("messages", **advice_of("large")).status == 400
    for name in ("large-2027", "elsewhere"):
        assert unlimited.post("messages", **advice_of(name)).status == 400
    assert unlimited.post("messages", **advice_of("large")).status == 200
    assert provider.calls[-1]["tools"][0]["model"] == "large-2027"


def test_only_its_owner_refers_to_an_item(metered: BudgetGateway, provider: ModelProvider) -> None:
    owner, other = Caller(metered), Caller(metered)
    first = json.loads(owner.post("responses", input="hello").body)
    assert json.loads(owner.get(f"responses/{first['id']}").body) == first
    reasoning, message = first["output"]
    reference = {"type": "item_reference", "id": message["id"]}
    assert owner.post("responses", input=[reference, *HELLO]).status == 200
    hosts_own = provider.calls[-1]["input"][0]
    others_own = json.loads(other.post("responses", input="hello").body)["output"][0]
    for items in ([reference], [reasoning], [hosts_own], [reference, others_own]):
        for operation in ("responses", "responses/input_tokens"):
            refused = other.post(operation, input=items)
            assert refused.status == 400
            assert '"store": false' in json.loads(refused.body)["error"]["message"]
    assert other.post("responses", input=[message]).status == 200
    assert provider.calls[-1]["input"][0]["id"] == hosts_own["id"]


def test_only_its_owner_continues_a_thread(metered: BudgetGateway, provider: ModelProvider) -> None:
    def thread(message_id: str) -> dict[str, Any]:
        return {**MESSAGE, "thread": {"type": "continue", "previous_message_id": message_id}}

    owner, other = Caller(metered), Caller(metered)
    events = owner.post("messages", **MESSAGE, thread={"type": "create"}, stream=True).body
    signed = json.loads(events.splitlines()[1].removeprefix(b"data:"))["message"]["id"]
    second = json.loads(owner.post("messages", **thread(signed)).body)
    hosts_own = provider.calls[-1]["thread"]["previous_message_id"]
    assert owner.post("messages", **thread(second["id"])).status == 200
    for message_id in (signed, hosts_own):
        assert other.post("messages", **thread(message_id)).status == 404
    for caller, sent in ((owner, hosts_own), (other, None)):
        diagnostics = {"previous_message_id": signed}
        assert caller.post("messages", **MESSAGE, diagnostics=diagnostics).status == 200
        assert provider.calls[-1]["diagnostics"] == {"previous_message_id": sent}


def test_cache_writes_and_background_work_have_a_price(metered: BudgetGateway) -> None:
    assert Caller(metered, "priced").post("messages", **MESSAGE).status == 200
    job = {"input": "hello", "background": True, "max_output_tokens": 10_000}
    assert Caller(metered, "priced").post("responses", **job).status == 200
    rows: list[dict[str, Any]] = []

    def is_reported() -> bool:
        report = json.loads(metered.gateway.internal("/api/v3/usage?app=priced&group_by=caller")[1])
        rows[:] = [row for row in report["usage"] if float(row["cost"])]
        return len(rows) == 2

    wait_until(is_reported)
    written, queued = sorted(rows, key=itemgetter("estimated"))
    uncached = INPUT_TOKENS - CACHE_WRITE_TOKENS
    cost = (uncached * 3 + CACHE_WRITE_TOKENS * 3.75 + OUTPUT_TOKENS * 15) / 1e6
    assert (written["cache_write"], written["estimated"]) == (CACHE_WRITE_TOKENS, 0)
    assert float(written["cost"]) == pytest.approx(cost)
    assert queued["estimated"] == 1
    assert float(queued["cost"]) > 10_000 * 15 / 1e6
