"""The text form of host and gateway tokens, which is short enough to paste.

After its prefix, a token is `ID.SECRET.PINS.DETAILS`. `PINS` is the concatenated cluster keys and
`DETAILS` is a JSON array, both in base64url. The array comes last, so that a truncated token is
invalid instead of having fewer pins.
"""

import json
import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from smartgw_hosts.protocol.identity import KEY_BYTES, PublicKey, decode64, encode64
from smartgw_hosts.tunnel.handshake import MAX_PINS


class TokenParts(NamedTuple):
    """A decoded token. `secret` is `ID.SECRET`, and `details` has not been validated."""

    secret: str
    pins: tuple[PublicKey, ...]
    details: list[Any]


def encode_token(
    prefix: str, secret: str, pins: Iterable[PublicKey], details: Sequence[object]
) -> str:
    """Return the text that `find_token` reads."""
    keys = b"".join(pin.value for pin in pins)
    array = json.dumps(details, separators=(",", ":")).encode()
    return f"{prefix}{secret}.{encode64(keys)}.{encode64(array)}"


def find_token(prefix: str, text: str) -> TokenParts:
    """Decode the token in a text, such as the output of `smartgw invite`. Raises ValueError."""
    match = re.search(rf"{prefix}([\w-]+\.[\w-]+)\.([\w-]*)\.([\w-]+)", text, re.ASCII)
    if match is None:
        raise ValueError("there is no token")
    keys = decode64(match[2]) if match[2] else b""
    try:
        details = json.loads(decode64(match[3]))
    except RecursionError:
        details = None
    if len(keys) > MAX_PINS * KEY_BYTES or not isinstance(details, list):
        raise ValueError("the token is malformed")
    starts = range(0, len(keys), KEY_BYTES)
    pins = tuple(PublicKey(keys[start : start + KEY_BYTES]) for start in starts)
    return TokenParts(match[1], pins, details)


def shorten_url(url: str) -> str:
    """Drop the scheme and the port of an HTTPS URL where `expand_url` can restore them."""
    if not url.startswith("https://"):
        return url
    return url.removeprefix("https://").removesuffix(":443")


def expand_url(text: str) -> str:
    """Reverse `shorten_url`."""
    if "://" in text:
        return text
    has_port = re.search(r":\d+$", text) is not None
    return f"https://{text}" if has_port else f"https://{text}:443"
