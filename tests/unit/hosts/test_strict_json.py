"""Tests that strict JSON parsing rejects ambiguous documents."""

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.protocol.strict_json import parse_object


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b'{"a":1,"a":2}', "duplicate field"),
        (b'{"a":{"b":1,"b":1}}', "duplicate field"),
        (b'{"a":1,"\\u0061":2}', "duplicate field"),
        (b'{"a":NaN}', "NaN"),
        (b'{"a":-Infinity}', "Infinity"),
        (b'{"a":1e400}', "range"),
        (b'{"a":-1e400}', "range"),
        (b'{"a":' + b"9" * 5000 + b"}", "4300"),
        (b'{"a":"\\ud800"}', "surrogate"),
        (b'{"\\udc00":1}', "surrogate"),
        (b'{"a":[["\\ud800"]]}', "surrogate"),
        (b'{"a":"\xed\xa0\x80"}', "UTF-8"),
        (b'{"a":"\xff"}', "UTF-8"),
        (b'\xef\xbb\xbf{"a":1}', "JSON"),
        (b'{"a":' + b"[" * 60_000, "deep"),
        (b'{"a":' * 60_000, "deep"),
        (b'{"a":1} x', "JSON"),
        (b'{"a":1}{}', "JSON"),
        (b'{"a":"\n"}', "JSON"),
        (b"{'a':1}", "JSON"),
        (b"", "JSON"),
        (b"[]", "object"),
        (b'"a"', "object"),
        (b"null", "object"),
    ],
)
def test_ambiguous_json_is_rejected(text: bytes, message: str) -> None:
    """Signed bytes must have exactly one interpretation."""
    with pytest.raises(ValueError, match=message):
        parse_object(text)


def test_an_object_is_read() -> None:
    """A well-formed description is read as it was written, surrogate pairs included."""
    assert parse_object(b' {"a": "\\ud83d\\ude00", "b": [1, 1.5, true, null]} ') == {
        "a": "😀",
        "b": [1, 1.5, True, None],
    }


@given(st.binary(max_size=200) | st.text(max_size=80).map(str.encode))
def test_any_bytes_give_an_object_or_a_value_error(data: bytes) -> None:
    """No NATS payload can raise any other exception."""
    with contextlib.suppress(ValueError):
        assert parse_object(data) == json.loads(data)


@pytest.mark.parametrize("text", ["[" * 600, '\\"' + "{" * 600, "]" * 600 + "\\"])
def test_brackets_in_strings_do_not_count_toward_the_depth(text: str) -> None:
    def nested(depth: int) -> bytes:
        return f'{{"a":{json.dumps(text)},"b":{"[" * depth}{"]" * depth}}}'.encode()

    assert parse_object(nested(511))["a"] == text
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_object(nested(512))
