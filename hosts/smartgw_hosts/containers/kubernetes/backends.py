"""Serves the Service ports that the controller lists in a ConfigMap, which need no labels.

The key `backends` has one line per internal app: its ID, `svc.NAMESPACE.SERVICE.PORT[.VARIANT]`,
and its `Connection` as JSON. Many backends share a CA, so a line only has a position in the JSON
list under the key `cas`. The key `rejected` lists the objects that the controller has rejected,
which the agents report to the gateways.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, Final

from smartgw_hosts.containers.kubernetes.services import (
    Service,
    address_family,
    external_target,
    tcp_ports,
    with_app_protocol,
)
from smartgw_hosts.containers.model import BackendTls, LabelProblem, Labels

BACKEND_ID: Final = re.compile(r"svc\.([a-z0-9-]+)\.([a-z0-9-]+)\.([0-9]{1,5})(?:\.([0-9a-f]+))?")
_SPEC_FIELDS: Final = ("type", "externalName", "clusterIPs", "ipFamilies", "ports")


@dataclass(frozen=True, slots=True)
class Connection:
    """How routes need the agent to connect. The attributes are those of `Container`."""

    http2: bool = False
    tls: BackendTls | None = None
    host_header: str | None = None


type Backends = Mapping[str, Connection]
"""The listed backends by app ID."""


@dataclass(frozen=True, slots=True)
class ServiceSpec:
    """The part of any Service that says where its ports lead."""

    uid: str
    spec: Mapping[str, Any]
    load_balancer_ips: tuple[str, ...]


def encode_backends(backends: Backends, rejected: Iterable[LabelProblem] = ()) -> dict[str, str]:
    """Return the data of the ConfigMap."""
    cas: dict[str, int] = {}
    lines = []
    for app, connection in sorted(backends.items()):
        fields = {name: value for name, value in asdict(connection).items() if value}
        if connection.tls is not None:
            fields["tls"]["ca"] = cas.setdefault(connection.tls.ca, len(cas))
        lines.append(f"{app} {json.dumps(fields)}\n")
    return {
        "backends": "".join(lines),
        "cas": json.dumps(list(cas)),
        "rejected": json.dumps([(item.source, item.message) for item in rejected]),
    }


def parse_backends(item: Mapping[str, Any]) -> Backends:
    """Parse the ConfigMap. A damaged line is skipped, so the controller writes it again."""
    data = item.get("data") or {}
    try:
        cas = json.loads(data.get("cas", ""))
    except ValueError:
        cas = []
    backends = {}
    for line in data.get("backends", "").splitlines():
        app, _, text = line.partition(" ")
        with suppress(LookupError, TypeError, ValueError):
            fields = json.loads(text)
            if "tls" in fields:
                tls = fields["tls"]
                tls |= {"ca": cas[tls["ca"]], "alt_names": tuple(map(tuple, tls["alt_names"]))}
                fields["tls"] = BackendTls(**tls)
            backends[app] = Connection(**fields)
    return backends


def parse_rejected(item: Mapping[str, Any]) -> list[LabelProblem]:
    """Return the rejected objects in the ConfigMap, or none if the list is damaged."""
    try:
        pairs = json.loads(item["data"]["rejected"])
        return [LabelProblem(str(source), str(message)) for source, message in pairs]
    except LookupError, TypeError, ValueError:
        return []


def parse_spec(item: Mapping[str, Any]) -> ServiceSpec:
    """Parse any Service object."""
    spec = {name: value for name, value in item["spec"].items() if name in _SPEC_FIELDS}
    entries = item.get("status", {}).get("loadBalancer", {}).get("ingress") or ()
    addresses = tuple(entry["ip"] for entry in entries if "ip" in entry)
    return ServiceSpec(item["metadata"]["uid"], spec, addresses)


def exposed_ports(service: ServiceSpec) -> Iterator[tuple[str, int]]:
    """Yield a Service's addresses and ports outside the cluster. A node port has no address."""
    for port in tcp_ports(service.spec):
        for address in service.load_balancer_ips:
            yield address, port["port"]
        if "nodePort" in port:
            yield "", port["nodePort"]


def find_port(spec: Mapping[str, Any], wanted: int | str) -> Mapping[str, Any] | None:
    """Return a Service's TCP port by number or name. An ExternalName Service has every number."""
    for port in tcp_ports(spec):
        if wanted in (port["port"], port.get("name")):
            return port
    if spec.get("type") == "ExternalName" and isinstance(wanted, int):
        return {"port": wanted}
    return None


def backend_services(
    backends: Backends, services: Mapping[tuple[str, str], ServiceSpec]
) -> Iterator[Service]:
    """Yield each listed port as a Service to serve.

    A missing Service or port is skipped, because the controller reports it on the route.
    """
    for app, connection in backends.items():
        found = BACKEND_ID.fullmatch(app)
        if found is None or (service := services.get((found[1], found[2]))) is None:
            continue
        if (port := find_port(service.spec, int(found[3]))) is None:
            continue
        labels = Labels(
            app=app,
            http2=connection.http2 or None,
            tls=connection.tls,
            host_header=connection.host_header,
        )
        yield Service(
            namespace=found[1],
            name=found[2],
            uid=service.uid,
            labels=with_app_protocol(labels, port),
            port_name=port.get("name", ""),
            family=address_family(service.spec),
            backend_port=app[found.start(3) :],
            external=external_target(service.spec, port),
        )
