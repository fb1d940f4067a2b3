"""Compares the tables of providers' fields with the types in the official SDKs.

After an update of an SDK, a failure lists what is new. Add each name to `provider_fields.py`.
"""

import json
import subprocess
import sys
from dataclasses import fields
from typing import Any

import pytest

from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.layouts import names_model
from smartgw.features.models.data.operations import FORMATS
from smartgw.features.models.data.provider_fields import (
    ANTHROPIC,
    KNOWN_USAGE,
    OPENAI,
    Provider,
    tool_name,
)
from tests.support.paths import DATA_DIR
from tests.support.processes import third_party

pytestmark = pytest.mark.external

TOOL_LISTS = ("client_tools", "token_tools", "fee_tools", "unmetered_tools")
FIELD_LISTS = [
    field.name for field in fields(Provider) if not field.name.endswith(("_tools", "usage"))
]
SENT_AS_HEADERS = {"betas", "user_profile_id", "workspace_id"}


@pytest.fixture(scope="module")
def types(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("packages")
    environment = third_party.install(folder, third_party.OPENAI, third_party.ANTHROPIC)
    command = [sys.executable, str(DATA_DIR / "models/sdk_types.py")]
    found: dict[str, Any] = json.loads(subprocess.check_output(command, env=environment))
    return found


def listed(operation: str, *lists: str) -> set[str]:
    provider = ANTHROPIC if operation == "messages" else OPENAI
    return {name for attribute in lists for name in getattr(provider, attribute).split()}


def parse(operation: str, path: list[str | int], value: object) -> HeldBody:
    for step in reversed(path):
        value = [value] if isinstance(step, int) else {step: value}
    body = HeldBody(layout=FORMATS[f"/v1/{operation}".encode()].layout)
    body.feed(json.dumps(value).encode())
    body.finish()
    return body


def test_every_request_field_is_listed(types: dict[str, Any]) -> None:
    found = {(operation, path[0]) for operation, path, _ in types["fields"]}
    assert ("messages", "thread") in found
    assert not {
        (operation, name)
        for operation, name in found
        if name not in listed(operation, *FIELD_LISTS) | SENT_AS_HEADERS
    }


def test_every_tool_is_listed_and_is_found_wherever_it_may_appear(types: dict[str, Any]) -> None:
    tools = [
        (operation, path, tool_name(value))
        for operation, path, values in types["fields"]
        if path[-1] == "type"
        for value in values or ()
    ]
    declared = {
        (operation, name) for operation, path, name in tools if path == ["tools", 0, "type"]
    }
    assert ("messages", "advisor") in declared
    assert not {tool for tool in declared if tool[1] not in listed(tool[0], *TOOL_LISTS)}
    assert not [
        (operation, path)
        for operation, path, name in tools
        if name in ("advisor", "code_interpreter") and not {"tool_choice", "remove"} & set(path)
        if name not in parse(operation, path, name).provider_tools()
    ]
    # Nothing else, such as a reference to a tool, is taken for an unknown tool.
    assert not {
        (operation, name)
        for operation, path, name in tools
        if path[0] != "fallbacks" and name not in listed(operation, *TOOL_LISTS)
        if name in parse(operation, path, name).provider_tools()
    }


def test_every_further_model_and_earlier_response_is_found(types: dict[str, Any]) -> None:
    strings = [(operation, path) for operation, path, values in types["fields"] if values == []]
    unchecked = {
        str(path[-2])
        for operation, path in strings
        if names_model(str(path[-1])) or str(path[-1]).endswith(("response_id", "message_id"))
        if path != ["model"] and path[0] != "fallbacks"
        if not parse(operation, path, "a").mentions
    }
    # These only record which models have served an earlier turn.
    assert unchecked == {"from", "to", "svg_usage"}


def test_every_amount_is_listed(types: dict[str, Any]) -> None:
    unknown = {
        path for path in types["usage"] if KNOWN_USAGE.isdisjoint((path, path.split(".")[0]))
    }
    assert unknown == {"server_tool_use.web_search_requests"}  # its fee is not a token price
