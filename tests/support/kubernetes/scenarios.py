"""Reads the controller's scenarios in tests/data/kubernetes, and expands their short forms.

A scenario is a TOML file with these fields:

    restates   the name of the Gateway API conformance test that it restates, if any
    level      "core", "extended", "ingress", or "guards" for routes beyond the specification
    [[steps]]  each with any of the following lists, which run in this order

    apply     objects to create
    update    objects to replace. Their generation must increase, if they have one.
    delete    references
    healthy   references. A Gateway must have an address, and it and all its listeners must be
              accepted and programmed. A route must be accepted and resolved by healthy Gateways.
    expect    statuses
    requests  requests and their responses

A reference is `KIND/NAME` or `KIND/NAMESPACE/NAME`, and the default namespace is `home`.

These objects always exist:

    namespace home   Services `a`, `b` and `c`, and the TLS Secret `tls`
    namespace site   Service `front`, and the TLS Secret `tls`
    namespace jobs   Services `first` and `second`
    Gateways         `main`, `open`, `selective` and `secure`, as in `_BASE_GATEWAYS`

Each Service has the ports 8080 (`http`), 8081 (`h2c`) and 8082 (`ws`). Its pod reports what it
received, and speaks HTTP/1.1, HTTP/2, gRPC and WebSocket on every port.

Objects have `kind`, `name`, and optionally `namespace`, `labels`, `annotations`, and `spec` with
raw fields. Short forms by kind, where fields that are not listed pass through unchanged:

    Gateway         listeners = [{name, port=80, protocol="HTTP", hostname, secret="[NS/]NAME",
                    from="All" or {LABEL=VALUE}, kinds=[...]}]. A secret implies HTTPS on port 443.
    HTTPRoute,      parents = ["[NS/]GATEWAY[#LISTENER]"], by default ["main"]; hostnames;
    GRPCRoute       rules = [{match=MATCH or [MATCH], to=BACKENDS, filters, ...}]
                    MATCH = {exact or prefix, headers={NAME=VALUE}, query={NAME=VALUE}, method}
                    BACKENDS = "[NS/]SERVICE[:PORT]", {BACKEND=WEIGHT}, or a list of raw references
    ReferenceGrant  from = "KIND/NAMESPACE", to = "KIND[/NAME]", from_group, to_group
    Secret          certificate = [HOSTNAME] for a new self-signed one, or data = {KEY=TEXT}; type
    Service         pods = "a" selects the pod of that Service, which listens on port 3000 (`echo`)
    EndpointSlice   service, family = "IPv4", and pods = "a" for the address of that pod
    Ingress         only `spec`. Our IngressClass is filled in unless it names a class.

A status has `object`, and conditions as `Accepted = true` or `Accepted = "False/Reason"`. Every
condition must be of the current generation. For a route, the conditions apply to all its parents,
or to `parent`. For a Gateway, `listeners = {NAME = {routes=1, kinds=[...], CONDITION...}}` must
name all listeners. For an Ingress, `error` is the reason of its rejection, or "" if it is served.

A request has the fields of `Request`, and expects the response that those of `Expected` describe.
"""

import base64
import datetime
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from tests.support.paths import REPO

Object = dict[str, Any]

FOLDER = REPO / "tests/data/kubernetes"
GROUP = "gateway.networking.k8s.io"
HOME = "home"
CLASS_NAME = "smartgw"
"""The name of the GatewayClass and of the IngressClass."""
ECHO_PORT = 3000
BACKENDS = ("home/a", "home/b", "home/c", "site/front", "jobs/first", "jobs/second")

_API_VERSIONS = {
    **dict.fromkeys(("Namespace", "Service", "Secret"), "v1"),
    **dict.fromkeys(("GatewayClass", "Gateway", "HTTPRoute", "GRPCRoute"), f"{GROUP}/v1"),
    **dict.fromkeys(("Ingress", "IngressClass"), "networking.k8s.io/v1"),
    "ReferenceGrant": f"{GROUP}/v1",
    "EndpointSlice": "discovery.k8s.io/v1",
}
_CLUSTER_SCOPED = ("Namespace", "GatewayClass", "IngressClass")
_SERVICE_PORTS = [
    {"name": "http", "port": 8080},
    {"name": "h2c", "port": 8081, "appProtocol": "kubernetes.io/h2c"},
    {"name": "ws", "port": 8082, "appProtocol": "kubernetes.io/ws"},
]
_BASE_GATEWAYS: dict[str, list[Object]] = {
    "main": [{"name": "web", "from": "Same"}],
    "open": [{"name": "web", "from": "All"}],
    "selective": [{"name": "web", "from": {"tier": "backend"}}],
    "secure": [
        {"name": "any", "secret": "home/tls"},
        {"name": "named", "secret": "home/tls", "hostname": "named.test"},
        {"name": "wild", "secret": "home/tls", "hostname": "*.wild.test"},
        {"name": "below-wild", "secret": "home/tls", "hostname": "named.wild.test"},
    ],
}


class Reference(NamedTuple):
    """Identifies an object. The namespace is empty for cluster-scoped kinds."""

    kind: str
    namespace: str
    name: str

    @classmethod
    def parse(cls, text: str) -> Reference:
        kind, _, rest = text.partition("/")
        namespace, name = split_name(rest)
        return cls(kind, "" if kind in _CLUSTER_SCOPED else namespace, name)

    @classmethod
    def of(cls, item: Mapping[str, Any]) -> Reference:
        return cls(item["kind"], item["metadata"].get("namespace", ""), item["metadata"]["name"])

    @property
    def api_version(self) -> str:
        return _API_VERSIONS[self.kind]


@dataclass(frozen=True)
class Request:
    """A request that a scenario sends.

    Attributes:
        gateway: `[NAMESPACE/]NAME`, by default `main`. Ingress scenarios use the shared listeners.
        port: the Gateway's port, by default that of its first listener.
        tls: only for Ingress scenarios, because a Gateway's listener decides by itself.
        host: by default an IP address, as if the client had used the Gateway's address.
        sni: by default the host.
        protocol: "http1", "h2c", "grpc" or "websocket". The last must get a message echoed.
        body_bytes: the size of the request body.
        backend_sets: response headers that the backend is asked to send.
    """

    gateway: str | None = None
    port: int | None = None
    tls: bool = False
    host: str = ""
    sni: str = ""
    method: str = "GET"
    path: str = "/"
    headers: Mapping[str, str] = field(default_factory=dict)
    protocol: str = "http1"
    body_bytes: int = 0
    backend_sets: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Expected:
    """The response that a request must get, three times in a row.

    Attributes:
        status: by default 200, or 101 for WebSocket. For gRPC, the gRPC status, by default 0.
        backend: `[NAMESPACE/]SERVICE`. Without `backend` or `shares`, no backend may respond.
        shares: the fraction of `count` requests that each backend gets, within 0.05.
        saw: the headers that the backend must receive, with repeated lines joined by commas and
            false for an absent header. By default, those of the request.
        saw_path, saw_host: by default, those of the request.
        saw_protocol: "HTTP/1.1" or "HTTP/2".
        response_headers: in the form of `saw`.
        location: the URL of a redirect, where `{host}` is the request's hostname.
        certificate: the Secret whose certificate is served. For a Gateway, by default `tls`.
    """

    status: int | None = None
    backend: str | None = None
    shares: Mapping[str, float] | None = None
    count: int = 500
    saw: Mapping[str, str | bool] | None = None
    saw_path: str | None = None
    saw_host: str | None = None
    saw_protocol: str | None = None
    response_headers: Mapping[str, str | bool] = field(default_factory=dict)
    location: str | None = None
    certificate: str | None = None


@dataclass(frozen=True)
class Step:
    apply: Sequence[Object] = ()
    update: Sequence[Object] = ()
    delete: Sequence[str] = ()
    healthy: Sequence[str] = ()
    expect: Sequence[Object] = ()
    requests: Sequence[tuple[Request, Expected]] = ()


@dataclass(frozen=True)
class Scenario:
    name: str
    level: str
    steps: Sequence[Step]
    restates: str = ""


def read_scenario(path: Path) -> Scenario:
    """Read a scenario. Raises TypeError for an unknown field, so that no check is skipped."""
    document = tomllib.loads(path.read_text())
    steps = []
    for step in document.pop("steps"):
        requests = [_read_request(entry) for entry in step.pop("requests", ())]
        steps.append(Step(requests=requests, **step))
    return Scenario(name=path.stem, steps=steps, **document)


def _read_request(entry: Object) -> tuple[Request, Expected]:
    sent = {item.name: entry.pop(item.name) for item in fields(Request) if item.name in entry}
    return Request(**sent), Expected(**entry)


@cache
def all_scenarios() -> list[Scenario]:
    return [read_scenario(path) for path in sorted(FOLDER.glob("*/*.toml"))]


def split_name(text: str) -> tuple[str, str]:
    """Split `[NAMESPACE/]NAME`."""
    namespace, _, name = text.rpartition("/")
    return namespace or HOME, name


def base_objects() -> list[Object]:
    """Return the short forms of the objects that always exist, except for the Gateways."""
    backend_tier = {"tier": "backend"}
    objects: list[Object] = [
        {"kind": "Namespace", "name": HOME},
        {"kind": "Namespace", "name": "site", "labels": backend_tier},
        {"kind": "Namespace", "name": "jobs", "labels": backend_tier},
        {"kind": "GatewayClass", "name": CLASS_NAME},
        {"kind": "IngressClass", "name": CLASS_NAME},
        {"kind": "Secret", "name": "tls", "certificate": ["*", "*.test", "*.wild.test"]},
        {"kind": "Secret", "name": "tls", "namespace": "site", "certificate": ["*"]},
    ]
    for namespace, name in map(split_name, BACKENDS):
        objects.append({"kind": "Service", "namespace": namespace, "name": name, "pods": name})
    return objects


def base_gateways() -> list[Object]:
    """Return the short forms of the Gateways that always exist."""
    return [
        {"kind": "Gateway", "name": name, "listeners": listeners}
        for name, listeners in _BASE_GATEWAYS.items()
    ]


def expand(short: Object, *, controller: str, endpoint_of: Callable[[str], Object]) -> Object:
    """Turn a short form into a Kubernetes object.

    Args:
        controller: the controller name for classes.
        endpoint_of: returns the EndpointSlice entry for the pod of a Service.
    """
    rest = dict(short)
    kind = rest.pop("kind")
    keys = ("name", "labels", "annotations")
    metadata: Object = {key: rest.pop(key) for key in keys if key in rest}
    if kind not in _CLUSTER_SCOPED:
        metadata["namespace"] = rest.pop("namespace", HOME)
    item = {"apiVersion": _API_VERSIONS[kind], "kind": kind, "metadata": metadata}
    raw_spec = rest.pop("spec", {})
    spec: Object = {}
    match kind:
        case "GatewayClass":
            spec = {"controllerName": controller}
        case "IngressClass":
            spec = {"controller": controller}
        case "Ingress" if "kubernetes.io/ingress.class" not in metadata.get("annotations", {}):
            spec = {"ingressClassName": CLASS_NAME}
        case "Gateway":
            listeners = [_listener(entry) for entry in rest.pop("listeners", ())]
            spec = {"gatewayClassName": CLASS_NAME, "listeners": listeners}
        case "HTTPRoute" | "GRPCRoute":
            spec = {
                "parentRefs": [_parent(entry) for entry in rest.pop("parents", ["main"])],
                "rules": [_rule(entry) for entry in rest.pop("rules", ())],
            }
        case "ReferenceGrant":
            spec = _grant(rest)
        case "Service":
            spec = {"ports": [{**port, "targetPort": ECHO_PORT} for port in _SERVICE_PORTS]}
            if "pods" in rest:
                spec["selector"] = {"app": rest.pop("pods")}
        case "Secret":
            item |= _secret(rest)
        case "EndpointSlice":
            metadata["labels"] = {"kubernetes.io/service-name": rest.pop("service")}
            item["addressType"] = rest.pop("family", "IPv4")
            item["ports"] = [{"name": "http", "port": ECHO_PORT, "protocol": "TCP"}]
            item["endpoints"] = [endpoint_of(rest.pop("pods"))] if "pods" in rest else []
    if spec := spec | rest | raw_spec:
        item["spec"] = spec
    return item


def _named(text: str) -> Object:
    namespace, _, name = text.rpartition("/")
    return {"name": name, "namespace": namespace} if namespace else {"name": name}


def _listener(short: Object) -> Object:
    rest = dict(short)
    listener: Object = {"port": 80, "protocol": "HTTP"}
    if "secret" in rest:
        secret = {"group": "", "kind": "Secret", **_named(rest.pop("secret"))}
        tls = {"mode": "Terminate", "certificateRefs": [secret]}
        listener = {"port": 443, "protocol": "HTTPS", "tls": tls}
    source = rest.pop("from", "Same")
    allowed: Object = {"namespaces": {"from": source}}
    if isinstance(source, dict):
        allowed["namespaces"] = {"from": "Selector", "selector": {"matchLabels": source}}
    if "kinds" in rest:
        allowed["kinds"] = [{"group": GROUP, "kind": kind} for kind in rest.pop("kinds")]
    return listener | {"allowedRoutes": allowed} | rest


def _parent(short: str | Object) -> Object:
    if isinstance(short, str):
        gateway, _, listener = short.partition("#")
        short = _named(gateway) | ({"sectionName": listener} if listener else {})
    return {"group": GROUP, "kind": "Gateway", **short}


def _rule(short: Object) -> Object:
    rule = dict(short)
    if "match" in rule:
        matches = rule.pop("match")
        rule["matches"] = list(map(_match, matches if isinstance(matches, list) else [matches]))
    match rule.pop("to", None):
        case str(name):
            rule["backendRefs"] = [_backend(name)]
        case dict(weights):
            rule["backendRefs"] = [_backend(name) | {"weight": weights[name]} for name in weights]
        case list(references):
            rule["backendRefs"] = references
    return rule


def _match(short: Object) -> Object:
    match = dict(short)
    for key, path_type in (("exact", "Exact"), ("prefix", "PathPrefix")):
        if key in match:
            match["path"] = {"type": path_type, "value": match.pop(key)}
    for key, field_name in (("headers", "headers"), ("query", "queryParams")):
        if isinstance(match.get(key), dict):
            match[field_name] = [{"name": k, "value": v} for k, v in match.pop(key).items()]
    return match


def _backend(text: str) -> Object:
    name, _, port = text.partition(":")
    return _named(name) | {"port": int(port or 8080)}


def _grant(rest: Object) -> Object:
    from_kind, _, namespace = rest.pop("from").partition("/")
    to_kind, _, name = rest.pop("to").partition("/")
    source = {"group": rest.pop("from_group", GROUP), "kind": from_kind, "namespace": namespace}
    target = {"group": rest.pop("to_group", ""), "kind": to_kind}
    return {"from": [source], "to": [target | {"name": name} if name else target]}


def _secret(rest: Object) -> Object:
    data = rest.pop("data", None) or _self_signed(rest.pop("certificate"))
    return {
        "type": rest.pop("type", "kubernetes.io/tls" if "tls.crt" in data else "Opaque"),
        "data": {key: base64.b64encode(text.encode()).decode() for key, text in data.items()},
    }


@cache
def _rsa_key() -> rsa.RSAPrivateKey:
    """Return the key that all certificates share, because generating one is slow."""
    return rsa.generate_private_key(public_exponent=65_537, key_size=2_048)


def _self_signed(hostnames: Sequence[str]) -> dict[str, str]:
    """Return a certificate like the official suite's: RSA in PKCS #1, with `*` as a URI."""
    key = _rsa_key()
    names = [
        x509.UniformResourceIdentifier(name) if name == "*" else x509.DNSName(name)
        for name in hostnames
    ]
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "scenario")])
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(days=365))
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    key_pem = key.private_bytes(
        pem, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    return {"tls.crt": certificate.public_bytes(pem).decode(), "tls.key": key_pem.decode()}
