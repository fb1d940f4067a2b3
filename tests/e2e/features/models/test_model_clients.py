"""Behavior visible to model clients: cache salts, error messages, token headers, model lists and
removal of account headers.
"""

import gzip
import json
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from smartgw.features.models.data.model_list import MAX_BYTES
from tests.support.api.api_keys import make_key
from tests.support.apps.upstreams import Connection
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.budget_gateway import CHAT, BudgetGateway, stream
from tests.support.gateways.gateway import BASE_DOMAIN, Host, wait_until

ACCOUNT_HEADERS = (
    *("Set-Cookie", "openai-organization", "OpenAI_Project", "anthropic-organization-id"),
    *("anthropic-ratelimit-tokens-remaining", "x-ratelimit-remaining-requests", "Alt-Svc"),
    *("x-litellm-key-spend", "x-ms-region", "X-Acme-Account-Id"),
)
OTHER_HEADERS = ("Retry-After", "request-id", "openai-processing-ms", "Mcp-Session-Id")
MODEL_LIST = {"data": [{"id": "small"}, {"id": "large"}], "models": [{"name": "large"}]}


def serve(connection: Connection) -> None:
    """Respond like a model provider. The query string of `/v1/models` selects the kind
    of response.
    """
    while True:
        request = connection.request()
        listed = json.dumps(MODEL_LIST).encode()
        if request.raw_target.endswith(b"?chunked"):
            stream(connection, [listed[:20], listed[20:]])
        elif request.raw_target.endswith(b"?long"):
            connection.reply(listed + b" " * (MAX_BYTES // 2))
        elif request.raw_target.endswith(b"?huge"):
            connection.reply(listed + b" " * MAX_BYTES)
        elif request.method == "GET":
            connection.reply(listed)
        else:
            lines = [f"{name}: a=1" for name in (*ACCOUNT_HEADERS, *OTHER_HEADERS)]
            lines += ["Set-Cookie: server=1", "Vary: Accept"]
            usage = b'{"usage": {"prompt_tokens": 900, "completion_tokens": 0}}'
            connection.reply(usage, "200 OK", "Content-Type: application/json", *lines)


@pytest.fixture(scope="module")
def metered(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BudgetGateway]:
    with BudgetGateway(tmp_path_factory.mktemp("clients")) as metered:
        yield metered


@pytest.fixture(scope="module")
def host(metered: BudgetGateway) -> Host:
    return metered.app(serve, callers=["anyone", "keys"], exposure="public")


def catalog(metered: BudgetGateway, host: Host, **record: Any) -> str:
    """Return the app id of a new catalog with the models `small` and `large`."""
    app = metered.cluster.new_app()
    models = {name: [{"id": "gpu", "app": host.app}] for name in ("small", "large")}
    metered.put(app, catalog={"models": models, "default": "small"}, **record)
    return app


def post(
    metered: BudgetGateway, app: str, body: object, *lines: str, path: str = CHAT
) -> RawResponse:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return metered.gateway.request(f"{app}.{BASE_DOMAIN}", path, "POST", *lines, body=data)


def get(metered: BudgetGateway, app: str, path: str, *lines: str) -> RawResponse:
    return metered.gateway.request(f"{app}.{BASE_DOMAIN}", path, "GET", *lines)


def key_for(metered: BudgetGateway, app: str, model: str) -> str:
    """Return an Authorization header with a new key that is restricted to one model."""
    _, key = make_key(metered.gateway, app, models=[model])
    line = f"Authorization: Bearer {key}"
    wait_until(lambda: get(metered, app, "/v1/models", line).status == 200, description="the key")
    return line


def message(answer: RawResponse) -> str:
    return str(json.loads(answer.body)["error"]["message"])


def test_each_catalog_has_its_own_salt_in_the_body(metered: BudgetGateway, host: Host) -> None:
    """The salt is added for every operation that an engine may cache."""
    salts = []
    for app in (catalog(metered, host), catalog(metered, host)):
        for operation in ("chat/completions", "completions", "responses", "messages", "embeddings"):
            assert post(metered, app, {}, path=f"/v1/{operation}").status == 200
            request = host.upstream.requests[-1]
            salts.append(json.loads(request.body)["cache_salt"])
            assert salts[-1] == request.header("x-smartgw-cache-salt")
    assert len(set(salts)) == 2


@pytest.mark.parametrize("kind", ["cache", "media"])
def test_a_salt_header_can_be_renamed(metered: BudgetGateway, host: Host, kind: str) -> None:
    app = catalog(metered, host)
    default_name = f"x-smartgw-{kind}-salt"
    assert post(metered, app, {}).status == 200
    (salt,) = host.upstream.requests[-1].header_values(default_name)
    with metered.gateway.changed_settings({"proxy": {f"{kind}_salt_header": "X-Salt"}}):
        assert post(metered, app, {}, "x-salt: forged").status == 200
    request = host.upstream.requests[-1]
    assert request.header_values("x-salt") == [salt]
    assert request.header_values(default_name) == []


def test_a_client_cannot_choose_its_salt(metered: BudgetGateway, host: Host) -> None:
    """A client's salt is ignored regardless of its spelling, position or type."""
    app = catalog(metered, host)
    for body in (
        b'{"cache_salt": "mine"}',
        b' \n{ "cache_salt" : "mine" , "user": "a,b" } ',
        b'{"user": "a,b", "cache\\u005fsalt": {"mine": [1, 2]}}',
        b'{"Cache_Salt": "mine", "cacheSalt": null, "user": "a,b", "CACHE-SALT": "mine", "n": 1}',
        '{"user": "a,b", "cache_\u017falt": "mine", "cache_salt\\u0000x": "mine"}'.encode(),
        b'{"cache_salt": "%b", "user": "a,b"}' % (b"mine" * 40_000),
    ):
        assert post(metered, app, body, "X-Smartgw-Salt-Length: 1").status == 200
        request = host.upstream.requests[-1]
        sent = json.loads(request.body)
        assert sent.pop("cache_salt") == request.header("x-smartgw-cache-salt")
        assert sent.keys() <= {"user", "n", "model", "max_tokens"}
        assert sent.get("user") == json.loads(body).get("user")
        assert b"mine" not in request.body
        assert request.header("x-smartgw-salt-length") != "1"
    nested = post(metered, app, {"extra_body": {"cacheSalt": "mine"}})
    assert "`extra_body` must not contain `cache_salt`" in message(nested)


def with_media_ids(*media_ids: object) -> dict[str, Any]:
    parts = [{"type": "image_url", "image_url": None, "uuid": item} for item in media_ids]
    return {"messages": [{"role": "user", "content": parts}]}


def received_media_ids(host: Host) -> list[object]:
    parts = json.loads(host.upstream.requests[-1].body)["messages"][0]["content"]
    return [part["uuid"] for part in parts]


def test_each_catalog_has_its_own_media_ids(metered: BudgetGateway, host: Host) -> None:
    """An ID is the same in all of a catalog's calls, so that the client's caching still works."""
    call = with_media_ids("scan-1", "scan-2")
    compressed = gzip.compress(json.dumps(call).encode())
    seen: set[object] = {"scan-1", "scan-2"}
    for app in (catalog(metered, host), catalog(metered, host)):
        assert post(metered, app, compressed, "Content-Encoding: gzip").status == 200
        media_ids = received_media_ids(host)
        assert len(set(media_ids) - seen) == 2
        seen.update(media_ids)
        for path in (CHAT, "/v1/embeddings", "/v1/moderations", "/v1/tokenize"):
            assert post(metered, app, call, path=path).status == 200
            assert received_media_ids(host) == media_ids


def test_each_caller_has_its_own_media_ids(metered: BudgetGateway, host: Host) -> None:
    app = catalog(metered, host, callers=["keys"])
    received = []
    for _, key in (make_key(metered.gateway, app), make_key(metered.gateway, app)):
        for _ in range(2):
            response = post(metered, app, with_media_ids("scan-1"), f"Authorization: Bearer {key}")
            assert response.status == 200
            received += received_media_ids(host)
    assert received[0] == received[1] != received[2] == received[3]


def test_a_catalog_leaves_its_media_behind_when_it_changes_tenant(
    metered: BudgetGateway, host: Host
) -> None:
    app = catalog(metered, host)
    assert post(metered, app, with_media_ids("scan-1")).status == 200
    before = received_media_ids(host)
    models = {"small": [{"id": "gpu", "app": host.app}]}
    metered.put(app, "?force=true", catalog={"models": models, "default": "small"}, tenant="acme")
    assert post(metered, app, with_media_ids("scan-1")).status == 200
    assert received_media_ids(host) != before


def test_only_catalogs_replace_or_reject_media_ids(metered: BudgetGateway, host: Host) -> None:
    call = with_media_ids("scan-1", 2)
    rejected = post(metered, catalog(metered, host), call)
    assert rejected.status == 400
    assert "the `uuid` of a content part must be a string" in message(rejected)
    assert post(metered, host.app, call).status == 200
    assert received_media_ids(host) == ["scan-1", 2]


def test_error_messages_give_the_reason_with_actual_values(
    metered: BudgetGateway, host: Host
) -> None:
    """The details must be in `message`, because the SDKs show nothing else."""
    app = catalog(metered, host, callers=["keys"], budget={"caller": 5_000})
    key = key_for(metered, app, "small")
    for body, parts in (
        ({"n": 500}, ("`n` must be an integer between 1 and 128, but is 500.",)),
        ({"stream": "secret"}, ("`stream` must be true or false, but is a string.",)),
        ({"model": "large"}, ("may use 'small', but not 'large'",)),
        ({"max_tokens": 9_000}, ("the limit is 5,000", "9,000 tokens")),
    ):
        text = message(post(metered, app, body, key))
        assert all(part in text for part in parts), text
    unknown = post(metered, catalog(metered, host), {"model": "smal"})
    assert "choose one of 'large', 'small'" in message(unknown)


def test_token_headers_describe_the_tightest_budget(metered: BudgetGateway, host: Host) -> None:
    """The headers use OpenAI's format and are also set on a 429."""
    answer = post(metered, catalog(metered, host, budget={"app": 6_000}), {"max_tokens": 2_900})
    assert answer.header("x-ratelimit-limit-tokens") == "6000"
    assert 3_000 < int(answer.header("x-ratelimit-remaining-tokens")) < 3_100
    assert answer.header("x-ratelimit-reset-tokens") == "30s"

    daily = catalog(metered, host, budget={"day": 1_000})

    def rejected() -> RawResponse | None:
        answer = post(metered, daily, {"max_tokens": 500})
        return answer if answer.status == 429 else None

    answer = next(filter(None, (rejected() for _ in range(4))))  # a day may end in between
    assert answer.header("x-ratelimit-limit-tokens") == "1000"
    assert answer.header("x-ratelimit-remaining-tokens") == "100"
    assert re.fullmatch(r"(\d+h)?(\d+m)?\d+s", answer.header("x-ratelimit-reset-tokens"))
    assert "the caller's daily budget has 100 of 1,000 left" in message(answer)
    if int(answer.header("retry-after")) > 60:
        assert answer.header("x-should-retry") == "false"
        uncapped = post(metered, daily, {"messages": [{"role": "user", "content": "x" * 100}]})
        assert re.search(r"needs 1\d\d tokens", message(uncapped))


def test_a_call_that_only_reservations_block_is_retried_soon(metered: BudgetGateway) -> None:
    """The client must not give up until the end of the month."""
    received = threading.Event()
    released = threading.Event()

    def serve_slowly(connection: Connection) -> None:
        connection.request()
        received.set()
        released.wait(60)
        connection.reply(b"{}")

    app = catalog(metered, metered.app(serve_slowly), callers=["keys"], budget={"month": 1_000})
    key = key_for(metered, app, "small")
    with ThreadPoolExecutor() as pool:
        pool.submit(post, metered, app, {"max_tokens": 600}, key)
        assert received.wait(60)
        answer = post(metered, app, {"max_tokens": 600}, key)
        released.set()
    assert answer.status == 429
    assert int(answer.header("retry-after")) <= 10
    assert not answer.header_values("x-should-retry")


@pytest.mark.parametrize("is_catalog", [True, False])
def test_a_key_sees_only_its_models(metered: BudgetGateway, host: Host, is_catalog: bool) -> None:
    """Models that a key may not use appear not to exist."""
    app = catalog(metered, host, callers=["anyone", "keys"]) if is_catalog else host.app
    key = key_for(metered, app, "sm*")
    for query in ("", "?chunked", "?long"):
        answer = get(metered, app, f"/v1/models{query}", key, "Accept-Encoding: gzip")
        assert [model["id"] for model in json.loads(answer.body)["data"]] == ["small"]
        assert b"large" not in answer.body
    if not is_catalog:
        assert host.upstream.requests[-1].header("accept-encoding") == "identity"
    assert b"large" not in get(metered, app, "/v1/models?huge", key).body
    assert b"large" in get(metered, app, "/v1/models").body
    assert get(metered, app, "/v1/models/small", key).status == 200
    hidden, missing = (get(metered, app, f"/v1/models/{name}", key) for name in ("large", "no"))
    assert hidden.status == missing.status == 404
    assert message(hidden) == message(missing)
    assert "large" not in message(hidden)


@pytest.mark.parametrize("is_catalog", [True, False])
def test_account_headers_are_removed(metered: BudgetGateway, host: Host, is_catalog: bool) -> None:
    """Account headers are removed from both requests and responses."""
    app = catalog(metered, host) if is_catalog else host.app
    sent = "OpenAI-Organization: other", "openai_project: other", "anthropic-beta: tools"
    answer = post(metered, app, {}, *sent)
    assert [name for name in ACCOUNT_HEADERS if answer.header_values(name.lower())] == []
    assert [name for name in OTHER_HEADERS if not answer.header_values(name.lower())] == []
    assert b"other" not in host.upstream.requests[-1].head
    assert host.upstream.requests[-1].header("anthropic-beta") == "tools"


def test_the_sticky_cookie_passes_and_other_apps_are_unaffected(metered: BudgetGateway) -> None:
    """The sticky cookie is allowed because the operator configured it."""
    host = metered.app(serve, sticky={"cookie": "server"})
    cookies = post(metered, host.app, {}).header_values("set-cookie")
    assert b"server=1" in cookies
    assert b"a=1" not in cookies
    host = metered.app(serve, protocol="http", budget={"caller": 100})
    answer = post(metered, host.app, {}, "OpenAI-Project: own")
    assert answer.header("openai-organization") == "a=1"
    assert not answer.header_values("x-ratelimit-limit-tokens")
    assert host.upstream.requests[-1].header("openai-project") == "own"
