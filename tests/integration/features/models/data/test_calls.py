"""Tests for what LLM calls reserve and for the usage that responses report."""

import json
import tracemalloc
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from smartgw.features.models.data.body_reader import (
    FILE_TOKENS,
    TEMPLATE_TOKENS,
    BadCall,
    BodyReader,
)
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.operations import FORMATS
from smartgw.features.models.data.token_counts import TokenCounts
from smartgw.features.models.data.usage import UsageReader
from smartgw.routing.access_config import LlmConfig
from smartgw_hosts.protocol.strict_json import parse_object

CHAT = FORMATS[b"/v1/chat/completions"]
TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=8) | st.sampled_from(
    ["type", "image", "data:,x", "Q" * 300, 'a"b\\', "\U0001f30d"]
)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-9, 10**9) | st.floats(-1e9, 1e9) | TEXT,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXT, inner, max_size=4),
    max_leaves=12,
)


def measure_prompt(value: Any) -> tuple[int, int, int]:
    """Return the text bytes, list numbers and files in a value that has no inline file data."""
    text = numbers = files = 0
    if isinstance(value, str):
        return len(value.encode()), 0, 0
    if isinstance(value, dict):
        text = sum(len(name.encode()) for name in value)
        files = int(value.get("type") == "image")
        inner = [*value.values()]
    elif isinstance(value, list):
        inner = value
        numbers = sum(type(item) in (int, float) for item in value)
    else:
        return 0, 0, 0
    for item in map(measure_prompt, inner):
        text += item[0]
        numbers += item[1]
        files += item[2]
    return text, numbers, files


@given(st.dictionaries(TEXT, VALUES, max_size=5), st.integers(1, 9), st.booleans(), st.booleans())
def test_a_prompt_is_measured_in_parts(
    body: dict[str, Any], step: int, ascii_only: bool, pretty: bool
) -> None:
    """The prompt size does not depend on how the body is formatted or chunked."""
    data = json.dumps(body, ensure_ascii=ascii_only, indent=1 if pretty else None).encode()
    reader = BodyReader()
    for start in range(0, len(data), step):
        reader.feed(data[start : start + step])
    reader.finish()
    text, numbers, files = measure_prompt(body)
    tokens = TEMPLATE_TOKENS + -(-text // 2) + numbers + FILE_TOKENS * files
    assert reader.prompt(LlmConfig()) == tokens
    for name, (start, end) in reader.spans.items():
        assert json.loads(data[start:end]) == body[name]


@given(st.dictionaries(TEXT, VALUES, max_size=3), st.data())
def test_only_strict_json_is_accepted(body: dict[str, Any], data: st.DataObject) -> None:
    """A body is rejected exactly when a strict parser rejects it."""
    text = bytearray(json.dumps(body).encode())
    for _ in range(data.draw(st.integers(1, 2))):
        position = data.draw(st.integers(0, len(text) - 1))
        text[position : position + data.draw(st.integers(0, 1))] = data.draw(
            st.sampled_from([b"", b" ", b",", b'"', b"\\", b"{", b"]", b"0", b"e", b"-", b"\xc3"])
        )
    try:
        parse_object(bytes(text))
        is_valid = True
    except ValueError as error:
        # The parser stops at a number such as 1e999, so the rest may or may not be valid JSON.
        assume("out of range" not in str(error))
        is_valid = False
    reader = BodyReader()
    try:
        reader.feed(bytes(text))
        reader.finish()
    except BadCall:
        assert not is_valid, text
    else:
        assert is_valid, text


def test_escapes_and_offsets_survive_a_cut_at_any_byte():
    data = rb'{"\u00e9": "\\\\\ud83d\ude00\\u1\"\\", "b": "X", "c": [1]}'.replace(
        b"X", "ü€".encode()
    )
    whole = json.loads(data)
    for cut in range(len(data)):
        reader = BodyReader(counts_letters=False)
        reader.feed(data[:cut])
        reader.feed(data[cut:])
        reader.finish()
        assert {name: json.loads(data[slice(*at)]) for name, at in reader.spans.items()} == whole
        assert reader.text == measure_prompt(whole)[0]


def test_a_step_ends_early_in_a_body_of_many_values():
    def steps(messages):
        body = HeldBody()
        body.feed(json.dumps({"messages": messages}).encode())
        return sum(1 for _ in iter(lambda: body.is_parsed or body.parse_step(), True))

    assert steps(["x" * 2_000] * 100) == 1
    assert steps([[]] * 50_000) > 10


def test_rewriting_a_body_preserves_everything_else() -> None:
    """Fields are changed in place, new ones are appended, and other bytes are unchanged."""
    body = HeldBody()
    for part in (b' {"model":"a" , "n"', b':1.50, "max_tokens" : nu', b'll,"x":{}}\n'):
        body.feed(part)
    body.finish()
    changed = body.with_fields({"stream": True, "max_tokens": 5, "model": "b"})
    expected = b' {"model":"b" , "n":1.50, "max_tokens" : 5,"x":{}, "stream": true}\n'
    assert b"".join(changed) == expected


def test_small_chunks_are_coalesced() -> None:
    """A body sent byte by byte needs no more memory or time than any other."""
    body, data = HeldBody(), json.dumps({"a": "x" * 20_000}).encode()
    for octet in data:
        body.feed(bytes((octet,)))
    assert len(body.parts) < 10
    assert b"".join(body.parts) == data


@pytest.mark.parametrize("usage_position", ["first", "middle", "last"])
@pytest.mark.parametrize("kind", ["numbers", "one string"])
def test_usage_is_read_in_little_memory(usage_position: str, kind: str) -> None:
    """At most 64 KiB is buffered, whatever the response size and the position of usage."""
    usage, part = b'"usage": {"prompt_tokens": 8, "total_tokens": 8}', b"0.12345678, " * 5_000
    if kind == "one string":
        part = b"Zm9vYmFy" * 8_000
    large_field = [b'"data": [[', *[part] * 30, b"0]]"]
    if kind == "one string":
        large_field = [b'"data": "', *[part] * 30, b'"']
    trailing_field = [b", ", *large_field]
    parts = {
        "first": [b"{", usage, *trailing_field, b"}"],
        "middle": [b"{", *large_field, b", ", usage, b', "more": [', *[b"1," * 9_000] * 9, b"1]}"],
        "last": [b"{", *large_field, b", ", usage, b"}"],
    }[usage_position]
    reader = UsageReader(FORMATS[b"/v1/embeddings"], streamed=False)
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        peak_bytes = 0
        for item in parts:
            reader.feed(item)
            peak_bytes = max(peak_bytes, tracemalloc.get_traced_memory()[0] - before)
        reader.finish()
    finally:
        tracemalloc.stop()
    assert reader.tokens == TokenCounts(8, 0, 8 - 8)
    assert peak_bytes < 65_536


def test_events_are_forwarded_immediately() -> None:
    """All events except the usage event are forwarded at once, with any line ending."""
    for end in (b"\n", b"\r\n", b"\r"):
        reader = UsageReader(CHAT, streamed=True, hides=True)
        event = b'data: {"choices": [{"delta": {}}]}' + 2 * end
        usage = b'data: {"choices": [], "usage": {"prompt_tokens": 1, "completion_tokens": 1}}'
        assert reader.feed(event) == event
        assert reader.feed(event[:9]) == b""
        assert reader.feed(event[9:]) == event
        assert b"".join(reader.feed(bytes([octet])) for octet in usage + 2 * end) == b""
        assert reader.feed(b"data: [DONE]" + 2 * end) == b"data: [DONE]" + 2 * end
        assert (reader.ended, reader.tokens) == (True, TokenCounts(1, 0, 1))


def test_a_long_event_is_not_buffered() -> None:
    """An event that exceeds the buffer limit is forwarded, including its usage."""
    reader = UsageReader(FORMATS[b"/v1/responses"], streamed=True, hides=True)
    usage = b'"usage": {"input_tokens": 3, "output_tokens": 4}'
    parts = [b'data: {"type": "response.completed", "response": {"output": "', *[b"x" * 9_999] * 9]
    parts += [b'", ', usage, b"}}\n\n"]
    assert b"".join(map(reader.feed, parts)) == b"".join(parts)
    assert (reader.ended, reader.tokens) == (True, TokenCounts(3, 0, 4))


@given(st.data())
def test_stream_parsing_does_not_depend_on_chunking(data: st.DataObject) -> None:
    """Only usage events are removed, with any line endings or a byte order mark."""
    usage = b'data: {"choices": [], "usage": {"prompt_tokens": %d, "completion_tokens": 1}}'
    plain = (b'data: {"choices": [{}], "usage": null}', b": ping", b'data: {"choices": []}')
    ends = st.sampled_from((b"\n\n", b"\r\n\r\n", b"\r\r", b"\n\r\n", b"\r\n\n"))
    sent = expected_output = data.draw(st.sampled_from((b"", "\ufeff".encode())))
    last = None
    for kind, end in data.draw(st.lists(st.tuples(st.integers(0, 5), ends), max_size=6)):
        if kind < len(plain):
            sent, expected_output = sent + plain[kind] + end, expected_output + plain[kind] + end
        else:
            sent, last = sent + usage % kind + end, TokenCounts(kind, 0, 1)
    boundaries = [
        position + step for position, octet in enumerate(sent) if octet < 0x20 for step in (0, 1, 4)
    ]
    cuts = sorted({0, len(sent), *data.draw(st.lists(st.sampled_from([1, 2, *boundaries])))})
    reader = UsageReader(CHAT, streamed=True, hides=True)
    actual = b"".join(reader.feed(sent[start:stop]) for start, stop in pairwise(cuts))
    assert (actual + reader.finish(), reader.tokens) == (expected_output, last)


def test_field_names_count_toward_the_memory_limit() -> None:
    """Field names count toward the memory limit, since they can outweigh the body."""
    body, data = HeldBody(), json.dumps(dict.fromkeys(range(2_000), 0)).encode()
    tracemalloc.start()
    try:
        body.feed(data)
        body.finish()
        assert 10 * len(data) < tracemalloc.get_traced_memory()[0] < 1.2 * body.memory
    finally:
        tracemalloc.stop()


@given(st.integers(1, 120))
def test_ollama_usage_does_not_depend_on_chunks(step: int) -> None:
    """Usage comes from the last line, which generated text cannot imitate."""
    last = {"done": True, "prompt_eval_count": 7, "eval_count": 3}
    first = {"message": {**last, "error": "x"}, "done": False}
    data = f"{json.dumps(first)}\n{json.dumps(last)}\n".encode()
    reader = UsageReader(FORMATS[b"/api/chat"], streamed=True)
    for start in range(0, len(data), step):
        assert not reader.ended
        reader.feed(data[start : start + step])
    assert reader.tokens == TokenCounts(input=7, cached=0, output=3)
    assert reader.error is None
