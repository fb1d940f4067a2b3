"""Limits what one namespace takes of the resources that all namespaces share."""

from collections import Counter, defaultdict
from collections.abc import Hashable
from dataclasses import replace
from typing import Final

from smartgw.kubernetes.compiler import has_guard, rejection
from smartgw.kubernetes.model import (
    Backend,
    Certificate,
    Match,
    ObjectCondition,
    Rule,
    Site,
    Translation,
)

MAX_RULES: Final = 5_000
MAX_BACKENDS: Final = 1_000
"""The agents' ConfigMap has room for about 8,000 in the worst case."""
MAX_CERTIFICATES: Final = 500
MAX_NAMED_SECRETS: Final = 200
"""Secrets that are not watched take a request each. Those of newer Ingresses count as missing."""
MAX_NAMESPACE_REGEXES: Final = 1_000
TOO_MANY_REGEXES: Final = (
    f"exceeds the limit of {MAX_NAMESPACE_REGEXES:,} regular expressions per namespace; move some "
    "objects to another namespace"
)


class TranslationBudget:
    """Limits each namespace's share of a translation before the work is done."""

    def __init__(self) -> None:
        self._paths = Counter[str]()
        self._regexes = defaultdict[str, set[Hashable]](set)

    def take_paths(self, namespace: str, count: int) -> bool:
        if self._paths[namespace] + count > MAX_RULES:
            return False
        self._paths[namespace] += count
        return True

    def take_regex(self, namespace: str, key: Hashable) -> bool:
        """Return whether an expression may be compiled. The caller caches the result by `key`."""
        taken = self._regexes[namespace]
        if len(taken) < MAX_NAMESPACE_REGEXES:
            taken.add(key)
        return key in taken


def within_limits(translation: Translation) -> tuple[Translation, list[ObjectCondition]]:
    """Return a translation without each namespace's excess, and the verdicts that report it."""
    verdicts: list[ObjectCondition] = []
    sites = _limit_sites(translation.sites, verdicts)
    certificates = _limit_certificates(translation.certificates, verdicts)
    return replace(translation, sites=sites, certificates=certificates), verdicts


def _limit_sites(sites: tuple[Site, ...], verdicts: list[ObjectCondition]) -> tuple[Site, ...]:
    """Close a namespace's newest hostnames. Dropping single rules could drop a path's guard."""
    parts = defaultdict[tuple[int, str], list[Rule]](list)
    for position, site in enumerate(sites):
        for rule in site.rules:
            parts[position, rule.source.namespace].append(rule)
    limited = list(sites)
    counts = Counter[str]()
    backends = defaultdict[str, set[Backend]](set)
    oldest_first = sorted(parts, key=lambda key: min(rule.source.seniority for rule in parts[key]))
    for position, namespace in oldest_first:
        rules = parts[position, namespace]
        targets = {each for rule in rules for each, _ in rule.targets if isinstance(each, Backend)}
        backend_count = len(backends[namespace]) + len(targets - backends[namespace])
        if counts[namespace] + len(rules) <= MAX_RULES and backend_count <= MAX_BACKENDS:
            counts[namespace] += len(rules)
            backends[namespace] |= targets
            continue
        site = limited[position]
        closed = replace(rules[0].closed(), match=Match())
        limited[position] = replace(site, rules=(*_without(site.rules, namespace), closed))
        message = (
            f"{site.hostname} is not served, because a namespace can have at most {MAX_RULES:,} "
            f"matches and {MAX_BACKENDS:,} Service ports; move some objects to another namespace"
        )
        sources = {rule.source for rule in rules}
        verdicts += (rejection(source, "TooManyRules", message) for source in sources)
    return tuple(limited)


def _without(rules: tuple[Rule, ...], namespace: str) -> list[Rule]:
    """Drop a namespace's rules, but keep its guarded paths from reaching other namespaces."""
    if all(rule.source.namespace == namespace for rule in rules):
        return []
    return [
        rule.closed() if rule.source.namespace == namespace else rule
        for rule in rules
        if rule.source.namespace != namespace or has_guard(rule)
    ]


def _limit_certificates(
    certificates: tuple[Certificate, ...], verdicts: list[ObjectCondition]
) -> tuple[Certificate, ...]:
    kept = []
    counts = Counter[str]()
    for certificate in sorted(certificates, key=lambda each: each.source.seniority):
        source = certificate.source
        counts[source.namespace] += 1
        if counts[source.namespace] <= MAX_CERTIFICATES:
            kept.append(certificate)
        else:
            message = f"a namespace can have at most {MAX_CERTIFICATES} certificates; combine some"
            verdict = rejection(source, "InvalidCertificateRef", message)
            verdicts.append(replace(verdict, type="ResolvedRefs"))
    return tuple(kept)
