"""Signed IDs that bind a stored response to its owner and its home host.

An ID is `resp_` followed by the base64url encoding of the signing key's ID, the home host, the
model, the host's own response ID, and a MAC over all of these and the owner. Any gateway can read
the home host and route to it. Only that host's cluster has to verify the MAC, so clusters do not
need a shared key.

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

_PREFIX: Final = "resp_"
_VERSION: Final = 1
_HEADER: Final = struct.Struct("!B2s4s4s4s16sH")
_MAC_BYTES: Final = 16
_MAX_TEXT: Final = 2_048
_IN_RESPONSE: Final = frozenset((b"id", b"previous_response_id"))
_IN_EVENT: Final = frozenset((b"response_id",))
_MAX_NAME: Final = 32
_STRUCTURE: Final = re.compile(rb'["{}\[\],]')
_STRING: Final = re.compile(rb'[^"\\]*+(?>\\.[^"\\]*+)*+', re.DOTALL)
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_DATA: Final = b"data:"
_LINE_START: Final = len(_BYTE_ORDER_MARK + _DATA)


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
    if not text.startswith(_PREFIX) or len(text) > _MAX_TEXT:
        return None
    try:
        data = decode64(text.removeprefix(_PREFIX))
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

    def sign(self, owner: Sequence[str], home: Home, upstream_id: str) -> str:
        """Return the signed ID that `owner` receives instead of the host's ID."""
        key_id, secret = self._keys[0]
        model = home.model.encode()
        header = _HEADER.pack(
            _VERSION, key_id, home.cluster, home.app, home.deployment, home.host, len(model)
        )
        payload = header + model + upstream_id.encode()
        return _PREFIX + encode64(payload + _mac(secret, owner, payload))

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

    def __init__(self, replace: Callable[[str], str], *, is_event: bool) -> None:
        self._replace = replace
        self._is_event = is_event
        self._depth = 0
        self._in_response = False  # within the `response` field of an event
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
            elif self._is_id():
                self._id = b""
        elif token == b",":
            self._expects_name = True
        elif token in b"{[":
            self._depth += 1
            self._expects_name = True
            if self._depth == 2:
                self._in_response = self._is_event and token == b"{" and self._name == b"response"
        else:
            self._depth -= 1

    def _is_id(self) -> bool:
        if self._depth == 1:
            return self._name in (_IN_EVENT if self._is_event else _IN_RESPONSE)
        return self._depth == 2 and self._in_response and self._name in _IN_RESPONSE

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
        self._in_string = False
        self._expects_name = False
        return end + 1

    def _replace_id(self, text: bytes) -> bytes:
        try:
            return self._replace(json.loads(b'"%b"' % text)).encode() if text else text
        except ValueError:
            return text


class IdRewriter:
    """Rewrites response IDs, leaving item IDs and all other bytes unchanged."""

    def __init__(self, replace: Callable[[str], str], *, streamed: bool) -> None:
        """`replace` maps a host ID to the client-facing ID, which must not need JSON escaping."""
        self._replace = replace
        self._streamed = streamed
        self._document = _Document(replace, is_event=streamed)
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
            return payload
        return b"".join([self._read_line(line) for line in payload.splitlines(keepends=True)])

    def finish(self) -> bytes:
        """Handle the end of the body, and return the remaining bytes to forward."""
        return self._document.flush()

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
            self._document = _Document(self._replace, is_event=True)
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
    """A call of the Responses API.

    Attributes:
        in_path: the request's path has the id. Otherwise its body may have one.
        client_id: the id as the client sent it, or empty.
        home: the only host that may get the call, or None if any host may.
        peer: the cluster of `home`, or None if this cluster serves the call.
        upstream_id: the host's own id, empty unless this gateway has verified `client_id`.
        rewriter: signs the ids in the host's response, or None.
    """

    in_path: bool = False
    client_id: str = ""
    home: Home | None = None
    peer: str | None = None
    upstream_id: str = ""
    rewriter: IdRewriter | None = None

    @property
    def body_changes(self) -> dict[str, object]:
        """The body fields to override before the request is sent to the host."""
        if self.in_path or not self.upstream_id:
            return {}
        return {"previous_response_id": self.upstream_id}

    def upstream_target(self, target: bytes) -> bytes:
        """Return the request target with the signed ID replaced by the host's original ID."""
        if not self.in_path or not self.upstream_id:
            return target
        path, question, query = target.partition(b"?")
        upstream_id = quote(self.upstream_id, safe="=:").encode()
        return path.replace(self.client_id.encode(), upstream_id) + question + query
