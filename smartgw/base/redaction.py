"""Hides secrets in error messages, which often repeat what somebody has typed in the wrong place.

Secrets are recognized by their shape, so a bare password cannot be hidden.
"""

import re
from typing import Final

_WORD: Final = re.compile(r"(?<!\S)'[^'\s]*://[^'\n]*'\S*|\S+")
"""Text without spaces, or a quoted URL, whose password may contain some."""
_CLOSING: Final = "'\"`)]>.,;:"
_TOKEN: Final = re.compile(r"(sgw_|smartgw-(?:join|gateway|seed):|\beyJ)[\w.:+/=-]{20,}")
"""The project's own tokens and keys, and JWTs."""
_IDENTITY: Final = re.compile(
    r"\W*(?:(?:user|mailto):[^:@]+@[\w.-]+\.[A-Za-z]+|(?:role|subject):.+)"
)
"""Names of people and callers, which look like credentials without a scheme."""
_SOCKET: Final = re.compile(r"\W*unix:(?:@|/+[^:/]*/)")
"""The start of a socket's address, in which `@` is an ordinary character."""
_PLACEHOLDER: Final = re.compile(r"\W*(?:\w+://\[?)?USER:PASSWORD@\]?HOST(?::PORT)?")
"""The pattern of a URL with credentials, as advice shows it."""
_FRAGMENT_PARAMETERS: Final = re.compile(r"#.*=.*")
_USERINFO: Final = re.compile(r"^([^:]*:(?://)?).*@")
_PASSWORD_AS_PORT: Final = re.compile(
    r"(://[\w.-]*:)(?!(?:\d+|PORT|port|\{\w+\})(?:[/?#]|,\w+://|$)).+"
)
"""A URL whose `@` is missing, or was cut off when the URL was shortened."""
_LONG_RUN: Final = re.compile(r"[A-Za-z0-9]{16,}")


def hide_secrets(text: str) -> str:
    """Replace tokens, and the credentials, queries and random path segments of URLs, by `...`."""
    return _WORD.sub(lambda word: _hide_in_word(word[0]), _TOKEN.sub(r"\1...", text))


def _hide_in_word(word: str) -> str:
    bare = word.rstrip(_CLOSING)
    is_harmless = _IDENTITY.fullmatch(bare) or _SOCKET.match(bare) or _PLACEHOLDER.fullmatch(bare)
    if ":" not in bare or is_harmless:
        return word
    has_query = "/" in bare and "(?" not in bare  # the latter is a regular expression
    address, mark, query = bare.partition("?") if has_query else (bare, "", "")
    if "@" in query:
        address += "@"  # the question mark may be part of a password
    address = _PASSWORD_AS_PORT.sub(r"\1...", _USERINFO.sub(r"\1...@", address))
    scheme, separator, rest = address.partition("://")
    host, *segments = _FRAGMENT_PARAMETERS.sub("#...", rest).split("/")
    path = ["..." if _looks_random(segment) else segment for segment in segments]
    shown = scheme + separator + "/".join([host, *path]) + (f"{mark}..." if query else mark)
    closing = word[len(bare) :]
    return shown + (closing.removeprefix("...") if shown.endswith("...") else closing)


def _looks_random(segment: str) -> bool:
    return any(not (run.isalpha() and run.islower()) for run in _LONG_RUN.findall(segment))
