"""The cost of streams that are interrupted or fail."""

import json

import pytest

from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.interruption import MARGIN_TOKENS, estimator_for
from smartgw.features.models.data.operations import FORMATS
from smartgw.features.models.data.usage import UsageReader, settle
from smartgw.routing.access_config import LlmConfig, TokenWeights

RESERVED = 5_000
BASE = 64 + MARGIN_TOKENS
CHAT = "chat/completions"


def delta(**fields: object) -> object:
    return {"choices": [{"delta": fields}]}


TEXT = {
    CHAT: delta(content="hi"),
    "completions": {"choices": [{"text": "hi"}]},
    "responses": {"type": "response.output_text.delta", "delta": "hi"},
    "messages": {"type": "content_block_delta", "delta": {"type": "text_delta", "text": "hi"}},
}
START = {"type": "message_start", "message": {"usage": {"input_tokens": 9, "output_tokens": 1}}}
REASONING = {"type": "response.output_item.added", "item": {"type": "reasoning"}}


class Stream:
    """A stream of an app that charges estimates, which arrives in small chunks."""

    def __init__(self, operation: str = CHAT, **fields: object) -> None:
        call = FORMATS[f"/v1/{operation}".encode()]
        body = HeldBody(is_json=True, layout=call.layout, content_type=b"application/json")
        body.feed(json.dumps(fields).encode())
        body.parse_step()
        body.finish()
        self.now = 0.0
        estimator = estimator_for(call.style, body, LlmConfig(), lambda: self.now)
        self.usage = UsageReader(call, streamed=True, estimator=estimator)

    def send(self, *events: object) -> Stream:
        for event in events:
            data = b"data: %b\n\n" % json.dumps(event, ensure_ascii=False).encode()
            for offset in range(0, len(data), 7):
                self.usage.feed(data[offset : offset + 7])
        return self

    def cost(self, *, complete: bool = False, answers: int = 1) -> int:
        return settle(
            self.usage, TokenWeights(), RESERVED, 200, complete=complete, answers=answers
        ).units


@pytest.mark.parametrize("operation", TEXT)
def test_a_stopped_stream_costs_its_prompt_its_output_and_the_margin(operation: str) -> None:
    stream = Stream(operation)
    assert stream.cost() == RESERVED
    assert stream.send(*[TEXT[operation]] * 10).cost() == BASE + 10
    assert stream.cost(complete=True) == RESERVED
    assert stream.cost(answers=2) == RESERVED


def test_the_prompt_is_estimated_unless_the_server_reports_more() -> None:
    assert Stream(prompt="the " * 100).send(TEXT[CHAT]).cost() == BASE + 104
    assert Stream(prompt="1234" * 100).send(TEXT[CHAT]).cost() == BASE + 404
    uncounted = START | {"message": {"usage": {"input_tokens": 0, "output_tokens": 1}}}
    stream = Stream("messages", system="the " * 100)
    assert stream.send(uncounted, TEXT["messages"]).cost() == BASE + 105
    assert Stream("messages").send(START, TEXT["messages"]).cost() == BASE + 2
    start = START | {"message": {"usage": {"input_tokens": 900, "output_tokens": 1}}}
    assert Stream("messages").send(start, TEXT["messages"]).cost() == 900 + 2 + MARGIN_TOKENS


@pytest.mark.parametrize(
    ("event", "tokens"),
    [
        (delta(reasoning_content="hm"), 1),
        (delta(tool_calls=[{"function": {"arguments": "1" * 50}}]), 50),
        (delta(content="\N{OTTER}"), 4),
        ({"choices": [{"text": "", "token_ids": [7]}]}, 1),
    ],
)
def test_all_kinds_of_output_count(event: object, tokens: int) -> None:
    assert Stream().send(TEXT[CHAT], *[event] * 10).cost() == BASE + 1 + 10 * tokens


def test_stop_sequences_cannot_merge_tokens_to_make_them_cheaper() -> None:
    assert Stream(stop="12345678x").send(*[delta(content="12345678")] * 50).cost() >= BASE + 400


@pytest.mark.parametrize(
    ("field", "value", "hidden"),
    [
        ("reasoning_effort", "high", True),
        ("reasoning_effort", "none", False),
        ("thinking", {"type": "adaptive"}, True),
        ("thinking", {"type": "disabled"}, False),
        ("include_reasoning", False, True),
        ("background", "true", True),
    ],
)
def test_a_call_can_ask_for_hidden_work(field: str, value: str, hidden: bool) -> None:
    assert (Stream(**{field: value}).send(TEXT[CHAT]).cost() == RESERVED) == hidden


@pytest.mark.parametrize(
    ("operation", "event"),
    [
        (CHAT, {"service_tier": "default"}),
        ("messages", {"content_block": {"type": "redacted_thinking"}}),
        ("responses", REASONING),
        ("responses", {"type": "response.web_search_call.in_progress"}),
    ],
)
def test_a_sign_of_hidden_work_keeps_the_reservation(operation: str, event: object) -> None:
    assert Stream(operation).send(event, TEXT[operation]).cost() == RESERVED


def test_visible_reasoning_is_counted() -> None:
    thought = {"type": "response.reasoning_text.delta", "delta": "hm"}
    assert Stream("responses").send(REASONING, thought).cost() == BASE + 2


def test_a_server_that_has_gone_silent_may_be_withholding_output() -> None:
    stream = Stream().send(TEXT[CHAT])
    stream.now += 3
    assert stream.send({"type": "ping"}).cost() == RESERVED


@pytest.mark.parametrize(
    ("operation", "error", "units"),
    [
        (CHAT, {"error": {"message": "failed"}}, 1),
        (CHAT, {"error": {"code": 500}}, RESERVED),
        (CHAT, {"error": {"message": "x" * 20_000}}, RESERVED),
        (CHAT, {"error": {"failed_generation": "x" * 2_000}}, RESERVED),
        ("completions", {"error": "failed"}, 1),
        ("messages", {"type": "error", "error": {"type": "overloaded_error"}}, 1),
        ("messages", {"type": "server_error", "code": 500}, RESERVED),
        ("responses", {"type": "error", "code": "rate_limit_exceeded"}, 1),
        ("responses", {"type": "response.failed", "response": {"error": {"code": "503"}}}, 1),
    ],
)
def test_error_events(operation: str, error: object, units: int) -> None:
    assert Stream(operation).send(START, error).cost(complete=True) == units
    assert Stream(operation).send(TEXT[operation], error).cost(complete=True) == BASE + 2


def test_output_cannot_imitate_an_error_event() -> None:
    events = delta(content='\n\ndata: {"error": "x"}'), delta(content="error"), {"error": None}
    assert Stream().send(*events).usage.error is None
