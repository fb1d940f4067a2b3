"""Decides which pods of which Services this node serves."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, zip_longest
from typing import Any, Final

from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
from smartgw_hosts.containers.labels import NETWORK_LABEL, PREFIX, LabelError, Labels, parse_labels
from smartgw_hosts.containers.model import Container, Inventory, LabelProblem
from smartgw_hosts.protocol.ids import safe_repr

HANDOFF_SECONDS: Final = 2.0
"""How long a pod must have been ready before it replaces a terminating pod. The new pod may be on
another node, whose agent needs a moment to check it and report it to the gateways.
"""

HTTP2_PROTOCOLS: Final = ("kubernetes.io/h2c", "h2c", "http2", "grpc")
_TLS_PROTOCOLS: Final = ("kubernetes.io/wss", "wss", "https", "grpcs", "tls")


@dataclass(frozen=True, slots=True)
class Service:
    """A Service with `smartgw.*` labels, or one port of a Service that the controller listed.

    Attributes:
        labels: the labels with the final app id, or None if the Service cannot be served.
        port_name: the name of the chosen port, which identifies it in EndpointSlices.
        family: the preferred address type, because a dual-stack pod is listed once for each.
        backend_port: the number of the listed port, or None for a labeled Service.
    """

    namespace: str
    name: str
    uid: str
    labels: Labels | None = None
    port_name: str = ""
    family: str = "IPv4"
    problems: tuple[str, ...] = ()
    backend_port: int | None = None

    @property
    def source(self) -> str:
        return f"Service {self.namespace}/{self.name}"


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A pod that passes its readiness probe. It may be terminating."""

    pod: str
    address: str
    node: str
    zone: str
    terminating: bool


@dataclass(frozen=True, slots=True)
class EndpointSlice:
    """Some endpoints of a Service. `ports` maps the Service's port names to the pods' ports."""

    namespace: str
    service: str
    family: str
    ports: Mapping[str, int]
    endpoints: tuple[Endpoint, ...]


def parse_service(item: Mapping[str, Any], namespaces: Namespaces) -> Service | None:
    """Parse a Service object, or return None if it has no `smartgw.*` label or annotation."""
    metadata = item["metadata"]
    spec = item["spec"]
    service = Service(namespace=metadata["namespace"], name=metadata["name"], uid=metadata["uid"])
    try:
        labels = parse_labels(_merge_annotations(metadata), unsupported=[NETWORK_LABEL])
        if labels is None:
            return None
        app = namespaces.app_id(service.namespace, labels.app)
        port = _choose_port(spec, labels.port)
    except LabelError as error:
        return replace(service, problems=(str(error),))
    hostnames = tuple(
        name for name in labels.hostnames if namespaces.allows_hostname(service.namespace, name)
    )
    http2 = app_protocol(port) in HTTP2_PROTOCOLS if labels.http2 is None else labels.http2
    return replace(
        service,
        labels=replace(labels, app=app, hostnames=hostnames, http2=http2),
        port_name=port.get("name", ""),
        family=address_family(spec),
        problems=tuple(
            f"hostname {name} is reserved for another namespace; remove it from smartgw.hostnames"
            for name in labels.hostnames
            if name not in hostnames
        ),
    )


def _merge_annotations(metadata: Mapping[str, Any]) -> dict[str, str]:
    """Return the labels and annotations. A label's value cannot contain a slash or a comma."""
    labels = metadata.get("labels") or {}
    annotations = metadata.get("annotations") or {}
    for name, value in annotations.items():
        if name.startswith(PREFIX) and labels.get(name, value) != value:
            raise LabelError(
                f"{safe_repr(name)} has different values as a label and as an annotation; "
                "remove one of them"
            )
    return {**annotations, **labels}


def _choose_port(spec: Mapping[str, Any], wanted: int | str | None) -> Mapping[str, Any]:
    if spec.get("type") == "ExternalName":
        raise LabelError(
            "an ExternalName Service has no pods; put the external address in an app's `urls`"
        )
    ports = tcp_ports(spec)
    if not ports:
        raise LabelError("the Service has no TCP port; add one to spec.ports")
    matches = ports
    if wanted is not None:
        matches = [port for port in ports if wanted in (port["port"], port.get("name"))]
        matches = matches or [port for port in ports if wanted == port.get("targetPort")][:1]
    if len(matches) != 1:
        choices = ", ".join(str(port.get("name") or port["port"]) for port in ports[:10])
        problem = "several ports" if wanted is None else f"no TCP port {wanted}"
        raise LabelError(f"the Service has {problem}; set smartgw.port to one of: {choices}")
    (port,) = matches
    if expects_tls(port):
        raise LabelError(
            f"port {port['port']} has appProtocol {app_protocol(port)}, but the agent connects to "
            "pods without TLS; set smartgw.port to a plain HTTP port"
        )
    return port


def expects_tls(port: Mapping[str, Any]) -> bool:
    """Return whether the `appProtocol` of a Service's port requires TLS."""
    return app_protocol(port) in _TLS_PROTOCOLS


def tcp_ports(spec: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the TCP ports in a Service's `spec`."""
    return [port for port in spec.get("ports") or () if port.get("protocol", "TCP") == "TCP"]


def address_family(spec: Mapping[str, Any]) -> str:
    """Return the preferred address type in a Service's `spec`."""
    return str((spec.get("ipFamilies") or ["IPv4"])[0])


def app_protocol(port: Mapping[str, Any]) -> str:
    """Return a Service port's `appProtocol` in lowercase, or "" if it has none."""
    return str(port.get("appProtocol", "")).lower()


def parse_slice(item: Mapping[str, Any]) -> EndpointSlice | None:
    """Parse an EndpointSlice object, or return None if it has no IP addresses of a Service."""
    service = (item["metadata"].get("labels") or {}).get("kubernetes.io/service-name")
    if not service or item["addressType"] not in ("IPv4", "IPv6"):
        return None
    endpoints = []
    for endpoint in item.get("endpoints") or ():
        conditions = endpoint.get("conditions") or {}
        # `ready` is always true with publishNotReadyAddresses. An absent condition means true.
        if conditions.get("serving", conditions.get("ready")) is False:
            continue
        address = endpoint["addresses"][0]
        endpoints.append(
            Endpoint(
                pod=(endpoint.get("targetRef") or {}).get("name") or address,
                address=address,
                node=endpoint.get("nodeName", ""),
                zone=endpoint.get("zone", ""),
                terminating=bool(conditions.get("terminating")),
            )
        )
    ports = item.get("ports") or ()
    return EndpointSlice(
        namespace=item["metadata"]["namespace"],
        service=service,
        family=item["addressType"],
        ports={port.get("name", ""): port["port"] for port in ports if port.get("port")},
        endpoints=tuple(endpoints),
    )


class PodSelector:
    """Chooses the pods that the agent on `node` serves.

    A terminating pod gets no new requests, unless its Service has no other pod that has been ready
    for `HANDOFF_SECONDS`. Like kube-proxy, we then prefer a terminating pod to failing requests.

    Attributes:
        handing_off: whether the last inventory had a terminating pod, so that time may change it.
    """

    def __init__(self, node: str) -> None:
        self.handing_off = False
        self._node = node
        self._ready_since: dict[str, float] = {}
        self._served: set[str] = set()

    def select(
        self, services: Iterable[Service], slices: Iterable[EndpointSlice], now: float
    ) -> Inventory:
        """Return this node's containers, and the problems of all Services.

        Namespaces take turns in the list, so that the agent's limits cut off only the largest ones.
        """
        by_service = defaultdict(list)
        for part in slices:
            by_service[part.namespace, part.service].append(part)
        by_namespace = defaultdict[str, list[Container]](list)
        problems: list[LabelProblem] = []
        ready_since: dict[str, float] = {}
        self.handing_off = False
        for service in sorted(services, key=lambda service: service.source):
            problems += (LabelProblem(service.source, message) for message in service.problems)
            if service.labels is None:
                continue
            pods = _pods(service, by_service[service.namespace, service.name])
            if any(not endpoint.node for endpoint, _ in pods.values()):
                message = "an endpoint has no nodeName, so no agent serves it; set its nodeName"
                problems.append(LabelProblem(service.source, message))
            ready = {
                name: self._ready_since.get(name, now)
                for name, (endpoint, _) in pods.items()
                if not endpoint.terminating
            }
            ready_since.update(ready)
            replaced = any(now - since >= HANDOFF_SECONDS for since in ready.values())
            for name, (endpoint, port) in sorted(pods.items()):
                if endpoint.node != self._node:
                    continue
                if endpoint.terminating and (replaced or name not in self._served):
                    continue
                self.handing_off |= endpoint.terminating
                by_namespace[service.namespace].append(
                    service.labels.container(
                        name=name,
                        address=(endpoint.address, port),
                        source=service.source,
                        region=endpoint.zone,
                    )
                )
        containers = tuple(filter(None, chain.from_iterable(zip_longest(*by_namespace.values()))))
        self._ready_since = ready_since
        self._served = {container.name for container in containers}
        return Inventory(containers=containers, problems=tuple(dict.fromkeys(problems)))


def _pods(service: Service, slices: Sequence[EndpointSlice]) -> dict[str, tuple[Endpoint, int]]:
    """Return each pod once with its port, by container name. A pod can be in several slices."""
    pods = {}
    suffix = f"/{service.namespace}/{service.name}"
    if service.backend_port is not None:
        suffix += f":{service.backend_port}"
    for part in sorted(slices, key=lambda part: part.family == service.family):
        if port := part.ports.get(service.port_name):
            for endpoint in part.endpoints:
                pods[endpoint.pod + suffix] = endpoint, port
    return pods
