"""Derives the chart's values from the old controllers and the objects."""

import json
from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_network
from typing import Any, Final
from urllib.parse import urlsplit

from smartgw.base.hostnames import is_hostname, kubernetes_service
from smartgw.kubernetes.annotations import PREFIX
from smartgw.kubernetes.importer.findings import GUARD_LOST, Findings
from smartgw.kubernetes.importer.items import Item
from smartgw.kubernetes.importer.nginx import Controller
from smartgw.kubernetes.importer.stand_ins import backend_ports
from smartgw.kubernetes.ingress_classes import CHART_CLASS, Classes, class_of, read_classes
from smartgw.kubernetes.model import IngressClass, Source
from smartgw.kubernetes.objects import Key, Objects
from smartgw_hosts.containers.kubernetes.services import SERVICE_NAME_LABEL

_DEFAULT_POOL_SIZE: Final = 32
_MAX_POOL_SIZE: Final = 200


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
            "gets no external address, HSTS or 1 MiB body limit; add the controller's workload, "
            "Service and ConfigMap",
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


def login_hostnames(objects: Objects, classes: Classes) -> dict[str, list[str]]:
    """Return `agent.namespaces`, which reserves the login services that other namespaces call."""
    servers = defaultdict[str, set[str]](set)
    callers = defaultdict[str, set[str]](set)
    for (namespace, _), ingress in objects.ingresses.items():
        for rule in ingress.spec.get("rules", ()):
            servers[rule.get("host", "")].add(namespace)
        url = classes.with_defaults(ingress).annotations.get(PREFIX + "auth-url", "")
        with suppress(ValueError):  # The translator reports invalid URLs.
            parts = urlsplit(url.strip().replace("$scheme", "https"))
            callers[parts.hostname or ""].add(namespace)
    reserved: dict[str, list[str]] = {}
    for hostname in sorted(filter(is_hostname, callers)):
        if len(servers[hostname]) == 1 and callers[hostname] != servers[hostname]:
            [namespace] = servers[hostname]
            reserved.setdefault(namespace, []).append(hostname)
    return reserved


def gateway_values(objects: Objects) -> dict[str, list[str]]:
    """Return the allowlists that the Gateways need."""
    values = defaultdict[str, set[str]](set)
    for gateway in objects.gateways.values():
        infrastructure = gateway.spec.get("infrastructure", {})
        values["gatewayAnnotations"].update(infrastructure.get("annotations", ()))
        values["gatewayLabels"].update(infrastructure.get("labels", ()))
        for address in gateway.spec.get("addresses", ()):
            with suppress(ValueError):  # The translator reports other kinds of addresses.
                values["gatewayAddresses"].add(str(ip_network(address.get("value", ""))))
    return {name: sorted(entries) for name, entries in values.items() if entries}


def pool_values(objects: Objects, class_count: int, findings: Findings) -> dict[str, int]:
    """Return `controller.poolSize`, if the default is too small."""
    ports = Counter({"": 2 * class_count})
    for (namespace, _), gateway in objects.gateways.items():
        ports[namespace] += len({listener["port"] for listener in gateway.spec["listeners"]})
    # A namespace gets another port only while it has fewer than remain free.
    size = ports.total() + max(ports.values())
    if size > _MAX_POOL_SIZE:
        message = f"the {_MAX_POOL_SIZE} pool ports may not suffice; combine some Gateways"
        findings.add(Source("GatewayClass", "", CHART_CLASS), message, "PortUnavailable")
    return {"poolSize": min(size, _MAX_POOL_SIZE)} if size > _DEFAULT_POOL_SIZE else {}


def external_networks(items: list[Item], objects: Objects, findings: Findings) -> list[str]:
    """Return `agent.externalNetworks`, which lists the backends that are not pods."""
    endpoints = _endpoints(items)
    networks: set[str] = set()
    for route in (
        *objects.ingresses.values(),
        *objects.http_routes.values(),
        *objects.grpc_routes.values(),
    ):
        for key, _ in backend_ports(route):
            service = objects.services.get(key)
            if service is None or service.spec.get("selector"):
                continue
            name = service.spec.get("externalName", "")
            if kubernetes_service(name):
                continue
            try:
                networks.update(str(ip_network(each)) for each in endpoints[key] or [name])
            except ValueError:
                message = f"add the IP addresses behind {service.source} to agent.externalNetworks"
                findings.add(route.source, message, "RefNotPermitted")
    return sorted(networks)


def _endpoints(items: list[Item]) -> defaultdict[Key, list[str]]:
    """Return the addresses of each Service."""
    addresses = defaultdict[Key, list[str]](list)
    for item in items:
        if item.source.kind == "Endpoints":
            for subset in item.fields.get("subsets", ()):
                addresses[item.manifest.key] += (each["ip"] for each in subset.get("addresses", ()))
        elif item.source.kind == "EndpointSlice":
            key = item.source.namespace, item.manifest.labels.get(SERVICE_NAME_LABEL, "")
            addresses[key] += (each["addresses"][0] for each in item.fields.get("endpoints", ()))
    return addresses
