"""Prevents platform credentials from reaching tenant apps.

A token from a configured issuer is valid for every tenant's apps, and browsers also send the
issuer's cookie to public apps. Tokens are recognized by their `iss` and `aud` claims, in any
header. The signature is not verified, because removing a forged or expired token does no harm.
"""

import base64
import json
import re
from collections.abc import Iterable
from functools import partial
from typing import Final

from smartgw.routing.credentials import COOKIE, SUBPROTOCOLS, has_key, masked
from smartgw_hosts.cache import KIB, Memo
from smartgw_hosts.http.syntax import normalize_header_name

# The middle part of a JWT. A JSON object starts with "ey" or "ew" in base64, and with "I", "C" or
# "D" after leading white space.
_PAYLOAD: Final = re.compile(rb"\.((?:e[wy]|[CDI])[\w-]{18,}+)(?=\.)")
_SIGNATURE: Final = re.compile(rb"(\.[\w-]{20,}+\.)[\w.-]++")
_SEPARATORS: Final = {COOKIE: b";", SUBPROTOCOLS: b","}
_MAX_PAYLOADS: Final = 32
"""Maximum payloads decoded per request. Above this, all are treated as credentials."""


class IssuedTokens:
    """Finds the tokens of the configured issuers, and API keys, in header lines."""

    def __init__(self, issuers: Iterable[tuple[str, str]]) -> None:
        """Take the `(iss, aud)` pair of each configured issuer."""
        self._issuers = tuple(issuers)
        self._is_issued: Memo[bytes, bool] = Memo(
            partial(_names_issuer, self._issuers), 256 * KIB, len
        )

    def strip(self, lines: list[bytes]) -> list[bytes]:
        """Return the lines without credentials, or the same list if there are none.

        The other cookies and subprotocols in a line are kept.
        """
        payloads = self._find(lines)
        if payloads is None:
            return lines
        remaining = []
        for line in lines:
            name, _, value = line.partition(b":")
            if not _contains(value, payloads) or name.lower() == b"host":
                remaining.append(line)
            elif separator := _SEPARATORS.get(normalize_header_name(name)):
                items = [item.strip(b" \t") for item in value.split(separator)]
                if others := [item for item in items if not _contains(item, payloads)]:
                    # The type marks lines that HTTP/2 must not compress (http2_fields.py).
                    remaining.append(
                        type(line)(b"%b: %b" % (name, (separator + b" ").join(others)))
                    )
        return remaining

    def redact(self, lines: list[bytes]) -> list[bytes]:
        """Return the lines with the secret part of each credential removed.

        Routes are matched against the redacted lines. Otherwise a tenant could recover a credential
        character by character by observing which route each request takes.
        """
        payloads = self._find(lines)
        if payloads is None:
            return lines
        return [
            masked(_SIGNATURE.sub(rb"\1", line)) if _contains(line, payloads) else line
            for line in lines
        ]

    def _find(self, lines: list[bytes]) -> set[bytes] | None:
        """Return the payloads of the issuers' tokens, or None if there is no credential at all."""
        text = b"\n".join(lines)
        payloads = set(_PAYLOAD.findall(text)) if self._issuers else set()
        if 0 < len(payloads) <= _MAX_PAYLOADS:
            payloads = {payload for payload in payloads if self._is_issued[payload]}
        return payloads if payloads or _has_key(text) else None


def _names_issuer(issuers: Iterable[tuple[str, str]], payload: bytes) -> bool:
    try:
        claims = json.loads(base64.urlsafe_b64decode(payload + b"=="))
    except ValueError, RecursionError:
        return False
    if not isinstance(claims, dict):
        return False
    audience = claims.get("aud")
    audiences = audience if isinstance(audience, list) else [audience]
    return any(claims.get("iss") == iss and aud in audiences for iss, aud in issuers)


def _contains(text: bytes, payloads: set[bytes]) -> bool:
    return _has_key(text) or not payloads.isdisjoint(_PAYLOAD.findall(text))


def _has_key(text: bytes) -> bool:
    return text.find(b"sgw_") >= 0 and has_key(text)
