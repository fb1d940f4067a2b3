"""Percent-encoding of request values in headers."""

import sys
from urllib.parse import unquote_to_bytes

from smartgw.proxy.plugins.header_syntax import escape_path


def test_every_byte_is_safe_and_survives() -> None:
    value = bytes(range(256)).replace(b"%", b"")
    escaped = escape_path(value)
    assert unquote_to_bytes(escaped) == value
    assert all(0x20 < byte < 0x7F and byte not in b"\"<>\\;,'" for byte in escaped)


def test_a_long_value_needs_no_python_call_per_byte() -> None:
    escape_path(b";")
    events: list[str] = []
    previous = sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        escaped = escape_path(b";" * 8_000)
    finally:
        sys.setprofile(previous)
    assert escaped == b"%3B" * 8_000
    assert len(events) < 8_000
