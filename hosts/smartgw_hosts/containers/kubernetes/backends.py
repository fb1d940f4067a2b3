"""Serves the Service ports that the controller lists, which need no labels.

The controller writes one line per port into a ConfigMap: `namespace/service:port`, followed by
` http2` if a route requires HTTP/2. Each port is the internal app `svc.NAMESPACE.SERVICE.PORT`.
"""

import logging
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from smartgw_hosts.containers.kubernetes.services import (
    HTTP2_PROTOCOLS,
    Service,
    address_family,
    app_protocol,
    expects_tls,
    tcp_ports,
)
from smartgw_hosts.containers.labels import Labels
from smartgw_hosts.protocol.ids import safe_repr
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX

logger = logging.getLogger(__name__)

Backends = Mapping[tuple[str, str, int], bool]
"""Whether routes require HTTP/2, by namespace, Service name and port number."""

_LINE: Final = re.compile(r"([a-z0-9-]{1,63})/([a-z0-9-]{1,63}):([0-9]{1,5})( http2)?")


@dataclass(frozen=True, slots=True)
class ServicePorts:
    """The ports of a Service that the agent can connect to.

    Attributes:
        ports: the name of each port and whether its `appProtocol` is HTTP/2, by port number.
        family: as in `Service`.
    """

    uid: str
    family: str
    ports: Mapping[int, tuple[str, bool]]


def parse_backends(item: Mapping[str, Any]) -> Backends:
    """Parse the controller's ConfigMap. An invalid line does not affect the other lines."""
    backends: dict[tuple[str, str, int], bool] = {}
    invalid = []
    for line in (item.get("data") or {}).get("backends", "").splitlines():
        if found := _LINE.fullmatch(line):
            key = found[1], found[2], int(found[3])
            backends[key] = bool(found[4]) or backends.get(key, False)
        elif line:
            invalid.append(line)
    if invalid:
        logger.warning(
            "ignoring %d of the lines in ConfigMap %s, such as %s; expected NAMESPACE/SERVICE:PORT",
            len(invalid),
            item["metadata"]["name"],
            safe_repr(invalid[0]),
        )
    return backends


def parse_ports(item: Mapping[str, Any]) -> ServicePorts | None:
    """Parse any Service object, or return None if it has no pods."""
    spec = item["spec"]
    if spec.get("type") == "ExternalName":
        return None
    return ServicePorts(
        uid=item["metadata"]["uid"],
        family=address_family(spec),
        ports={
            port["port"]: (port.get("name", ""), app_protocol(port) in HTTP2_PROTOCOLS)
            for port in tcp_ports(spec)
            if not expects_tls(port)
        },
    )


def backend_services(
    backends: Backends, services: Mapping[tuple[str, str], ServicePorts]
) -> Iterator[Service]:
    """Yield each listed port as a Service to serve.

    A missing Service or port is skipped, because the controller reports it on the route.
    """
    for (namespace, name, number), requires_http2 in backends.items():
        service = services.get((namespace, name))
        if service is None or number not in service.ports:
            continue
        port_name, is_http2 = service.ports[number]
        app = f"{BACKEND_PREFIX}{namespace}.{name}.{number}"
        yield Service(
            namespace=namespace,
            name=name,
            uid=service.uid,
            labels=Labels(app=app, http2=is_http2 or requires_http2),
            port_name=port_name,
            family=service.family,
            backend_port=number,
        )
