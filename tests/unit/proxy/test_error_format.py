"""Tests gateway error responses in JSON and HTML."""

import json
import re
from html.parser import HTMLParser
from http import HTTPStatus
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.errors import ERROR_SPECS, PARSE_ERROR_REASONS, ErrorSource, Reason
from smartgw.proxy.error_format import error_body, proxy_status
from smartgw.proxy.error_page import wants_html
from smartgw_hosts.http import chunked, heads, syntax

# The error types defined in RFC 9209 2.3.
ERROR_TYPES = frozenset(
    (
        *("dns_timeout", "dns_error", "destination_not_found", "destination_unavailable"),
        *("destination_ip_prohibited", "destination_ip_unroutable", "connection_refused"),
        *("connection_terminated", "connection_timeout", "connection_read_timeout"),
        *("connection_write_timeout", "connection_limit_reached", "tls_protocol_error"),
        *("tls_certificate_error", "tls_alert_received", "http_request_error"),
        *("http_request_denied", "http_response_incomplete", "http_response_header_section_size"),
        *("http_response_header_size", "http_response_body_size"),
        *("http_response_trailer_section_size", "http_response_trailer_size"),
        *("http_response_transfer_coding", "http_response_content_coding", "http_response_timeout"),
        *("http_upgrade_failed", "http_protocol_error", "proxy_internal_response"),
        *("proxy_internal_error", "proxy_configuration_error", "proxy_loop_detected"),
    )
)
REASONS = st.sampled_from(list(Reason))


@pytest.mark.parametrize("reason", list(Reason))
def test_every_reason_has_a_response(reason: Reason) -> None:
    """Each reason has a status, a source, a message and an error type."""
    answer = ERROR_SPECS[reason]
    assert answer.phrase == HTTPStatus(answer.status).phrase.replace("-URI", " URI") or (
        answer.phrase in ("URI Too Long", "Request Header Fields Too Large", "Content Too Large")
    )
    # Everything except a redirect is an error.
    assert answer.error in ERROR_TYPES if answer.status >= 400 else answer.error is None
    assert re.fullmatch(r"[A-Z][^<>&\"]+\.", answer.text)
    assert re.fullmatch(r"[a-z]+(_[a-z]+)*", reason.value)
    if answer.source is ErrorSource.DOWNSTREAM:
        assert answer.status < 500 or answer.status == 505
    else:
        assert answer.status >= 500
    # The gateway never returns a generic 500; every failure has a specific reason.
    assert answer.status != 500


@pytest.mark.parametrize(
    ("reason", "status"),
    [
        (Reason.UNKNOWN_HOST, 404),
        (Reason.RESERVED_PATH, 404),
        (Reason.NO_UPSTREAM, 503),
        (Reason.NOT_READY, 503),
        (Reason.METHOD_NOT_ALLOWED, 405),
        (Reason.BAD_HOSTNAME, 400),
        (Reason.UPSTREAM_REFUSED, 502),
        (Reason.UPSTREAM_RESET, 502),
        (Reason.UPSTREAM_TIMEOUT, 504),
        (Reason.CONNECT_TIMEOUT, 504),
    ],
)
def test_statuses_are_stable(reason: Reason, status: int) -> None:
    """Each gateway error has its status, such as 404 for an unknown hostname."""
    assert ERROR_SPECS[reason].status == status


def test_refused_messages() -> None:
    """Every parser rejection has an error response that closes the connection."""
    refused: set[int] = set()
    for module in (heads, syntax, chunked):
        source = Path(module.__file__ or "").read_text()
        refused |= {int(status) for status in re.findall(r"MessageRefused\((\d+)", source)}
    # An invalid upstream response becomes a 502.
    assert refused - {502} == set(PARSE_ERROR_REASONS)
    for status, reason in PARSE_ERROR_REASONS.items():
        assert ERROR_SPECS[reason].status == status
        assert ERROR_SPECS[reason].close


@pytest.mark.parametrize(
    ("accept", "page"),
    [
        (None, False),
        (b"", False),
        (b"*/*", False),
        (b"text/*", False),
        (b"application/json", False),
        (b"text/html", True),
        (b"TEXT/HTML", True),
        (b"text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,*/*;q=0.8", True),
        (b"application/xhtml+xml", True),
        (b"application/json, text/html", False),
        (b"text/html, application/json", True),
        (b"application/json;q=0.5, text/html", True),
        (b"text/html;q=0.1, application/json", False),
        (b"text/html;q=0, application/json;q=0.1", False),
        (b"text/html;q=0", False),
        (b"text/html;q=0.000", False),
        (b"text/html ; level=1 ; q=0.3", True),
        (b"text/html;q=x", False),
        (b"text/html;q=2", False),
        (b"text/html;q=1e3", False),
        (b"text/html;q=nan", False),
        (b"application/problem+json, text/html", False),
        (b"application/vnd.api+json", False),
        (b"text/htmlx", False),
        (b"x/text/html", False),
        (b"text/html;", True),
        (b",,;;,text/html", True),
        (b"\xff", False),
    ],
)
def test_accept_header_selects_html_or_json(accept: bytes | None, page: bool) -> None:
    """Errors are JSON for API clients and a small HTML page for browsers, by Accept."""
    assert wants_html(accept) is page


@given(st.binary(max_size=60))
def test_any_accept(accept: bytes) -> None:
    """Any Accept header can be evaluated without an error."""
    assert wants_html(accept) in (True, False)


@pytest.mark.parametrize("detail", ["", "no connection in time"])
def test_json(detail: str) -> None:
    """The JSON body has the status, reason, message, request ID and optional detail."""
    media_type, payload = error_body(Reason.NO_UPSTREAM, "id-1", detail, as_html=False)
    assert media_type == "application/json"
    error = {
        "status": 503,
        "reason": "no_upstream",
        "message": "No healthy host is available for this app.",
        **({"detail": detail} if detail else {}),
        "request_id": "id-1",
    }
    assert json.loads(payload) == {"error": error}
    assert payload.endswith(b"\n")


class PageParser(HTMLParser):
    """Collects the elements and text of an HTML page."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.elements: list[str] = []
        self.words = ""
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append(tag)

    def handle_data(self, data: str) -> None:
        self.words += data


ANY_TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=40) | st.just(
    "<script>{status}</script>&\"'{0}"
)


@given(REASONS, ANY_TEXT, ANY_TEXT)
def test_page(reason: Reason, request_id: str, detail: str) -> None:
    """The HTML page has the reason code and escapes all input."""
    media_type, payload = error_body(reason, request_id, detail, as_html=True)
    assert media_type == "text/html; charset=utf-8"
    page = PageParser(payload.decode())
    plain = PageParser(error_body(reason, "", "x" if detail else "", as_html=True)[1].decode())
    assert page.elements == plain.elements
    assert "script" not in page.elements
    assert f"{ERROR_SPECS[reason].status} {reason.value}" in page.words


@pytest.mark.parametrize("reason", Reason)
def test_page_has_no_internal_terms(reason: Reason) -> None:
    """Only the reason code is technical."""
    page = error_body(reason, "id", "cluster main has no host", as_html=True)[1].decode()
    text = page.partition("<body>")[2].replace(reason.value, "").lower()
    assert not re.search(r"\b(cluster|host|gateway|upstream|plugin|route|app|tenant)s?\b", text)


@given(REASONS, ANY_TEXT, ANY_TEXT)
def test_any_json(reason: Reason, request_id: str, detail: str) -> None:
    """The body is valid JSON for any detail and request ID."""
    error = json.loads(error_body(reason, request_id, detail, as_html=False)[1])["error"]
    assert (error["status"], error["reason"]) == (ERROR_SPECS[reason].status, reason.value)
    assert (error["request_id"], error.get("detail", "")) == (request_id, detail)


@given(REASONS, ANY_TEXT)
def test_proxy_status(reason: Reason, detail: str) -> None:
    """RFC 9209, RFC 9651: Proxy-Status names the gateway and the error, with details as one
    string.
    """
    value = proxy_status(reason, detail).decode("ascii")
    head, _, rest = value.partition('; details="')
    error = ERROR_SPECS[reason].error
    assert head == ("smartgw" if error is None else f"smartgw; error={error}")
    assert bool(rest) == bool(detail)
    if rest:
        assert re.fullmatch(r'(?:[ !#-\[\]-~]|\\[\\"])*"', rest)
        shown = re.sub(r"\\(.)", r"\1", rest[:-1])
        assert shown == "".join(c if " " <= c <= "~" else "?" for c in detail)
