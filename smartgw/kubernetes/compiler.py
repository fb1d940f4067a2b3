"""Compiles sites and backends into apps and rules.

The output depends only on names and specs, never on UIDs or timestamps, so that the same objects
compile to the same digest in every Kubernetes cluster.
"""

import json
import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from hashlib import sha256
from posixpath import normpath
from typing import Any, Final
from urllib.parse import quote, quote_from_bytes, unquote_to_bytes

from smartgw.base.hostnames import canonical_origin, is_label
from smartgw.base.secrets import find_secret_references
from smartgw.features.apps.holders import SITE_PREFIX
from smartgw.features.apps.records import MAX_ORIGINS
from smartgw.kubernetes.model import (
    DEFAULT_TENANT,
    Backend,
    Match,
    ObjectCondition,
    Rule,
    Site,
    Source,
    TranslationSettings,
)
from smartgw.proxy.app_rules import read as read_rules
from smartgw.proxy.plugins.registry import PLUGINS
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.mistakes import (
    path_regex_mistake,
    refuse_new_mistakes,
    value_regex_mistake,
)
from smartgw.routing.rules.reader import (
    MAX_BYTES,
    MAX_MATCHES,
    MAX_PRIORITY,
    MAX_ROUTES,
    MAX_WEIGHT,
)
from smartgw.routing.rules.regex import MAX_REGEXES
from smartgw_hosts.containers.kubernetes.backends import BACKEND_ID
from smartgw_hosts.protocol.ids import MAX_APP_ID_BYTES
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX

Json = dict[str, Any]

_HTTP2_SUFFIX: Final = "_h2"
_READABLE_LENGTH: Final = 32
"""How much of an object's name appears in the name of a route or upstream."""
_PATH_CHARACTERS: Final = "!&'+,;=:@~"
_CACHED_RULES: Final = 4_096
"""Results per rule are cached, because a change to one rule recompiles its whole site."""
_COMPARED_SEGMENTS: Final = 16
"""Paths that share this many segments count as overlapping, because comparing is quadratic."""
_MAX_IDLE_SECONDS: Final = 3_600
_TOO_LARGE: Final = (
    f"a hostname can have at most {MAX_ROUTES - 1} matches, {MAX_REGEXES} regular expressions and "
    f"{MAX_BYTES // 1024} KiB of rules, and older objects take precedence; move some routes to "
    "another hostname"
)


@dataclass(frozen=True, slots=True)
class DesiredApp:
    """An app as the controller wants it.

    Attributes:
        app: the fields of the app that the controller manages.
        rules: the rules document, or None for a backend.
        digest: identifies `app` and `rules`.
        sources: the object behind each route, by route name.
        backends: the backends that the rules use.
        failures: the objects whose routes could not be compiled.
    """

    app_id: str
    app: Json
    rules: Json | None
    digest: str
    sources: Mapping[str, Source] = field(default_factory=dict)
    backends: frozenset[Backend] = frozenset()
    failures: Mapping[Source, ObjectCondition] = field(default_factory=dict)


def site_id(site: Site) -> str:
    """Return the ID of a site's app. It is never a DNS label, so it gets no default URL."""
    name = site.hostname.replace("*", "_")
    app_id = SITE_PREFIX + (name if site.listener is None else f"{name}@{site.listener}")
    if len(app_id) <= MAX_APP_ID_BYTES:
        return app_id
    return f"{app_id[: MAX_APP_ID_BYTES - 33]}#{_hash(app_id, length=32)}"


def backend_id(backend: Backend) -> str:
    """Return the ID of a backend's app."""
    app_id = f"{BACKEND_PREFIX}{backend.namespace}.{backend.service}.{backend.port}"
    return f"{app_id}.{backend.variant}" if backend.variant else app_id


def compile_backend(backend: Backend, tenant: str) -> DesiredApp:
    """Return the internal app whose hosts are a Service's pods, in any cluster."""
    app = {
        "exposure": "internal",
        "owner": "any",
        "tenant": _stored_tenant(tenant),
        "sticky": "cookie" if backend.sticky else None,
    }
    return DesiredApp(app_id=backend_id(backend), app=app, rules=None, digest=_digest(app, None))


def compile_site(site: Site, policy: TranslationSettings) -> DesiredApp:
    """Return a site's app and rules, which are valid even if some of the site's rules are not.

    All rules of an object that has an invalid rule are closed, and the object is listed in
    `failures`.
    """
    failures: dict[Source, ObjectCondition] = {}
    for rule in site.rules:
        if rule.source not in failures and (error := _rule_error(rule)):
            failures[rule.source] = rejection(rule.source, "UnsupportedValue", error)
    rules = tuple(_close_invalid(site.rules, failures))
    (document, sources), excess = _within_limits(rules, site.plugins)
    for source in excess:
        failures.setdefault(source, rejection(source, "TooManyRules", _TOO_LARGE))
    app = _site_fields(site, policy)
    return DesiredApp(
        app_id=site_id(site),
        app=app,
        rules=document,
        digest=_digest(app, document),
        sources=sources,
        backends=frozenset(
            target
            for rule in rules
            if rule.source not in failures
            for target, _ in rule.targets
            if isinstance(target, Backend)
        ),
        failures=failures,
    )


def rejection(source: Source, reason: str, message: str) -> ObjectCondition:
    """Return the verdict for an object that is not served as written."""
    return ObjectCondition(
        source, scope=None, type="Accepted", ok=False, reason=reason, message=message
    )


def backends_in(rules: Json) -> set[Backend]:
    """Return the backends that a stored rules document uses."""
    found = set()
    for name, upstream in rules.get("upstreams", {}).items():
        if parts := BACKEND_ID.fullmatch(upstream.get("app", "")):
            namespace, service, port, variant = parts.groups("")
            http2 = name.endswith(_HTTP2_SUFFIX)
            found.add(Backend(namespace, service, int(port), http2, variant=variant, outdated=True))
    return found


def is_guard(entry: Json) -> bool:
    """Return whether a plugin entry can refuse requests."""
    return any(name not in PLUGINS or PLUGINS[name].guard for name in entry)


def _site_fields(site: Site, policy: TranslationSettings) -> Json:
    label, _, parent = site.hostname.partition(".")
    is_subdomain = site.listener is None and parent in policy.base_domains and is_label(label)
    # One object's invalid option must not make the gateway refuse the whole site.
    origins = set()
    for origin in site.origins:
        with suppress(ValueError):
            origins.add(canonical_origin(origin))
    idle = None if site.idle is None else max(1, min(site.idle, _MAX_IDLE_SECONDS))
    return {
        "label": label if is_subdomain else None,
        "hostnames": [] if is_subdomain else [site.hostname],
        "listener": site.listener,
        "tenant": _stored_tenant(site.tenant),
        "acme": site.acme,
        "plain_http": site.plain_http,
        "origins": sorted(origins)[:MAX_ORIGINS],
        "timeouts": {"response_headers": None, "idle": idle},
    }


def _stored_tenant(tenant: str) -> str | None:
    return None if tenant == DEFAULT_TENANT else tenant


# ---- the rules document ----


def _document(
    rules: Sequence[Rule], excess: frozenset[Source] = frozenset()
) -> tuple[Json, dict[str, Source]]:
    """Return the rules document, and the object behind each route.

    The rules of the objects in `excess` are left out, except that those with a guard are closed.
    These closed rules share routes, so that they take as little room as possible.
    """
    rules = [rule for rule in rules if rule.source not in excess or has_guard(rule)]
    upstreams: Json = {}
    routes: dict[str, Json] = {}
    sources: dict[str, Source] = {}
    packed = defaultdict[int, list[Rule]](list)
    for rule, priority in zip(rules, _priorities(rules), strict=True):
        if rule.source in excess:
            packed[priority].append(rule)
        elif (name := _route_name(rule)) not in routes:
            routes[name] = {"name": name, "priority": priority, **_route(rule, upstreams)}
            sources[name] = rule.source
    for priority, members in packed.items():
        matches = sorted((_match(rule.match) for rule in members), key=_encode)
        for start in range(0, len(matches), MAX_MATCHES):
            name = f"closed_{MAX_PRIORITY - priority}_{start}"
            routes[name] = {
                "name": name,
                "priority": priority,
                **_route(members[0].closed(), upstreams),
                "match": matches[start : start + MAX_MATCHES],
            }
    ordered = sorted(routes.values(), key=lambda route: (-route["priority"], route["name"]))
    # Without this route, a method mismatch would get 405, and a site without routes 503.
    ordered.append(
        {"name": "not-found", "priority": -MAX_PRIORITY, "to": _upstream(404, upstreams)}
    )
    return {"routes": ordered, "upstreams": dict(sorted(upstreams.items()))}, sources


def _priorities(rules: Iterable[Rule]) -> Iterator[int]:
    """Yield for each rule the highest priority below all earlier rules whose paths overlap its own.

    The order of unrelated rules thus has no effect. That order depends on the age of the objects,
    which differs between clusters.
    """
    # The depth of the last rule by path: of prefixes, of exact paths, and of either at or below.
    prefixes = Counter[tuple[str, ...]]()
    exact = Counter[tuple[str, ...]]()
    below = Counter[tuple[str, ...]]()
    for rule in rules:
        match = rule.match
        is_exact = match.exact and not (match.any_first_segment or match.longer_segment)
        path = () if match.any_first_segment or match.regex else tuple(_segments(match))
        if match.longer_segment:
            path = path[:-1]
        if len(path) > _COMPARED_SEGMENTS:
            path = path[:_COMPARED_SEGMENTS]
            is_exact = False
        ancestors = [path[:length] for length in range(len(path) + 1)]
        overlapping = exact[path] if is_exact else below[path]
        depth = 1 + max(overlapping, *(prefixes[ancestor] for ancestor in ancestors))
        (exact if is_exact else prefixes)[path] = depth
        for ancestor in ancestors:
            below[ancestor] = max(below[ancestor], depth)
        yield MAX_PRIORITY + 1 - depth


@lru_cache(maxsize=_CACHED_RULES)
def _route_name(rule: Rule) -> str:
    source = rule.source
    readable = source.name[:_READABLE_LENGTH].replace(".", "-")
    identity = _encode([str(source), rule.index, _match(rule.match)])
    return f"{readable}-{_hash(identity, length=12)}"


def _route(rule: Rule, upstreams: Json) -> Json:
    """Return a route without its name and priority, and add its upstreams to `upstreams`."""
    route: Json = {"match": [_match(rule.match)]}
    weights = Counter[str]()
    for target, weight in rule.targets:
        weights[_upstream(target, upstreams)] += weight
    if not weights.total():
        if weights or not rule.plugins:
            route["to"] = _upstream(500, upstreams)
    elif len(weights) == 1:
        route["to"] = next(iter(weights))
    else:
        # Repeated targets can add up to more than the maximum weight.
        divisor = -(-max(weights.values()) // MAX_WEIGHT)
        route["to"] = {name: -(-weight // divisor) for name, weight in weights.items()}
        route["split"] = "requests"
    if rule.plugins:
        route["plugins"] = [json.loads(entry) for entry in rule.plugins]
    return route


def _upstream(target: Backend | int, upstreams: Json) -> str:
    """Add a target to `upstreams`, and return its name."""
    if isinstance(target, int):
        name = f"status-{target}"
        upstreams[name] = {"status": target}
        return name
    app_id = backend_id(target)
    name = f"{target.service[:_READABLE_LENGTH]}-{_hash(app_id, length=16)}"
    if target.http2:
        name += _HTTP2_SUFFIX
    upstreams[name] = {"app": app_id}
    return name


def upstream_name(backend: Backend) -> str:
    """Return the name that a backend has in rules documents."""
    return _upstream(backend, {})


def _match(match: Match) -> Json:
    first = ["{service}"] if match.any_first_segment else []
    pattern = "/" + "/".join(first + _segments(match)) + ("{more}" if match.longer_segment else "")
    result: Json = {"path" if match.exact else "prefix": pattern}
    if match.regex is not None:
        result = {"regex": _whole(match.regex, path_regex_mistake)}
    if match.method is not None:
        result["methods"] = [match.method]
    if match.method == "GET":
        result["implicit_head"] = False
    headers = []
    for name, value in match.headers:
        # Other spellings of a hostname reach the same site, so they must reach the same rule.
        if name.lower() == "host" and "*" not in value:
            result["hostnames"] = [value.partition(":")[0].lower()]
        else:
            headers.append((name, value))
    criteria = {"headers": tuple(headers), "cookies": match.cookies, "query": match.query}
    for kind, pairs in criteria.items():
        if pairs:
            result[kind] = {name: {"exact": value} for name, value in pairs}
    for kind, name, regex in match.value_regexes:
        result.setdefault(kind, {})[name] = {"regex": _whole(regex, value_regex_mistake)}
    return result


def _segments(match: Match) -> list[str]:
    """Return the segments of a path in canonical form, with pattern syntax percent-encoded."""
    segments = match.path.removeprefix("/").split("/")
    if not match.exact and not segments[-1]:
        segments.pop()
    quoted = [quote_from_bytes(unquote_to_bytes(segment), _PATH_CHARACTERS) for segment in segments]
    # Before a slash, a comma or a semicolon would look like a list of paths.
    return [re.sub("[,;]$", lambda found: quote(found[0]), part) for part in quoted[:-1]] + quoted[
        -1:
    ]


def _whole(regex: str, mistake_in: Callable[[str], str]) -> str:
    """Return an expression with the same meaning, in a spelling that gateways accept."""
    if not mistake_in(regex):
        return regex
    return "(?:{})$".format(re.sub(r"\\.|%", lambda at: r"\x25" if at[0] == "%" else at[0], regex))


# ---- invalid and excess rules ----


def _error(document: Json) -> str:
    """Return why the gateway would refuse a rules document, or ""."""
    if find_secret_references(_encode(document)):
        # The gateway would substitute one of the tenant's secrets, and thus disclose it.
        return "a value must not end in secret:NAME, which refers to a gateway secret; change it"
    try:
        read_rules(document)
        refuse_new_mistakes(document, None)
    except RulesRefused as error:
        fault = error.faults[0]
        location = fault.pointer.removeprefix("/routes/0/").replace("match/0/", "match/")
        return f"{location}: {fault.message}"
    return ""


@lru_cache(maxsize=_CACHED_RULES)
def _rule_error(rule: Rule) -> str:
    error = _error(_document([rule])[0])
    return error and f"rule {rule.index[0] + 1} ({rule.match.path}): {error}"


@lru_cache(maxsize=_CACHED_RULES)
def has_guard(rule: Rule) -> bool:
    """Return whether a rule keeps some or all of its requests away from backends."""
    has_backend = any(isinstance(target, Backend) for target, _ in rule.targets)
    return not has_backend or any(is_guard(json.loads(entry)) for entry in rule.plugins)


def _close_invalid(
    rules: Iterable[Rule], failures: Mapping[Source, ObjectCondition]
) -> Iterator[Rule]:
    """Yield the rules, with those of failed objects closed.

    If the match itself is invalid, a rule with a guard closes the nearest broader match instead.
    """
    for rule in rules:
        if rule.source not in failures:
            yield rule
            continue
        matches = [rule.match]
        if has_guard(rule):
            path = normpath("/" + "/".join(_segments(rule.match)).lstrip("/"))
            any_first = rule.match.any_first_segment
            matches.append(Match(path, any_first_segment=any_first, regex=rule.match.regex))
            matches.append(Match())
        for match in matches:
            closed = replace(rule.closed(), match=match)
            if not _rule_error(closed):
                yield closed
                break


def fits(document: Json) -> bool:
    """Return whether a rules document is within the gateway's limits."""
    routes = document["routes"]
    if len(routes) > MAX_ROUTES or any(route["priority"] <= -MAX_PRIORITY for route in routes[:-1]):
        return False
    regexes = {
        condition["regex"]
        for route in routes
        for match in route.get("match", ())
        for condition in (
            match,
            *match.get("headers", {}).values(),
            *match.get("query", {}).values(),
        )
        if "regex" in condition
    }
    return len(regexes) <= MAX_REGEXES and len(_encode(document)) <= MAX_BYTES


def _within_limits(
    rules: Sequence[Rule], plugins: Sequence[str]
) -> tuple[tuple[Json, dict[str, Source]], list[Source]]:
    """Return a document that fits the gateway's limits, and the newest objects, which it omits."""
    sources = sorted({rule.source for rule in rules}, key=lambda source: source.seniority)
    sources.reverse()

    def without(count: int) -> tuple[Json, dict[str, Source]]:
        document, names = _document(rules, excess=frozenset(sources[:count]))
        if plugins:
            document["plugins"] = [json.loads(entry) for entry in plugins]
        return document, names

    if fits((complete := without(0))[0]):
        return complete, []
    count = bisect_left(range(len(sources) + 1), True, key=lambda count: fits(without(count)[0]))
    if count > len(sources):  # even the closed rules do not fit
        return _document([]), sources
    return without(count), sources[:count]


def _encode(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


def _hash(value: str | bytes, *, length: int) -> str:
    return sha256(value.encode() if isinstance(value, str) else value).hexdigest()[:length]


def _digest(app: Json, rules: Json | None) -> str:
    return _hash(_encode([app, rules]), length=32)
