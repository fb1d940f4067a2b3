"""Translates the paths and rewrite targets of an Ingress the way ingress-nginx reads them."""

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final
from urllib.parse import quote

from smartgw.kubernetes.annotations import PREFIX, checked_plugin
from smartgw.kubernetes.model import Match
from smartgw.kubernetes.snippets import url_template
from smartgw.routing.rules.regex import MAX_LENGTH, Regex
from smartgw_hosts.protocol.ids import safe_repr

_CACHED_PATHS: Final = 4_096
_NOT_NORMALIZED: Final = re.compile(r"\A[^/]|//|/\.\.?(/|\Z)|[\0-\x1f]|%00")
_LITERAL_START: Final = re.compile(r"\^?(/(?![*?{])(?:[A-Za-z0-9_~/-](?![*?{])){0,256})")
_QUOTED: Final = re.compile(r"\\Q.*?\\E|\\.|\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^]])*\]?", re.DOTALL)
"""Escapes and character classes, in which parentheses and `|` have no meaning."""


@dataclass(frozen=True, slots=True)
class Path:
    """A path of an Ingress.

    Attributes:
        matches: each match and the plugin for its rewrite target, if any. If there is an `error`,
            they cover every request that the path might mean.
        length: the longest path takes precedence.
        approximate: whether the matches also cover requests that the path does not mean.
    """

    matches: tuple[tuple[Match, str | None], ...]
    length: int
    error: str | None = None
    approximate: bool = False

    @property
    def match(self) -> Match:
        """The main match, which is the last one."""
        return self.matches[-1][0]


def literal_path(text: str, path_type: str) -> Path:
    """Translate a path of a hostname without regular expressions."""
    if len(text) > MAX_LENGTH or _NOT_NORMALIZED.search(text):
        return refused_path(text, f"must be normalized and have at most {MAX_LENGTH} characters")
    exact = path_type == "Exact"
    match = Match(path=text if exact else text.rstrip("/") or "/", exact=exact)
    matches = [match]
    if path_type == "ImplementationSpecific" and not text.endswith("/"):
        # nginx compares strings, so a guard on /admin also covers /admin.php.
        matches.insert(0, Match(path=match.path, longer_segment=True))
    return Path(tuple((match, None) for match in matches), length=len(match.path))


@lru_cache(_CACHED_PATHS)
def regex_path(text: str, target: str | None) -> Path:
    """Translate a path of a hostname with regular expressions. `target` is its rewrite target."""
    try:
        Regex(text)  # the group that we add could balance invalid parentheses
        # ingress-nginx searches for `^PATH`, which anchors only the first alternative.
        regex = Regex(f"(?i).*?(?:^{text}).*" if _has_alternatives(text) else f"(?i)(?:{text}).*")
    except ValueError as error:
        return refused_path(text, str(error))
    match = Match() if text == "/" else Match(path=text, regex=regex.text)
    try:
        rewrite = None if target is None else _rewrite(target, frozenset(regex.groups))
    except ValueError as error:
        message = f"{PREFIX}rewrite-target: {error} (path {safe_repr(text)})"
        return Path(((match, None),), length=len(text), error=message)
    return Path(((match, rewrite),), length=len(text))


def is_redirect(target: str | None) -> bool:
    """Return whether a rewrite target is a URL, to which nginx redirects."""
    return target is not None and target.startswith(("http://", "https://", "$scheme://"))


def refused_path(text: str, reason: str) -> Path:
    """Return a path that covers everything that `text` could match as a regular expression."""
    start = literal_start(text)
    match = Match() if start == "/" else Match(path=start, regex=f"(?i){start}.*")
    error = f"the path {safe_repr(text)} {reason}"
    return Path(((match, None),), length=len(text), error=error, approximate=True)


def literal_start(text: str) -> str:
    """Return the text that every path starts with if it matches an expression, valid or not."""
    found = None if _has_alternatives(text) else _LITERAL_START.match(text)
    return "/" if found is None else re.sub("/+", "/", found[1])


def _has_alternatives(text: str) -> bool:
    """Return whether an expression may have a `|` outside of all groups."""
    if len(text) > MAX_LENGTH:
        return "|" in text
    depth = 0
    for character in _QUOTED.sub("", text):
        depth += (character == "(") - (character == ")")
        if character == "|" and depth <= 0:
            return True
    return False


def _rewrite(target: str, groups: frozenset[str]) -> str:
    """Return the plugin that does what nginx's `rewrite` does. Raises ValueError."""
    # nginx appends the request's query, unless the target ends with a question mark.
    keeps_query = not target.endswith("?")
    parts = re.split(r"\$([1-9])", target)
    parts[::2] = map(url_template if is_redirect(target) else _path_text, parts[::2])
    parts[1::2] = [f"{{{group}}}" if group in groups else "" for group in parts[1::2]]
    to = "".join(parts)
    if is_redirect(target):
        if keeps_query and "?" in to:
            raise ValueError("a URL with a query cannot keep the request's query; end it with ?")
        to = to.removesuffix("{query}") + "{query}" if keeps_query else to[:-1]
        return checked_plugin({"redirect": {"to": to}}, groups)
    if "?" not in to[:-1]:
        return checked_plugin({"rewrite": {"to": to or "/"}}, groups)
    settings = {"to": to.removesuffix("?"), "append_query": keeps_query}
    return checked_plugin({"rewrite": settings}, groups)


def _path_text(text: str) -> str:
    if "$" in text:
        raise ValueError("can contain only the variables $1 to $9")
    return quote(text, safe="/%!&'()*+,;=:@?")
