"""Parses values that people spell in several ways, so that every input takes the same ones."""

import unicodedata
from typing import Final

# A bare installation lacks it, and its commands must still load.
lazy import idna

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
