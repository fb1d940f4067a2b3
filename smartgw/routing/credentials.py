"""Extracts the credential from a request's headers and removes it."""

import re
from collections.abc import Collection, Sequence
from typing import Final

from smartgw_hosts.http.syntax import normalize_header_name, split_header_list

AUTHORIZATION: Final = b"authorization"
CREDENTIAL_HEADERS: Final = frozenset((AUTHORIZATION, b"x-api-key", b"api-key"))
SUBPROTOCOLS: Final = b"sec-websocket-protocol"
COOKIE: Final = b"cookie"
SUBPROTOCOL: Final = b"smartgw."
"""Prefix of a subprotocol that carries a credential. Browser WebSockets cannot set headers."""
_FIRST_LETTERS: Final = b"AaXxSsCc"
_BEARER: Final = re.compile(rb"bearer ([0-9A-Za-z._~+/-]+=*)", re.IGNORECASE)
_CREDENTIAL: Final = re.compile(rb"[0-9A-Za-z._~+/-]+=*")
_OFFERED: Final = re.compile(rb"smartgw\.([0-9A-Za-z._~+/-]+=*)")
# Also matches mistyped keys, which are just as sensitive.
_KEY_TEXT: Final = re.compile(rb"sgw_[0-9a-z]{12}_", re.IGNORECASE)
_SECRET: Final = re.compile(rb"(sgw_[0-9a-z]{12}_)[0-9A-Za-z]+")
_MIN_KEY_LENGTH: Final = 49
"""Minimum number of characters up to the end of a key's secret."""
_MAX_SUBPROTOCOLS: Final = 64
_MAX_COOKIES: Final = 256


class PresentedCredential:
    """The credentials presented in a request.

    Attributes:
        credential: the credential, or None if the request has none.
        valid: all credential headers agree, and none is repeated, empty or of another scheme.
        subprotocol: the credential came as a subprotocol, which browsers expect to be echoed.
        lines: the header lines to send to the host.
        changed: whether `lines` differs from the lines received.
        cookie: the issuer cookie's value; empty if it is malformed, None if it is absent.
    """

    __slots__ = ("changed", "cookie", "credential", "lines", "subprotocol", "valid")

    def __init__(self) -> None:
        self.credential: bytes | None = None
        self.valid = True
        self.subprotocol = False
        self.lines: list[bytes] = []
        self.changed = False
        self.cookie: bytes | None = None

    def add(self, credential: bytes | None) -> None:
        """Record the credential from one header; None means the header was malformed."""
        known = self.credential
        self.valid = self.valid and credential is not None and known in (None, credential)
        self.credential = credential


def extract_credential(
    lines: Sequence[bytes], cookies: Collection[bytes] = (), *, keys_only: bool = False
) -> PresentedCredential:
    """Extract the credentials that the gateway handles from a request's headers.

    `cookies` contains the issuers' cookie names. Apps cannot distinguish `X_Api_Key` from
    `X-Api-Key`, so both spellings are recognized. With `keys_only`, a credential header without an
    API key belongs to the app, and is kept.
    """
    presented, names = PresentedCredential(), set()
    for line in lines:
        if line[0] in _FIRST_LETTERS:
            raw_name, _, value = line.partition(b":")
            name = normalize_header_name(raw_name)
            if name in CREDENTIAL_HEADERS and (not keys_only or has_key(value)):
                value = value.strip(b" \t")
                match = (_BEARER if name == AUTHORIZATION else _CREDENTIAL).fullmatch(value)
                presented.add(None if match is None or name in names else match[match.re.groups])
                names.add(name)
                continue
            if name == SUBPROTOCOLS:
                line = _without_subprotocols(line, presented)
            elif name == COOKIE and cookies:
                line = _without_cookies(line, cookies, presented)
        if line:
            presented.lines.append(line)
    presented.changed = presented.lines != lines
    return presented


def without_keys(lines: Sequence[bytes]) -> list[bytes]:
    """Strip gateway API keys from a public app's headers, keeping the app's own credentials."""
    remaining = []
    for line in lines:
        if _KEY_TEXT.search(line) is not None:
            name = normalize_header_name(line[: line.index(b":")])
            if name in CREDENTIAL_HEADERS:
                continue
            if name == SUBPROTOCOLS:
                line = _without_subprotocols(line, PresentedCredential())
        if line:
            remaining.append(line)
    return remaining


def has_key(value: bytes) -> bool:
    """Return whether a header value contains an API key."""
    return _KEY_TEXT.search(value) is not None


def masked(target: bytes) -> bytes:
    """Redact API key secrets that a caller put in the request target by mistake."""
    # `bytes in bytes` would make CPython raise and discard an exception.
    if len(target) < _MIN_KEY_LENGTH or target.find(b"sgw_") < 0:
        return target
    return _SECRET.sub(rb"\1...", target)


def _without_subprotocols(line: bytes, presented: PresentedCredential) -> bytes:
    """Return the line without credentials, or empty bytes if nothing is left.

    An API key counts as a credential with or without the prefix. A long list is truncated.
    """
    name, _, value = line.partition(b":")
    offered = split_header_list(value, _MAX_SUBPROTOCOLS)
    credentials = [
        protocol for protocol in offered if protocol.startswith(SUBPROTOCOL) or has_key(protocol)
    ]
    if not credentials and len(offered) < _MAX_SUBPROTOCOLS:
        return line
    for protocol in credentials:
        match = _OFFERED.fullmatch(protocol)
        presented.add(None if match is None else match[1])
        presented.subprotocol = True
    others = [protocol for protocol in offered if protocol not in credentials]
    return type(line)(b"%b: %b" % (name, b", ".join(others))) if others else b""


def _without_cookies(
    line: bytes, names: Collection[bytes], presented: PresentedCredential
) -> bytes:
    """Return the line without the issuers' cookies, empty if nothing is left."""
    name, _, value = line.partition(b":")
    pairs = split_header_list(value, _MAX_COOKIES, b";")
    credentials = [pair for pair in pairs if pair.partition(b"=")[0] in names]
    if not credentials and len(pairs) < _MAX_COOKIES:
        return line
    if credentials:
        # Use the first cookie, because browsers list the most specific one first (RFC 6265 5.4).
        value = credentials[0].partition(b"=")[2]
        presented.cookie = presented.cookie or (value if _CREDENTIAL.fullmatch(value) else b"")
    others = [pair for pair in pairs if pair.partition(b"=")[0] not in names]
    # Preserve the line's type, which may mark it as never indexed (http2_fields.py).
    return type(line)(b"%b: %b" % (name, b"; ".join(others))) if others else b""
