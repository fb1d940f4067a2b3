"""A client cannot make a call cost less than what it is served."""

import json
from typing import Any

import pytest

from smartgw.features.apps.access_config import read_access_config
from smartgw.features.models.data.body_reader import FILE_TOKENS, BadCall
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.operations import FORMATS, CallFormat, find_rewritten
from smartgw.features.models.data.plan import CallPlan, plan
from smartgw.features.models.data.usage import UsageReader, settle
from smartgw.routing.access_config import LlmConfig, TokenWeights

CHAT = "chat/completions"
BASE64 = "QUJD" * 25_000
URL = f"data:image/png;base64,{BASE64}"
SOURCE = {"data": BASE64, "media_type": "image/png", "type": "base64"}
IMAGE_BLOCK = {"source": SOURCE, "type": "image"}
IMAGE_PART = {"type": "image_url", "image_url": {"url": URL}}


def format_of(name: str) -> CallFormat:
    return FORMATS[f"/v1/{name}".encode()]


def plan_call(operation: str, body: dict[str, Any], budget: int | None = 16_000) -> CallPlan:
    call = format_of(operation)
    held = HeldBody(layout=call.layout)
    held.feed(json.dumps(body).encode())
    held.finish()
    return plan(call, held, LlmConfig(), budget)


def message(part: dict[str, Any], field: str = "messages") -> dict[str, Any]:
    return {field: [{"role": "user", "content": [part]}]}


@pytest.mark.parametrize(
    ("operation", "body"),
    [
        (CHAT, message(IMAGE_PART)),
        (CHAT, message({"type": "image_url", "image_url": URL})),
        (CHAT, message({"image_url": {"url": "https://images.example/a.png"}})),
        (CHAT, message({"type": "input_audio", "input_audio": {"data": BASE64}})),
        (CHAT, message({"type": "file", "file": {"filename": "a.pdf", "file_data": URL}})),
        ("embeddings", message(IMAGE_PART)),
        ("moderations", {"input": [IMAGE_PART]}),
        ("rerank", {"query": "a", "documents": {"content": [IMAGE_PART]}}),
        ("messages", message(IMAGE_BLOCK)),
        ("messages", message({"type": "document", "source": SOURCE})),
        ("messages", message({"type": "tool_result", "content": [IMAGE_BLOCK]})),
        ("responses", message({"type": "input_image", "image_url": URL}, "input")),
        ("responses", message({"type": "input_file", "file_data": URL}, "input")),
        (
            "responses",
            {
                "input": [
                    {
                        "type": "computer_call_output",
                        "output": {"type": "computer_screenshot", "image_url": URL},
                    }
                ]
            },
        ),
    ],
)
def test_a_file_has_a_flat_price(operation: str, body: dict[str, Any]) -> None:
    assert FILE_TOKENS < plan_call(operation, body).prompt < FILE_TOKENS + 200


@pytest.mark.parametrize(
    ("operation", "body"),
    [
        (CHAT, {"type": "file", "messages": [{"content": "data:" + "\nword" * 20_000}]}),
        (CHAT, {"messages": [{"type": "image_url", "content": URL}]}),
        (CHAT, message({"type": "image_url", "text": URL})),
        (CHAT, message({"type": "text", "image_url": {"url": URL}})),
        (CHAT, message({"type": "file", "file": {"filename": BASE64}})),
        (CHAT, message({"type": "file", "file": {"file_data": f"data:text/plain,{BASE64}"}})),
        (CHAT, message(IMAGE_BLOCK)),
        (CHAT, {"tools": [{"content": [IMAGE_PART]}]}),
        (CHAT, {"tools": [{"default": [10**999] * 101}]}),
        (CHAT, {"tools": [{"default": [[]] * 50_000}]}),
        ("completions", message(IMAGE_PART)),
        ("messages", message({"type": "document", "source": {"data": BASE64, "type": "text"}})),
        ("messages", message({"type": "document", "source": SOURCE, "context": BASE64})),
        ("messages", message({"type": "tool_use", "input": IMAGE_BLOCK})),
        ("messages", message({"content": [IMAGE_BLOCK], "type": "search_result"})),
        ("responses", {"input": [{"type": "function_call_output", "output": URL}]}),
        ("rerank", {"query": "q" * 1_000, "documents": ["a"] * 101}),
        ("embeddings", {"input": [""] * 25_000}),
    ],
)
def test_input_cannot_be_hidden(operation: str, body: dict[str, Any]) -> None:
    assert plan_call(operation, body).prompt >= 50_000


@pytest.mark.parametrize(
    ("operation", "fields", "output"),
    [
        ("completions", {"prompt": ["a"] * 50}, 500),
        ("completions", {"prompt": [[1, 2], [3]], "n": 2, "best_of": 3}, 60),
        ("completions", {"prompt": [1, 2, 3]}, 10),
        ("completions", {"prompt": []}, 10),
        ("completions", {"prompt": "a", "prompt_embeds": ["b", "c"]}, 30),
        (CHAT, {"messages": [{}, {}]}, 10),
        (CHAT, {"n_predict": 900}, 900),
        (CHAT, {"n_predict": 1, "min_tokens": 0, "options": None}, 10),
        (CHAT, {"min_tokens": 900}, 900),
        (CHAT, {"n_cmpl": 4}, 40),
        (CHAT, {"options": {"num_predict": 900, "num_ctx": 8_192}}, 900),
        (CHAT, {"extra_body": {"max_tokens": 900, "n": 2}}, 1_800),
        ("messages", {"max_completion_tokens": 900}, 900),
        ("responses", {"max_output_tokens": 5, "n_predict": 900}, 900),
    ],
)
def test_all_output_is_reserved(operation: str, fields: dict[str, Any], output: int) -> None:
    found = plan_call(operation, {"max_tokens": 10, **fields})
    assert found.reserved - found.prompt == output


def test_a_limit_that_some_engines_ignore_does_not_replace_the_cap() -> None:
    assert plan_call(CHAT, {"n_predict": 1}).changes == {"max_tokens": 4_096}
    assert plan_call("completions", {"max_completion_tokens": 1}).changes == {"max_tokens": 16}


@pytest.mark.parametrize("operation", [CHAT, "completions", "responses", "messages"])
@pytest.mark.parametrize("body", [{}, {"max_tokens": -1}, {"n_predict": -1}, {"min_tokens": 9}])
def test_a_call_without_a_budget_is_not_capped(operation: str, body: dict[str, Any]) -> None:
    found = plan_call(operation, body, budget=None)
    assert (found.cap, found.changes, found.adds_cap) == (None, {}, False)


@pytest.mark.parametrize(
    ("budget", "cap"), [(1_064, 1_000), (10_000, 4_096), (100_000, 25_000), (10**9, 32_768)]
)
def test_the_default_cap_grows_with_the_budget(budget: int, cap: int) -> None:
    assert plan_call("responses", {}, budget).changes == {"max_output_tokens": cap}


def test_the_default_cap_fits_the_budget_for_all_prompts() -> None:
    assert 450 < plan_call("completions", {"prompt": ["a"] * 50}, budget=500).reserved <= 500


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        ({"model": "cheap", "Model": "expensive"}, "/model"),
        ({"max_tokens": 1, "MAX_TOKENS": 100_000}, "/max_tokens"),
        ({"maxTokens": 100_000}, "/max_tokens"),
        ({"max_to\u212aens": 100_000}, "/max_tokens"),
        ({"model\0": "expensive"}, "/model"),
        ({"Stream": True}, "/stream"),
        ({"\u017ftream": True}, "/stream"),
        ({"N": 100}, "/n"),
        ({"stream_options": {"include_usage": True, "Include_Usage": False}}, ""),
        ({"options": {"NUM_PREDICT": 100_000}}, ""),
        (message({**IMAGE_PART, "Type": "text"}), ""),
        ({"n_predict": -3}, "/n_predict"),
        ({"n_predict": "900"}, "/n_predict"),
        ({"options": {"num_predict": -3}}, "/options/num_predict"),
    ],
)
def test_an_ambiguous_or_unlimited_call_is_rejected(body: dict[str, Any], pointer: str) -> None:
    with pytest.raises(BadCall) as raised:
        plan_call(CHAT, body)
    assert raised.value.pointer == pointer


def test_names_in_the_clients_own_data_are_not_restricted() -> None:
    client_data = {"Model": 1, "model": 2, "Type": 3, "N": 4, "max_tokens": -1}
    body = {
        "tools": [{"parameters": client_data}],
        "metadata": client_data,
        "_type": "a",
        "max_tokens": 7,
    }
    assert plan_call(CHAT, body).cap == 7


def delta(**fields: object) -> dict[str, Any]:
    return {"choices": [{"delta": fields}]}


def events(*data: object) -> bytes:
    return b"".join(b"data: %b\n\n" % json.dumps(event).encode() for event in data)


def charged(
    operation: str, answer: bytes, step: int = 1_000, status: int = 200, **options: Any
) -> int:
    """Return the cost of a response to a call that reserved 90 prompt and 10 output units."""
    reader = UsageReader(format_of(operation), streamed=answer.startswith(b"data:"))
    for start in range(0, len(answer), step):
        reader.feed(answer[start : start + step])
    if options["complete"]:
        reader.finish()
    return settle(reader, TokenWeights(), 100, status, prompt=90, **options).units


@pytest.mark.parametrize("step", [1, 97, 1 << 20])
@pytest.mark.parametrize(
    ("operation", "event", "tokens"),
    [
        (CHAT, delta(content=' "a\\'), 1),
        (CHAT, delta(content="a b c d e"), 5),
        (CHAT, delta(content="x" * 40), 10),
        (CHAT, delta(reasoning="a", reasoning_content="a"), 1),
        (CHAT, delta(tool_calls=[{"function": {"arguments": "{"}}]), 1),
        ("completions", {"choices": [{"text": "\u7db2"}]}, 1),
        ("messages", {"type": "content_block_delta", "delta": {"thinking": "a"}}, 1),
        ("responses", {"type": "response.output_text.delta", "delta": "a"}, 1),
    ],
)
def test_a_client_that_leaves_pays_for_the_output_that_passed(
    operation: str, event: dict[str, Any], tokens: int, step: int
) -> None:
    assert charged(operation, events(event), step, complete=False) == 100
    assert charged(operation, events(event) * 300, step, complete=False) == 90 + 300 * tokens


def test_events_without_new_text_are_free() -> None:
    assert charged(CHAT, events(delta(content="", role="assistant")) * 300, complete=False) == 100
    summary = {"type": "response.output_text.done", "text": "a " * 300}
    assert charged("responses", events(summary), complete=False) == 100


@pytest.mark.parametrize("usage", [None, {"prompt_tokens": 1, "completion_tokens": -1}])
def test_an_answer_without_valid_usage_costs_its_output(usage: object) -> None:
    answer = {"choices": [{"message": {"content": "abc " * 10_000}}], "usage": usage}
    assert 10_080 <= charged(CHAT, json.dumps(answer).encode(), complete=True) <= 10_100


def test_several_unstreamed_completions_from_llama_cpp_are_estimated() -> None:
    """llama.cpp reports the usage of only the first completion."""
    response = {"choices": [], "usage": {"prompt_tokens": 5, "completion_tokens": 20}}
    from_llama_cpp = json.dumps({**response, "timings": {}}).encode()
    assert charged(CHAT, from_llama_cpp, complete=True) == 5 + 20
    assert charged(CHAT, from_llama_cpp, complete=True, answers=4) == 5 + 80
    assert charged(CHAT, from_llama_cpp, complete=True, prompts=4, answers=4) == 90 + 80
    assert charged(CHAT, json.dumps(response).encode(), complete=True, answers=4) == 5 + 20

    choices = [{"message": {"content": text}} for text in ("a", "abc " * 1_000)]
    uneven = json.dumps({**response, "choices": choices, "timings": {}}).encode()
    assert charged(CHAT, uneven, complete=True, answers=2) > 1_000


def usage_events(*prompt_tokens: int, **fields: object) -> bytes:
    """Return one usage event with five output tokens for each completion."""
    reports = ({"prompt_tokens": tokens, "completion_tokens": 5} for tokens in prompt_tokens)
    return events(*({"choices": [], "usage": report, **fields} for report in reports))


@pytest.mark.parametrize("step", [1, 1_000])
@pytest.mark.parametrize(
    ("reports", "prompts", "expected"),
    [((600, 10, 2), 3, 612 + 15), ((80, 80, 80), 1, 80 + 15), ((7, 30, 30, 7), 2, 37 + 20)],
)
def test_streamed_completions_from_llama_cpp_are_added_up(
    reports: tuple[int, ...], prompts: int, expected: int, step: int
) -> None:
    """Each prompt counts once, even if the server ignored a request for more completions."""
    call: dict[str, Any] = {"complete": True, "prompts": prompts, "answers": 64}
    end = events({"timings": {}}) + b"data: [DONE]\n\n"
    assert charged(CHAT, usage_events(*reports, timings={}) + end, step, **call) == expected
    # Other servers report running totals.
    assert charged(CHAT, usage_events(*reports) + end, step, **call) == reports[-1] + 5


def test_a_batch_that_llama_cpp_abandons_costs_the_reservation() -> None:
    """Otherwise, adding one oversized prompt would make all the others free."""
    error = {"error": {"code": 400, "type": "exceed_context_size_error"}}
    response = json.dumps(error).encode()
    assert charged(CHAT, response, status=400, complete=True) == 1
    assert charged(CHAT, response, status=400, complete=True, prompts=3, answers=3) == 100
    stream = usage_events(2, timings={}) + events(error)
    assert charged(CHAT, stream, complete=True, prompts=3, answers=3) == 100


def test_usage_of_only_one_of_several_answers_is_not_trusted() -> None:
    usage = {"choices": [], "usage": {"prompt_tokens": 5, "completion_tokens": 20}}
    answer = events(delta(content="a")) * 20 + events(usage)
    assert charged(CHAT, answer, complete=True) == 25
    assert charged(CHAT, answer * 4, complete=True, answers=4) == 85


@pytest.mark.parametrize(
    ("requested", "target", "expected"),
    [
        (1, "/v1/chat/completions?a=b", format_of(CHAT)),
        (1, "/openai/Chat/%63ompletions/", format_of(CHAT)),
        (format_of("embeddings"), "/completions", format_of("completions")),
        (format_of(CHAT), "/generate", format_of(CHAT)),
        (format_of(CHAT), "/v1/tokenize", format_of(CHAT)),
        (1, "/v1/audio/speech", 500),
        (500, "/v1/tokenize", 500),
    ],
)
def test_a_rewrite_does_not_make_a_call_cheaper(
    requested: CallFormat | int, target: str, expected: CallFormat | int
) -> None:
    access = read_access_config(
        {"protocol": "llm", "llm": {"paths": {"POST /v1/audio/speech": 500}}}
    )
    assert access is not None
    assert find_rewritten(access, b"POST", target.encode(), requested) == expected
