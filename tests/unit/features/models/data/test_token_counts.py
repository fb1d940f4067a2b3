"""Every amount that a provider reports is charged, and an unknown one is never free."""

import json
from typing import Any

import pytest

from smartgw.features.models.data.operations import FORMATS
from smartgw.features.models.data.token_counts import TokenCounts
from smartgw.features.models.data.usage import Settlement, UsageReader, settle
from smartgw.routing.access_config import TokenWeights

RESERVED = 50_000
CHAT, MESSAGES, RESPONSES = b"/v1/chat/completions", b"/v1/messages", b"/v1/responses"
PLAIN = {"input_tokens": 2_000, "output_tokens": 100}
CHAT_USAGE = {"prompt_tokens": 2_000, "completion_tokens": 100}
MESSAGE = {"type": "message", **PLAIN}
COMPACTION = {"type": "compaction", "input_tokens": 60_000, "output_tokens": 900}


def settled(path: bytes, reply: dict[str, Any], *, streamed: bool, tool: str = "") -> Settlement:
    data = json.dumps(reply).encode()
    if streamed:
        events = {
            CHAT: [reply],
            MESSAGES: [
                {"type": "message_start", "message": {"usage": PLAIN}},
                {"type": "message_delta", **reply},
            ],
            RESPONSES: [{"type": "response.completed", "response": reply}],
        }[path]
        data = b"".join(b"data: %b\n\n" % json.dumps(event).encode() for event in events)
    reader = UsageReader(FORMATS[path], streamed=streamed, paid_tools=[tool] if tool else [])
    for start in range(0, len(data), 7):
        reader.feed(data[start : start + 7])
    reader.finish()
    return settle(reader, TokenWeights(), RESERVED, 200, complete=True)


@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.parametrize(
    ("path", "usage", "tokens"),
    [
        (MESSAGES, {**PLAIN, "iterations": [COMPACTION, MESSAGE]}, (62_000, 0, 1_000, 0)),
        (MESSAGES, {**PLAIN, "iterations": [MESSAGE, MESSAGE]}, (4_000, 0, 200, 0)),
        (
            MESSAGES,
            {"input_tokens": 0, "output_tokens": 0, "iterations": [COMPACTION]},
            (60_000, 0, 900, 0),
        ),
        (
            MESSAGES,
            {
                **PLAIN,
                "cache_creation_input_tokens": 30,
                "cache_read_input_tokens": 5,
                "cache_creation": {"ephemeral_5m_input_tokens": 30},
                "server_tool_use": {"web_search_requests": 0, "web_fetch_requests": 2},
                "service_tier": "standard",
            },
            (2_035, 5, 100, 30),
        ),
        (
            RESPONSES,
            {**PLAIN, "input_tokens_details": {"cached_tokens": 5, "cache_write_tokens": 30}},
            (2_000, 5, 100, 30),
        ),
        (
            CHAT,
            {**CHAT_USAGE, "prompt_tokens_details": {"cache_write_tokens": 30, "new_tokens": 1}},
            (2_000, 0, 100, 30),
        ),
        (CHAT, {**CHAT_USAGE, "prompt_cache_hit_tokens": 5}, (2_000, 5, 100, 0)),
        pytest.param(
            CHAT,
            {**CHAT_USAGE, "request_count": 1, "prompt_token_details": {"cached_tokens": 5}},
            (2_000, 5, 100, 0),
            id="Mistral",
        ),
        pytest.param(
            RESPONSES,
            {**PLAIN, "num_sources_used": 0, "cost_in_usd_ticks": 9, "context_details": PLAIN},
            (2_000, 0, 100, 0),
            id="xAI",
        ),
        (
            CHAT,
            {**CHAT_USAGE, "queue_time": 0.1, "cost": 0.2, "tokens_per_sec": 9, "is_byok": True},
            (2_000, 0, 100, 0),
        ),
    ],
)
def test_known_amounts_are_added_up(
    path: bytes, usage: dict[str, Any], tokens: tuple[int, ...], streamed: bool
) -> None:
    found = settled(path, {"usage": usage}, streamed=streamed)
    assert (found.tokens, found.is_partial) == (TokenCounts(*tokens), False)
    assert found.units == tokens[0] + tokens[2]


@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.parametrize(
    ("path", "usage", "units"),
    [
        (CHAT, {**CHAT_USAGE, "citation_tokens": 7}, RESERVED),
        (RESPONSES, {**PLAIN, "invented": [{"seconds": 0.5}]}, RESERVED),
        (MESSAGES, {**PLAIN, "server_tool_use": {"web_search_requests": 1}}, RESERVED),
        (MESSAGES, {**PLAIN, "iterations": [{"type": "invented"}]}, RESERVED),
        (MESSAGES, {**PLAIN, "iterations": [{**MESSAGE, "video_tokens": 1}]}, RESERVED),
        (MESSAGES, {**PLAIN, "iterations": [{**COMPACTION, "type": "advisor_message"}]}, 63_000),
    ],
)
def test_an_unknown_amount_costs_at_least_the_reservation(
    path: bytes, usage: dict[str, Any], units: int, streamed: bool
) -> None:
    found = settled(path, {"usage": usage}, streamed=streamed)
    assert (found.units, found.is_partial) == (units, True)


@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.parametrize(
    ("tool", "item", "units"),
    [
        ("web_search", {"type": "web_search_call"}, RESERVED),
        ("web_search", {"type": "message", "text": '"type": "web_search_call"'}, 2_100),
        ("web_search", {"type": "function_call"}, 2_100),
        ("web_search", {"type": "custom_tool_call"}, 2_100),
        ("web_search", {"type": "tool_search_call"}, 2_100),
        ("web_search", {"type": "message", "metadata": {"type": "sales_call"}}, 2_100),
        ("invented", {"type": "invented_result"}, RESERVED),
        ("container_auto", {"type": "shell_call"}, RESERVED),
        ("multi_agent", {"type": "message"}, RESERVED),
    ],
)
def test_a_paid_tool_costs_the_reservation_if_it_may_have_run(
    tool: str, item: dict[str, str], units: int, streamed: bool
) -> None:
    reply = {"output": [item], "usage": PLAIN}
    assert settled(RESPONSES, reply, streamed=streamed, tool=tool).units == units


def test_the_usage_of_unfinished_work_is_not_final() -> None:
    found = settled(RESPONSES, {"status": "in_progress", "usage": PLAIN}, streamed=False)
    assert (found.units, found.tokens) == (RESERVED, None)


def test_ollama_reports_cached_tokens() -> None:
    reply = {"prompt_eval_count": 2_000, "prompt_eval_cached_count": 1_900, "eval_count": 100}
    assert settled(b"/api/chat", reply, streamed=False).tokens == TokenCounts(2_000, 1_900, 100)
