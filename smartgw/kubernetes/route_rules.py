"""Translates the rules of an HTTPRoute or GRPCRoute."""

import math
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final

from smartgw.kubernetes.compiler import upstream_name
from smartgw.kubernetes.ingress_paths import literal_start
from smartgw.kubernetes.limits import TOO_MANY_REGEXES, TranslationBudget
from smartgw.kubernetes.model import Backend, Match, Port, Rule, Source, Target, plugin
from smartgw.kubernetes.objects import Fields, Manifest
from smartgw.kubernetes.references import Invalid, References
from smartgw.kubernetes.route_filters import (
    backend_plugins,
    first_values,
    plugins_of,
    preflight,
    rewritten_host,
    unsupported,
)
from smartgw.routing.rules.mistakes import path_regex_mistake, value_regex_mistake
from smartgw.routing.rules.reader import MAX_WEIGHT
from smartgw.routing.rules.regex import Regex

Rank = tuple[int, ...]
"""Orders the matches for one hostname. The lowest rank has precedence."""

_RULE_FIELDS: Final = frozenset(("name", "matches", "filters", "backendRefs", "timeouts"))
_MATCH_FIELDS: Final = frozenset(("path", "method", "headers", "queryParams"))
_GUARD_FILTERS: Final = ("ExtensionRef", "ExternalAuth")
_UNPROXIED_METHODS: Final = ("CONNECT", "TRACE")
_PATH_RANKS: Final = {"Exact": -1, "RegularExpression": 0, "PathPrefix": 1}


@dataclass(slots=True)
class RouteRules:
    """The translation of a route's rules.

    Attributes:
        ranked: one entry for each match. The matches of an invalid rule refuse their requests.
        invalid: the error of each invalid rule, by position.
        unresolved: the errors of the references.
        mistakes: describes each valid expression that misses what its author plainly meant.
        has_valid_rule: also True for a route without rules.
    """

    ranked: list[tuple[Rank, Rule]] = field(default_factory=list)
    invalid: dict[int, Invalid] = field(default_factory=dict)
    unresolved: list[Invalid] = field(default_factory=list)
    mistakes: list[str] = field(default_factory=list)
    has_valid_rule: bool = True


@dataclass(frozen=True, slots=True)
class _RankedMatch:
    """A match. If `error` is set, `match` is broader than the unsupported original."""

    match: Match
    rank: Rank
    error: str = ""
    guard_rank: Rank = ()
    """The rank of an unsupported path expression, which only a guard keeps."""


def translate_rules(
    route: Manifest, references: References, port: Port, budget: TranslationBudget
) -> RouteRules:
    """Translate a route's rules for a port, which determines the default port of redirects."""
    source = route.source
    result = RouteRules()
    rules = route.spec.get("rules") or ([{}] if source.kind == "HTTPRoute" else [])
    for position, rule in enumerate(rules):
        matches = [_RankedMatch(Match(), rank=(1, 0, 0, 0, 0))]
        try:
            read_match = _http_match if source.kind == "HTTPRoute" else _grpc_match
            if all(budget.take_regex(source.namespace, each) for each in _expressions(rule)):
                matches = [read_match(match) for match in rule.get("matches") or [{}]]
            else:
                excess = f"the rule {TOO_MANY_REGEXES}"
                matches = [replace(matches[0], error=excess, guard_rank=(_PATH_RANKS["Exact"],))]
            policies = _policies(route, rule, references, result.unresolved)
            targets, header_plugins = _targets(
                source, rule, references, policies, result.unresolved
            )
            _check_supported(rule, matches)
            guards = tuple(plugin({"policy": name}) for name in policies)
            plugins = guards + plugins_of(rule, port) + header_plugins
            preflight_plugins = preflight(rule)
        except Invalid as error:
            result.invalid[position] = error
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            # The API server validates routes, but its CRDs may be newer than this code.
            result.invalid[position] = unsupported(f"the rule cannot be read ({error!r})")
        else:
            result.mistakes += (
                f"rules[{position}]: the expression for {name or 'the path'} {mistake}"
                for name, regex in _expressions(rule)
                if (mistake := _mistake(regex, is_path=name is None))
            )
            for number, entry in enumerate(matches):
                served = Rule(source, (position, number), entry.match, targets, plugins)
                if preflight_plugins:
                    match = _preflight_match(entry.match)
                    answered = replace(served, match=match, targets=(), plugins=preflight_plugins)
                    result.ranked.append(((*entry.rank, 0), answered))
                result.ranked.append(((*entry.rank, 0), served))
            continue
        result.ranked += _closed(route, position, rule, matches, references)
    result.has_valid_rule = not rules or len(result.invalid) < len(rules)
    return result


def _expressions(rule: Fields) -> Iterator[tuple[str | None, str | None]]:
    """Yield the header or parameter name and the text of each regular expression in a rule."""
    for match in rule.get("matches") or ():
        values = (*(match.get("headers") or ()), *(match.get("queryParams") or ()))
        for entry in (match.get("path") or {}, *values):
            if entry.get("type") == "RegularExpression":
                yield entry.get("name"), entry.get("value")


@lru_cache(maxsize=4_096)  # every change translates all routes again
def _mistake(regex: str | None, *, is_path: bool) -> str:
    return (path_regex_mistake if is_path else value_regex_mistake)(regex or "")


def _preflight_match(match: Match) -> Match:
    """Return the match for a rule's CORS preflights, which lack the actual request's headers."""
    method = ("headers", "Access-Control-Request-Method", match.method or ".+")
    query = (condition for condition in match.value_regexes if condition[0] == "query")
    return replace(match, method="OPTIONS", headers=(), value_regexes=(method, *query))


def _policies(
    route: Manifest, rule: Fields, references: References, unresolved: list[Invalid]
) -> list[str]:
    try:
        return references.policies(route, rule)
    except Invalid as error:
        unresolved.append(error)
        raise unsupported(error.message) from None


def _needs_policy(route: Manifest, rule: Fields, references: References) -> bool:
    try:
        return bool(references.policies(route, rule))
    except Invalid, LookupError:
        return True


def _closed(
    route: Manifest,
    position: int,
    rule: Fields,
    matches: list[_RankedMatch],
    references: References,
) -> list[tuple[Rank, Rule]]:
    """Return rules that keep an invalid rule's requests away from broader rules."""
    parts = (rule, *(rule.get("backendRefs") or ()))
    filters = [entry.get("type") for part in parts for entry in part.get("filters") or ()]
    is_guard = not rule.get("backendRefs") or any(kind in _GUARD_FILTERS for kind in filters)
    is_guard = is_guard or _needs_policy(route, rule, references)
    closed = []
    for number, entry in enumerate(matches):
        if entry.match.method in _UNPROXIED_METHODS:
            continue
        rank = (*entry.rank, 0)
        if entry.error and is_guard:
            # The original may have outranked any other match for the same path.
            rank = entry.guard_rank or entry.rank[:2]
        elif entry.error:
            # The broadened match yields to an equal valid one, so that an unsupported header
            # pattern in a canary rule does not take down the main rule.
            rank = (*entry.rank, 1)
        closed.append((rank, Rule(route.source, (position, number), entry.match).closed()))
    return closed


def _check_supported(rule: Fields, matches: list[_RankedMatch]) -> None:
    if unknown := sorted(rule.keys() - _RULE_FIELDS):
        raise unsupported(f"the field {unknown[0]} is not supported")
    for entry in matches:
        if entry.error:
            raise unsupported(entry.error)


def _http_match(match: Fields) -> _RankedMatch:
    path = match.get("path") or {}
    path_type = path.get("type", "PathPrefix")
    value = path.get("value", "/")
    method = match.get("method")
    headers = first_values(match.get("headers"), ignore_case=True)
    query = first_values(match.get("queryParams"), ignore_case=False)
    error = _match_error(match, headers + query)
    guard_rank: Rank = ()
    if path_type == "PathPrefix":
        value = value.rstrip("/") or "/"
    elif path_type != "Exact" and (problem := _type_error("the path", path_type, value)):
        error = problem
        guard_rank = (_PATH_RANKS["RegularExpression"], -len(value))
        path_type = "PathPrefix"
        value = literal_start(value).rpartition("/")[0] or "/"
    if method in _UNPROXIED_METHODS:
        error = f"the method {method} is not supported"
    result = Match(
        path=value,
        exact=path_type == "Exact",
        method=method,
        headers=_exact_values(headers),
        query=_exact_values(query),
        regex=value if path_type == "RegularExpression" else None,
        value_regexes=() if error else _regexes("headers", headers) + _regexes("query", query),
    )
    rank = (
        _PATH_RANKS[path_type],
        -len(value.rstrip("/")),
        0 if method is None else -1,
        -len(result.headers if error else headers),
        -len(result.query if error else query),
    )
    return _RankedMatch(result, rank, error, guard_rank)


def _grpc_match(match: Fields) -> _RankedMatch:
    call = match.get("method") or {}
    service = call.get("service", "")
    method = call.get("method", "")
    headers = first_values(match.get("headers"), ignore_case=True)
    error = _match_error(match, headers)
    if call.get("type", "Exact") != "Exact":
        error = f"the method match type {call['type']} is not supported"
        # In a service name, a dot is far more likely a separator than a wildcard.
        service = service if re.fullmatch(r"[\w.]+", service) else ""
        method = ""
    result = Match(
        # A leading dot marks a service name as fully qualified, and is not part of the path.
        path="/" + "/".join(part for part in (service.removeprefix("."), method) if part),
        exact=bool(method),
        headers=_exact_values(headers),
        any_first_segment=bool(method) and not service,
        value_regexes=() if error else _regexes("headers", headers),
    )
    rank = (1, -len(service), -len(method), -len(result.headers if error else headers), 0)
    return _RankedMatch(result, rank, error)


def _match_error(match: Fields, criteria: list[Fields]) -> str:
    if unknown := sorted(match.keys() - _MATCH_FIELDS):
        return f"the match field {unknown[0]} is not supported"
    for entry in criteria:
        if error := _type_error(entry["name"], entry.get("type", "Exact"), entry["value"]):
            return error
    return ""


@lru_cache(maxsize=4_096)  # every change translates all routes again
def _type_error(subject: str, match_type: str, value: str) -> str:
    if match_type == "RegularExpression":
        try:
            Regex(value)
        except ValueError as error:
            return f"the match for {subject} {error}"
    elif match_type != "Exact":
        return f"the match type {match_type} for {subject} is not supported"
    return ""


def _exact_values(criteria: list[Fields]) -> tuple[tuple[str, str], ...]:
    return tuple(
        (entry["name"], entry["value"])
        for entry in criteria
        if entry.get("type", "Exact") == "Exact"
    )


def _regexes(kind: str, criteria: list[Fields]) -> tuple[tuple[str, str, str], ...]:
    return tuple(
        (kind, entry["name"], entry["value"])
        for entry in criteria
        if entry.get("type") == "RegularExpression"
    )


def _targets(
    source: Source,
    rule: Fields,
    references: References,
    policies: list[str],
    unresolved: list[Invalid],
) -> tuple[tuple[Target, ...], tuple[str, ...]]:
    """Return a rule's backends, and the plugins for their filters.

    An invalid backend keeps its weight and responds with an error.
    """
    # gRPC clients see 503 as UNAVAILABLE, which the specification requires.
    failure = 500 if source.kind == "HTTPRoute" else 503
    filters = [entry["type"] for entry in rule.get("filters") or ()]
    weights: Counter[Backend | int] = Counter()
    by_upstream: dict[str, list[Fields]] = {}
    for reference in rule.get("backendRefs") or ():
        weight = reference.get("weight", 1)
        try:
            backend = references.backend(source, reference, policies, rewritten_host(rule))
        except Invalid as error:
            unresolved.append(error)
            weights[failure] += weight
            continue
        weights[backend] += weight
        own = reference.get("filters") or []
        if weight and by_upstream.setdefault(upstream_name(backend), own) != own:
            raise unsupported(f"the backendRefs for {backend.service} must have the same filters")
    if "RequestRedirect" in filters:
        return (), ()
    if not weights.total():
        return ((failure, 1),), ()
    # Adding up the weights of equal targets can exceed the maximum.
    divisor = math.ceil(max(weights.values()) / MAX_WEIGHT)
    targets = (
        (target, math.ceil(weight / divisor)) for target, weight in weights.items() if weight
    )
    return tuple(targets), backend_plugins(by_upstream)
