"""The paths on an app's hostname that are reserved for the gateway.

Clients must not reach these paths on a host, or they could make the host sign a challenge or verify
a domain that they do not own. Hosts parse paths differently, so the gateway rejects every path that
some host could interpret as reserved. The check takes linear time.
"""

import re
import unicodedata
from binascii import a2b_qp
from collections.abc import Callable
from functools import reduce
from typing import Final

PROBE_PATH: Final = b"/.well-known/smartgw/edge/"
"""The prefix of probe requests, which is also reserved on the gateway's own hostnames."""
DOWNLOAD_PATH: Final = "/.well-known/smartgw/install/"
"""The prefix of the installer's files."""
BUDGETS_PATH: Final = b"/.well-known/smartgw/budgets"
"""Where a caller reads its remaining budgets. The `price` filter answers instead of a host."""

_DOWNLOAD = re.compile(re.escape(DOWNLOAD_PATH).encode() + b"[0-9a-f]{64}")
_DOWNLOAD_BYTES: Final = len(DOWNLOAD_PATH) + 64
_FOLDER = ".well-known"
_RESERVED = frozenset(("smartgw", "smartgw-challenge"))
_SIGNIFICANT_SEGMENTS = frozenset(("", ".", "..", _FOLDER, *_RESERVED))
# Limits for paths that contain both reserved names. Legitimate paths stay well within them.
_MAX_DECODINGS = 4
_MAX_SEGMENTS = 32
_MAX_BYTES = 1_024
# Only an attacker would use this many characters in the unusual encodings below.
_MAX_UNUSUAL_ESCAPES = 256
# Clients percent-encode non-ASCII bytes (RFC 9112 3.2), which triples their length.
_MAX_UNENCODED = 8_192

# `%u002e` escapes, which old servers decode, for characters outside _FOREIGN.
_UNICODE_ESCAPE = re.compile(
    rb"%u((?:0[0-3]|16|1[Dd]|2[014]|32|33|[Aa]7|[Ff][BbEeFf])[0-9A-Fa-f]{2}|3000)"
)
_OVERLONG = re.compile(
    rb"[\xc0\xc1][\x80-\xbf]|\xe0[\x80\x81][\x80-\xbf]|\xf0\x80[\x80\x81][\x80-\xbf]"
)
# Characters that cannot normalize to a reserved name: everything except ASCII, white space and
# their compatibility forms (such as full width). Many would be very slow to normalize.
_FOREIGN = re.compile(
    "[^\\x00-\\x7f\x85\xa0-\xba\u017f\u02b0-\u02b7\u02e1\u02e2\u037e\u1680\u1d2c-\u1d63"
    "\u1d9c\u2000-\u209c\u2100-\u2147\u216c-\u217f\u24b6-\u24e6\u3000\u3383\u33ca\ua7f1\ua7f2"
    "\ufe14-\ufe19\ufe30-\ufe68\uff03-\uff57\U0001ccd6-\U0001ccec\U0001d400-\U0001d6a3"
    "\U0001f12b-\U0001f146]+"
)
# Every encoding of a period, which `.well-known` requires, followed by the prefixes of overlong
# UTF-8 sequences.
_PERIODS = tuple(stop.encode() for stop in ".\u2024\u2025\u2026\ufe19\ufe30\ufe52\uff0e")
_OVERLONG_PREFIXES = b"\xc0", b"\xc1", b"\xe0\x80", b"\xe0\x81", b"\xf0\x80"
# A percent sign that begins no escape.
_LONE_PERCENT = re.compile(rb"%(?![0-9A-Fa-f]{2})")

# Searching for a byte as an integer is ten times faster.
_PERIOD: Final = 0x2E
_PERCENT: Final = 0x25
_TERMINATORS = "\0?#"
"""Characters that end the path for some hosts."""

type Depths = tuple[int, int] | None
"""The minimum and maximum possible depth at a position in the path; None if unreachable."""

type State = tuple[Depths, Depths, Depths]
"""The possible depths: in general, below a first segment `.well-known`, and below a reserved
path."""


def is_download(target: bytes) -> bool:
    """Return whether a target is a file of the installer, which needs no known hostname."""
    return len(target) == _DOWNLOAD_BYTES and _DOWNLOAD.fullmatch(target) is not None


def is_reserved(target: bytes) -> bool:
    """Return whether any host could read a target (origin-form) as a reserved path.

    Hosts differ in decoding, separators, empty and dot segments, path parameters, the end of the
    path, and case.
    """
    # Fast path: a reserved path always contains a period in some encoding.
    if _PERIOD not in target and _PERCENT not in target and target.isascii():
        return False
    path = target.partition(b"?")[0]
    if _PERCENT not in path and path.isascii() and path.lower().find(b"well") < 0:
        return False
    try:
        return _may_resolve_to_reserved(path)
    except _SuspiciousPath:
        return True


class _SuspiciousPath(Exception):
    """The path is so unusual that it is refused without further checks."""


def _may_resolve_to_reserved(path: bytes) -> bool:
    if len(path) > _MAX_UNENCODED and not path.isascii():
        raise _SuspiciousPath
    variants = [path]
    while (decoded := _decoded(path)) != path:
        if len(variants) > _MAX_DECODINGS:
            return True
        variants.append(decoded)
        path = decoded
    # Decoding never removes a reserved name, so only the fully decoded path needs checking.
    if not _contains_any(path, _PERIODS) and not _contains_any(path, _OVERLONG_PREFIXES):
        return False
    text = _folded(path)
    if _FOLDER not in text or "smartgw" not in text:
        return False
    return len(variants[0]) > _MAX_BYTES or any(
        _may_be_reserved(_folded(variant)) for variant in variants
    )


def _decoded(path: bytes) -> bytes:
    """Decode the percent-encoding of a path once."""
    if b"%" not in path:
        return path
    if b"%u" in path:
        path = _replaced(_UNICODE_ESCAPE, _unescaped, path).replace(b"%u", b"%25u")
    path = _replaced(_LONE_PERCENT, b"%25", path)
    # Decode as quoted-printable, which is a hundred times faster than urllib.
    return a2b_qp(path.replace(b"=", b"%3D").replace(b"%", b"="))


def _folded(path: bytes) -> str:
    """Return the path in lower case, with full-width characters replaced."""
    if _contains_any(path, _OVERLONG_PREFIXES):
        path = _replaced(_OVERLONG, _shortest, path)
    text = path.decode("utf-8", "replace")
    if text.isascii():
        return text.lower()
    return unicodedata.normalize("NFKC", _FOREIGN.sub("\ufffd", text)).casefold()


def _contains_any(path: bytes, parts: tuple[bytes, ...]) -> bool:
    # One byte is found ten times faster than three.
    return any(part[:1] in path and part in path for part in parts)


def _replaced(
    pattern: re.Pattern[bytes], replacement: Callable[[re.Match[bytes]], bytes] | bytes, path: bytes
) -> bytes:
    path, count = pattern.subn(replacement, path, _MAX_UNUSUAL_ESCAPES)
    if count == _MAX_UNUSUAL_ESCAPES:
        raise _SuspiciousPath
    return path


def _unescaped(match: re.Match[bytes]) -> bytes:
    return chr(int(match[1], 16)).encode()


def _shortest(match: re.Match[bytes]) -> bytes:
    # Convert an overlong UTF-8 sequence to its ASCII character.
    return bytes([((match[0][-2] & 3) << 6 | match[0][-1] & 63) & 127])


def _may_be_reserved(path: str) -> bool:
    """Return whether any interpretation of a decoded path is reserved.

    A single pass tracks all possible depths, so false positives are possible. A reserved name that
    is not followed by a slash is passed to the app.
    """
    parts = path.split("/")[1:]
    if len(parts) > _MAX_SEGMENTS or path.count("\\") > _MAX_SEGMENTS:
        return True
    state: State = ((0, 0), None, None)
    below: Depths = None
    # A host that parses the target as a URL reference treats `//name/` as an authority.
    authority = parts[0][:1] == "\\" or not parts[0]
    ends = _TERMINATORS
    for index, part in enumerate(parts):
        for end in ends:
            # Some hosts end the path at this character.
            if end in part:
                ends = ends.replace(end, "")
                below, after = _advance(state, part.partition(end)[0])
                if below is not None and after[2] is not None:
                    return True
        below, after = _advance(state, part)
        state = _merge_states(after, state) if authority and index < 2 else after
    return below is not None and state[2] is not None


def _advance(state: State, part: str) -> tuple[Depths, State]:
    """Process the text between two slashes.

    Also return the possible depths below a reserved path before its last segment, because a
    backslash may separate segments.
    """
    before, below = state, state[2]
    for segment in part.split("\\"):
        below = state[2]
        state = _segment(state, segment)
    if "\\" in part:
        below = _merge_depths(below, before[2])
        state = _merge_states(state, _step(before, part))
    return below, state


def _segment(state: State, segment: str) -> State:
    """Process a segment with and without its parameters, spaces and trailing dots."""
    bare = segment.partition(";")[0]
    trimmed = bare.strip()
    names = {segment, bare, trimmed, segment.strip(), trimmed.rstrip(" .") or trimmed}
    # All names without a special meaning are equivalent.
    significant = {name if name in _SIGNIFICANT_SEGMENTS else "x" for name in names}
    return reduce(_merge_states, [_step(state, name) for name in significant])


def _step(state: State, name: str) -> State:
    if name == ".":
        return state
    if name == "..":
        anywhere, folder, reserved = state
        return _up(anywhere, 0) or (0, 0), _up(folder, 1), _up(reserved, 2)
    anywhere, folder, reserved = (_down(depths) for depths in state)
    if name == _FOLDER and state[0] is not None and state[0][0] == 0:
        folder = _merge_depths(folder, (1, 1))
    elif name in _RESERVED and state[1] is not None and state[1][0] == 1:
        reserved = _merge_depths(reserved, (2, 2))
    after = (anywhere, folder, reserved)
    # Some hosts drop empty segments and others count them.
    return after if name else _merge_states(after, state)


def _down(depths: Depths) -> Depths:
    return None if depths is None else (depths[0] + 1, depths[1] + 1)


def _up(depths: Depths, minimum: int) -> Depths:
    if depths is None or depths[1] <= minimum:
        return None
    return max(depths[0] - 1, minimum), depths[1] - 1


def _merge_depths(first: Depths, other: Depths) -> Depths:
    if first is None or other is None:
        return first or other
    return min(first[0], other[0]), max(first[1], other[1])


def _merge_states(first: State, other: State) -> State:
    return (
        _merge_depths(first[0], other[0]),
        _merge_depths(first[1], other[1]),
        _merge_depths(first[2], other[2]),
    )
