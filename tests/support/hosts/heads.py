"""Parses request and response heads for the tests of heads.py."""

from smartgw_hosts.http.heads import (
    CAPTURED,
    DROP,
    MARK,
    PASS,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    RequestHead,
    ResponseHead,
    parse_request,
    parse_response,
)

REQUEST_LINE = b"GET / HTTP/1.1"
HOST = b"Host: a.example"
TCHAR = b"!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"


def header_kind(name: bytes) -> int:
    """Classify header names, with one example each of read, marked and dropped."""
    return {b"x-read": CAPTURED, b"x-mark": MARK, b"x-drop": DROP}.get(name, PASS)


def parse(*lines: bytes, bounds: HeadLimits | None = None) -> RequestHead:
    """Parse a request head. The first line is the request line."""
    return parse_request(b"\r\n".join(lines), HeaderClassifier(header_kind), bounds or HeadLimits())


def rejection_status(*lines: bytes, bounds: HeadLimits | None = None) -> int:
    """Return the status with which a request head is rejected, or 0 if it is accepted."""
    try:
        parse(*lines, bounds=bounds)
    except MessageRefused as refusal:
        return refusal.status
    return 0


def parse_response_lines(*lines: bytes, method: bytes = b"GET") -> ResponseHead:
    """Parse a response head. The first line is the status line."""
    return parse_response(b"\r\n".join(lines), HeaderClassifier(header_kind), HeadLimits(), method)


def is_response_rejected(*lines: bytes, method: bytes = b"GET") -> bool:
    """Return whether a response head is rejected."""
    try:
        parse_response_lines(*lines, method=method)
    except MessageRefused:
        return True
    return False
