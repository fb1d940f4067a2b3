"""Validates a Gateway and its listeners."""

import hashlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from ipaddress import ip_address, ip_network
from typing import Final

from smartgw.kubernetes.load_balancers import is_reserved_key
from smartgw.kubernetes.model import (
    ANY_HOSTNAME,
    Certificate,
    ObjectCondition,
    Port,
    ServiceOptions,
    Source,
    TranslationSettings,
    covers,
)
from smartgw.kubernetes.objects import GATEWAY_GROUP, Fields, Manifest, selects
from smartgw.kubernetes.references import Invalid, References
from smartgw_hosts.containers.labels import POLICY_LABEL

ROUTE_KINDS: Final = ("HTTPRoute", "GRPCRoute")
_PROTOCOLS: Final = ("HTTP", "HTTPS")
LOAD_BALANCER_ANNOTATION: Final = re.compile(
    r"load-?balancer|metallb|lb-?ipam|kube-vip|service-type|^service\.", re.IGNORECASE
)
# Another vendor's parameters may be what keeps a load balancer internal, so they are not ignored.
_HAS_PARAMETERS: Final = (
    "has a parametersRef, which is not supported; move its load balancer settings to the "
    "Gateway's spec.infrastructure.annotations, and remove it."
)


@dataclass(slots=True, eq=False)
class GatewayListener:
    """An entry of a Gateway's `listeners`.

    Attributes:
        kinds: the kinds of routes that can attach.
        rejection: why the listener is not accepted.
        unresolved: the first of its references that is invalid.
        served: whether the listener's routes get requests.
    """

    name: str
    hostname: str
    protocol: str
    port: Port
    spec: Fields
    kinds: tuple[str, ...] = ()
    rejection: Invalid | None = None
    unresolved: Invalid | None = None
    served: bool = False

    def allows_namespace(self, namespace: str, labels: Mapping[str, str]) -> bool:
        """Return whether routes from a namespace with these labels can attach."""
        allowed = (self.spec.get("allowedRoutes") or {}).get("namespaces") or {}
        match allowed.get("from", "Same"):
            case "All":
                return True
            case "Same":
                return namespace == self.port.owner.namespace
            case "Selector" if allowed.get("selector") is not None:
                return selects(allowed["selector"], labels)
        return False


@dataclass(slots=True)
class ValidatedGateway:
    """A validated Gateway. `rejection` applies regardless of the listeners."""

    source: Source
    listeners: list[GatewayListener] = field(default_factory=list)
    certificates: list[Certificate] = field(default_factory=list)
    service: ServiceOptions = field(default_factory=ServiceOptions)
    rejection: Invalid | None = None

    @property
    def ports(self) -> list[Port]:
        """The ports to open. A missing Secret keeps its port, and so the Gateway's address."""
        accepted = (entry.port for entry in self.listeners if entry.rejection is None)
        return [] if self.rejection else list(dict.fromkeys(accepted))

    def listeners_by_hostname(self, port: Port) -> dict[str, GatewayListener]:
        """Return a port's listeners. Invalid ones still keep their hostnames from the others."""
        on_port = [
            entry
            for entry in self.listeners
            if entry.port.port == port.port and entry.protocol in (*_PROTOCOLS, "TLS")
        ]
        return {entry.hostname: entry for entry in sorted(on_port, key=lambda entry: entry.served)}


def listener_name(gateway: Source, port: int | str) -> str:
    """Return the name of our listener for a Gateway's port, which is equal in all clusters."""
    digest = hashlib.sha256(f"{gateway.namespace}/{gateway.name}".encode()).hexdigest()
    # Whoever found a collision would share another Gateway's listener and certificates.
    return f"{gateway.name.replace('.', '-')[:32]}-{port}-{digest[:24]}"


def covering_hostnames(hostname: str) -> Iterator[str]:
    """Yield a hostname and then every wildcard that covers it, the most specific first."""
    if not hostname.startswith("*"):
        yield hostname
    while "." in hostname:
        hostname = hostname.partition(".")[2]
        yield f"*.{hostname}"
    yield ANY_HOSTNAME


def listener_for(hostname: str, listeners: Mapping[str, GatewayListener]) -> GatewayListener | None:
    """Return the only listener that may serve a hostname: the most specific that covers it."""
    return next((listeners[key] for key in covering_hostnames(hostname) if key in listeners), None)


def class_rejection(gateway_class: Manifest) -> Invalid | None:
    if gateway_class.spec.get("parametersRef"):
        return Invalid("InvalidParameters", f"{gateway_class.source} {_HAS_PARAMETERS}")
    return None


def read_gateway(
    manifest: Manifest, gateway_class: Manifest, references: References, policy: TranslationSettings
) -> ValidatedGateway:
    """Validate a Gateway of one of our classes."""
    source = manifest.source
    gateway = ValidatedGateway(
        source, rejection=class_rejection(gateway_class) or _rejection(manifest)
    )
    try:
        gateway.service = _service_options(manifest.spec, policy)
    except Invalid as error:
        gateway.rejection = gateway.rejection or error
    gateway.listeners = [_read_listener(source, entry) for entry in manifest.spec["listeners"]]
    supported = [entry for entry in gateway.listeners if entry.rejection is None]
    for listener in supported:
        listener.rejection = _conflict(listener, supported) or _tls_rejection(listener, manifest)
        listener.served = bool(listener.kinds) and not (listener.rejection or gateway.rejection)
    for listener in supported:
        if listener.port.tls:
            try:
                certificates = _certificates(gateway, listener, references)
            except Invalid as error:
                listener.unresolved = error
                listener.served = False
            else:
                gateway.certificates += certificates if listener.served else ()
    return gateway


def _rejection(manifest: Manifest) -> Invalid | None:
    if POLICY_LABEL in manifest.annotations or POLICY_LABEL in manifest.labels:
        return Invalid("Invalid", f"{POLICY_LABEL} is not supported here; set it on the routes.")
    spec = manifest.spec
    infrastructure = spec.get("infrastructure") or {}
    # Istio also copies a Gateway's own annotations to its Service.
    not_passed_on = manifest.annotations.keys() - (infrastructure.get("annotations") or {})
    if keys := ", ".join(sorted(filter(LOAD_BALANCER_ANNOTATION.search, not_passed_on))):
        fix = f"move {keys} to spec.infrastructure.annotations"
        return Invalid("Invalid", f"metadata.annotations do not reach the load balancer; {fix}.")
    if infrastructure.get("parametersRef"):
        return Invalid("InvalidParameters", f"spec.infrastructure {_HAS_PARAMETERS}")
    if (spec.get("tls") or {}).get("backend"):
        return Invalid("Invalid", "TLS to backends is not supported; remove spec.tls.backend.")
    if spec.get("defaultScope", "None") != "None":
        return Invalid("Invalid", "Default Gateways are not supported; remove spec.defaultScope.")
    return None


def _service_options(spec: Fields, policy: TranslationSettings) -> ServiceOptions:
    """Return what a Gateway sets on its Service, which is in the operator's namespace.

    Raises:
        Invalid: Something is not allowed. Omitting it could make an internal load balancer public.
    """
    values = {"loadBalancerIP": _requested_address(spec, policy)}
    allowed = {"annotations": policy.gateway_annotations, "labels": policy.gateway_labels}
    for kind, patterns in allowed.items():
        entries = (spec.get("infrastructure") or {}).get(kind)
        if not entries:
            continue
        where = f"spec.infrastructure.{kind}"
        if reserved := ", ".join(filter(is_reserved_key, entries)):
            raise Invalid("Invalid", f"{where} has reserved keys; remove {reserved}.")
        refused = [key for key in entries if not any(fnmatchcase(key, each) for each in patterns)]
        if refused:
            fix = f"add {', '.join(refused)} to the chart's controller.gateway{kind.title()}"
            raise Invalid("Invalid", f"{where} has keys that are not allowed; {fix}.")
        values[kind] = entries
    return ServiceOptions.model_validate(values)


def _requested_address(spec: Fields, policy: TranslationSettings) -> str:
    """Return the IP address that a Gateway requests, or "". Raises Invalid."""
    entries = spec.get("addresses") or ()
    values = [entry["value"] for entry in entries if entry.get("value")]
    if len(values) > 1 or any(entry.get("type", "IPAddress") != "IPAddress" for entry in entries):
        raise Invalid(
            "UnsupportedAddress",
            "spec.addresses can have only one IP address; request other addresses with your load "
            "balancer's annotation in spec.infrastructure.annotations.",
        )
    if not values:
        return ""
    address = ip_address(values[0])
    if not any(address in ip_network(network) for network in policy.gateway_addresses):
        fix = f"add {ip_network(address)} to the chart's controller.gatewayAddresses"
        raise Invalid("UnsupportedAddress", f"The address {address} is not allowed; {fix}.")
    return str(address)


def _read_listener(gateway: Source, spec: Fields) -> GatewayListener:
    protocol = spec["protocol"]
    name = listener_name(gateway, spec["port"])
    listener = GatewayListener(
        name=spec["name"],
        hostname=spec.get("hostname") or ANY_HOSTNAME,
        protocol=protocol,
        port=Port(gateway, spec["port"], name, tls=protocol == "HTTPS"),
        spec=spec,
    )
    if protocol not in _PROTOCOLS:
        message = f"The protocol {protocol} is not supported; use HTTP or HTTPS."
        listener.rejection = Invalid("UnsupportedProtocol", message)
        return listener
    requested = (spec.get("allowedRoutes") or {}).get("kinds") or ()
    kinds = []
    for entry in requested:
        if entry.get("group", GATEWAY_GROUP) == GATEWAY_GROUP and entry["kind"] in ROUTE_KINDS:
            kinds.append(entry["kind"])
        else:
            message = (
                f"The route kind {entry['kind']} is not supported; use HTTPRoute or GRPCRoute."
            )
            listener.unresolved = Invalid("InvalidRouteKinds", message)
    listener.kinds = tuple(dict.fromkeys(kinds)) if requested else ROUTE_KINDS
    return listener


def _conflict(listener: GatewayListener, listeners: list[GatewayListener]) -> Invalid | None:
    for other in listeners:
        if other is listener or other.port.port != listener.port.port:
            continue
        if other.protocol != listener.protocol:
            message = f"Listener {other.name} uses this port for {other.protocol}."
            return Invalid("ProtocolConflict", message)
        if other.hostname == listener.hostname:
            message = f"Listener {other.name} has the same port and hostname."
            return Invalid("HostnameConflict", message)
    return None


def _tls_rejection(listener: GatewayListener, gateway: Manifest) -> Invalid | None:
    if not listener.port.tls:
        return None
    frontend = (gateway.spec.get("tls") or {}).get("frontend") or {}
    per_port = {entry["port"]: entry["tls"] for entry in frontend.get("perPort") or ()}
    tls = listener.spec.get("tls") or {}
    if per_port.get(listener.port.port, frontend.get("default") or {}).get("validation"):
        return Invalid("UnsupportedValue", "Validation of client certificates is not supported.")
    if tls.get("mode", "Terminate") != "Terminate":
        return Invalid("UnsupportedValue", f"The TLS mode {tls['mode']} is not supported.")
    if tls.get("options"):
        return Invalid("UnsupportedValue", "No TLS options are supported; remove tls.options.")
    return None


def _certificates(
    gateway: ValidatedGateway, listener: GatewayListener, references: References
) -> list[Certificate]:
    """Return a listener's certificates: its default, and others for the names that they list."""
    entries = (listener.spec.get("tls") or {}).get("certificateRefs")
    if not entries:
        raise Invalid("InvalidCertificateRef", "An HTTPS listener needs tls.certificateRefs.")
    listeners = gateway.listeners_by_hostname(listener.port)
    certificates: list[Certificate] = []
    taken: set[str] = set()
    for entry in entries:
        certificate = references.certificate(gateway.source, entry)
        names = certificate.hostnames
        # With a single certificate, its names do not matter, and a renewal cannot change the list.
        candidates = dict.fromkeys((listener.hostname, *(names if len(entries) > 1 else ())))
        hostnames = tuple(
            name
            for name in candidates
            if name not in taken and listener_for(name, listeners) is listener
        )
        taken.update(hostnames)
        if hostnames:
            certificates.append(
                replace(certificate, listener=listener.port.listener, hostnames=hostnames)
            )
    return certificates


def condition(
    source: Source, scope: str | int | None, kind: str, error: Invalid | None, message: str
) -> ObjectCondition:
    """Return a condition that is True with this message, unless there is an error."""
    if error is None:
        return ObjectCondition(source, scope, kind, ok=True, reason=kind, message=message)
    return ObjectCondition(
        source, scope, kind, ok=False, reason=error.reason, message=error.message
    )


def gateway_verdicts(gateway: ValidatedGateway) -> Iterator[ObjectCondition]:
    """Yield the conditions of a Gateway and its listeners, assuming that it can be applied."""
    source = gateway.source
    broken = ", ".join(entry.name for entry in gateway.listeners if not entry.served)
    if broken and gateway.rejection is None:
        message = f"These listeners are invalid: {broken}. See their conditions."
        yield ObjectCondition(
            source, None, "Accepted", bool(gateway.ports), "ListenersNotValid", message
        )
    else:
        yield condition(source, None, "Accepted", gateway.rejection, "The Gateway is valid.")
    error = None
    if not any(entry.served for entry in gateway.listeners):
        error = Invalid("Invalid", "No listener can be served.")
    yield condition(source, None, "Programmed", error, "The Gateway is being served.")
    error = None
    if names := ", ".join(entry.name for entry in gateway.listeners if entry.unresolved):
        error = Invalid(
            "ListenersNotResolved", f"These listeners have invalid references: {names}."
        )
    yield condition(source, None, "ResolvedRefs", error, "All references are valid.")
    for listener in gateway.listeners:
        yield from _listener_verdicts(gateway, listener)


def _listener_verdicts(
    gateway: ValidatedGateway, listener: GatewayListener
) -> Iterator[ObjectCondition]:
    source = gateway.source
    name = listener.name
    rejection = listener.rejection
    yield condition(source, name, "Accepted", rejection, "The listener is valid.")
    yield condition(source, name, "ResolvedRefs", listener.unresolved, "All references are valid.")
    cause = None if listener.served else gateway.rejection or rejection or listener.unresolved
    error = None if cause is None else Invalid("Invalid", cause.message)
    yield condition(source, name, "Programmed", error, "The listener is being served.")
    if rejection is not None and rejection.reason in ("ProtocolConflict", "HostnameConflict"):
        yield ObjectCondition(source, name, "Conflicted", True, rejection.reason, rejection.message)
    else:
        yield ObjectCondition(
            source, name, "Conflicted", False, "NoConflicts", "There are no conflicts."
        )
    overlapping = ", ".join(
        other.name
        for other in gateway.listeners
        if other is not listener
        and other.port == listener.port
        and (covers(other.hostname, listener.hostname) or covers(listener.hostname, other.hostname))
    )
    if overlapping and listener.port.tls:
        message = f"The hostname overlaps with these listeners: {overlapping}."
        yield ObjectCondition(
            source, name, "OverlappingTLSConfig", True, "OverlappingHostnames", message
        )
