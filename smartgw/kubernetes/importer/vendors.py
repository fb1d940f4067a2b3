"""Names other vendors' objects, and the routes that would lose them."""

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from smartgw.kubernetes.foreign_policies import (
    TARGET_FIELDS,
    applies_to,
    gateway_parents,
    nested_fields,
    restricts_access,
    targets,
)
from smartgw.kubernetes.importer.findings import GUARD_LOST, USE_POLICY, Findings
from smartgw.kubernetes.importer.items import ROUTED_KINDS, Item
from smartgw.kubernetes.importer.stand_ins import backend_ports
from smartgw.kubernetes.objects import ENVOY_GROUP, Manifest, Objects, selects
from smartgw.kubernetes.references import named_policies

_VENDORS: Final = re.compile(
    r"(.*\.)?(traefik\.io|containo\.us|(networking|security|extensions)\.istio\.io|konghq\.com"
    r"|envoyproxy\.io|nginx\.org|projectcontour\.io|getambassador\.io|solo\.io|kgateway\.dev"
    r"|apisix\.apache\.org|haproxy\.org|route\.openshift\.io|gateway\.networking\.(x-)?k8s\.io"
    r"|networking\.gke\.io)|cloud\.google\.com"
)
_ROUTING: Final = re.compile(
    r".*(Route(TCP|UDP)?|(TCP|UDP)Ingress|ListenerSet)|Virtual(Service|Server)|TransportServer"
    r"|HTTPProxy|Mapping|Gateway"
)
"""The kinds that publish something, as opposed to configuring what is published."""
_ENTRY_POINT_GUARD: Final = re.compile(
    r"--entrypoints\.[^.]+\.http\.(middlewares|tls\.options)", re.IGNORECASE
)
_ATTACHMENTS: Final = {
    "konghq.com/plugins": ("KongPlugin", "KongClusterPlugin"),
    "traefik.ingress.kubernetes.io/router.middlewares": ("Middleware",),
    "traefik.ingress.kubernetes.io/router.tls.options": ("TLSOption",),
    "cloud.google.com/backend-config": ("BackendConfig",),
}
"""The annotations of routes and Services that refer to objects, and the kinds of those objects."""


def check_vendors(items: list[Item], objects: Objects, findings: Findings) -> None:
    """Report each object of another vendor, both by itself and on the routes that it affects."""
    # Each rule is checked by itself, because a policy in one rule does not protect the others.
    routes = [
        replace(item.manifest, spec={**item.manifest.spec, "rules": [rule]})
        for item in items
        if item.is_native and item.source.kind in ROUTED_KINDS
        for rule in item.manifest.spec.get("rules") or [{}]
    ]
    for item in items:
        for guard in _global_guards(item):
            message = f"{guard} would no longer guard any route; to replace it, {USE_POLICY}"
            findings.add(item.source, message, GUARD_LOST)
    for route in routes:
        for owner in (route, *_services(route, objects)):
            if "konghq.com/plugins" in owner.annotations:
                lose_guard(route, f"konghq.com/plugins of {owner.source}", findings)
    for item in filter(_is_foreign, items):
        if _ROUTING.fullmatch(item.source.kind):
            message = f"this kind of {item.group} is not served; use a Gateway and HTTPRoutes"
            findings.add(item.source, f"{message}, or a Service for TCP and UDP", "UnsupportedKind")
        else:
            affected = [route for route in routes if _affects(item.manifest, route, objects)]
            _report_policy(item.manifest, affected, findings)


def lose_guard(route: Manifest, guard: str, findings: Findings) -> None:
    """Fail the check for a route, unless it has a policy that can replace the guard."""
    if named_policies(route):
        findings.add(route.source, f"would lose {guard}; check that its policy replaces that")
    else:
        findings.add(route.source, f"would lose {guard}", GUARD_LOST)


def _is_foreign(item: Item) -> bool:
    if _VENDORS.fullmatch(item.group):
        return not item.is_native or item.group == ENVOY_GROUP
    spec = item.document.get("spec")
    # Autoscalers also have a targetRef.
    is_policy = isinstance(spec, dict) and not TARGET_FIELDS.isdisjoint(spec)
    return is_policy and "autoscaling" not in item.group and not item.is_native


def _report_policy(policy: Manifest, routes: list[Manifest], findings: Findings) -> None:
    source = policy.source
    settings = [name for name in policy.spec if name not in TARGET_FIELDS]
    is_guard = restricts_access(policy)
    label = f"{source} ({', '.join(settings)})" if settings else str(source)
    for route in routes:
        if is_guard:
            lose_guard(route, label, findings)
        else:
            findings.add(route.source, f"would lose {label}")
    if routes:
        names = ", ".join(dict.fromkeys(str(route.source) for route in routes))
        findings.add(source, f"would no longer apply to {names}; to replace it, {USE_POLICY}")
    elif is_guard and TARGET_FIELDS.intersection(policy.spec):
        findings.add(source, "guards something that is not in the input; add that", GUARD_LOST)
    else:
        findings.add(source, "has no effect on the gateways; check whether you still need it")


def _global_guards(item: Item) -> Iterator[str]:
    """Yield the guards that Traefik and Cilium apply to all routes, which do not mention them."""
    if item.source.kind in ("Deployment", "DaemonSet"):
        for name, value in nested_fields(item.manifest.spec):
            if name == "args":
                yield from filter(_ENTRY_POINT_GUARD.match, map(str, value))
    elif item.source.kind == "CiliumClusterwideNetworkPolicy":
        for name, value in nested_fields(item.fields):
            if name == "endpointSelector" and "reserved:ingress" in str(value):
                yield "the rule for reserved:ingress"


def _services(route: Manifest, objects: Objects) -> list[Manifest]:
    return [objects.services[key] for key, _ in backend_ports(route) if key in objects.services]


def _affects(policy: Manifest, route: Manifest, objects: Objects) -> bool:
    source = policy.source
    for rule in route.spec.get("rules") or [{}]:
        if applies_to(policy, route, rule, objects.gateways):
            return True
        for entry in rule.get("filters", ()):
            reference = entry.get("extensionRef", {})
            key = route.source.namespace, reference.get("name")
            if reference.get("kind") == source.kind and key == policy.key:
                return True
    services = _services(route, objects)
    return (
        any(targets(policy, service) for service in services)
        or any(_is_attached(policy, owner) for owner in (route, *services))
        or _selects_gateway_pods(policy, route)
    )


def _is_attached(policy: Manifest, owner: Manifest) -> bool:
    source = policy.source
    names = {f"{source.namespace}-{source.name}@kubernetescrd"}
    if source.namespace == owner.source.namespace or source.kind == "KongClusterPlugin":
        names.add(source.name)
    return any(
        names.intersection(re.findall(r"[\w.@-]+", owner.annotations.get(annotation, "")))
        for annotation, kinds in _ATTACHMENTS.items()
        if source.kind in kinds
    )


def _selects_gateway_pods(policy: Manifest, route: Manifest) -> bool:
    """Return whether an Istio policy selects the pods that Istio runs for a route's Gateways."""
    if policy.source.kind != "AuthorizationPolicy" or TARGET_FIELDS.intersection(policy.spec):
        return False
    labels = ("gateway.networking.k8s.io/gateway-name", "istio.io/gateway-name")
    return any(
        policy.source.namespace in (namespace, "istio-system")
        and selects(policy.spec.get("selector", {}), dict.fromkeys(labels, name))
        for (namespace, name), _ in gateway_parents(route)
    )
