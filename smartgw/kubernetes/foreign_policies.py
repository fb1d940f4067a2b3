"""Finds the routes that another vendor's policy object applies to (Gateway API GEP-713)."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from smartgw.kubernetes.objects import Fields, Key, Manifest, Objects, selects

TARGET_FIELDS = frozenset(("targetRef", "targetRefs", "targetSelectors"))
_GUARD: Final = re.compile(
    r"auth|jwt|oidc|^iap$|apikey|rbac|waf|(allow|white|deny|black)list|(rate|connection)limit"
    r"|clientvalidation|accesscontrol|extproc|wasm|^lua$|patch|snippet|plugin|^chain$|^EnvoyFilter$"
    r"|csrf|^acl$|dynamicmodule|^requestBuffer$|(?-i:securityPolicy)",
    re.IGNORECASE,
)
"""The kinds and fields that restrict access, or that run code which might."""


def targets(policy: Manifest, target: Manifest, section: str | None = None) -> bool:
    """Return whether a policy selects an object's section, or any part of it without `section`."""
    spec = policy.spec
    source = target.source
    for reference in (spec.get("targetRef") or {}, *(spec.get("targetRefs") or ())):
        key = reference.get("namespace") or policy.source.namespace, reference.get("name")
        in_section = section is None or reference.get("sectionName", section) == section
        if reference.get("kind") == source.kind and key == target.key and in_section:
            return True
    return any(
        selector.get("kind") == source.kind
        and (source.namespace == policy.source.namespace or _spans_namespaces(selector))
        and selects(selector, target.labels)
        for selector in spec.get("targetSelectors") or ()
    )


def _spans_namespaces(selector: Fields) -> bool:
    return bool((selector.get("namespaces") or {}).get("from", "Same") != "Same")


def applies_to(
    policy: Manifest, route: Manifest, rule: Fields, gateways: Mapping[Key, Manifest]
) -> bool:
    """Return whether a policy selects a rule, its route or one of the route's Gateways."""
    return targets(policy, route, rule.get("name", "")) or any(
        targets(policy, gateways[key], parent.get("sectionName"))
        for key, parent in gateway_parents(route)
        if key in gateways
    )


def gateway_parents(route: Manifest) -> Iterator[tuple[Key, Fields]]:
    """Yield the key and the parentRef of each Gateway that a route refers to."""
    for parent in route.spec.get("parentRefs") or ():
        if parent.get("kind", "Gateway") == "Gateway":
            yield (parent.get("namespace") or route.source.namespace, parent["name"]), parent


def envoy_guards(objects: Objects) -> Iterator[Manifest]:
    """Yield the policies of Envoy Gateway that restrict access."""
    for policies in (
        objects.security_policies,
        objects.client_policies,
        objects.backend_policies,
        objects.extension_policies,
    ):
        yield from filter(restricts_access, policies.values())


def restricts_access(policy: Manifest) -> bool:
    """Return whether another vendor's object seems to be a guard."""
    settings = {name: value for name, value in policy.spec.items() if name not in TARGET_FIELDS}
    if policy.source.kind == "SecurityPolicy":
        return bool(settings.keys() - {"cors", "mergeType"})
    names = (name for name, _ in nested_fields(settings))
    return any(map(_GUARD.search, (policy.source.kind, *names)))


def nested_fields(document: Fields) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of every field, without recursion because the depth is untrusted."""
    pending: list[Any] = [document]
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            yield from value.items()
            pending += value.values()
        elif isinstance(value, list):
            pending += value
