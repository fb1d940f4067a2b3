"""Derives the chart's `controller` values from the old controllers and the objects."""

import json
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_network
from typing import Any

from smartgw.kubernetes.importer.findings import GUARD_LOST, Findings
from smartgw.kubernetes.importer.nginx import Controller
from smartgw.kubernetes.ingress_classes import CHART_CLASS, class_of, read_classes
from smartgw.kubernetes.model import IngressClass, Source
from smartgw.kubernetes.objects import Objects


def class_owners(
    controllers: list[Controller], objects: Objects, findings: Findings
) -> dict[str, Controller]:
    """Return the old controller of each class that has one."""
    owners: dict[str, Controller] = {}
    for controller in controllers:
        for name in controller.classes or [controller.legacy_class]:
            if (owner := owners.setdefault(name, controller)) is not controller:
                message = f"not carried over, because {owner.source} also serves the class {name}"
                findings.add(controller.source, f"{message}; give each its own class", GUARD_LOST)
    used = set(map(class_of, objects.ingresses.values()))
    for controller in controllers:
        if controller.legacy_class in used:
            owners.setdefault(controller.legacy_class, controller)
        names = [name for name, owner in owners.items() if owner is controller]
        if len(names) > 1:
            findings.add(controller.source, f"the classes {', '.join(names)} each get an address")
    return owners


def class_values(
    owners: Mapping[str, Controller], objects: Objects, findings: Findings
) -> dict[str, dict[str, Any]]:
    """Return `controller.classes`."""
    classes = {name: dict(owner.values) for name, owner in owners.items()}
    defaults = [
        name
        for (_, name), manifest in objects.ingress_classes.items()
        if manifest.annotations.get("ingressclass.kubernetes.io/is-default-class") == "true"
    ]
    # The default IngressClass comes second, because it only affects new Ingresses.
    defaults[:0] = [name for name, values in classes.items() if values.pop("default", False)]
    used = {*filter(None, map(class_of, objects.ingresses.values())), *defaults}
    for name in sorted(used - classes.keys() - {CHART_CLASS}):
        classes[name] = {"service": {"type": "ClusterIP"}}
        findings.add(
            Source("IngressClass", "", name),
            "no ingress-nginx controller for this class is in the input, so global authentication, "
            "allowlists, redirects and the default certificate were NOT checked, and the class "
            "gets no external address; add the controller's workload, Service and ConfigMap",
        )
    for name in defaults:
        if name == defaults[0]:
            classes.setdefault(name, {})["default"] = True
        else:
            message = f"Ingresses without a class would be served only by {defaults[0]}"
            findings.add(Source("IngressClass", "", name), message)
    return classes


def valid_classes(values: Mapping[str, object], findings: Findings) -> dict[str, IngressClass]:
    """Read `controller.classes` as the controller does, and report what it would refuse."""
    classes: dict[str, IngressClass] = {}
    for name, entry in values.items():
        try:
            classes |= read_classes([f"{name}={json.dumps(entry)}"])
        except ValueError as error:
            findings.add(Source("IngressClass", "", name), f"fix the values: {error}", "Invalid")
    return classes


def gateway_values(objects: Objects) -> dict[str, list[str]]:
    """Return the allowlists that the Gateways need."""
    annotations: set[str] = set()
    labels: set[str] = set()
    addresses: set[str] = set()
    for gateway in objects.gateways.values():
        infrastructure = gateway.spec.get("infrastructure", {})
        annotations.update(infrastructure.get("annotations", ()))
        labels.update(infrastructure.get("labels", ()))
        for address in gateway.spec.get("addresses", ()):
            with suppress(ValueError):  # The translator reports other kinds of addresses.
                addresses.add(str(ip_network(address.get("value", ""))))
    values = {
        "gatewayAnnotations": annotations,
        "gatewayLabels": labels,
        "gatewayAddresses": addresses,
    }
    return {name: sorted(entries) for name, entries in values.items() if entries}
