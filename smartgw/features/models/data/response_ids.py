"""Signed IDs that bind a stored response to its owner and its home host.

An ID is `resp_` followed by the base64url encoding of the signing key's ID, the home host, the
model, the host's own response ID, and a MAC over all of these and the owner. Any gateway can read
the home host and route to it. Only that host's cluster has to verify the MAC, so clusters do not
need a shared key. The ID of an item or a message has the same encoding, after the host's own
prefix and `SIGNED_ITEM_MARK`, because clients tell the kinds of items apart by their prefixes.

`IdRewriter` replaces the host's IDs in a JSON body or an event stream as the response is proxied.
"""

import hmac
import json
import re
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final
from urllib.parse import quote

from smartgw_hosts.protocol.identity import decode64, encode64

MAX_UPSTREAM_ID: Final = 1_024
"""Maximum length of a host's own id, in bytes."""
TAG_BYTES: Final = 4
NO_CLUSTER: Final = bytes(TAG_BYTES)
"""The cluster tag of a URL upstream, which every cluster reaches directly."""

SIGNED_ITEM_MARK: Final = b"_sgw"

_PREFIX: Final = "resp_"
_ITEM_PREFIX: Final = re.compile(r"[a-z]{1,16}(?=_)")
_SIGNED_PREFIX: Final = re.compile(rf"[a-z]{{1,16}}{SIGNED_ITEM_MARK.decode()}|{_PREFIX}")
_VERSION: Final = 1
_HEADER: Final = struct.Struct("!B2s4s4s4s16sH")
_MAC_BYTES: Final = 16
_MAX_TEXT: Final = 2_048
_MAX_PATH: Final = 4
_ITEM_ID: Final = b'"item_id"'
_ITEM_ID_IN_EVENT: Final = re.compile(rb'("item_id": ?")([^"\\\x80-\xff]{1,%d})"' % MAX_UPSTREAM_ID)
_MAX_NAME: Final = 32
_STRUCTURE: Final = re.compile(rb'["{}\[\],]')
_STRING: Final = re.compile(rb'[^"\\]*+(?>\\.[^"\\]*+)*+', re.DOTALL)
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_DATA: Final = b"data:"
_LINE_START: Final = len(_BYTE_ORDER_MARK + _DATA)

type IdPath = tuple[bytes | None, ...]
"""The field names that lead to an ID in a JSON document. None stands for any index of an array."""


@dataclass(frozen=True, slots=True)
class IdPaths:
    """Where a response has the IDs to sign, in a JSON body and in an event of a stream."""

    in_body: frozenset[IdPath]
    in_event: frozenset[IdPath]


def _responses_paths(in_body: list[IdPath], in_event: list[IdPath]) -> IdPaths:
    in_body = [(b"id",), (b"previous_response_id",), *in_body]
    in_event = [(b"response_id",), *in_event, *((b"response", *path) for path in in_body)]
    return IdPaths(frozenset(in_body), frozenset(in_event))


RESPONSE_IDS: Final = _responses_paths([], [])
RESPONSE_AND_ITEM_IDS: Final = _responses_paths(
    [(b"output", None, b"id"), (b"output", None, b"approval_request_id")],
    [(b"item_id",), (b"item", b"id"), (b"item", b"approval_request_id")],
)
MESSAGE_IDS: Final = IdPaths(frozenset({(b"id",)}), frozenset({(b"message", b"id")}))
_RESPONSE_PATHS: Final = RESPONSE_IDS.in_body | RESPONSE_IDS.in_event


def tag_of(name: str) -> bytes:
    """Return the short hash that represents a cluster, app or deployment in a response ID."""
    return blake2b(name.encode(), digest_size=TAG_BYTES, person=b"smartgw-home").digest()


@dataclass(frozen=True, slots=True)
class Home:
    """The host that stores a response.

    Attributes:
        cluster, app, deployment: see `tag_of`.
        host: the host's token, as in the cookie of sticky sessions.
        model: the model's name in the catalog, empty for other apps.
    """

    cluster: bytes
    app: bytes
    deployment: bytes
    host: bytes
    model: str


@dataclass(frozen=True, slots=True)
class ResponseId:
    """A parsed id. Nothing in it is trustworthy until `ResponseKeys.verify` has accepted it."""

    key_id: bytes
    home: Home
    upstream_id: str
    payload: bytes
    mac: bytes


def parse_id(text: str) -> ResponseId | None:
    """Parse an id that a gateway has issued. Return None for any other text."""
    prefix = _SIGNED_PREFIX.match(text)
    if prefix is None or len(text) > _MAX_TEXT:
        return None
    try:
        data = decode64(text[prefix.end() :])
        payload = data[:-_MAC_BYTES]
        version, key_id, cluster, app, deployment, host, size = _HEADER.unpack_from(payload)
        names = payload[_HEADER.size :]
        model = names[:size].decode()
        upstream_id = names[size:].decode()
    except ValueError, struct.error:
        return None
    if version != _VERSION or not upstream_id:
        return None
    home = Home(cluster=cluster, app=app, deployment=deployment, host=host, model=model)
    return ResponseId(key_id, home, upstream_id, payload, data[-_MAC_BYTES:])


class ResponseKeys:
    """Signs IDs with the first secret, and accepts IDs signed with any of the secrets."""

    def __init__(self, secrets: Sequence[bytes]) -> None:
        self._keys = [
            (blake2b(key=secret, digest_size=2, person=b"smartgw-key-id").digest(), secret)
            for secret in secrets
        ]

    def sign(
        self, owner: Sequence[str], home: Home, upstream_id: str, *, is_item: bool = False
    ) -> str:
        """Return the signed ID that `owner` receives instead of the host's ID."""
        key_id, secret = self._keys[0]
        model = home.model.encode()
        header = _HEADER.pack(
            _VERSION, key_id, home.cluster, home.app, home.deployment, home.host, len(model)
        )
        payload = header + model + upstream_id.encode()
        prefix = _PREFIX
        if is_item:
            kind = _ITEM_PREFIX.match(upstream_id)
            prefix = ("item" if kind is None else kind[0]) + SIGNED_ITEM_MARK.decode()
        return prefix + encode64(payload + _mac(secret, owner, payload))

    def verify(self, owner: Sequence[str], parsed: ResponseId) -> bool:
        """Return whether an id is unaltered and was issued to `owner`."""
        return any(
            hmac.compare_digest(_mac(secret, owner, parsed.payload), parsed.mac)
            for _, secret in self._keys
        )

    def has_key(self, key_id: bytes) -> bool:
        """Return whether this gateway has the key that an id names."""
        return any(known == key_id for known, _ in self._keys)


def _mac(secret: bytes, owner: Sequence[str], payload: bytes) -> bytes:
    parts = [*(part.encode() for part in owner), payload]
    text = b"".join(len(part).to_bytes(4, "big") + part for part in parts)
    return blake2b(text, key=secret, digest_size=_MAC_BYTES, person=b"smartgw-response").digest()


class _Document:
    """Rewrites one JSON document. It buffers nothing but the id that it is reading."""

    def __init__(self, replace: Callable[[str, bool], str], paths: frozenset[IdPath]) -> None:
        self._replace = replace
        self._paths = paths
        self._path: list[bytes | None] = []
        self._excess_depth = 0  # the open containers that are too deep to have an id
        self._expects_name = False
        self._name = b""
        self._in_string = False
        self._escaped = False
        self._id: bytes | None = None

    def feed(self, data: bytes) -> bytes:
        output: list[bytes] = []
        offset = 0
        while offset < len(data):
            if self._in_string:
                offset = self._read_string(data, offset, output)
                continue
            found = _STRUCTURE.search(data, offset)
            end = len(data) if found is None else found.end()
            output.append(data[offset:end])
            offset = end
            if found is not None:
                self._consume(found[0])
        return b"".join(output)

    def flush(self) -> bytes:
        """Return the buffered part of an unterminated ID."""
        held = self._id or b""
        self._id = None
        return held

    def _consume(self, token: bytes) -> None:
        if token == b'"':
            self._in_string = True
            if self._expects_name:
                self._name = b""
            elif not self._excess_depth and tuple(self._path) in self._paths:
                self._id = b""
            return
        if token in b"{[":
            if len(self._path) == _MAX_PATH:
                self._excess_depth += 1
            else:
                self._path.append(b"" if token == b"{" else None)
        elif token != b",":
            if self._excess_depth:
                self._excess_depth -= 1
            elif self._path:
                self._path.pop()
        in_object = not self._excess_depth and bool(self._path) and self._path[-1] is not None
        self._expects_name = in_object and token in b"{,"

    def _read_string(self, data: bytes, offset: int, output: list[bytes]) -> int:
        """Read a string up to its end or the end of `data`. Return the position after that."""
        found = _STRING.match(data, offset + self._escaped)
        assert found is not None
        end = found.end()
        closed = data[end : end + 1] == b'"'
        self._escaped = not closed and end < len(data)
        text = data[offset:end] if closed else data[offset:]
        if self._id is None:
            output.append(text)
            if self._expects_name:
                self._name = (self._name + text[:_MAX_NAME])[:_MAX_NAME]
        else:
            self._id += text
            if len(self._id) > MAX_UPSTREAM_ID:
                output.append(self.flush())
            elif closed:
                output.append(self._replace_id(self.flush()))
        if not closed:
            return len(data)
        output.append(b'"')
        if self._expects_name:
            self._path[-1] = self._name
        self._in_string = False
        self._expects_name = False
        return end + 1

    def _replace_id(self, text: bytes) -> bytes:
        is_item = self._paths is MESSAGE_IDS.in_body or tuple(self._path) not in _RESPONSE_PATHS
        try:
            return self._replace(json.loads(b'"%b"' % text), is_item).encode() if text else text
        except ValueError:
            return text


class IdRewriter:
    """Rewrites the IDs at some paths, leaving all other bytes unchanged."""

    def __init__(
        self, replace: Callable[[str, bool], str], paths: IdPaths, *, streamed: bool
    ) -> None:
        """Create a rewriter.

        Args:
            replace: maps a host's ID, and whether it is that of an item or a message, to the
                client-facing ID, which must not need JSON escaping.
        """
        self._replace = replace
        self._paths = paths.in_event if streamed else paths.in_body
        self._streamed = streamed
        self._document = _Document(replace, self._paths)
        self._signs_deltas = (b"item_id",) in self._paths
        # Consecutive deltas belong to one item. No event has the initial value.
        self._last_item = self._last_signed_item = b"\0"
        self._line = b""  # the start of the current line
        self._after_return = False
        self._between_events = True

    def feed(self, payload: bytes) -> bytes:
        """Rewrite the next chunk of the body, and return the bytes to forward to the client."""
        if not self._streamed:
            return self._document.feed(payload)
        # Nearly all events are deltas, which arrive complete and contain no response id.
        if self._between_events and payload.endswith(b"\n\n") and not _may_have_id(payload):
            self._after_return = False
            return self._sign_deltas(payload) if self._signs_deltas else payload
        return b"".join([self._read_line(line) for line in payload.splitlines(keepends=True)])

    def finish(self) -> bytes:
        """Handle the end of the body, and return the remaining bytes to forward."""
        return self._document.flush()

    def _sign_deltas(self, events: bytes) -> bytes:
        before, found, after = events.partition(self._last_item)
        if found and _ITEM_ID not in before and _ITEM_ID not in after:
            return before + self._last_signed_item + after
        return _ITEM_ID_IN_EVENT.sub(self._replace_item_id, events)

    def _replace_item_id(self, found: re.Match[bytes]) -> bytes:
        if found[0] != self._last_item:
            self._last_item = found[0]
            signed = self._replace(found[2].decode(), True)
            self._last_signed_item = b'%b%b"' % (found[1], signed.encode())
        return self._last_signed_item

    def _read_line(self, line: bytes) -> bytes:
        """Read a line of an event stream, or a part of one."""
        ends_split_crlf = self._after_return and line == b"\n"
        self._after_return = line.endswith(b"\r")
        if ends_split_crlf:
            return line
        text = line.rstrip(b"\r\n")
        ending = line[len(text) :]
        self._line = (self._line + text[:_LINE_START])[:_LINE_START]
        self._between_events = not self._line
        if self._between_events:
            self._document = _Document(self._replace, self._paths)
        elif self._line.removeprefix(_BYTE_ORDER_MARK).startswith(_DATA):
            text = self._document.feed(text)
        if ending:
            self._line = b""
            text += self._document.flush()
        return text + ending


def _may_have_id(events: bytes) -> bool:
    return b'"id"' in events or b'response_id"' in events


@dataclass(slots=True)
class StoredCall:
    """A call that may store a response, or refer to one.

    Attributes:
        signs: the ids to sign in the host's response, or None.
        in_path: the request's path has the id. Otherwise its body may have one.
        client_id: the id that decides `home`, as the client sent it, or empty.
        home: the only host that may get the call, or None if any host may.
        peer: the cluster of `home`, or None if this cluster serves the call.
        upstream_id: the host's own id, empty unless this gateway has verified `client_id`.
        rewriter: signs the ids in the host's response, or None.
    """

    signs: IdPaths | None = RESPONSE_IDS
    in_path: bool = False
    client_id: str = ""
    home: Home | None = None
    peer: str | None = None
    upstream_id: str = ""
    rewriter: IdRewriter | None = None

    def upstream_target(self, target: bytes) -> bytes:
        """Return the request target with the signed ID replaced by the host's original ID."""
        if not self.in_path or not self.upstream_id:
            return target
        path, question, query = target.partition(b"?")
        upstream_id = quote(self.upstream_id, safe="=:").encode()
        return path.replace(self.client_id.encode(), upstream_id) + question + query
