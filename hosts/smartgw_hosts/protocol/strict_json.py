"""Parses untrusted JSON strictly.

It rejects everything that two parsers could interpret differently: duplicate keys, NaN,
out-of-range numbers, lone surrogates and a byte order mark. The caller limits the size.
"""

import json
import math
import sys
from collections.abc import Mapping
from itertools import accumulate


def exceeds_value_limit(data: bytes, values: int) -> bool:
    """Return whether the JSON contains more than approximately `values` values.

    Parsing one value costs about as much as parsing a hundred characters.
    """
    if len(data) <= values or data.count(b",") + data.count(b"{") <= values:
        return False
    plain = _without_escaped_quotes(data)
    if plain.count(b'"') > 2 * values:
        return True
    outside_strings = _outside_strings(plain)
    return outside_strings.count(b",") + outside_strings.count(b"{") > values


def parse_object(data: bytes, values: int = sys.maxsize) -> dict[str, object]:
    """Parse a JSON object (RFC 8259 with the limits of RFC 7493). Raises ValueError only.

    `values` is the approximate maximum number of values.
    """
    if exceeds_value_limit(data, values):
        raise ValueError(f"has more than {values} values")
    if _is_too_deep(data):
        raise ValueError("nested too deeply")
    decoder = _DECODER
    if len(data) > _MAX_DIGITS and b"0" * _MAX_DIGITS in data.translate(_AS_ZERO):
        decoder = _LONG_NUMBER_DECODER
    try:
        value: object = decoder.decode(data.decode("utf-8"))
        # Only an escape can introduce a lone surrogate, and re-encoding finds it at any depth.
        if b"\\u" in data:
            json.dumps(value, ensure_ascii=False).encode("utf-8")
    except UnicodeDecodeError:
        raise ValueError("not UTF-8") from None
    except UnicodeEncodeError:
        raise ValueError("has a lone surrogate") from None
    except json.JSONDecodeError as error:
        raise ValueError(f"not JSON: {error.msg} at character {error.pos}") from None
    if not isinstance(value, dict):
        raise ValueError("not a JSON object")
    return value


def check_exact_fields(document: Mapping[str, object], known: frozenset[str]) -> None:
    """Raise ValueError unless an object has exactly the `known` fields."""
    if document.keys() != known:
        mismatch = sorted(document.keys() ^ known)[0]
        problem = "missing" if mismatch in known else "unknown field"
        raise ValueError(f"{mismatch[:40]!a}: {problem}")


def _without_escaped_quotes(data: bytes) -> bytes:
    return data.replace(b"\\\\", b"").replace(b'\\"', b"")


def _outside_strings(plain: bytes) -> bytes:
    return b"".join(plain.split(b'"')[::2])


def _is_too_deep(data: bytes) -> bool:
    if len(data) <= _MAX_DEPTH or data.count(b"[") + data.count(b"{") <= _MAX_DEPTH:
        return False
    structure = _outside_strings(_without_escaped_quotes(data))
    changes = structure.translate(_AS_DEPTH_CHANGE, _NOT_BRACKETS)
    return _MAX_DEPTH + 1 in accumulate(memoryview(changes).cast("b"))


def _no_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    document = dict(pairs)
    if len(document) != len(pairs):
        raise ValueError("has a duplicate field")
    return document


def _finite(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        raise ValueError("has a number out of range")
    return value


def _no_constant(text: str) -> float:
    raise ValueError(f"has {text}, which is not JSON")


def _bounded_int(text: str) -> int:
    if _MAX_DIGITS < len(text) <= sys.get_int_max_str_digits():  # int() refuses longer ones
        raise ValueError("has a number out of range")
    return int(text)


# The parser's own limit is the size of the stack, and filling that takes milliseconds.
_MAX_DEPTH = 512
_AS_DEPTH_CHANGE = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_BRACKETS = bytes(range(256)).translate(None, b"[{]}")
# Parsing an integer takes quadratic time, and no valid number has this many digits.
_MAX_DIGITS = 400
_AS_ZERO = bytes.maketrans(b"123456789", b"000000000")
# Created once, because `json.loads` would create a decoder for every message.
_DECODER = json.JSONDecoder(
    object_pairs_hook=_no_duplicates, parse_float=_finite, parse_constant=_no_constant
)
# Used when the input has a very long run of digits, which may be inside a string.
_LONG_NUMBER_DECODER = json.JSONDecoder(
    object_pairs_hook=_no_duplicates,
    parse_float=_finite,
    parse_int=_bounded_int,
    parse_constant=_no_constant,
)
