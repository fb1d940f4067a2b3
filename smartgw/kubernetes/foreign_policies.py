"""Finds the routes that another vendor's policy object applies to (Gateway API GEP-713)."""

from collections.abc import Iterator, Mapping

from smartgw.kubernetes.objects import Fields, Key, Manifest, selects

TARGET_FIELDS = frozenset(("targetRef", "targetRefs", "targetSelectors"))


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


def restricts_access(security_policy: Manifest) -> bool:
    """Return whether a SecurityPolicy of Envoy Gateway does more than allow CORS."""
    return bool(security_policy.spec.keys() - TARGET_FIELDS - {"cors", "mergeType"})
