"""A catalog of untrusted inputs that could cost disproportionate CPU time for their size.

Add an entry here whenever the code starts to parse a new header, field or option.
tests/support/fuzzing/cost.py measures the inputs, and tests/e2e/transport/test_parsing_cost.py and
`./run bench parsing-cost` use the results.
"""

import json
import struct
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import product

from smartgw.routing.app_config import STICKY_COOKIE
from smartgw_hosts.protocol.identity import encode64

APP, UNKNOWN_HOSTNAME, GATEWAY_HOSTNAME = (
    b"app.smart-app.test",
    b"nobody.smart-app.test",
    b"own.smart-app.test",
)
"""Request hostnames: an app with a host, an unknown hostname, and the gateway itself."""

UNITS: dict[str, bytes] = {
    "letters": b"a",
    "commas": b",",
    "members": b"a,",
    "semicolons": b";",
    "parameters": b"a;q=0.1,",
    "pairs": b"a=b;",
    "spaces": b" ",
    "spaced": b"a , ",
    "quotes": b'"',
    "quoted": b'a="\\"",',
    "digits": b"9",
    "ranges": b"0-1,",
    "dots": b"a.",
    "colons": b":",
    "addresses": b"127.0.0.1,",
    "high bytes": b"\xe9",
    "marks": "\u0315\u0316".encode(),
    "ligatures": "\ufdfa".encode(),
}
"""Patterns that are repeated to fill a value."""

REQUEST_HEADERS = (
    *("Accept", "Accept-Encoding", "Authorization", "Connection", "Content-Length", "Content-Type"),
    *("Access-Control-Request-Headers", "Access-Control-Request-Method", "Cookie", "Expect"),
    *("Forwarded", "If-Match", "If-None-Match", "Keep-Alive", "Origin", "Range", "Referer", "TE"),
    *("Sec-WebSocket-Extensions", "Sec-WebSocket-Key", "Sec-WebSocket-Protocol", "Trailer"),
    *("Transfer-Encoding", "Traceparent", "Tracestate", "Upgrade", "User-Agent", "Via"),
    *("X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Request-Id", "X-Any"),
    *("X-Smartgw-App", "X-Smartgw-Client", "X-Smartgw-Forward", "X-Smartgw-Peer-Hello"),
)
"""Headers that the gateway reads, removes or writes, plus one unknown header."""
GATEWAY_HEADERS = (
    *("Accept", "Authorization", "Content-Type", "Cookie", "If-None-Match", "Origin", "Range"),
    *("X-Any", "X-Request-Id"),
)
"""Headers that matter when the gateway itself responds."""

RESPONSE_HEADERS = (
    *("Access-Control-Allow-Origin", "Access-Control-Expose-Headers", "Connection", "Trailer"),
    *("Content-Length", "Content-Type", "Location", "Set-Cookie", "Transfer-Encoding", "Upgrade"),
    *("RateLimit", "Vary", "Via", "X-Any", "X-Smartgw-Answer", "X-Smartgw-Owner"),
)
"""The equivalent list for a host's response headers."""

MAX_HEADER_BYTES, TARGET_BYTES, HEAD_BYTES, MAX_HEADERS = 16_384, 8_192, 32_768, 100
"""The documented limits."""


@dataclass(frozen=True, slots=True)
class Input:
    """One kind of input.

    Attributes:
        make: Builds an input of approximately the given size.
        max_bytes: The size limit. Larger inputs are rejected or impossible.
    """

    name: str
    make: Callable[[int], bytes]
    max_bytes: int


def filled(unit: bytes, size: int) -> bytes:
    """Repeat a pattern as often as it fits in `size` bytes."""
    return unit * (size // len(unit))


# ---- requests ----


def request(
    hostname: bytes, target: bytes = b"/", *lines: bytes, method: bytes = b"GET", extra: bytes = b""
) -> bytes:
    """Build a raw request."""
    return b"\r\n".join(
        [method + b" " + target + b" HTTP/1.1", b"Host: " + hostname, *lines, b"", extra]
    )


def _header_input(
    hostname: bytes, name: str, label: str, unit: bytes, *others: bytes, method: bytes = b"GET"
) -> Input:
    def make(size: int) -> bytes:
        return request(
            hostname, b"/", *others, line + filled(unit, size - len(line)), method=method
        )

    line = f"{name}: ".encode()
    context = f" beside {others[-1].decode()}" if others else ""
    return Input(f"{name} of {label}{context}, for {hostname.decode()}", make, MAX_HEADER_BYTES)


def _host(label: str, unit: bytes) -> Input:
    return Input(f"Host of {label}", lambda size: request(filled(unit, size)), MAX_HEADER_BYTES)


def _target(name: str, unit: bytes, prefix: bytes = b"/", suffix: bytes = b"") -> Input:
    def make(size: int) -> bytes:
        room = size - len(prefix) - len(suffix)
        return request(APP, prefix + filled(unit, room) + suffix)

    return Input(f"target: {name}", make, TARGET_BYTES)


def _lines(name: str, unit: bytes, hostname: bytes = APP) -> Input:
    """Repeat a header line up to the header limit, replacing `%d` with its index."""

    def make(size: int) -> bytes:
        count = MAX_HEADERS - 2
        room = (size - 64) // count
        numbered = (unit.replace(b"%d", b"%d" % number) for number in range(count))
        return request(hostname, b"/", *(line + b"a" * (room - len(line) - 2) for line in numbered))

    return Input(f"lines: {name}", make, HEAD_BYTES)


def _body(name: str, unit: bytes, *, trailers: bool = False) -> Input:
    def make(size: int) -> bytes:
        filler = filled(unit, size)
        body = b"0\r\n" + filler + b"\r\n" if trailers else filler + b"0\r\n\r\n"
        return request(APP, b"/", b"Transfer-Encoding: chunked", method=b"POST", extra=body)

    return Input(f"body: {name}", make, 1_000 if trailers else MAX_HEADER_BYTES)


NESTED_ESCAPE = b"%2525252541"
"""A nested percent-escape that takes five rounds to decode."""
NEAR_RESERVED_PATH = b"/x/.well-known/xsmartgw/"
"""Contains both segments of a reserved path without being one."""

TARGETS = (
    *(_target(name, unit.replace(b" ", b"+")) for name, unit in UNITS.items()),
    *(
        _target(f"{name}, and a deep escape", unit, b"/", NESTED_ESCAPE)
        for name, unit in UNITS.items()
    ),
    _target("marks, ordered the wrong way", "\u0315".encode(), b"/", "\u0316".encode() * 1_000),
    _target("escaped letters", b"%41"),
    _target("some escaped letters", b"a%41"),
    _target("escaped marks", b"%CC%95%CC%96"),
    _target("escapes of escapes", b"%25252541"),
    _target("escapes that are none", b"%z"),
    _target("Unicode escapes", b"%u0041"),
    _target("Unicode escapes of others", b"%u4e2d"),
    _target("overlong UTF-8", b"\xc0\xae"),
    _target("full width", "\uff41".encode()),
    _target("full width and others", "\u2026\u00e9".encode()),
    _target("segments", b"a/"),
    _target("dot segments", b"../"),
    _target("backslashes", b"\\..;"),
    _target("names of ours and segments", b"a;b./", NEAR_RESERVED_PATH),
    _target("names of ours and backslashes", b"a;b.\\", NEAR_RESERVED_PATH),
    _target("names of ours and marks", "\u0315\u0316".encode(), NEAR_RESERVED_PATH),
    _target("a query", b"a=%41&", b"/?"),
    _target("an absolute form", b"a.", b"http://", b"/"),
    _target("an absolute form with colons", b":", b"http://", b"/"),
)

LINES = (
    _lines("new names", b"n%d: "),
    _lines("long names", b"n%d-" + b"x" * 200 + b": "),
    _lines("names with _", b"n%d_" + b"x_" * 100 + b": "),
    _lines("Connection", b"Connection: a%d, "),
    _lines("Cookie", b"Cookie: a%d="),
    _lines("User-Agent", b"User-Agent: "),
    _lines("Via", b"Via: 1.1 x%d, "),
    _lines("X-Forwarded-For", b"X-Forwarded-For: "),
    _lines("Accept", b"Accept: text/html;q=0.%d, ", UNKNOWN_HOSTNAME),
)

BODIES = (
    _body("tiny chunks", b"1\r\nx\r\n"),
    _body("tiny chunks with zeros", b"01\r\nx\r\n"),
    _body("chunk extensions", b"1;a=b\r\nx\r\n"),
    _body("trailers", b"a: b\r\n", trailers=True),
)

COOKIES = tuple(
    _header_input(APP, "Cookie", label, unit)
    for label, unit in {
        **UNITS,
        "the app's own": b"sid=1;",
        "the app's own, empty": b"sid;",
        "ours": STICKY_COOKIE + b"=x;",
        "ours and others": b"a;" + STICKY_COOKIE + b";",
    }.items()
)
"""Inputs for apps with cookie-based sticky sessions."""

PREFLIGHT = b"Origin: https://a.example", b"Access-Control-Request-Method: PUT"
UPGRADE = b"Connection: upgrade", b"Upgrade: websocket"


COSTLIEST_UNITS = {name: UNITS[name] for name in ("members", "quotes", "marks")}
"""A representative subset of patterns for quick runs."""


def requests(units: Mapping[str, bytes] = UNITS) -> Iterator[Input]:
    """Yield all requests, combining each header with each pattern."""
    yield from (*TARGETS, *LINES, *BODIES)
    for label, unit in units.items():
        yield _host(label, unit)
        for name in REQUEST_HEADERS:
            yield _header_input(APP, name, label, unit)
        for hostname in (UNKNOWN_HOSTNAME, GATEWAY_HOSTNAME):
            for name in GATEWAY_HEADERS:
                yield _header_input(hostname, name, label, unit)
        yield _header_input(
            APP, "Access-Control-Request-Headers", label, unit, *PREFLIGHT, method=b"OPTIONS"
        )
        for name in ("Upgrade", "Sec-WebSocket-Key", "Connection"):
            yield _header_input(APP, name, label, unit, *UPGRADE)


# ---- host responses ----


def raw_response(*lines: bytes, body: bytes = b"") -> bytes:
    """Build a raw host response."""
    length = b"Content-Length: %d" % len(body)
    return b"\r\n".join([b"HTTP/1.1 200 OK", length, *lines, b"", body])


def responses(units: Mapping[str, bytes] = UNITS) -> Iterator[Input]:
    """Yield all responses of a hostile host, combining each header with each pattern."""

    def field(name: str, unit: bytes) -> Callable[[int], bytes]:
        line = f"{name}: ".encode()
        return lambda size: raw_response(line + filled(unit, size - len(line)))

    def lines(line: bytes) -> Callable[[int], bytes]:
        count = MAX_HEADERS - 2
        return lambda size: raw_response(
            *[line + filled(b";domain=a", size // count - len(line))] * count
        )

    for name in RESPONSE_HEADERS:
        for label, unit in units.items():
            yield Input(f"answer, {name}: {label}", field(name, unit), MAX_HEADER_BYTES)
    yield Input("answer: domains", field("Set-Cookie", b"a;domain=a.b;"), MAX_HEADER_BYTES)
    yield Input("answer: cookies", lines(b"Set-Cookie: a=b"), HEAD_BYTES - 512)
    yield Input("answer: Vary", lines(b"Vary: a"), HEAD_BYTES - 512)
    yield Input("answer: lines", lines(b"Access-Control-Any: a"), HEAD_BYTES - 512)


# ---- DNS ----

_QUESTION = b"\4mail\x09smart-app\4test\0\0\1\0\1"
PACKET_BYTES = 4_096


def _packet(questions: int, responses: int, authority: int, additional: int, rest: bytes) -> bytes:
    return b"id" + struct.pack("!5H", 0, questions, responses, authority, additional) + rest


def _opt(options: bytes) -> bytes:
    return b"\0\0\x29\4\xd0\0\0\0\0" + struct.pack("!H", len(options)) + options


def _record(owner: bytes, rdtype: int, rdata: bytes, rdclass: int = 1) -> bytes:
    return owner + struct.pack("!HHIH", rdtype, rdclass, 0, len(rdata)) + rdata


def _options(name: str, option: bytes) -> Input:
    def make(size: int) -> bytes:
        return _packet(1, 0, 0, 1, _QUESTION + _opt(filled(option, size - 60)))

    return Input(f"DNS, options: {name}", make, 1_232)


def _extra_records(name: str, rdtype: int, unit: bytes, prefix: bytes = b"") -> Input:
    def make(size: int) -> bytes:
        rdata = prefix + filled(unit, size - 60 - len(prefix))
        return _packet(1, 0, 0, 1, _QUESTION + _record(b"\0", rdtype, rdata))

    return Input(f"DNS, a record beside it: {name}", make, 1_232)


def _pointers(size: int) -> bytes:
    name = filled(b"\1a", min(size, 250)) + b"\0"
    record = _record(b"\xc0\x0c", 6, b"\xc0\x0c\xc0\x0c" + bytes(20))
    return _packet(1, 0, 0, 7, name + b"\0\1\0\1" + record * 7)


LARGE_ANSWERS = "\n".join(
    (
        "$ORIGIN large.test.\n$TTL 60\n@ SOA a b 1 2 3 4 5\n@ NS a\na DNAME as\nm DNAME ms",
        *(f"*.as A 10.0.{number // 250}.{number % 250}" for number in range(3_900)),
        *(f"*.ms MX 1 {number}." for number in range(3_000)),
    )
)
"""A zone with large responses under `a` and `m` that are unique to each name."""


def _name_under(label: bytes, rdtype: int) -> Input:
    def make(size: int) -> bytes:
        name = bytes((size,)) + b"x" * size + b"\1" + label + b"\5large\4test\0"
        return _packet(1, 0, 0, 0, name + struct.pack("!HH", rdtype, 1))

    return Input(f"DNS, a name that leads to thousands of records of type {rdtype}", make, 20)


def _labels(end: bytes, rdtype: int, label: bytes = b"\1a") -> Input:
    def make(size: int) -> bytes:
        name = filled(label, size - len(end) - 16) + end
        return _packet(1, 0, 0, 0, name + struct.pack("!HH", rdtype, 1))

    return Input(f"DNS, labels of {label[0]} below {end!r}, type {rdtype}", make, 270)


def _long_mac(size: int) -> bytes:
    rdata = b"\x0bhmac-sha256\0" + bytes(8) + struct.pack("!H", size) + bytes(size + 6)
    return _packet(1, 0, 0, 1, _QUESTION + _record(b"\1k\0", 250, rdata, 255))


PACKETS = (
    Input("DNS, a TSIG record with a long MAC", _long_mac, 1_100),
    _labels(b"\1a\5large\4test\0", 1),
    _labels(b"\2as\5large\4test\0", 1),
    _labels(b"\2ms\5large\4test\0", 15),
    _labels(b"\5large\4test\0", 15),
    _name_under(b"a", 1),
    _name_under(b"m", 15),
    _options("none of which means anything", b"\0\x0c\0\0"),
    _options("cookies", b"\0\x0a\0\x08" + b"clientck"),
    _options("subnets", b"\0\x08\0\x07\0\1\x18\0\xc0\0\2"),
    _options("errors", b"\0\x0f\0\2\0\0"),
    _options("names", b"\0\x12\0\1\0"),
    _extra_records("TXT", 16, b"\0"),
    _extra_records("SVCB", 64, b"\0\1\0\0", b"\0\1\0"),
    _extra_records("HIP", 55, b"\1a\0", b"\1\2\0\1ab"),
    _extra_records("TSIG", 250, b"\1a"),
    Input(
        "DNS, a long name",
        lambda size: _packet(1, 0, 0, 0, filled(b"\1a", size) + b"\0\0\1\0\1"),
        250,
    ),
    Input("DNS, pointers to a long name", _pointers, 250),
    Input(
        "DNS, many questions",
        lambda size: _packet(size // 25, 0, 0, 0, filled(_QUESTION, size)),
        1_232,
    ),
    Input("DNS, zeros", lambda size: _packet(1, 0, 0, 0, bytes(size)), PACKET_BYTES),
)


# ---- host messages and state records ----

JSON_UNITS: dict[str, str] = {
    "numbers": "1,",
    "fractions": "1.5,",
    "powers": "1e9,",
    "texts": '"",',
    "escapes": '"\\n",',
    "objects": "{},",
    "members": '{"a":1},',
    "long numbers": "9" * 4_000 + ",",
    "long fractions": "0." + "9" * 4_000 + ",",
}
"""Patterns that are repeated to fill a JSON list."""
MESSAGE_BYTES, RECORD_BYTES = 65_000, 59_000


def _texts(count: int, size: int) -> list[str]:
    """Return distinct strings of about `size` bytes in total, in code point order."""
    return [f"{number:05d}{'x' * (size // count - 8)}" for number in range(count)]


def _in_json(value: dict[str, object], extra: str = "") -> bytes:
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return f"{text[:-1]}{extra}}}".encode()


Make = Callable[..., dict[str, object]]
"""Builds a message or record with the given fields."""


def in_json(make: Make, max_bytes: int) -> Iterator[Input]:
    """Yield JSON objects that each have one extra field that is slow to parse."""

    def make_input(
        label: str, opens: str, closes: str = "", begin: str = "", end: str = ""
    ) -> Input:
        def build(size: int) -> bytes:
            count = (size - 400) // len(opens + closes)
            return _in_json(make(), f',"x":{begin}{opens * count}1{closes * count}{end}')

        return Input(label, build, max_bytes)

    for label, unit in JSON_UNITS.items():
        yield make_input(f"a list of {label}", unit, begin="[", end="]")
    yield make_input("lists in lists", "[", "]")
    yield make_input("objects in objects", '{"a":', "}")


def apps(make: Make, max_bytes: int) -> Iterator[Input]:
    """Yield messages or enrollments with many apps, or with costly app names."""

    def make_input(label: str, of_size: Callable[[int], list[str]]) -> Input:
        return Input(label, lambda size: _in_json(make(apps=of_size(size))), max_bytes)

    marks = "\u0315\u0316" * 31
    yield make_input("1,000 apps", lambda size: _texts(1_000, size - 4_000))
    yield make_input("long apps", lambda size: _texts(size // 270, size - 400))
    yield make_input("apps of marks", lambda size: [f"{n:04d}{marks}" for n in range(size // 140)])


def names(make: Make, max_bytes: int) -> Iterator[Input]:
    """Yield app records with many names, or with one costly name."""

    def make_input(label: str, field_name: str, begin: str, unit: str, *, single: bool) -> Input:
        def build(size: int) -> bytes:
            text = begin + unit * ((size - 400) // len(unit.encode()))
            return _in_json(make(**{field_name: text if single else [text]}))

        return Input(f"{field_name} of {label}", build, max_bytes)

    for label, unit in {"marks": "\u0315\u0316", "letters": "a", "dots": "a."}.items():
        for field_name in ("app_id", "label"):
            yield make_input(label, field_name, "xn--", unit, single=True)
        yield make_input(label, "hostnames", "xn--", unit, single=False)
        yield make_input(label, "origins", "https://xn--", unit, single=False)
    yield Input(
        "1,000 hostnames",
        lambda size: _in_json(make(hostnames=[f"{t}.de" for t in _texts(1_000, size - 8_000)])),
        max_bytes,
    )


PATTERNS = (*(f"*{number}y*" for number in range(16)), *(f"{number}*y" for number in range(984)))
"""The maximum number of enrollment app patterns, each costly to match."""


# ---- routes ----


def costly_rules() -> dict[str, object]:
    """Return rules with hundreds of matches of each costly kind."""
    forks = product(*(("a", f"{{v{number}}}") for number in range(9)))
    matches: list[dict[str, object]] = [{"prefix": "/" + "/".join(parts)} for parts in forks]
    for number in range(600):
        matches += [
            {"prefix": "/h", "headers": {"a": f"*a{number}a*"}},
            {"prefix": "/c", "cookies": {"a": f"*a{number}a*"}},
            {"prefix": "/q", "query": {"a": f"*a{number}a*"}},
            {"prefix": "/s", "headers": {"a": "*".join(f"aa{number}") + "*"}},
            {"prefix": f"/v/{'a' * (number % 25)}{{v}}{'a' * (number // 25)}"},
        ]
    routes = [{"name": f"r{n}", "match": matches[n : n + 16]} for n in range(0, len(matches), 16)]
    guard = {"ip_filter": {"deny": ["192.0.2.0/24"]}}
    closed = {"name": "closed", "match": [{"path": "/Closed/"}], "plugins": [guard]}
    return {"routes": [*routes, closed, {"name": "all"}]}


def routed() -> Iterator[Input]:
    """Yield requests for an app with `costly_rules`, including short ones within all limits."""

    def make_input(template: bytes, unit: bytes, max_bytes: int) -> Input:
        def build(size: int) -> bytes:
            units = [unit.replace(b"#", b"%d" % number) for number in range(size // len(unit))]
            return request(APP, *template.replace(b"@", b"".join(units)[:size]).split(b"\n"))

        return Input(f"{template!r} with {max_bytes} bytes of {unit!r}", build, max_bytes)

    in_paths = b"a /a / /A % %25 %41/ %2F %5C ;/ /%C3%A4 %C3%A4 /%253B%252F%255C;%00/".split()
    units = {
        b"/h\na: @": (b"a", b"a#b#a"),
        b"/s\na: @": (b"a", b"a#"),
        b"/c\nCookie: @": (b";", b"a=#;", b"a=a#b#a;"),
        b"/q?@": (b"&", b"%", b"a=#&", b"%61=%61#&"),
        b"/a" * 9 + b"/%@": (b"25",),
        **dict.fromkeys((b"/a" * 9 + b"/@", b"/v/@", b"/@"), tuple(in_paths)),
    }
    for template, filler in units.items():
        for unit, max_bytes in product(filler, (30, 120, 500, 2_000, 4_000, 8_000)):
            yield make_input(
                template, unit, max(max_bytes, 2 * len(unit))
            )  # Even the half-size input must contain one pattern.


# ---- credentials ----

TOKEN_BYTES = 16_384
_SIGNATURE = b"." + b"A" * 85 + b"Q"


def _token(label: str, unit: bytes) -> Input:
    def build(size: int) -> bytes:
        listed = filled(unit, size * 3 // 4 - 150)
        claims = b'{"iss":"i","aud":"a","sub":"s","exp":9999999999,"x":[%b0]}' % listed
        encoded = (encode64(part).encode() for part in (b'{"alg":"EdDSA"}', claims))
        return b"Bearer " + b".".join(encoded) + _SIGNATURE

    return Input(f"a token with {label}", build, TOKEN_BYTES)


TOKENS = (
    *(_token(label, unit.encode()) for label, unit in JSON_UNITS.items()),
    Input("dots", lambda size: b"Bearer " + filled(b"a.", size), MAX_HEADER_BYTES),
    Input("letters", lambda size: b"Bearer " + filled(b"a", size), MAX_HEADER_BYTES),
)
