"""Decides which pods of which Services this node serves."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import chain, zip_longest
from typing import Any, Final

from smartgw_hosts.containers.kubernetes.external import Networks, refusal
from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
from smartgw_hosts.containers.labels import (
    NETWORK_LABEL,
    PREFIX,
    TIME_LABELS,
    LabelError,
    parse_labels,
)
from smartgw_hosts.containers.model import BackendTls, Container, Inventory, LabelProblem, Labels
from smartgw_hosts.protocol.ids import safe_repr

HANDOFF_SECONDS: Final = 2.0
"""How long a pod must have been ready before it replaces a terminating pod. The new pod may be on
another node, whose agent needs a moment to check it and report it to the gateways.
"""

SERVICE_NAME_LABEL: Final = "kubernetes.io/service-name"

_AGENTS_PER_ENDPOINT: Final = 2
"""How many agents serve an endpoint that has no agent on its node, so that one of them may fail."""
_HTTP2_PROTOCOLS: Final = ("kubernetes.io/h2c", "h2c", "http2", "grpc", "grpcs")
_TLS_PROTOCOLS: Final = ("kubernetes.io/wss", "wss", "https", "grpcs", "tls")


@dataclass(frozen=True, slots=True)
class Service:
    """A Service with `smartgw.*` labels, or one port of a Service that the controller listed.

    Attributes:
        labels: the labels with the final app id, or None if the Service cannot be served.
        port_name: the name of the chosen port, which identifies it in EndpointSlices.
        family: the preferred address type, because a dual-stack pod is listed once for each.
        backend_port: the number and variant of the listed port, or None for a labeled Service.
        external: the hostname and port that an ExternalName Service leads to.
    """

    namespace: str
    name: str
    uid: str
    labels: Labels | None = None
    port_name: str = ""
    family: str = "IPv4"
    problems: tuple[str, ...] = ()
    backend_port: str | None = None
    external: tuple[str, int] | None = None

    @property
    def source(self) -> str:
        return f"Service {self.namespace}/{self.name}"


@dataclass(frozen=True, slots=True)
class PodEndpoint:
    """A pod that passes its readiness probe. It may be terminating."""

    pod: str
    address: str
    node: str
    zone: str
    terminating: bool


@dataclass(frozen=True, slots=True)
class EndpointSlice:
    """Some endpoints of a Service.

    Attributes:
        ports: the pods' port for each port name of the Service.
        pod_addresses: the addresses of all endpoints on nodes, including those that are not ready.
    """

    namespace: str
    service: str
    family: str
    ports: Mapping[str, int]
    endpoints: tuple[PodEndpoint, ...]
    pod_addresses: tuple[str, ...]


def parse_service(item: Mapping[str, Any], namespaces: Namespaces) -> list[Service]:
    """Parse a Service object into one item for each port and path in its labels."""
    metadata = item["metadata"]
    spec = item["spec"]
    service = Service(namespace=metadata["namespace"], name=metadata["name"], uid=metadata["uid"])
    try:
        parsed = parse_labels(
            _merge_annotations(metadata), unsupported=[NETWORK_LABEL, *TIME_LABELS]
        )
        return [_with_labels(service, spec, labels, namespaces) for labels in parsed]
    except LabelError as error:
        return [replace(service, problems=(str(error),))]


def _with_labels(
    service: Service, spec: Mapping[str, Any], labels: Labels, namespaces: Namespaces
) -> Service:
    app = namespaces.app_id(service.namespace, labels.app)
    port = _choose_port(spec, labels.port)
    hostnames = tuple(
        name for name in labels.hostnames if namespaces.allows_hostname(service.namespace, name)
    )
    return replace(
        service,
        labels=with_app_protocol(replace(labels, app=app, hostnames=hostnames), port),
        port_name=port.get("name", ""),
        family=address_family(spec),
        external=external_target(spec, port),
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
    return matches[0]


def external_target(spec: Mapping[str, Any], port: Mapping[str, Any]) -> tuple[str, int] | None:
    """Return the hostname and port that a port leads to, if its Service is an ExternalName."""
    if spec.get("type") != "ExternalName":
        return None
    target = port.get("targetPort")
    return spec["externalName"], target if isinstance(target, int) else port["port"]


def tcp_ports(spec: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the TCP ports in a Service's `spec`."""
    return [port for port in spec.get("ports") or () if port.get("protocol", "TCP") == "TCP"]


def address_family(spec: Mapping[str, Any]) -> str:
    """Return the preferred address type in a Service's `spec`."""
    return str((spec.get("ipFamilies") or ["IPv4"])[0])


def with_app_protocol(labels: Labels, port: Mapping[str, Any]) -> Labels:
    """Let the `appProtocol` of a Service's port decide what the labels leave open."""
    protocol = str(port.get("appProtocol", "")).lower()
    return replace(
        labels,
        http2=protocol in _HTTP2_PROTOCOLS if labels.http2 is None else labels.http2,
        tls=labels.tls or (BackendTls() if protocol in _TLS_PROTOCOLS else None),
    )


def parse_slice(item: Mapping[str, Any]) -> EndpointSlice | None:
    """Parse an EndpointSlice object, or return None if it has no IP addresses of a Service."""
    service = (item["metadata"].get("labels") or {}).get(SERVICE_NAME_LABEL)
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
            PodEndpoint(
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
        pod_addresses=tuple(
            each["addresses"][0] for each in item.get("endpoints") or () if each.get("nodeName")
        ),
    )


class PodSelector:
    """Chooses the pods that the agent on `node` serves.

    A terminating pod gets no new requests, unless its Service has no other pod that has been ready
    for `HANDOFF_SECONDS`. Like kube-proxy, we then prefer a terminating pod to failing requests.

    Args:
        networks: where endpoints may be that have no agent on their node.
        agents: the namespace and name of a Service that selects the agents. Without it, every node
            is assumed to have an agent, and each agent serves all endpoints without a node.

    Attributes:
        resolved: the addresses of the targets of ExternalName Services, set by the caller.
        cluster_ips: the namespace of each Service's address, set by the caller.
        gateway_ports: the `exposed_ports` in the agents' namespace, set by the caller.
        handing_off: whether the last inventory had a terminating pod, so that time may change it.
    """

    def __init__(
        self, node: str, networks: Networks = (), agents: tuple[str, str] = ("", "")
    ) -> None:
        self.resolved: Mapping[str, Sequence[str]] = {}
        self.cluster_ips: Mapping[str, str] = {}
        self.gateway_ports: set[tuple[str, int]] = set()
        self._networks = networks
        self._agents = agents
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
        owners = dict(self.cluster_ips)
        for part in slices:
            by_service[part.namespace, part.service].append(part)
            if self.resolved:
                for address in part.pod_addresses:
                    # Pods on the host network share an address, which is then nobody's own.
                    if owners.setdefault(address, part.namespace) != part.namespace:
                        owners[address] = ""
        agents = {
            endpoint.node
            for part in by_service[self._agents]
            for endpoint in part.endpoints
            if not endpoint.terminating
        }
        by_namespace = defaultdict[str, list[Container]](list)
        problems: list[LabelProblem] = []
        ready_since: dict[str, float] = {}
        self.handing_off = False
        for service in sorted(services, key=lambda service: service.source):
            problems += (LabelProblem(service.source, message) for message in service.problems)
            if service.labels is None:
                continue
            parts = by_service[service.namespace, service.name]
            if service.external is not None:
                parts, errors = self._external_slices(service, *service.external, owners)
                problems += (LabelProblem(service.source, message) for message in errors)
            pods = _pods(service, parts)
            ready = {
                name: self._ready_since.get(name, now)
                for name, (endpoint, _) in pods.items()
                if not endpoint.terminating
            }
            ready_since.update(ready)
            replaced = any(now - since >= HANDOFF_SECONDS for since in ready.values())
            for name, (endpoint, port) in sorted(pods.items()):
                labels = service.labels
                if endpoint.node != self._node:
                    if not (sharers := self._sharers(service, endpoint, agents)):
                        continue
                    if message := refusal(endpoint.address, self._networks):
                        problems.append(LabelProblem(service.source, message))
                        continue
                    labels = replace(labels, weight=math.ceil(labels.weight / sharers))
                if endpoint.terminating and (replaced or name not in self._served):
                    continue
                self.handing_off |= endpoint.terminating
                by_namespace[service.namespace].append(
                    labels.container(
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

    def _sharers(self, service: Service, endpoint: PodEndpoint, agents: Collection[str]) -> int:
        """Return how many agents serve an endpoint elsewhere, or 0 if this agent does not."""
        if endpoint.node and (not agents or endpoint.node in agents):
            return 0
        # Agents may get different DNS answers, so the choice must not depend on the address.
        key = service.source if service.external else endpoint.address
        ranked = sorted(
            {self._node, *agents}, key=lambda node: sha256(f"{node} {key}".encode()).digest()
        )
        chosen = ranked[:_AGENTS_PER_ENDPOINT]
        return len(chosen) if self._node in chosen else 0

    def _external_slices(
        self, service: Service, hostname: str, port: int, owners: Mapping[str, str]
    ) -> tuple[list[EndpointSlice], list[str]]:
        """Return the addresses of an ExternalName Service as endpoints, and its problems."""
        if not self._networks:
            return [], [f"add the addresses of {hostname} to agent.externalNetworks"]
        addresses = self.resolved.get(hostname)
        if not addresses:
            return [], [] if addresses is None else [f"{hostname} does not resolve; check its DNS"]
        if any(owners.get(each, service.namespace) != service.namespace for each in addresses):
            return [], [
                f"{hostname} leads to another namespace's pod or Service; route to it there"
            ]
        # Otherwise, a public Ingress could lead to the load balancer of an internal class.
        if any((each, port) in self.gateway_ports for each in ("", *addresses)):
            return [], [f"{hostname}:{port} leads back to the gateways; route to the backend"]
        part = EndpointSlice(
            namespace=service.namespace,
            service=service.name,
            family=service.family,
            ports={service.port_name: port},
            endpoints=tuple(
                PodEndpoint(each, each, node="", zone="", terminating=False) for each in addresses
            ),
            pod_addresses=(),
        )
        return [part], []


def _pods(service: Service, slices: Sequence[EndpointSlice]) -> dict[str, tuple[PodEndpoint, int]]:
    """Return each pod once with its port, by container name. A pod can be in several slices."""
    pods = {}
    suffix = f"/{service.namespace}/{service.name}"
    if service.backend_port is not None:
        suffix += f":{service.backend_port}"
    elif service.labels is not None:
        suffix += service.labels.suffix
    for part in sorted(slices, key=lambda part: part.family == service.family):
        if port := part.ports.get(service.port_name):
            for endpoint in part.endpoints:
                pods[endpoint.pod + suffix] = endpoint, port
    return pods
