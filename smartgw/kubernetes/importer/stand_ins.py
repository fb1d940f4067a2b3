"""Supplies what Gateway API objects refer to but the files lack, and makes every Gateway ours."""

from collections.abc import Iterator
from dataclasses import replace
from functools import cache

from smartgw.kubernetes.backend_tls import ca_config_maps
from smartgw.kubernetes.foreign_policies import gateway_parents
from smartgw.kubernetes.importer.findings import Findings
from smartgw.kubernetes.model import CONTROLLER_NAME, Source
from smartgw.kubernetes.objects import Key, Manifest, Objects
from smartgw_certs.local import new_local_ca


def with_stand_ins(objects: Objects, findings: Findings) -> Objects:
    """Return the objects that the Gateway API translator would see after the migration."""
    routes = [*objects.http_routes.values(), *objects.grpc_routes.values()]
    gateways = {**objects.gateways, **_missing_gateways(routes, objects, findings)}
    services: dict[Key, Manifest] = {}
    namespaces = {}
    for route in routes:
        for key, port in backend_ports(route):
            service = services.setdefault(key, Manifest(Source("Service", *key), {"ports": []}))
            service.spec["ports"].append({"port": port})
        key = "", route.source.namespace
        namespace = objects.namespaces.get(key) or Manifest(Source("Namespace", *key), {})
        labels = {**namespace.labels, "kubernetes.io/metadata.name": route.source.namespace}
        namespaces[key] = replace(namespace, labels=labels)
    classes = {}
    for gateway in gateways.values():
        key = "", gateway.spec["gatewayClassName"]
        classes[key] = Manifest(Source("GatewayClass", *key), {"controllerName": CONTROLLER_NAME})
        original = objects.gateway_classes.get(key)
        if original and original.spec.get("controllerName") == CONTROLLER_NAME:
            classes[key] = original
    secrets = {each.key: each for gateway in gateways.values() for each in _secrets(gateway)}
    return replace(
        objects,
        namespaces=namespaces,
        gateway_classes=classes,
        gateways=gateways,
        services={**services, **objects.services},
        secrets={**secrets, **objects.secrets},
    )


def with_stand_in_cas(objects: Objects) -> Objects:
    """Add the CAs of BackendTLSPolicies, which are usually generated in the cluster."""
    cas = {
        key: Manifest(Source("ConfigMap", *key), {}, data={"ca.crt": _certificate()["tls.crt"]})
        for key in ca_config_maps(objects)
    }
    return replace(objects, config_maps={**cas, **objects.config_maps})


def backend_ports(route: Manifest) -> Iterator[tuple[Key, int | None]]:
    """Yield the Services of a route with their ports, or those of an Ingress without."""
    namespace = route.source.namespace
    backends = [route.spec.get("defaultBackend", {})]
    for rule in route.spec.get("rules", ()):
        for entry in rule.get("backendRefs", ()):
            yield (entry.get("namespace") or namespace, entry["name"]), entry.get("port")
        backends += [path.get("backend", {}) for path in rule.get("http", {}).get("paths", ())]
    for backend in backends:
        if "service" in backend:
            yield (namespace, backend["service"]["name"]), None


def _missing_gateways(
    routes: list[Manifest], objects: Objects, findings: Findings
) -> dict[Key, Manifest]:
    """Return Gateways that have a listener for each parentRef that the files cannot resolve."""
    gateways: dict[Key, Manifest] = {}
    for route in routes:
        for key, parent in gateway_parents(route):
            if key in objects.gateways:
                continue
            source = Source("Gateway", *key)
            findings.add(route.source, f"{source} is not in the input, so it was not checked")
            empty = Manifest(source, {"gatewayClassName": "", "listeners": []})
            listeners = gateways.setdefault(key, empty).spec["listeners"]
            wanted = {"name": parent.get("sectionName", "http")}
            if "port" in parent:
                wanted["port"] = parent["port"]
            if not any(wanted.items() <= listener.items() for listener in listeners):
                defaults = {
                    "protocol": "HTTP",
                    "port": len(listeners) + 1,
                    "allowedRoutes": {"namespaces": {"from": "All"}},
                }
                listeners.append(defaults | wanted)
    return gateways


def _secrets(gateway: Manifest) -> Iterator[Manifest]:
    for listener in gateway.spec["listeners"]:
        for entry in listener.get("tls", {}).get("certificateRefs", ()):
            namespace = entry.get("namespace") or gateway.source.namespace
            source = Source("Secret", namespace, entry["name"])
            yield Manifest(source, {"type": "kubernetes.io/tls"}, data=_certificate())


@cache
def _certificate() -> dict[str, bytes]:
    hostname = "stand-in.example"
    chain, key = new_local_ca(hostname, hostname, now=0).sign([hostname], now=0)
    return {"tls.crt": chain, "tls.key": key}
