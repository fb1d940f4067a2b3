"""Names what changes about a Gateway's address when it leaves another controller's class."""

import re
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

from smartgw.kubernetes.foreign_policies import nested_fields
from smartgw.kubernetes.gateways import LOAD_BALANCER_ANNOTATION
from smartgw.kubernetes.importer.findings import GUARD_LOST, Findings
from smartgw.kubernetes.importer.items import Item
from smartgw.kubernetes.ingress_classes import CHART_CLASS
from smartgw.kubernetes.model import CONTROLLER_NAME
from smartgw.kubernetes.objects import Fields, Manifest, Objects

_INTERNAL_NAME: Final = re.compile(r"internal|private|rilb|tailscale|vpc-lattice")
_SERVICE_SECTIONS: Final = ("envoyService", "service")
_HARMLESS_FIELDS: Final = re.compile(r"name|externalTrafficPolicy|ipFamil.*|allocate.*")
_FIX: Final = (
    "set the equivalent in spec.infrastructure, spec.addresses or the chart's `service` values "
    "before you change the class"
)


def check_gateway_classes(items: list[Item], objects: Objects, findings: Findings) -> None:
    """Report each Gateway of another controller, and fail those that could become public."""
    for item in items:
        if not item.is_native or item.source.kind != "Gateway":
            continue
        gateway = item.manifest
        name = gateway.spec["gatewayClassName"]
        gateway_class = objects.gateway_classes.get(("", name))
        spec = gateway_class.spec if gateway_class else {}
        if name == CHART_CLASS or spec.get("controllerName") == CONTROLLER_NAME:
            continue
        findings.add(
            item.source,
            f"needs gatewayClassName: {CHART_CLASS}, and then gets a new load balancer, which is "
            "public by default",
        )
        if gateway_class is None:
            message = f"GatewayClass {name} is not in the input, so it was not checked"
            findings.add(item.source, message)
        if _seems_internal(item) and not _chooses_address(gateway):
            message = f"seems internal, but only its old controller makes it so; {_FIX}"
            findings.add(item.source, message, GUARD_LOST)
        if "traefik" in spec.get("controllerName", name):
            _check_entry_points(gateway, findings)
        if reference := spec.get("parametersRef"):
            _check_parameters(gateway, reference, items, findings)


def _seems_internal(item: Item) -> bool:
    names = item.source.name, item.manifest.spec["gatewayClassName"]
    return any(map(_INTERNAL_NAME.search, names)) or any(
        not ip_address(entry["value"]).is_global
        if entry.get("type", "IPAddress") == "IPAddress"
        else _INTERNAL_NAME.search(entry["value"])
        for entry in item.fields.get("status", {}).get("addresses", ())
    )


def _chooses_address(gateway: Manifest) -> bool:
    annotations = gateway.spec.get("infrastructure", {}).get("annotations", ())
    return bool(gateway.spec.get("addresses")) or any(
        map(LOAD_BALANCER_ANNOTATION.search, annotations)
    )


def _check_entry_points(gateway: Manifest, findings: Findings) -> None:
    for listener in gateway.spec["listeners"]:
        if listener["port"] not in (80, 443):
            findings.add(
                gateway.source,
                f"listener {listener['name']}: would be published on port {listener['port']}, "
                "which for Traefik is the pod's port; use the port of Traefik's Service instead",
            )


def _check_parameters(
    gateway: Manifest, reference: Fields, items: list[Item], findings: Findings
) -> None:
    label = f"{reference['kind']} {reference.get('namespace', 'default')}/{reference['name']}"
    spec = next((item.manifest.spec for item in items if str(item.source) == label), None)
    if spec is None or reference["kind"] == "ConfigMap":
        message = f"its class's {label} was not checked, and may keep it internal"
        findings.add(gateway.source, f"{message}; add that to the input, or {_FIX}", GUARD_LOST)
        return
    findings.add(gateway.source, f"would lose {label} ({', '.join(spec)})")
    if spec.get("mergeGateways"):
        findings.add(
            gateway.source,
            "would no longer share an address with the class's other Gateways (mergeGateways), "
            "or their redirects and ACME challenges; move the listeners into one Gateway",
        )
    for name, section in nested_fields(spec):
        is_service = name in _SERVICE_SECTIONS and isinstance(section, dict)
        if is_service and (lost := ", ".join(_lost_settings(section, gateway))):
            message = f"could become public without the Service's {lost} from {label}"
            findings.add(gateway.source, f"{message}; {_FIX}", GUARD_LOST)


def _lost_settings(service: Fields, gateway: Manifest) -> Iterator[str]:
    """Yield a class's settings that may limit who can reach a Gateway, unless it has them too."""
    for name, value in service.items():
        if name in ("annotations", "labels"):
            own = gateway.spec.get("infrastructure", {}).get(name, ())
            yield from (key for key in value if key not in own)
        elif not _HARMLESS_FIELDS.fullmatch(name) and (name, value) != ("type", "LoadBalancer"):
            yield name
