"""Interprets text that people paste: URLs, hostnames, names and request IDs."""

import contextlib
import re
from dataclasses import dataclass
from typing import Final, NamedTuple, Self
from urllib.parse import quote

# A bare installation lacks it, and its commands must still load.
lazy import idna

MAX_PASTED: Final = 2000
"""The length of a search text, which has room for a URL with its query."""
_SCHEMES: Final = {"": "", "http": "http", "https": "https", "ws": "http", "wss": "https"}
_URL: Final = re.compile(
    r"(?:(?:(?P<scheme>[A-Za-z][\w+.-]*):)?//)?(?P<authority>[^/\\?#]*)(?P<path>[^#]*)(?:#.*)?",
    re.DOTALL,
)
_PORT: Final = re.compile(r":[0-9]*$")
_BLANKS: Final = " \t\r\n\u00a0\u200b"
_OPENERS: Final = _BLANKS + "\"'`<(\u2018\u201c"
_CLOSERS: Final = _BLANKS + "\"'`>)\u2019\u201d.,;!"
_LABELED_ID: Final = re.compile(
    r"(?:^|[\s\"'(]|x-)request[ _-]?id[\"']?(?:\s*[:=]\s*|\s+)[\"'`]?([\w.:-]{1,64})",
    re.IGNORECASE | re.ASCII,
)
_PUNYCODE: Final = re.compile(r"\bxn--([a-z0-9-]+)")
_GENERATED_ID: Final = re.compile(r"[0-9a-f]{12,16}-[0-9]+", re.IGNORECASE)


class UrlParts(NamedTuple):
    """A URL as a browser would send it.

    Attributes:
        scheme: "http", "https", or "" if the text has none.
        host: The hostname with any port.
        path: The path with any query.
    """

    scheme: str
    host: str
    path: str

    @property
    def hostname(self) -> str:
        """The host in lowercase, without its port and its final dot."""
        return _PORT.sub("", self.host).removesuffix(".").lower()


def read_pasted_url(text: str) -> UrlParts:
    """Split a URL or a hostname, and drop any username and password. Raises ValueError."""
    text = text.strip(_BLANKS)
    # Punctuation can be part of a path, so it is removed only around a quoted URL.
    match = _URL.fullmatch(unwrapped(text) if text[:1] in _OPENERS else text)
    assert match is not None
    scheme = _SCHEMES.get((match["scheme"] or "").lower())
    if scheme is None:
        raise ValueError(
            f"unsupported scheme {match['scheme']}://; use https:// or a plain hostname"
        )
    host = match["authority"].rpartition("@")[2]
    path = match["path"] if match["path"].startswith("/") else f"/{match['path']}"
    # Browsers display non-ASCII characters in the address bar but send them encoded.
    path = re.sub("[^!-~]+", lambda unescaped: quote(unescaped[0]), path)
    return UrlParts(scheme, _ascii_host(host), path)


def _ascii_host(host: str) -> str:
    host.encode()  # raises a clearer error for invalid Unicode
    if host.isascii():
        return host
    name, colon, port = host.partition(":")
    try:
        return idna.encode(name, uts46=True).decode() + colon + port
    except idna.IDNAError as error:
        raise ValueError(f"{name}: is not a valid hostname: {error}") from None


def in_unicode(text: str) -> str:
    """Return a text with its hostnames as people write them, such as bücher.de."""

    def decode(label: re.Match[str]) -> str:
        with contextlib.suppress(UnicodeError):
            return label[1].encode().decode("punycode")
        return label[0]

    return _PUNYCODE.sub(decode, text)


def unwrapped(text: str) -> str:
    """Remove the blanks, quotes and punctuation that are copied along from a message."""
    return text.lstrip(_OPENERS).rstrip(_CLOSERS) or text.strip()


def request_id_in(text: str) -> str | None:
    """Return the request ID in a text that calls it so, or that has the form of a gateway's ID."""
    if labeled := _LABELED_ID.search(text):
        return unwrapped(labeled[1])
    bare = unwrapped(text)
    return bare if _GENERATED_ID.fullmatch(bare) else None


def request_text(text: str) -> str:
    """Return what to look for in recent requests, which have no scheme, port or query."""
    text = text.strip(_BLANKS)
    if text.startswith("/") and not text.startswith("//"):
        return re.split("[?#]", text)[0]
    if (url := _url_in(text)) is None or not re.search("[/?#]", text):
        return unwrapped(text)
    return url.hostname + url.path.partition("?")[0]


def _url_in(text: str) -> UrlParts | None:
    """Return the parts of a text that is clearly a URL or a hostname."""
    try:
        url = read_pasted_url(unwrapped(text))
    except ValueError:
        return None
    is_hostname = "." in url.hostname and " " not in url.host and url.hostname[0] != "."
    has_credentials_only = "@" in text and not url.scheme  # an email address
    return url if (is_hostname or (url.scheme and url.host)) and not has_credentials_only else None


@dataclass(frozen=True, slots=True)
class Search:
    """The text of a search in a list of named things, such as apps or domains.

    Attributes:
        text: The text without its surroundings, in lowercase.
        name: The hostname if the text is a URL, and otherwise the same as `text`.
    """

    text: str
    name: str

    @classmethod
    def of(cls, pasted: str) -> Self:
        """Return the search for what somebody has typed or pasted."""
        text = unwrapped(pasted).casefold()
        url = _url_in(pasted)
        return cls(text, text if url is None else url.hostname)

    def matches(self, *fields: str) -> bool:
        """Return whether any field contains the text or its hostname, ignoring case."""
        searched = "\n".join(fields).casefold()
        if "xn--" in searched:
            searched += f"\n{in_unicode(searched).casefold()}"
        return self.text in searched or self.name in searched
