"""Finds valid rules that plainly do not match what their author meant.

Such a rule makes a guard fail open, so a write may not add one. The parser accepts them, because
stored rules keep their meaning.
"""

import json
import re
import unicodedata
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from smartgw.base.client_ip import unmapped_network
from smartgw.routing.rules.document import HOSTS, RulesRefused, RulesViolation

_NETWORK_FIELDS: Final = (("ip_filter", "allow"), ("ip_filter", "deny"), ("respond", "except"))
_GUARDS: Final = frozenset(
    ("basic_auth", "forward_auth", "ip_filter", "policy", "require_caller", "sign_in")
)
"""The plugins that plainly decide who may call. A Python plugin may do anything."""
_TOKEN: Final = re.compile(r"\\Q.*?\\E|\\.|\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^]])*\]|.", re.DOTALL)
"""One escape, character class or character of a regular expression."""
_ANCHORED: Final = re.compile(r"(?:\((?:\?[a-zA-Z-]*[:)])?)*(?:\^|\\A)")
_ENDED: Final = re.compile(r"(?:(?<!\\)\$|\\z|(?<!\\)\.[*+])[)?]*\Z")
_SLASH_OR_END: Final = re.compile(r"\((?:\?:)?(?:\\?/\|\$|\$\|\\?/)\)\Z")
_ESCAPES: Final = re.compile(r"%25|%2F|((?:%(?!25|2F)[0-9A-Fa-f]{2})+)")
_SEPARATOR: Final = re.compile(r"\s*[,;]\s*(?=/)|\s+(?=/)")


class Mistake(NamedTuple):
    """A misspelled value. `value` is its field and text, wherever in a document it stands."""

    pointer: str
    message: str
    value: tuple[str, str]


def find_mistakes(document: Any) -> Iterator[Mistake]:
    """Yield the mistakes in valid rules, global plugins or a policy, given as a JSON value."""
    for pointer, field, text, check in _values(document):
        if message := check(text):
            yield Mistake(pointer, message, (field, text))
    yield from _guards_with_open_pages(document)


def new_mistakes(mistakes: list[Mistake], stored: bytes | None) -> list[Mistake]:
    """Return those of a document's mistakes that its stored version lacks."""
    known = {mistake.value for mistake in stored_mistakes(stored)} if mistakes else set()
    return [mistake for mistake in mistakes if mistake.value not in known]


def refuse_new_mistakes(document: Any, stored: bytes | None) -> None:
    """Raise RulesRefused if a valid document has `new_mistakes`."""
    if new := new_mistakes(list(find_mistakes(document)), stored):
        raise RulesRefused(*(RulesViolation(each.pointer, each.message) for each in new))


def stored_mistakes(stored: bytes | None) -> list[Mistake]:
    """Return the mistakes in a stored document, or nothing if this version cannot read it."""
    try:
        return list(find_mistakes(json.loads(stored or b"{}")))
    except AttributeError, KeyError, RecursionError, TypeError, ValueError:
        return []


def _values(document: Any) -> Iterator[tuple[str, str, str, Callable[[str], str]]]:
    """Yield the pointer, field, text and check of each value that can have a mistake."""
    routes = [(f"/routes/{n}", route) for n, route in enumerate(document.get("routes", ()))]
    for owner, route in routes:
        for number, match in enumerate(route.get("match", ())):
            pointer = f"{owner}/match/{number}"
            for field in ("path", "prefix", "regex"):
                if field in match:
                    check = path_regex_mistake if field == "regex" else _path_mistake
                    yield f"{pointer}/{field}", field, match[field], check
            for field in ("headers", "cookies", "query"):
                for name, value in match.get(field, {}).items():
                    if isinstance(value, dict) and "regex" in value:
                        escaped = name.replace("~", "~0").replace("/", "~1")
                        location = f"{pointer}/{field}/{escaped}/regex"
                        yield location, field, value["regex"], value_regex_mistake
    for owner, fields in (("", document), *routes):
        for number, entry in enumerate(fields.get("plugins", ())):
            for plugin, field in _NETWORK_FIELDS:
                for index, text in enumerate(entry.get(plugin, {}).get(field, ())):
                    pointer = f"{owner}/plugins/{number}/{plugin}/{field}/{index}"
                    yield pointer, field, text, _network_mistake


def _guards_with_open_pages(document: Any) -> Iterator[Mistake]:
    """Yield the guarded routes whose stripped paths an open catch-all route serves too."""
    routes = document.get("routes", ())
    open_routes = [route for route in routes if _is_catch_all(route) and not _is_guarded(route)]
    opened_by = {
        servers: route["name"] for route in open_routes for servers in _servers(document, route)
    }
    for number, route in enumerate(routes):
        if not (route.get("strip_path") and _is_guarded(route) and _keeps_root(route)):
            continue
        if names := [opened_by[each] for each in _servers(document, route) if each in opened_by]:
            message = (
                f"leads to pages that route {names[0]} serves without this route's guard; remove "
                f"strip_path, or give route {names[0]} the same guard or another upstream"
            )
            yield Mistake(f"/routes/{number}/strip_path", message, ("strip_path", route["name"]))


def _is_guarded(route: Any) -> bool:
    return any(name in _GUARDS for entry in route.get("plugins", ()) for name in entry)


def _keeps_root(route: Any) -> bool:
    """Return whether a route has a path to strip, and no plugin moves the rest elsewhere."""
    has_prefix = any(match.get("prefix", "").strip("/") for match in route.get("match", ()))
    return has_prefix and not any("rewrite" in entry for entry in route.get("plugins", ()))


def _is_catch_all(route: Any) -> bool:
    """Return whether a route passes on every path as it is."""
    is_diverted = any(
        name in ("python", "redirect", "respond", "rewrite")
        for entry in route.get("plugins", ())
        for name in entry
    )
    matches = route.get("match") or [{}]
    return not is_diverted and any(
        match.keys() <= {"hostnames", "prefix"} and match.get("prefix", "/") == "/"
        for match in matches
    )


def _servers(document: Any, route: Any) -> Iterator[str]:
    """Yield what a route's upstreams lead to. All versions and regions have the same pages."""
    to = route.get("to", HOSTS)
    for name in [to] if isinstance(to, str) else to:
        upstream = document.get("upstreams", {}).get(name, {"hosts": {}})
        if "hosts" in upstream:
            yield f"hosts {upstream['hosts'].get('path', '')}"
        if "app" in upstream:
            yield f"app {upstream['app']}"
        yield from upstream.get("urls", ())


def _is_invisible(character: str) -> bool:
    return character != " " and unicodedata.category(character) in ("Cc", "Cf", "Zl", "Zp", "Zs")


def _stray_character(text: str, segments: list[str]) -> str:
    """Return a character that its author probably cannot see, or an empty string."""
    if any(segment != segment.strip(" ") for segment in segments):
        return " "
    return next(filter(_is_invisible, text), "")


def _without_strays(text: str) -> str:
    visible = "".join(each for each in text if not _is_invisible(each))
    return "/".join(segment.strip(" ") for segment in visible.split("/"))


def _name_of(character: str) -> str:
    return "a stray space" if character == " " else f"the invisible U+{ord(character):04X}"


def _path_mistake(text: str) -> str:
    paths = [_without_strays(path) for path in _SEPARATOR.split(text)]
    if len(paths) > 1 and paths[1] != "/":
        separator = _SEPARATOR.findall(text)[0]
        return (
            f"is one path, not a list; write one match for each of {' and '.join(paths)}, "
            f"or {quote(separator)} if the path really contains that"
        )
    if stray := _stray_character(text, text.split("/")):
        return (
            f"contains {_name_of(stray)}; write {_without_strays(text)}, "
            f"or {quote(stray)} if the path really contains it"
        )
    return ""


def _alternatives(regex: str) -> list[str]:
    """Split an expression at each `|` outside of all groups."""
    alternatives = [""]
    depth = 0
    for token in _TOKEN.findall(regex):
        depth += (token == "(") - (token == ")")
        if token == "|" and depth == 0:
            alternatives.append("")
        else:
            alternatives[-1] += token
    return alternatives


def _is_search(regex: str) -> bool:
    """Return whether an expression is written to match only the start of a value."""
    if _SLASH_OR_END.search(regex):
        return True
    return _ANCHORED.match(regex) is not None and _ENDED.search(regex) is None


def value_regex_mistake(regex: str, subject: str = "value") -> str:
    """Return what is wrong with an expression for a header, cookie or parameter, or nothing."""
    alternatives = _alternatives(regex)
    if not any(map(_is_search, alternatives)):
        return ""

    def ended(ending: str) -> str:
        return "|".join(each + ending if _is_search(each) else each for each in alternatives)

    return (
        f"must match the whole {subject}, not only its start; write {ended('.*')} to include "
        f"whatever follows, or {ended('$')} to match nothing more"
    )


def path_regex_mistake(regex: str) -> str:
    """Return what is wrong with an expression for a path, or an empty string."""
    tokens = _TOKEN.findall(regex)
    plain = "".join(token if len(token) == 1 else "_" for token in tokens)
    if stray := _stray_character(plain, [plain]):
        return f"contains {_name_of(stray)}; write {_without_strays(regex)}"
    escapes = [found[1] for found in _ESCAPES.finditer(plain) if found[1]]
    ignores_case = regex.startswith("(?i)")
    if any(not (ignores_case and escape == "%2f") for escape in escapes):
        fixed = _ESCAPES.sub(lambda found: _as_regex(found[1]) if found[1] else found[0], regex)
        return f"is compared with the decoded path, so its escapes never match; write {fixed}"
    if plain.endswith("/*"):
        return f"ends with /*, which matches only slashes; write {regex[:-1]}.*"
    return value_regex_mistake(regex, "path")


def _as_regex(escapes: str) -> str:
    """Return the expression that matches the decoded form of some percent escapes."""

    def spell(character: str) -> str:
        if character == "/":
            return "%2F"
        if character.isalnum():
            return character
        return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))

    return "".join(map(spell, unquote(escapes, errors="surrogateescape")))


def _network_mistake(text: str) -> str:
    if (plain := unmapped_network(text)) == text:
        return ""
    return f"never matches, because IPv4 clients are compared in IPv4 notation; write {plain}"
