"""Plugins cannot grow a head beyond the limits, nor expand secrets without limit."""

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from smartgw.base.secrets import MAX_REVEALED_BYTES
from smartgw.proxy import app_rules
from smartgw.routing.app_config import DEFAULT_CONFIG
from smartgw.routing.table import AppUpdate
from tests.support.in_process.local_plane import (
    LocalPlane,
    app_with_rules,
    local_plane,
    static_response_rules,
)

RESPOND = static_response_rules("ok")["plugins"][0]


@pytest.fixture
async def gateway(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalPlane]:
    async with local_plane(monkeypatch, limits={"header_line_bytes": 4_096}) as plane:
        yield plane


def add_headers_plugin(message: str, count: int, value: str) -> dict[str, Any]:
    return {"headers": {message: {"add": {f"x-{n}": value for n in range(count)}}}}


@pytest.mark.parametrize("message", ["request", "response"])
@pytest.mark.parametrize(
    ("entries", "count", "size", "limit"),
    [
        (3, 40, 1, "limits.headers"),
        (3, 4, 4_000, "limits.header_bytes"),
        (1, 1, 5_000, "limits.header_line_bytes"),
    ],
)
async def test_a_head_that_plugins_grow_too_large_is_refused(
    gateway: LocalPlane, message: str, entries: int, count: int, size: int, limit: str
) -> None:
    plugins = [*[add_headers_plugin(message, count, "v" * size)] * entries, RESPOND]
    await gateway.apply(
        app_with_rules("over", "acme", {"plugins": plugins}),
        app_with_rules("under", "acme", {"plugins": plugins[1:]}),
    )
    answer = await gateway.get("over")
    error = json.loads(answer.body)["error"]
    assert (answer.status, error["reason"]) == (503, "plugin_headers_too_large")
    assert f"plugin headers grew the {message} head" in answer.body
    assert limit in answer.body
    assert await gateway.get("under") == (200, "ok")


def test_secrets_expand_only_up_to_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app_rules, "reveal", lambda encryptor, secrets, name: "x" * 8_192)
    uses = MAX_REVEALED_BYTES // 8_192
    for count, readable in ((uses, True), (uses + 2, False)):
        document = json.dumps(
            {"plugins": [add_headers_plugin("request", count // 2, "secret:s")] * 2}
        ).encode()
        update = AppUpdate("app", None, (), DEFAULT_CONFIG, rules=document)
        table = app_rules.with_compiled_rules(update).config.rules
        assert table is not None
        assert table.readable is readable
