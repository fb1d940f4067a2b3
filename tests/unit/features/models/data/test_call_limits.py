"""A caller's limits cover the tools and the models anywhere in a call."""

import json
from typing import Any

import pytest

from smartgw.features.models.data.body_reader import MAX_MENTIONS, BadCall
from smartgw.features.models.data.call_limits import check_models, check_tools
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.layouts import CHAT, FIXED_COST, MESSAGES, RESPONSES, BodyLayout
from smartgw.routing.access_config import LlmConfig

SERVER_NAMES = {"small": "small-2027"}
CAR = {"model": "large", "tools": [{"type": "wrench"}], "previous_response_id": 1}
SCHEMA = {"type": "object", "properties": {"model": {"enum": ["large"]}}, "default": CAR}
ADVISOR = {"type": "advisor_20260301", "name": "advisor", "model": "large"}
INTERPRETER = {"type": "code_interpreter"}


def parse(layout: BodyLayout, fields: dict[str, Any]) -> HeldBody:
    body = HeldBody(layout=layout)
    body.feed(json.dumps({"model": "any", **fields}).encode())
    body.finish()
    return body


def block(**fields: object) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": [fields]}]}


ADDITION = {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": ADVISOR}}
NAMING_A_MODEL = [
    (MESSAGES, {"tools": [ADVISOR]}),
    (MESSAGES, block(**ADDITION)),
    (MESSAGES, block(type="compaction", tool_changes=[ADDITION])),
    (RESPONSES, {"tools": [{"type": "image_generation", "svg": {"model": "large"}}]}),
    (RESPONSES, {"input": [{"type": "configuration_update", "model": "large"}]}),
    (RESPONSES, {"moderation": {"model": "large"}}),
    (CHAT, {"lora_path": "large"}),
    (CHAT, {"LoraPath": [None, "large"]}),
    (CHAT, {"extra_body": {"lora_path": "large"}}),
    (CHAT, {"parameters": {"adapter_id": "large"}}),
    (CHAT, {"invented": {"steps": [[{"draft_model": {"name": "large"}}]]}}),
    (FIXED_COST, {"lora_path": "large"}),
]


@pytest.mark.parametrize(("layout", "fields"), NAMING_A_MODEL)
def test_a_model_is_checked_at_any_depth(layout: BodyLayout, fields: dict[str, Any]) -> None:
    with pytest.raises(BadCall, match="the model or adapter 'large'") as raised:
        check_models(parse(layout, fields), SERVER_NAMES.get)
    assert raised.value.pointer == f"/{next(iter(fields))}"

    body = parse(layout, json.loads(json.dumps(fields).replace("large", "small")))
    check_models(body, SERVER_NAMES.get)
    assert b"".join(body.with_fields({})) == b"".join(body.parts).replace(b"small", b"small-2027")


@pytest.mark.parametrize(
    "fields", [{"lora": [{"id": 0, "scale": 1}]}, {"lora": [0, None]}, {"adapter_id": 0}]
)
def test_a_number_does_not_select_an_adapter(fields: dict[str, Any]) -> None:
    with pytest.raises(BadCall, match="the model or adapter '0'"):
        check_models(parse(CHAT, fields), SERVER_NAMES.get)


@pytest.mark.parametrize(
    ("layout", "fields"),
    [
        (CHAT, {"invented": {"level": [1, "high"], "use_lora": True, "max_models": 3}}),
        (CHAT, {"lora_path": None, "lora": [], "adapter_id": "", "plugins": []}),
        (CHAT, {"metadata": CAR, "litellm_metadata": CAR, "invented": {"json_schema": SCHEMA}}),
        (CHAT, {"tools": [{"type": "function", "function": {"parameters": SCHEMA}}]}),
        (CHAT, {"messages": [{"role": "assistant", "model": "large", "content": "a"}]}),
        (CHAT, {"moderation": {"model": "omni-moderation-latest"}, "web_search_options": {}}),
        (MESSAGES, {"tools": [{"name": "a", "input_schema": SCHEMA, "input_examples": [CAR]}]}),
        (MESSAGES, {"tools": [{"type": "bash_20990101"}, {"type": "web_search_20250305"}]}),
        (MESSAGES, block(type="tool_use", input=CAR)),
        (RESPONSES, {"tools": [{"type": "namespace", "tools": [{"type": "custom"}]}]}),
        (RESPONSES, {"tools": [{"type": "shell", "environment": {"type": "local"}}]}),
        (RESPONSES, {"tools": [{"type": "web_search"}], "text": {"format": {"schema": SCHEMA}}}),
        (RESPONSES, {"multi_agent": {"enabled": False}, "client_metadata": CAR}),
    ],
)
def test_what_costs_nothing_passes_unchanged(layout: BodyLayout, fields: dict[str, Any]) -> None:
    body = parse(layout, fields)
    check_models(body, SERVER_NAMES.get)
    check_tools(body, LlmConfig(), "chat")
    assert body.with_fields({}) == body.parts


@pytest.mark.parametrize(
    ("layout", "fields", "tool"),
    [
        (MESSAGES, {"tools": [ADVISOR]}, "advisor"),
        (MESSAGES, {"tools": [{"type": "invented_20990101", "name": "a"}]}, "invented"),
        (MESSAGES, block(**ADDITION), "advisor"),
        (CHAT, {"tools": [{"google_search": {}}]}, "google_search"),
        (CHAT, {"tools": [{"function_declarations": [], "url_context": {}}]}, "url_context"),
        (CHAT, {"extra_body": {"tools": [INTERPRETER]}}, "code_interpreter"),
        (CHAT, {"plugins": [{"id": "web"}]}, "plugins"),
        (RESPONSES, {"input": [{"tools": [INTERPRETER]}]}, "code_interpreter"),
        (
            RESPONSES,
            {"input": [{"tools": {"add": [{"definition": INTERPRETER}]}}]},
            "code_interpreter",
        ),
        (RESPONSES, {"tools": [{"type": "namespace", "tools": [INTERPRETER]}]}, "code_interpreter"),
        (
            RESPONSES,
            {"tools": [{"type": "shell", "environment": {"type": "container_auto"}}]},
            "container_auto",
        ),
        (RESPONSES, {"multi_agent": {"enabled": True}}, "multi_agent"),
        (RESPONSES, {"prompt": {"id": "pmpt_1"}}, "prompt"),
    ],
)
def test_a_tool_with_an_unknown_cost_needs_permission(
    layout: BodyLayout, fields: dict[str, Any], tool: str
) -> None:
    body = parse(layout, fields)
    with pytest.raises(BadCall, match=f"tool `{tool}`.*--llm-tools"):
        check_tools(body, LlmConfig(tools=("other",)), "chat")
    check_tools(body, LlmConfig(tools=(tool,)), "chat")


def test_a_tool_cannot_hide_its_type() -> None:
    with pytest.raises(BadCall, match="spelled exactly"):
        parse(RESPONSES, {"tools": [{"name": "a", "Type": "code_interpreter"}]})


@pytest.mark.parametrize("name", ["aws_invented", "invented_fallbacks", "AzureToken", "api_key"])
def test_a_family_of_routing_fields_is_refused(name: str) -> None:
    with pytest.raises(BadCall, match="another model, server or account"):
        parse(CHAT, {name: "a"})
    parse(CHAT, {"metadata": {name: "a"}})


def test_the_names_in_one_call_are_limited() -> None:
    with pytest.raises(BadCall, match="more than 10,000"):
        parse(CHAT, {"lora_path": ["a"] * (MAX_MENTIONS + 1)})
    with pytest.raises(BadCall, match="types of tools"):
        parse(CHAT, {"tools": [{"type": f"tool{number}"} for number in range(300)]})
