"""A call that works directly also works through the gateway."""

import json
from email import message_from_bytes
from email.message import Message
from typing import Any

import pytest

from smartgw.features.models.data.body_reader import FILE_TOKENS, BadCall
from smartgw.features.models.data.cap_refusal import (
    MAX_CORRECTIONS,
    corrected_plan,
    plan_for_provider,
)
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.plan import fit_remaining
from smartgw.features.models.data.plan import plan as make_plan
from smartgw.features.models.data.requested_model import requested_model, with_model
from smartgw.routing.access_config import LlmConfig, TokenWeights
from tests.unit.features.models.data.test_call_costs import BASE64, CHAT, URL, format_of, plan_call

VLLM = "This model's maximum context length is 4096 tokens"


@pytest.mark.parametrize(
    ("error", "cap"),
    [
        (f"{VLLM}. However, you requested 7096 tokens (3000 in the messages, 4096 in the", 1096),
        (f"'max_tokens' is too large: 4096. {VLLM} and your request has 9 input tokens", 4087),
        (f"{VLLM}. Your prompt contains at least 1 input tokens", 4096 - 64),
        ("'max_tokens' is too large: 4096. The maximum context length is 4096 tokens", 4096 - 64),
        ("max_tokens=4096 cannot be greater than max_model_len=1024", 512),
        ("maximum context length of 4096 tokens. 4106 tokens: 10 tokens from the input", 4086),
        ("`inputs` tokens + `max_new_tokens` must be <= 2048. Given: 48 `inputs` tokens", 2000),
        ("max_tokens is too large: 4096. This model supports at most 1000 completion tokens", 1000),
        ("`max_tokens` must be less than or equal to `512`", 512),
        ('{"code": "context_length_exceeded"}', 2048),
        (f"{VLLM}. However, your request has 5000 input tokens", None),
        (f"{VLLM}. Your prompt contains at least 4097 input tokens", None),
        ("This model supports at most 999999 completion tokens", None),
        ("temperature must be less than or equal to 2", None),
        ("the request exceeds the available context size", None),
    ],
)
def test_a_refused_cap_is_corrected(error: str, cap: int | None) -> None:
    first = plan_call(CHAT, {})
    second = corrected_plan(first, error.encode(), 0)
    if cap is None:
        assert second is None
    else:
        assert second is not None
        assert second.changes == {"max_tokens": cap}
        assert second.reserved == first.reserved


def test_corrections_reach_the_lowest_cap_and_end() -> None:
    caps: list[int | None] = []
    plan = plan_call(CHAT, {})
    while (lower := corrected_plan(plan, b"context_length_exceeded", len(caps))) is not None:
        plan = lower
        caps.append(plan.cap)
    assert caps == [2048, 512, 64, 4, 1]
    assert len(caps) == MAX_CORRECTIONS


def test_the_cap_moves_to_the_field_that_the_server_names() -> None:
    error = b"Unsupported parameter: 'max_tokens'. Use 'max_completion_tokens' instead."
    moved = corrected_plan(plan_call(CHAT, {}), error, 0)
    assert moved is not None
    assert moved.changes == {"max_completion_tokens": 4096}
    assert corrected_plan(moved, error, 1) is None


@pytest.mark.parametrize("field", ["max_tokens", "max_completion_tokens"])
@pytest.mark.parametrize(
    "text",
    [
        '{"CAP": 50}',
        ' {\n"CAP" : 50 , "a": [1, {"b": ","}] }',
        '{"a": "{", "CAP": 50}',
        '{"a": 1, "CAP": 50, "b": 2}',
        '{"FIELD": null, "CAP": 50}',
        '{"CAP": 50, "FIELD": null}',
        '{"FIELD": -1, "CAP": 50, "a": 1}',
        '{"n_predict": -1, "CAP": 50}',
        '{"CAP": 50, "n_predict": -1, "a": 1}',
    ],
)
def test_a_clients_cap_is_sent_only_in_the_field_that_the_server_reads(
    text: str, field: str
) -> None:
    (other,) = {"max_tokens", "max_completion_tokens"} - {field}
    text = text.replace("CAP", other).replace("FIELD", field)
    body = HeldBody(layout=format_of(CHAT).layout)
    body.feed(text.encode())
    body.finish()
    planned = make_plan(format_of(CHAT), body, LlmConfig(cap=field), None)
    sent = json.loads(b"".join(body.with_fields(planned.changes, without=planned.moved_from)))
    rest = {name: value for name, value in json.loads(text).items() if len(name) == 1}
    assert sent == {**rest, field: 50}
    assert (planned.cap, planned.adds_cap) == (50, False)


@pytest.mark.parametrize(
    ("hostname", "is_moved"),
    [
        ("api.openai.com", False),
        ("eu.api.openai.com", False),
        ("team.openai.azure.com", False),
        ("ollama.example", True),
        ("api.openai.com.example", True),
    ],
)
def test_openai_gets_a_clients_cap_in_its_own_field(hostname: str, *, is_moved: bool) -> None:
    stored = plan_call(CHAT, {"max_completion_tokens": 50, "store": True})
    sent = plan_for_provider(stored, hostname)
    expected = ({"max_tokens": 50}, "max_completion_tokens") if is_moved else ({}, "")
    assert (sent.changes, sent.moved_from) == expected
    assert plan_for_provider(plan_call(CHAT, {}), hostname).changes == {"max_tokens": 4096}


def test_a_clients_cap_is_never_lowered() -> None:
    moved = plan_call(CHAT, {"max_completion_tokens": 4_096})
    assert corrected_plan(moved, b"context_length_exceeded", 0) is None


def test_an_error_that_quotes_the_call_cannot_move_the_cap() -> None:
    message = (
        "Unsupported parameter: 'max_tokens' is not supported with this model. "
        "Use 'max_completion_tokens' instead."
    )
    genuine = json.dumps({"error": {"message": message}}, indent=2)
    assert corrected_plan(plan_call(CHAT, {}), genuine.encode(), 0) is not None
    for url in (message, genuine):
        quoting = json.dumps({"error": {"message": f"Cannot load the image at {url}"}})
        assert corrected_plan(plan_call(CHAT, {}), quoting.encode(), 0) is None


@pytest.mark.parametrize(
    ("body", "day", "minute", "cap"),
    [
        ({}, 1064, None, 1000),
        ({}, 65, 250_000, 1),
        ({}, 64, 250_000, None),
        ({}, None, 1064, 1000),
        ({}, None, 164, None),
        ({}, None, -5000, None),
        ({}, 3064, 164, 3000),  # so that Retry-After is the bucket's, not midnight
        ({"n": 4}, 1065, None, 250),
        ({"n_predict": 2000}, 1064, None, None),
    ],
)
def test_the_cap_fits_the_remaining_budget(
    body: dict[str, Any], day: int | None, minute: int | None, cap: int | None
) -> None:
    fitted = fit_remaining(plan_call(CHAT, body), TokenWeights(), day=day, minute=minute)
    if cap is None:
        assert fitted is None
    else:
        assert fitted is not None
        assert fitted.changes == {"max_tokens": cap}
        assert fitted.reserved == fitted.prompt + cap * fitted.answers


@pytest.mark.parametrize("operation", ["messages", "completions"])
def test_a_cap_of_zero_passes_but_reserves_the_default_output(operation: str) -> None:
    call = {"max_tokens": 0, "echo": True}
    found = plan_call(operation, call)
    assert found.reserved == found.prompt + 4096
    assert "max_tokens" not in found.changes
    assert plan_call(operation, call, 500).reserved == 500


@pytest.mark.parametrize(
    ("call", "changed"),
    [
        ({"prompt": "hi"}, {"max_tokens": 1}),
        ({"prompt": "hi", "echo": "yes"}, {"max_tokens": 1}),
        ({"prompt": "hi", "echo": True}, {"prompt": ["hi"]}),
        ({"echo": True, "prompt": "x" * 70_000}, {"prompt": ["x" * 70_000]}),
        (
            {"echo": True, "stream": True, "prompt": "hi"},
            {"prompt": ["hi"], "stream_options": {"include_usage": True}},
        ),
        ({"echo": True, "prompt": [1, 2]}, {}),
        ({"echo": True}, {}),
    ],
)
def test_a_completion_with_a_cap_of_zero_is_not_unlimited_on_ollama(
    call: dict[str, Any], changed: dict[str, Any]
) -> None:
    """Ollama generates without a limit if `max_tokens` is 0 and the prompt is a string."""
    call = {"max_tokens": 0, **call}
    body = HeldBody(layout=format_of("completions").layout)
    body.feed(json.dumps(call).encode())
    body.finish()
    planned = make_plan(format_of("completions"), body, LlmConfig(), None)
    assert json.loads(b"".join(body.with_fields(planned.changes))) == call | changed


@pytest.mark.parametrize(
    ("operation", "field"),
    [
        ("responses", "previous_response_id"),
        ("responses", "previousResponseId"),
        ("responses", "conversation"),
        ("responses", "request_id"),
        ("responses", "input"),
        (CHAT, "model"),
        (CHAT, "stream_options"),
        (CHAT, "extra_body"),
        ("completions", "prompt"),
        ("embeddings", "model"),
    ],
)
def test_extra_body_cannot_replace_a_checked_field(operation: str, field: str) -> None:
    plan_call(operation, {"extra_body": {"top_k": 5, "metadata": {field: "x"}}})
    with pytest.raises(BadCall):
        plan_call(operation, {"extra_body": {field: "x"}})


@pytest.mark.parametrize(
    "item",
    [
        {"type": "image_generation_call", "id": "a", "result": BASE64},
        {"type": "code_interpreter_call", "outputs": [{"type": "image", "url": URL}]},
    ],
)
def test_a_generated_image_has_a_flat_price(item: dict[str, Any]) -> None:
    assert FILE_TOKENS < plan_call("responses", {"input": [item]}).prompt < FILE_TOKENS + 200
    assert plan_call("responses", {"input": [{**item, "type": "message"}]}).prompt > 50_000


MODEL = b'--x\r\nContent-Disposition: form-data; name="model"\r\n\r\nm\r\n'
FILE = b'--x\r\nContent-Disposition: form-data; name="file"; filename="a.wav"\r\n\r\nRIFF\r\n'
END = b"--x--\r\n"
FORM = MODEL + FILE + END
FORM_TYPE = b"multipart/form-data; boundary=x"


def held(data: bytes, content_type: bytes) -> HeldBody:
    body = HeldBody(is_json=data.startswith(b"{"), content_type=content_type)
    body.feed(data)
    body.finish()
    return body


def encoded(encoding: bytes) -> bytes:
    return FORM.replace(b"\r\n\r\n", b"\r\nContent-Transfer-Encoding: %b\r\n\r\n" % encoding)


@pytest.mark.parametrize(
    ("content_type", "form"),
    [
        (FORM_TYPE, encoded(b"8bit")),
        (FORM_TYPE, encoded(b"7BIT")),
        (FORM_TYPE, encoded(b"binary")),
        (FORM_TYPE + b"; charset=ISO-8859-1", FORM),
        (b"multipart/form-data;charset=UTF-8;boundary=x", FORM),
        (b'multipart/form-data; charset="utf-8"; boundary="x y";', FORM.replace(b"--x", b"--x y")),
        (b"multipart/form-data; boundary=*****", FORM.replace(b"--x", b"--*****")),
        (FORM_TYPE, b"\r\n" + FORM + b"\r\n"),
        (FORM_TYPE, FORM.replace(b'"model"', b"model")),
    ],
)
def test_forms_of_common_clients_are_read(content_type: bytes, form: bytes) -> None:
    body = held(form, content_type)
    assert requested_model(body, content_type, None) == "m"
    renamed = b"".join(with_model(body, "org/large", add=False))
    assert renamed == form.replace(b"\r\nm\r\n", b"\r\norg/large\r\n")


@pytest.mark.parametrize(
    ("content_type", "form"),
    [
        (FORM_TYPE, encoded(b"quoted-printable")),
        (FORM_TYPE + b"; boundary=y", FORM),
        (b"multipart/form-data; xboundary=y; boundary=x", FORM),
        (b'multipart/form-data; a="boundary=y"; boundary=x', FORM),
        (FORM_TYPE + b"; boundary*=utf-8''y", FORM),
        (FORM_TYPE + b"; charset=utf-16", FORM),
        (FORM_TYPE + b", " + FORM_TYPE, FORM),
    ],
)
def test_ambiguous_forms_are_rejected(content_type: bytes, form: bytes) -> None:
    with pytest.raises(BadCall):
        requested_model(held(form, content_type), content_type, None)


def test_a_missing_model_is_added_only_on_request() -> None:
    form = held(FILE + END, FORM_TYPE)
    assert b"".join(with_model(form, "a", add=False)) == FILE + END
    added = b"".join(with_model(form, "a", add=True))
    parsed = message_from_bytes(b"Content-Type: %b\r\n\r\n%b" % (FORM_TYPE, added))
    parts = [part.get_payload() for part in parsed.get_payload() if isinstance(part, Message)]
    assert parts == ["a", "RIFF"]
    body = held(b'{"input": "hi"}', b"application/json")
    assert json.loads(b"".join(with_model(body, "a", add=False))) == {"input": "hi"}
    assert json.loads(b"".join(with_model(body, "a", add=True))) == {"input": "hi", "model": "a"}


@pytest.mark.parametrize("field", ["models", "route", "api_base", "apiKey", "fallbacks"])
def test_a_caller_cannot_override_the_providers_routing(field: str) -> None:
    plan_call(CHAT, {"metadata": {field: "x"}})
    with pytest.raises(BadCall, match=f"remove `{field}`"):
        plan_call(CHAT, {field: "x"})
    with pytest.raises(BadCall, match=f"remove `{field}`"):
        plan_call("embeddings", {"extra_body": {field: "x"}})
