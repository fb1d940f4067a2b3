"""Describes the Service that gives a Gateway or an Ingress class its own address."""

import hashlib
import re
from collections.abc import Mapping
from typing import Any, Final

from smartgw.kubernetes.model import Port, ServiceOptions, Source
from smartgw.kubernetes.objects import Fields, Manifest, Observed

_MAX_NAME: Final = 63
_OWNER_ANNOTATIONS: Final = {
    "Gateway": "gateway.networking.k8s.io/gateway-name",
    "IngressClass": "controller.smartgw.io/ingress-class",
}
_COPIED_KEYS: Final = {
    "annotations": "controller.smartgw.io/copied-annotations",
    "labels": "controller.smartgw.io/copied-labels",
}
"""The annotations that list the keys we have set, so that we can remove those keys later."""
_REQUESTED_ADDRESS: Final = "controller.smartgw.io/requested-address"
_COPIED_FIELDS: Final = (
    "type",
    "selector",
    "externalTrafficPolicy",
    "internalTrafficPolicy",
    "loadBalancerClass",
    "loadBalancerSourceRanges",
)
# Annotations are copied because they decide, for example, whether a load balancer is internal. The
# exceptions belong to deployment tools or identify one particular load balancer or address.
_NOT_COPIED: Final = re.compile(
    r"helm\.sh/|kubectl\.|argocd\.|external-dns\."
    r"|[/.-](?:id|ips?|ipv[46]|loadBalancerIPs|name|hostname|status|allocations|addresses)$"
)


def owner_labels(release: str) -> dict[str, str]:
    """Return the labels of the Services that this release's controller may change and delete."""
    return {
        "app.kubernetes.io/managed-by": "smartgw-controller",
        "app.kubernetes.io/instance": release,
    }


def is_reserved_key(key: str) -> bool:
    """Return whether a Service's label or annotation would instruct the controller or an agent."""
    return "smartgw" in key.lower() or key in owner_labels("")


def is_owned(service: Manifest, release: str) -> bool:
    return owner_labels(release).items() <= service.labels.items()


def service_name(release: str, namespace: str, owner: str) -> str:
    """Return the name of an owner's Service, which is in the release's namespace."""
    digest = hashlib.sha256(f"{release}/{namespace}/{owner}".encode()).hexdigest()[:12]
    readable = f"{release}-{owner}".replace(".", "-")
    return f"{readable[: _MAX_NAME - len(digest) - 1]}-{digest}"


def desired_services(
    template: Manifest, ports: Mapping[Port, int], options: Mapping[Source, ServiceOptions]
) -> dict[Source, dict[str, Any]]:
    """Return the Service of each owner of a port, as a JSON merge patch.

    Args:
        template: The chart's Service. It owns the others, so uninstalling the chart deletes them.
        ports: The pool port behind each port.
    """
    entries: dict[Source, list[Fields]] = {}
    for port in sorted(ports, key=lambda port: port.port):
        entry = {
            "name": f"{'https' if port.tls else 'http'}-{port.port}",
            "protocol": "TCP",
            "port": port.port,
            "targetPort": ports[port],
        }
        entries.setdefault(port.owner, []).append(entry)
    return {owner: _service(template, owner, own, options[owner]) for owner, own in entries.items()}


def _service(
    template: Manifest, owner: Source, ports: list[Fields], options: ServiceOptions
) -> dict[str, Any]:
    release = template.source.name
    spec = {name: template.spec.get(name) for name in _COPIED_FIELDS}
    annotations = dict(options.annotations)
    if owner.kind == "Gateway":
        for name, value in template.annotations.items():
            if not _NOT_COPIED.search(name):
                annotations.setdefault(name, value)
    else:
        # A class may be internal, so it inherits nothing from the chart's load balancer.
        spec["type"] = options.type or "ClusterIP"
        traffic_policy = options.external_traffic_policy or "Local"
        spec["externalTrafficPolicy"] = None if spec["type"] == "ClusterIP" else traffic_policy
        spec["loadBalancerClass"] = options.load_balancer_class or None
        spec["loadBalancerSourceRanges"] = options.load_balancer_source_ranges or None
    reference = {"apiVersion": "v1", "kind": "Service", "name": release, "uid": template.uid}
    return {
        "metadata": {
            "name": service_name(release, owner.namespace, owner.name),
            "labels": options.labels | owner_labels(release),
            "annotations": {
                **annotations,
                _OWNER_ANNOTATIONS[owner.kind]: owner.name,
                _REQUESTED_ADDRESS: options.load_balancer_ip,
                _COPIED_KEYS["annotations"]: ",".join(sorted(annotations)),
                _COPIED_KEYS["labels"]: ",".join(sorted(options.labels)),
            },
            "ownerReferences": [reference],
        },
        "spec": {**spec, "loadBalancerIP": options.load_balancer_ip or None, "ports": ports},
    }


def target_ports(spec: Fields) -> set[int]:
    return {port["targetPort"] for port in spec.get("ports") or ()}


def changes(current: Manifest, desired: Fields) -> dict[str, Any] | None:
    """Return the merge patch that updates a Service, or None if the Service is up to date.

    Whatever Kubernetes or a load balancer controller has added, such as node ports, is kept.
    """
    spec = dict(desired["spec"])
    metadata = dict(desired["metadata"])
    # Some load balancer controllers fill in these fields. The class is then immutable.
    if spec["type"] == "LoadBalancer" and spec["loadBalancerClass"] is None:
        del spec["loadBalancerClass"]
    if spec["loadBalancerIP"] is None and not current.annotations.get(_REQUESTED_ADDRESS):
        del spec["loadBalancerIP"]
    keys = spec["ports"][0].keys()
    ports = [{key: port.get(key) for key in keys} for port in current.spec.get("ports") or ()]
    if (
        spec == {name: current.spec.get(name) for name in spec} | {"ports": ports}
        and metadata["annotations"].items() <= current.annotations.items()
        and metadata["labels"].items() <= current.labels.items()
    ):
        return None
    for kind, annotation in _COPIED_KEYS.items():
        copied_before = filter(None, current.annotations.get(annotation, "").split(","))
        metadata[kind] = dict.fromkeys(copied_before) | metadata[kind]
    selector = dict.fromkeys(current.spec.get("selector") or ()) | (spec["selector"] or {})
    return {"metadata": metadata, "spec": {**spec, "selector": selector}}


def addresses_of(service: Observed | None) -> tuple[str, ...]:
    """Return a Service's addresses: its load balancer's, or else its external or cluster IPs."""
    if service is None:
        return ()
    spec = service.manifest.spec
    external_ips = tuple(spec.get("externalIPs") or ())
    if spec.get("type") != "LoadBalancer":
        return external_ips or tuple(ip for ip in spec.get("clusterIPs") or () if ip != "None")
    entries = (service.status.get("loadBalancer") or {}).get("ingress") or ()
    assigned = (entry.get("ip") or entry.get("hostname") for entry in entries)
    return tuple(filter(None, assigned)) or external_ips
