"""Parses values that people spell in several ways, so that every input takes the same ones."""

import re
import unicodedata
from typing import Final

# A bare installation lacks it, and its commands must still load.
lazy import idna

DURATION: Final = re.compile(r"([0-9]{1,10})([smhd]?)")
_UNIT_SECONDS: Final = {"": 1, "s": 1, "m": 60, "h": 3_600, "d": 86_400}
_TRUE: Final = ("true", "yes", "on", "1")
_FALSE: Final = ("false", "no", "off", "0")


def parse_boolean(text: str) -> bool:
    """Parse a switch in an option, a label or an environment variable. Raises ValueError."""
    word = text.strip().lower()
    if word not in (*_TRUE, *_FALSE):
        raise ValueError("must be true or false (or yes, no, on, off, 1 or 0)")
    return word in _TRUE


def is_on(text: str) -> bool:
    """Return whether a value that need not be a switch is one, and is on."""
    return text.strip().lower() in _TRUE


def duration_seconds(text: str) -> int:
    """Parse a duration such as `15m`. The default unit is seconds. Raises ValueError."""
    match = DURATION.fullmatch(text)
    if match is None:
        raise ValueError(f"{text[:80]!r} is not a duration such as 90s, 15m, 12h or 30d")
    return int(match[1]) * _UNIT_SECONDS[match[2]]


def a_label(text: str) -> str:
    """Return a Unicode label of a hostname in Punycode (IDNA 2008). Raises ValueError."""
    # IDNA 2008 does not map case (RFC 5891 4.2.1). Any other input that would need mapping is
    # rejected, so that the registered name is exactly what the user entered.
    label = unicodedata.normalize("NFC", text.lower())
    try:
        encoded: str = idna.alabel(label).decode("ascii")
        round_trip = idna.ulabel(encoded)
    except (idna.IDNAError, UnicodeError) as error:
        raise ValueError(f"not a valid IDNA 2008 name ({error})") from None
    if round_trip != label:
        raise ValueError("does not round-trip through IDNA encoding")
    return encoded
