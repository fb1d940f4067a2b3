"""Differential fuzzing of HTTP/1.

Our parsing of requests, responses and chunked bodies is compared with llhttp and h11. Intended
differences are listed with their reasons.
"""

import re
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from ipaddress import ip_network

import httptools

from smartgw.base.errors import PARSE_ERROR_REASONS
from smartgw.routing import cors
from smartgw.routing.app_config import AppConfig
from smartgw.routing.wellknown import is_reserved
from smartgw.transport import client_address, headers
from smartgw_hosts.http.heads import HeadLimits, parse_request, parse_response
from smartgw_hosts.http.syntax import normalize_header_name, repair_headers
from tests.support.fuzzing.http1_inputs import Inputs
from tests.support.fuzzing.http1_readers import (
    Field,
    Reading,
    Verdict,
    parse_with_h11,
    parse_with_llhttp,
    parse_with_ours,
)

MESSAGES_PER_INPUT = 6
_MAX_PADDING = 65_536
# Limits for forwarded heads, which can grow because of the headers we add.
_FORWARDED_BOUNDS = HeadLimits(head=100_000, fields=200, field_line=50_000, target=50_000)
# Appended to a close-delimited body, to expose a parser that treats it as anything but body data.
_FILLER = b"\r\n0\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


@dataclass(frozen=True, slots=True)
class Case:
    """A complete or partial message, with any bytes that follow it.

    Attributes:
        method: The method of the corresponding request, or None if the bytes are a request.
    """

    data: bytes
    method: bytes | None
    bounds: HeadLimits

    @property
    def first_line(self) -> bytes:
        """The request or status line."""
        return self.data.lstrip(b"\r\n").partition(b"\r\n")[0]


@dataclass(frozen=True, slots=True)
class Difference:
    """A case on which parsers disagree.

    `reader` names the other parser, or is "" if only our parser is involved.
    """

    description: str
    reader: str
    case: Case
    our_reading: Reading
    other_reading: Reading

    def __str__(self) -> str:
        method = self.case.method
        kind = "request" if method is None else f"answer to {method.decode()}"
        text = (
            f"{self.description} {self.reader}\n  {kind} {self.case.data!r}\n  ours "
            f"{self.our_reading}"
        )
        return f"{text}\n  {self.reader or 'and'} {self.other_reading}"


@dataclass(frozen=True, slots=True)
class Allowance:
    """An intended difference from `reader` or from all parsers, with its reason."""

    description: frozenset[str]
    reader: str
    applies: Callable[[Difference], bool]
    reason: str


def _only_an_eight_bit_target(difference: Difference) -> bool:
    """Return whether the difference disappears when the target is ASCII."""
    case = difference.case
    line = case.first_line
    plain = bytes(byte if byte < 128 else 120 for byte in line)
    data = case.data.replace(line, plain, 1)
    return line != plain and not differences(Case(data, case.method, case.bounds))[0]


def _only_proxy_connection(difference: Difference) -> bool:
    """Return whether the difference disappears when Proxy-Connection has another name."""
    case = difference.case
    data, count = re.subn(rb"(?i)\r\nproxy-connection:", b"\r\nAn-Ordinary-Name:", case.data)
    return count > 0 and not differences(Case(data, case.method, case.bounds))[0]


_CONTROL_HEADERS = frozenset((b"connection", b"transfer-encoding", b"content-length", b"upgrade"))


def _has_control_trailer(difference: Difference) -> bool:
    return any(name in _CONTROL_HEADERS for name, _ in difference.our_reading.trailers)


ALLOWED = (
    Allowance(
        frozenset(("accepted",)),
        "",
        _only_an_eight_bit_target,
        "Clients do send raw UTF-8 in targets. It is no delimiter of anything here and passes byte "
        "for byte, so the framing is as sure as without it.",
    ),
    Allowance(
        frozenset(("keeps",)),
        "h11",
        lambda entry: b"HTTP/1.0" in entry.case.first_line,
        "h11 has no keep-alive for HTTP/1.0; we keep it when Connection says so (RFC 9112 9.3).",
    ),
    Allowance(
        frozenset(("accepted",)),
        "",
        _has_control_trailer,
        "Framing fields in a trailer section are taken out (RFC 9110 6.5.1 lets them "
        "be ignored). h11 and llhttp refuse some values of them.",
    ),
    Allowance(
        frozenset(("keeps",)),
        "llhttp",
        _has_control_trailer,
        "llhttp obeys Connection and Transfer-Encoding in a trailer section. A trailer never "
        "steers the connection, and none of these is passed on.",
    ),
    Allowance(
        frozenset(("keeps",)),
        "llhttp",
        _only_proxy_connection,
        "llhttp takes Proxy-Connection for Connection. It is not a standard header (RFC 9112 "
        "C.2.2), so we ignore it, as h11 does, and never pass it on.",
    ),
    Allowance(
        frozenset(("trailers",)),
        "h11",
        _has_control_trailer,
        "h11 writes the values of framing fields in its own way, in trailers too.",
    ),
    Allowance(
        frozenset(("end", "verdict", "body")),
        "llhttp",
        lambda entry: entry.other_reading.upgrade or entry.other_reading.start == (b"101",),
        "At an upgrade httptools leaves the body to the other protocol, and ends a head one byte "
        "early. We upgrade no request with a body (headers.upgrade_to_try).",
    ),
    Allowance(
        frozenset(("waits",)),
        "h11",
        lambda entry: b"\n" in entry.case.data.replace(b"\r\n", b""),
        "h11 takes a bare LF for the end of a line. An answer that has one stays unfinished for "
        "us, or is refused once an empty line ends its head.",
    ),
)


def differences(case: Case) -> tuple[list[Difference], Reading]:
    """Return the differences between parsers on a case, and our parse result.

    For a response that we repair (RFC 9112 5.1, 5.2), the other parsers get the repaired form.
    """
    found: list[Difference] = []
    head, end, body = case.data.partition(b"\r\n\r\n")
    if case.method is not None and end and _is_repairable(head, case.bounds):
        case = Case((repair_headers(head) or head) + end + body, case.method, case.bounds)

    def record_difference(
        description: str, reader: str, our_reading: Reading, other_reading: Reading
    ) -> None:
        difference = Difference(description, reader, case, our_reading, other_reading)
        for allowed in ALLOWED:
            if (
                description in allowed.description
                and reader == allowed.reader
                and allowed.applies(difference)
            ):
                return
        found.append(difference)

    our_reading = parse_with_ours(case.data, case.bounds, case.method)
    if our_reading.verdict is Verdict.REFUSED:
        if case.method is None and our_reading.status not in PARSE_ERROR_REASONS:
            record_difference("status", "", our_reading, Reading())
        return found, our_reading
    if not our_reading.start:
        others = _read(case, len(case.data))
        for reader, other_reading in others.items():
            if other_reading.verdict is Verdict.COMPLETE:
                record_difference("waits", reader, our_reading, other_reading)
        return found, our_reading
    read, padded = our_reading, case
    if our_reading.verdict is Verdict.INCOMPLETE:
        padding = (
            _FILLER if our_reading.until_close else b"x" * min(our_reading.remaining, _MAX_PADDING)
        )
        if padding:
            padded = Case(case.data + padding, case.method, case.bounds)
            read = parse_with_ours(padded.data, case.bounds, case.method)
    others = _read(padded, read.end or len(padded.data))
    if read.verdict is Verdict.COMPLETE or read.until_close:
        rejections = [
            other_reading
            for other_reading in others.values()
            if other_reading.verdict is Verdict.REFUSED
        ]
        if len(rejections) == len(others):
            record_difference("accepted", "", read, rejections[0])
    for reader, other_reading in others.items():
        if other_reading.verdict is not Verdict.REFUSED:
            description = _describe_difference(reader, read, other_reading)
            if description:
                record_difference(description, reader, read, other_reading)
    return found, our_reading


def _is_repairable(head: bytes, bounds: HeadLimits) -> bool:
    """Return whether a raw response head is within the size limits and can be repaired."""
    return len(head) <= bounds.head and head.count(b"\r\n") <= bounds.fields


def _read(case: Case, end: int) -> dict[str, Reading]:
    """Return the other parsers' results. llhttp cannot parse a response to HEAD."""
    others = {"h11": parse_with_h11(case.data, case.method)}
    if case.method != b"HEAD":
        others["llhttp"] = parse_with_llhttp(case.data, end, case.method)
    return others


def _describe_difference(reader: str, our_reading: Reading, other_reading: Reading) -> str:
    """Describe how two parse results differ, or return "" if they match."""
    if other_reading.verdict is not our_reading.verdict:
        return "verdict"
    if our_reading.verdict is Verdict.COMPLETE:
        if our_reading.end != other_reading.end:
            return "end"
        if our_reading.trailers != other_reading.trailers:
            return "trailers"
        if our_reading.keep_alive and not other_reading.keep_alive:
            return "keeps"
    if our_reading.body != other_reading.body:
        return "body"
    if reader == "h11" and our_reading.until_close != other_reading.until_close:
        return "until_close"
    if not _same_start(our_reading, other_reading):
        return "start"
    return (
        ""
        if _comparable(our_reading, our_reading.headers)
        == _comparable(other_reading, other_reading.headers)
        else "fields"
    )


def _same_start(our_reading: Reading, other_reading: Reading) -> bool:
    """Return whether both results name the same resource, splitting absolute-form targets."""
    if our_reading.start == other_reading.start:
        return True
    method, target = other_reading.start
    if target[:1] == b"/" or method != our_reading.start[0]:
        return False
    try:
        url = httptools.parse_url(target)
    except httptools.HttpParserInvalidURLError:
        # llhttp does not support an empty port (RFC 3986 3.2.3), so skip the comparison.
        return True
    path = (url.path or b"/") + (b"" if url.query is None else b"?" + url.query)
    if method == b"OPTIONS" and not url.path and url.query is None:
        path = b"*"
    # We preserve an empty query, but llhttp treats it as absent.
    same_path = path == our_reading.start[1] or path + b"?" == our_reading.start[1]
    host = (
        our_reading.host.rpartition(b":")[0]
        if url.port is not None
        else our_reading.host.removesuffix(b":")
    )
    return same_path and host.strip(b"[]") == url.host


_CORS_CONFIG = AppConfig(origins=frozenset((b"https://a.example",)))
_MARKED = (b"set-cookie:", b"vary:", b"access-control-", b"ratelimit", b"x-ratelimit")
_OMITTED_HEADERS = frozenset((b"transfer-encoding", b"connection", b"upgrade", b"expect", b"host"))
_FRAMING = (b"content-length", b"transfer-encoding")
_NOT_NOMINATED = frozenset((b"content-length", b"close", b"keep-alive", b"te", b"via"))


def _comparable(reading: Reading, fields: Sequence[Field]) -> list[Field]:
    """Return the headers that our parser keeps, without framing and hop-by-hop headers."""
    options = {
        normalize_header_name(option.strip(b" \t"))
        for name, value in fields
        if name == b"connection"
        for option in value.lower().split(b",")
    } - _NOT_NOMINATED
    # RFC 9110 8.6: 1xx and 204 responses never have a length, so our parser omits it.
    no_length = reading.start == (b"204",) or reading.start[0][:1] == b"1"
    return [
        (name, value)
        for name, value in fields
        if name not in _OMITTED_HEADERS
        and (name in _FRAMING or normalize_header_name(name) not in _FRAMING)
        and normalize_header_name(name) not in options
        and not (no_length and name == b"content-length")
    ]


def difference_in_pieces(case: Case, cuts: Sequence[int]) -> list[Difference]:
    """Return any difference caused by splitting the bytes at `cuts`."""
    unsplit = parse_with_ours(case.data, case.bounds, case.method)
    split = parse_with_ours(case.data, case.bounds, case.method, cuts)
    if unsplit.verdict is split.verdict is Verdict.REFUSED or unsplit == split:
        return []
    return [Difference("pieces", "", case, unsplit, split)]


class ForwardingCheck:
    """Checks that a forwarded head parses the same way as the head that we accepted."""

    def __init__(self) -> None:
        self._request_names = headers.request_names(("X-Real-IP", "X-Host"))
        self._response_names = headers.response_names()
        self._forwarding = client_address.ForwardedHeaders("c", (ip_network("192.0.2.0/24"),))

    def differences(self, case: Case, our_reading: Reading) -> list[Difference]:
        """Return how the next hop would parse the head differently. Our own errors propagate."""
        raw = case.data.removeprefix(b"\r\n") if case.method is None else case.data
        raw = raw.partition(b"\r\n\r\n")[0]
        if case.method is not None:
            response = parse_response(raw, self._response_names, case.bounds, case.method)
            for index in response.marked:
                line = headers.without_wide_domain(response.lines[index], (b"a.example",))
                assert line.lower().startswith(_MARKED)
            cors.apply_config(_CORS_CONFIG, b"https://a.example", response.lines, response.marked)
            names = [line.partition(b":")[0].lower() for line in response.lines]
            assert names.count(b"access-control-allow-origin") == 1
            return []
        request = parse_request(raw, self._request_names, case.bounds)
        assert all(request.lines[index][:11].lower() == b"user-agent:" for index in request.marked)
        is_reserved(request.target)
        authority = request.authority
        forwarded_client = self._forwarding.reported_client(
            "192.0.2.1", b"http", authority, request.captured
        )
        for client in (("192.0.2.1", b"http", authority), forwarded_client):
            lines = self._forwarding.lines(*client)
            upgrade = headers.upgrade_to_try(request, frozenset((b"websocket",)))
            sent = headers.upstream_head(request, lines, b"id", upgrade)
            reparsed = parse_request(sent[:-4], self._request_names, _FORWARDED_BOUNDS)
            same = (
                (request.method, request.target, request.authority, request.length)
                == (reparsed.method, reparsed.target, reparsed.authority, reparsed.length)
                and sent.endswith(b"\r\n\r\n")
                and sent.lower().count(b"\r\nhost:") == 1
                and reparsed.lines[: len(request.lines)] == request.lines
            )
            read = parse_with_h11(sent, None)
            if not same or (read.verdict is Verdict.REFUSED and request.target.isascii()):
                return [
                    Difference("forwarded", "", Case(sent, None, case.bounds), our_reading, read)
                ]
        return []


class Run:
    """A fuzzing run for one seed, with its differences and verdict counts."""

    def __init__(self, seed: int) -> None:
        self.count = 0
        self.found: list[Difference] = []
        self.verdicts: Counter[str] = Counter()
        self._inputs = Inputs(seed)
        self._forwarded = ForwardingCheck()

    def run_once(self) -> None:
        """Generate one input and check each message in it."""
        inputs = self._inputs
        method: bytes | None = None
        kind = self.count % 3
        self.count += 1
        if kind == 0:
            data = inputs.request()
        elif kind == 1:
            data = inputs.response()
            method = inputs.pick((b"GET", b"GET", b"HEAD", b"POST"))
        else:
            data = inputs.chunked()
            method = None if data[:4] == b"POST" else b"GET"
        bounds = inputs.bounds(data)
        for _ in range(MESSAGES_PER_INPUT):
            if not data:
                return
            case = Case(data, method, bounds)
            found, our_reading = self.check(case)
            self.found += found
            self.verdicts[our_reading.verdict.value] += 1
            if found or our_reading.verdict is not Verdict.COMPLETE or not our_reading.keep_alive:
                return
            data = data[our_reading.end :]

    def check(self, case: Case) -> tuple[list[Difference], Reading]:
        """Return all differences on a case, including any crash in our parser."""
        our_reading = Reading()
        try:
            found, our_reading = differences(case)
            found += difference_in_pieces(case, self._inputs.cuts(len(case.data)))
            if our_reading.start and our_reading.verdict is not Verdict.REFUSED:
                found += self._forwarded.differences(case, our_reading)
        except Exception:
            failed = Reading(reason=traceback.format_exc(limit=-3))
            return [Difference("crash", "", case, our_reading, failed)], our_reading
        return found, our_reading


def shrink(run: Run, difference: Difference) -> Difference:
    """Minimize the input of a difference by removing slices."""
    best = difference
    size = max(len(best.case.data) // 2, 1)
    while size:
        index = 0
        while index < len(best.case.data):
            data = best.case.data[:index] + best.case.data[index + size :]
            found, _ = run.check(Case(data, best.case.method, best.case.bounds))
            same = [
                entry
                for entry in found
                if (entry.description, entry.reader) == (best.description, best.reader)
            ]
            if same:
                best = same[0]
            else:
                index += size
        size //= 2
    return best
