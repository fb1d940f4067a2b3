"""Generates HTTP/1 fuzzing inputs from a grammar of edge cases, seed files and mutations.

All randomness comes from one `random.Random`, so a seed reproduces a run. Each part of a message is
usually valid, so that the parser gets far enough to reach the invalid part.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random

from smartgw_hosts.http.heads import HeadLimits
from tests.support.paths import DATA_DIR

DATA = DATA_DIR
_MAX_SEED = 2_048
_MAX_INPUT = 6_000
_MAX_SINGLE_BYTES = 400

METHODS = (*(b"GET", b"POST", b"HEAD", b"OPTIONS", b"PUT", b"DELETE", b"PATCH"),)
ODD_METHODS = (
    *(b"get", b"BREW", b"CONNECT", b"TRACE", b"PRI", b"M-SEARCH", b"G\x00T", b"", b"*", b"A_B"),
)
TARGETS = (
    *(b"/", b"/p", b"/p?x=1", b"//x", b"/a%2Fb", b"/?", b"*", b"p", b"", b"/p#f", b"/\xff"),
    *(b"/\xc3\xa9", b"/a\tb", b"/\x00", b'/|{}^`"<>\\', b"http://b/", b"http://b", b"http://b?q"),
    *(b"HTTP://B:80/p", b"https://b/p", b"http://", b"http:///p", b"ftp://b/", b"http://u@b/"),
    *(b"http://[::1]:80/", b"b:80", b"http://b:99999/", b"http://b\\c/", b"http:/b", b"://b/"),
    *(b"http://b/p http", b"/http://b/"),
)
VERSIONS = (b"HTTP/1.1",) * 12 + (b"HTTP/1.0",) * 3
ODD_VERSIONS = (
    *(b"HTTP/1.2", b"HTTP/2.0", b"http/1.1", b"HTTP/1.1 ", b"HTTP/11.1", b"HTTP/1", b""),
    *(b"HTTP/1.10",),
)
HOSTS = (
    *(b"Host: a.example", b"host:a.example:80", b"HOST: A.Example.", b"Host: [::1]:80", b"Host:"),
    *(b"Host: a b", b"Host: a, b", b"Host: x@a", b"Host : a", b"Host: a\t", b"H_ost: a"),
    *(b"Host: a\xff",),
)
LENGTHS = (
    *(b"Content-Length: %d", b"content-length:%d", b"Content-Length:\t%d \t"),
    *(b"Content-Length: 0%d", b"Content-Length: +%d", b"Content-Length: -%d"),
    *(b"Content-Length: 0x%x", b"Content-Length: %d, %d", b"Content_Length: %d"),
    *(b"Content-Length : %d", b"Content-Length: %d\r\n 0", b"Content-Length: %d;"),
    *(b"Content-Length: 1%019d", b"Content-Length: %d\x0b", b"Content-Length: \xef\xbc\x95%d"),
    *(b"Content-Length: 1_%d",),
)
CODINGS = (
    *(b"Transfer-Encoding: chunked", b"transfer-encoding:Chunked", b"TRANSFER-encoding: chunked "),
    *(b"Transfer-Encoding:\tchunked \t", b"Transfer-Encoding: gzip, chunked"),
    *(b"Transfer-Encoding: chunked, chunked", b"Transfer-Encoding: ,chunked"),
    *(b"Transfer-Encoding: identity", b"Transfer-Encoding:", b"Transfer_Encoding: chunked"),
    *(b"Transfer-Encoding : chunked", b"Transfer-Encoding: chunked;q=1"),
    *(b"Transfer-Encoding: xchunked", b"Transfer-Encoding: chunked\x0b"),
    *(b'Transfer-Encoding: "chunked"', b"Transfer-Encoding:\r\n chunked"),
    *(b"Transfer-Encoding: chunked\x00", b"Transfer\xad-Encoding: chunked"),
    *(b"TransferEncoding: chunked",),
)
FIELDS = (
    *(b"Connection: close", b"Connection: keep-alive", b"Connection: Keep-Alive, close"),
    *(b"connection: upgrade", b"Connection: X-A, Host", b"Connection: content-length"),
    *(b"Connection: transfer-encoding, close", b"Connection:", b"Upgrade: websocket"),
    *(b"Upgrade: h2c", b"Upgrade: a, b/1", b"Expect: 100-continue", b"Expect: x", b"X-A: 1"),
    *(b"X-A: 2", b"X-A:", b"X_A: 3", b"x-a:  v  v ", b'X-A: "q;"', b"X-A:\tt", b"TE: trailers"),
    *(b"Trailer: X-T", b"Cookie: a=b; c=d", b"User-Agent: f", b"X-Forwarded-For: 1.2.3.4"),
    *(b"Accept: text/html", b"X-A: \xe4", b"X-A: a\x01b", b"X-A: a\x7fb", b"X-A: a\x00b"),
    *(b"X-A: a\rb", b"X-A: a\nb", b"X-A\x00: 1", b": v", b"NoColon", b" X-A: folded"),
    *(b"\tX-A: folded", b"X-A : 1", b"X A: 1", b"X(: 1", b"X\xff: 1", b"X:: 1"),
    *(b"Proxy-Connection: keep-alive", b"Keep-Alive: timeout=5", b"HTTP2-Settings: AA"),
    *(b"Sec-WebSocket-Key: x",),
)
EXTENSIONS = (
    *(b";a", b";a=b", b';a="q;\\""', b";", b" ;a", b"; a = b", b";a\xff", b";a\x00", b";a\rb"),
    *(b";=", b";a=", b';a="', b";\t"),
)
SIZES = (
    *(b"+%x", b"-%x", b"0x%x", b" %x", b"%x ", b"%x\t", b"_%x", b"%xg", b"00000000%x"),
    *(b"0000000000000000%x", b"%X", b"", b"1%016x"),
)
TRAILERS = (
    *(b"X-T: 1", b"x-t:", b"Content-Length: 3", b"Transfer-Encoding: chunked", b"Host: b"),
    *(b"NoColon", b" folded", b"X T: 1", b"X-T: a\x00", b"X-T: a\rb", b": v", b"X-T : 1"),
    *(b"X-T: \xff", b"Trailer: X", b"Connection: close"),
)
STATUSES = (b"200 OK",) * 8 + (
    *(b"204 No Content", b"304 Not Modified", b"100 Continue", b"103 Early Hints"),
    *(b"101 Switching Protocols", b"200", b"200 ", b"404 Not \xff", b"206  x"),
    *(b"205 Reset Content", b"500 a\tb", b"599 x"),
)
ODD_STATUSES = (
    *(b"20 OK", b"2000 OK", b"099 x", b"600 x", b"abc x", b"+20 x", b" 200 OK", b"200OK"),
    *(b"200\tOK", b"", b"200 a\rb", b"999 x", b"000 x"),
)
TOKENS = (
    *(b"\r\n", b"\n", b"\r", b"\r\n\r\n", b"\x00", b" ", b"\t", b":", b";", b",", b"\x0b"),
    *(b"\x0c", b"\x7f", b"\x80", b"\xff", b"_", b"-", b"0\r\n\r\n", b"5\r\nhello\r\n", b"0"),
    *(b"1", b"f", b"\r\nHost: b", b"HTTP/1.1", b"HTTP/1.0", b"GET / HTTP/1.1\r\nHost: s\r\n\r\n"),
    *(b"chunked", b"Transfer-Encoding: chunked\r\n", b"Content-Length: 5\r\n"),
    *(b"Connection: close\r\n", b"\r\n ", b"\r\r\n", b"\n\r\n"),
)


class Inputs:
    """Generates requests, responses, and chunked bodies for either."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._requests = _seeds(DATA / "http1") or [b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"]
        self._responses = _seeds(DATA / "responses") or [b"HTTP/1.1 200 OK\r\n\r\n"]

    def request(self) -> bytes:
        """Return a request, often followed by a second one."""
        rng = self._random
        if rng.random() < 0.25:
            data = rng.choice(self._requests)
        else:
            data = self._message(self._request_line())
            while rng.random() < 0.3:
                data += self._message(self._request_line())
        return self._mutated(data, self._requests)

    def response(self) -> bytes:
        """Return a host's response."""
        rng = self._random
        if rng.random() < 0.2:
            data = rng.choice(self._responses)
        else:
            data = self._message(self._status_line(), host=False)
            if rng.random() < 0.2:
                data += self._message(self._status_line(), host=False)
        return self._mutated(data, self._responses)

    def chunked(self) -> bytes:
        """Return a chunked POST or response head, followed by body bytes."""
        head = self._random.choice(
            (
                b"POST /p HTTP/1.1\r\nHost: a.example\r\nTransfer-Encoding: chunked\r\n\r\n",
                b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
            )
        )
        body = self._chunks() + b"GET /next HTTP/1.1\r\n"
        return head + self._mutated(body, (self._chunks(),))

    def cuts(self, size: int) -> list[int]:
        """Return offsets at which to split the data, either a few or at every byte."""
        if 1 < size < _MAX_SINGLE_BYTES and self._random.random() < 0.1:
            return list(range(1, size))
        count = min(self._random.choice((1, 1, 2, 3, 8)), max(size - 1, 0))
        return sorted(self._random.sample(range(1, size), count)) if count else []

    def bounds(self, data: bytes) -> HeadLimits:
        """Return the default limits, or limits that the data meets exactly or exceeds by one."""
        rng = self._random
        if rng.random() < 0.75:
            return HeadLimits()
        head = data[: data.find(b"\r\n\r\n", 2)]
        lines = head.split(b"\r\n")
        exact = (len(head), len(lines) - 1, max(map(len, lines[1:]), default=8), len(lines[0]) - 13)
        return HeadLimits(*(max(size + rng.choice((-1, 0, 0, 1, 20)), 4) for size in exact))

    def pick(self, choices: Sequence[bytes]) -> bytes:
        """Return a random choice."""
        return self._random.choice(choices)

    # ---- the grammar ----

    def _usually(
        self, usual: Sequence[bytes], odd: Sequence[bytes], probability: float = 0.05
    ) -> bytes:
        return self._random.choice(odd if self._random.random() < probability else usual)

    def _request_line(self) -> bytes:
        rng = self._random
        target = rng.choice(TARGETS if rng.random() < 0.4 else (b"/", b"/p", b"/p?x=1"))
        parts = (self._usually(METHODS, ODD_METHODS), target, self._usually(VERSIONS, ODD_VERSIONS))
        return self._usually((b" ",), (b"  ", b"\t", b""), 0.02).join(parts)

    def _status_line(self) -> bytes:
        return self._usually(VERSIONS, ODD_VERSIONS) + b" " + self._usually(STATUSES, ODD_STATUSES)

    def _message(self, line: bytes, host: bool = True) -> bytes:
        rng = self._random
        lines = [HOSTS[0] if rng.random() < 0.8 else rng.choice(HOSTS)] if host else []
        body = b""
        framing = rng.random()
        if framing < 0.35:
            body = bytes(rng.choice(b"ab\r\n0 ") for _ in range(rng.randrange(9)))
            template = self._usually(LENGTHS[:3], LENGTHS, 0.3)
            lines.append(
                template.replace(b"%d", b"%d" % len(body)).replace(b"%x", b"%x" % len(body))
            )
        elif framing < 0.65:
            body = self._chunks()
            lines.append(self._usually(CODINGS[:3], CODINGS, 0.3))
        for pool, probability in ((FIELDS, 0.6), (FIELDS, 0.3), (FIELDS, 0.2), (HOSTS, 0.03)):
            if rng.random() < probability:
                lines.append(rng.choice(pool))
        if rng.random() < 0.08:
            # Add duplicate or conflicting framing headers.
            template = rng.choice((*LENGTHS, *CODINGS))
            lines.append(template.replace(b"%d", b"3").replace(b"%x", b"3"))
        rng.shuffle(lines)
        end = self._usually((b"\r\n",), (b"\n", b"\r", b"\r\r\n"), 0.02)
        return end.join((line, *lines, b"", b"")) + body

    def _chunks(self) -> bytes:
        rng = self._random
        data = b""
        for _ in range(rng.choice((0, 1, 1, 2, 3))):
            size = rng.choice((1, 2, 5, 10, 16, 31))
            data += self._size(size) + bytes(rng.choice(b"ab\r\n0;") for _ in range(size)) + b"\r\n"
        data += self._size(0)
        for _ in range(rng.choice((0, 0, 0, 1, 2))):
            data += rng.choice(TRAILERS if rng.random() < 0.3 else TRAILERS[:2]) + b"\r\n"
        return data + b"\r\n"

    def _size(self, size: int) -> bytes:
        template = self._usually((b"%x",), SIZES, 0.06)
        data = template % size if b"%" in template else template
        if self._random.random() < 0.15:
            data += self._usually(EXTENSIONS[:3], EXTENSIONS, 0.3)
        return data + self._usually((b"\r\n",), (b"\n", b"\r", b"\r\r\n", b""), 0.02)

    # ---- mutations ----

    def _mutated(self, data: bytes, others: Sequence[bytes]) -> bytes:
        rng = self._random
        for _ in range(rng.choice((0, 0, 1, 1, 2, 4))):
            data = rng.choice(MUTATIONS)(data, rng, others)
        return data[:_MAX_INPUT]


def _flip(data: bytes, rng: Random, others: Sequence[bytes]) -> bytes:
    if not data:
        return data
    offset = rng.randrange(len(data))
    return data[:offset] + bytes([rng.randrange(256)]) + data[offset + 1 :]


def _insert(data: bytes, rng: Random, others: Sequence[bytes]) -> bytes:
    offset = rng.randint(0, len(data))
    return data[:offset] + rng.choice(TOKENS) + data[offset:]


def _delete(data: bytes, rng: Random, others: Sequence[bytes]) -> bytes:
    offset = rng.randint(0, len(data))
    return data[:offset] + data[offset + rng.choice((1, 1, 2, 8)) :]


def _repeat(data: bytes, rng: Random, others: Sequence[bytes]) -> bytes:
    offset = rng.randint(0, len(data))
    return data[: offset + rng.choice((1, 2, 20))] + data[offset:]


def _cut(data: bytes, rng: Random, others: Sequence[bytes]) -> bytes:
    return data[: rng.randint(0, len(data))]


def _join(data: bytes, rng: Random, others: Sequence[bytes]) -> bytes:
    other = rng.choice(others)
    return data[: rng.randint(0, len(data))] + other[rng.randint(0, len(other)) :]


def _move_line(data: bytes, rng: Random, others: Sequence[bytes]) -> bytes:
    lines = data.split(b"\r\n")
    line = lines.pop(rng.randrange(len(lines)))
    lines.insert(rng.randint(0, len(lines)), line)
    return b"\r\n".join(lines)


def _add_line(data: bytes, rng: Random, others: Sequence[bytes]) -> bytes:
    lines = data.split(b"\r\n")
    line = rng.choice(rng.choice((FIELDS, HOSTS, CODINGS, TRAILERS)))
    lines.insert(rng.randint(0, min(len(lines), 6)), line)
    return b"\r\n".join(lines)


Mutation = Callable[[bytes, Random, Sequence[bytes]], bytes]
MUTATIONS: tuple[Mutation, ...] = (
    *(_flip, _insert, _insert, _delete, _repeat, _cut, _join, _move_line, _add_line),
)


def _seeds(folder: Path) -> list[bytes]:
    """Return the small raw cases in a directory, or none if it does not exist."""
    return [
        data for path in sorted(folder.glob("*.raw")) if len(data := path.read_bytes()) <= _MAX_SEED
    ]
