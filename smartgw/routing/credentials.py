"""Finds the credential in the header fields of a request, and removes it (contract 14.6, 14.20)."""

import re
from collections.abc import Collection, Sequence
from typing import Final

from smartgw_hosts.http.syntax import members, name_as_read

AUTHORIZATION: Final = b"authorization"
FIELDS: Final = frozenset((AUTHORIZATION, b"x-api-key", b"api-key"))
SUBPROTOCOLS: Final = b"sec-websocket-protocol"
COOKIE: Final = b"cookie"
SUBPROTOCOL: Final = b"smartgw."
"""What a subprotocol begins with that is a credential. Browsers can send no field."""
_FIRST_LETTERS: Final = b"AaXxSsCc"
_BEARER: Final = re.compile(rb"bearer ([0-9A-Za-z._~+/-]+=*)", re.IGNORECASE)
_CREDENTIAL: Final = re.compile(rb"[0-9A-Za-z._~+/-]+=*")
_OFFERED: Final = re.compile(rb"smartgw\.([0-9A-Za-z._~+/-]+=*)")
# Also one with a typing error, which is as secret.
_KEY_TEXT: Final = re.compile(rb"sgw_[0-9a-z]{12}_", re.IGNORECASE)
_SECRET: Final = re.compile(rb"(sgw_[0-9a-z]{12}_)[0-9A-Za-z]+")
_SHORTEST_KEY: Final = 49
"""Characters up to the end of a key's secret."""
_MAX_SUBPROTOCOLS: Final = 64
_MAX_COOKIES: Final = 256


class ShownCredential:
    """What a request shows of its caller.

    Attributes:
        credential: None if it shows none.
        valid: no field is repeated, empty or of another scheme, and all say the same.
        subprotocol: the credential came as a subprotocol, which a browser wants to see again.
        lines: the field lines for the host.
        changed: these are not all that were sent.
        cookie: the value of the issuers' cookie, empty for one that is no credential, or None.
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
        """Take what one field shows. None: it shows nothing that could be a credential."""
        known = self.credential
        self.valid = self.valid and credential is not None and known in (None, credential)
        self.credential = credential


def shown(lines: Sequence[bytes], cookies: Collection[bytes] = ()) -> ShownCredential:
    """Return what the fields of a request show, where they are the gateway's affair.

    `cookies`: names of the issuers' cookies. Apps cannot tell `X_Api_Key` from `X-Api-Key`, so both
    count.
    """
    found, names = ShownCredential(), set()
    for line in lines:
        if line[0] in _FIRST_LETTERS:
            sent, _, value = line.partition(b":")
            name = name_as_read(sent)
            if name in FIELDS:
                value = value.strip(b" \t")
                match = (_BEARER if name == AUTHORIZATION else _CREDENTIAL).fullmatch(value)
                found.add(None if match is None or name in names else match[match.re.groups])
                names.add(name)
                continue
            if name == SUBPROTOCOLS:
                line = _without_subprotocols(line, found)
            elif name == COOKIE and cookies:
                line = _without_cookies(line, cookies, found)
        if line:
            found.lines.append(line)
    found.changed = found.lines != lines
    return found


def without_keys(lines: Sequence[bytes]) -> list[bytes]:
    """Return the field lines for the host of an open app: its own credentials, but no API key."""
    kept = []
    for line in lines:
        if _KEY_TEXT.search(line) is not None:
            name = name_as_read(line[: line.index(b":")])
            if name in FIELDS:
                continue
            if name == SUBPROTOCOLS:
                line = _without_subprotocols(line, ShownCredential())
        if line:
            kept.append(line)
    return kept


def has_key(value: bytes) -> bool:
    """Return whether a field value has the text of an API key."""
    return _KEY_TEXT.search(value) is not None


def masked(target: bytes) -> bytes:
    """Return a target without the secrets of API keys, which some callers put there by mistake."""
    if len(target) < _SHORTEST_KEY or b"sgw_" not in target:
        return target
    return _SECRET.sub(rb"\1...", target)


def _without_subprotocols(line: bytes, found: ShownCredential) -> bytes:
    """Return the line without credentials, empty if nothing is left.

    An API key is one, however it is offered. Of a long list only the first members pass.
    """
    name, _, value = line.partition(b":")
    offered = members(value, _MAX_SUBPROTOCOLS)
    ours = [one for one in offered if one.startswith(SUBPROTOCOL) or has_key(one)]
    if not ours and len(offered) < _MAX_SUBPROTOCOLS:
        return line
    for one in ours:
        match = _OFFERED.fullmatch(one)
        found.add(None if match is None else match[1])
        found.subprotocol = True
    others = [one for one in offered if one not in ours]
    return type(line)(b"%b: %b" % (name, b", ".join(others))) if others else b""


def _without_cookies(line: bytes, names: Collection[bytes], found: ShownCredential) -> bytes:
    """Return the line without the issuers' cookies, empty if nothing is left."""
    name, _, value = line.partition(b":")
    pairs = members(value, _MAX_COOKIES, b";")
    ours = [pair for pair in pairs if pair.partition(b"=")[0] in names]
    if not ours and len(pairs) < _MAX_COOKIES:
        return line
    if ours:
        # The first one is the most specific (RFC 6265 5.4).
        value = ours[0].partition(b"=")[2]
        found.cookie = found.cookie or (value if _CREDENTIAL.fullmatch(value) else b"")
    others = [pair for pair in pairs if pair.partition(b"=")[0] not in names]
    # It may be marked as one that is not compressed (http2_fields.py).
    return type(line)(b"%b: %b" % (name, b"; ".join(others))) if others else b""
