"""Estimates the memory that a rules document takes once a worker has loaded it.

The estimate reads only the JSON, so it is safe for documents that would be too large to load. The
sizes are measured, and tests/unit/features/apps/test_rules_memory.py compares them with reality.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, Final

from smartgw.features.apps.references import MALFORMED
from smartgw.proxy.plugins.registry import PLUGINS

type _Fields = dict[str, Any]

_TABLE: Final = 3_000
_TEXT_COPIES: Final = 6
_ROUTE: Final = 300
_MATCH: Final = 450
_ROW: Final = 300
_INDEXED_PATH: Final = 260
_INDEXED_HOSTNAME: Final = 130
_SEGMENT: Final = 45
_INDEXED_SEGMENT: Final = 110
_INDEXED_VARIABLE: Final = 650
_ITEM: Final = 130
"""An entry of a list or a table, or a placeholder in a text."""
_CRITERION: Final = 350
_GLOB_PART: Final = 45
_SET: Final = 220
_PREFIX_LENGTH: Final = 330
"""Networks have one table for each prefix length."""
_UPSTREAM: Final = 300
_URL: Final = 300
_ROUTED_URL: Final = 110
_PLUGIN: Final = 500
_LARGE_PLUGINS: Final = {"headers": 1_500, "forward_auth": 1_500, "sign_in": 2_500}
_HEADER: Final = 500
_STATUS_CLASS: Final = 12_000
_REGEX: Final = 12_000
_REGEX_STEP: Final = 200
_MAX_REGEX: Final = 112 << 10
"""Two programs, of which one ignores case, with the states that RE2 caches for them."""
_REPETITION: Final = re.compile(r"[{,]([0-9]{1,4}),?\}")
_UNBOUNDED: Final = re.compile(r"(?<!\[\^/\])(?<!\\d)(?<!\[0-9\])[*+]|[*+](?!\)?/)|,\}")
"""A repetition that can overlap what follows it, so that the number of states can explode."""
_MAX_HARMLESS_TAIL: Final = 6


def rules_memory(document: bytes) -> int:
    """Return the bytes that a document takes, given with its policies expanded."""
    size = _TABLE + _TEXT_COPIES * len(document)
    try:
        return size + _structure(json.loads(document))
    except MALFORMED:
        # Workers never load such rules, but the parser compiles expressions until it gives up.
        return size + _REGEX * document.count(b'"regex"')


def without_guards(document: bytes) -> bytes | None:
    """Return the part of a document that keeps nobody out, or None if there is no such part."""
    try:
        rules = json.loads(document)
        upstreams = rules.get("upstreams") or {}
        refusing = {name for name, upstream in upstreams.items() if "status" in upstream}
        rest = {
            "upstreams": {name: upstreams[name] for name in upstreams if name not in refusing},
            "plugins": [entry for entry in rules.get("plugins") or () if not _is_guard(entry)],
            "routes": [
                route
                for route in rules.get("routes") or ()
                if route.keys() != {"name"}  # for the requests that no guarded route matches
                and refusing.isdisjoint(_targets(route))
                and not any(map(_is_guard, route.get("plugins") or ()))
            ],
        }
    except MALFORMED:
        return document
    return json.dumps(rest).encode() if any(rest.values()) else None


def _is_guard(entry: _Fields) -> bool:
    return any(name in PLUGINS and PLUGINS[name].guard for name in entry)


def _targets(route: _Fields) -> list[str]:
    to = route.get("to") or ()
    return [to] if isinstance(to, str) else list(to)


def _structure(rules: _Fields) -> int:
    routes = rules.get("routes") or ()
    shared = rules.get("plugins") or []
    upstreams = rules.get("upstreams") or {}
    urls = {name: len(upstream.get("urls") or ()) for name, upstream in upstreams.items()}
    size = _UPSTREAM * len(urls) + _URL * sum(urls.values()) + sum(map(_plugin, shared))
    size += _URL * len(rules.get("restricted_urls") or ())
    has_guards = any("status" in upstream for upstream in upstreams.values()) or any(
        _is_guard(entry) for route in routes for entry in route.get("plugins") or ()
    )
    shared_rewrite = _rewritten_segments(shared)
    expressions: set[str] = set()
    folders: set[str] = set()
    for route in routes:
        plugins = route.get("plugins") or []
        size += _ROUTE + sum(map(_plugin, plugins))
        size += sum(_ITEM + _ROUTED_URL * urls.get(name, 0) for name in _targets(route))
        rewritten = max(shared_rewrite, _rewritten_segments(plugins))
        matches: list[_Fields] = route.get("match") or [{}]
        for match in matches:
            size += _match(match, has_guards, rewritten)
            # Paths in one folder share the branches that lead there.
            folder = _path(match).rpartition("/")[0]
            if folder in folders:
                size -= _INDEXED_SEGMENT * folder.count("/")
            folders.add(folder)
            expressions.update(_expressions(match))
    return size + sum(map(_regex, expressions))


def _path(match: _Fields) -> str:
    return str(match.get("path") or match.get("prefix") or "")


def _match(match: _Fields, has_guards: bool, rewritten_segments: int) -> int:
    path = _path(match)
    hostnames = len(match.get("hostnames") or ())
    rows = max(1, hostnames) * max(1, len(match.get("sni") or ()))
    criteria = list(_criteria(match))
    clients = match.get("clients") or []
    # Guards need a second index that ignores case, and a third has the selective matches.
    indexes = 1 + has_guards + bool(criteria or clients)
    segments = path.count("/")
    indexed = _INDEXED_PATH + _INDEXED_HOSTNAME * hostnames
    indexed += _INDEXED_SEGMENT * segments + _INDEXED_VARIABLE * path.count("{")
    size = _MATCH + _ROW * rows + indexes * indexed + _SEGMENT * segments
    if rewritten_segments:
        size += _SET + _SEGMENT * (rewritten_segments + segments)
    if methods := match.get("methods"):
        size += _SET + _ITEM * len(methods)
    globs = sum(value.count("*") for value in criteria if isinstance(value, str))
    return size + _CRITERION * len(criteria) + _GLOB_PART * globs + _networks(clients)


def _criteria(match: _Fields) -> Iterator[object]:
    for name in ("headers", "cookies", "query"):
        if name in match:
            yield from match[name].values()


def _expressions(match: _Fields) -> Iterator[str]:
    for owner in (match, *_criteria(match)):
        if isinstance(owner, dict) and "regex" in owner:
            yield owner["regex"]


def _regex(text: str) -> int:
    steps = len(text) + 10 * sum(map(int, _REPETITION.findall(text)))
    if (repeated := _UNBOUNDED.search(text)) is not None:
        tail = text[repeated.end() :]
        choices = tail.replace("\\.", "").count(".") + tail.count("[") + tail.count("\\")
        if choices + tail.count("|") > _MAX_HARMLESS_TAIL or "{" in tail:
            return _MAX_REGEX
    return min(_MAX_REGEX, _REGEX + _REGEX_STEP * steps)


def _networks(texts: list[str]) -> int:
    if not texts:
        return 0
    lengths = {(":" in text, text.partition("/")[2]) for text in texts}
    return _SET + _ITEM * len(texts) + _PREFIX_LENGTH * len(lengths)


def _rewritten_segments(plugins: list[_Fields]) -> int:
    paths = (str(entry["rewrite"].get("to")) for entry in plugins if "rewrite" in entry)
    return max((1 + path.count("/") for path in paths), default=0)


def _plugin(entry: _Fields) -> int:
    size = 0
    for name, settings in entry.items():
        size += _LARGE_PLUGINS.get(name, _PLUGIN)
        if name == "ip_filter":
            size += sum(_networks(each) for each in settings.values() if isinstance(each, list))
        else:
            size += _settings(settings, depth=0)
    return size


def _settings(value: object, depth: int) -> int:
    if isinstance(value, str):
        is_status_class = len(value) == 3 and value.endswith("xx")
        return _STATUS_CLASS if is_status_class else _ITEM * (value.count("{") + value.count("*"))
    if isinstance(value, dict):
        # The tables below a plugin's own fields list things such as headers and users.
        entry = _HEADER if depth > 1 else _SET
        return sum(entry + _settings(item, depth + 1) for item in value.values())
    if isinstance(value, list):
        return sum(_ITEM + _settings(item, depth + 1) for item in value)
    return 0
