"""The Kubernetes objects that the controller reads, reduced to the fields that it needs."""

import base64
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self

from smartgw.kubernetes.model import Source

Key = tuple[str, str]
"""An object's namespace, which is empty if it has none, and its name."""

Fields = Mapping[str, Any]

OBJECT_NAME: Final = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")
ENVOY_GROUP: Final = "gateway.envoyproxy.io"
GATEWAY_GROUP: Final = "gateway.networking.k8s.io"


@dataclass(frozen=True, slots=True)
class ObjectKind:
    """A kind of object. `attribute` is its table in `Objects`."""

    name: str
    api_version: str
    plural: str
    attribute: str
    namespaced: bool = True


_GATEWAY_V1: Final = f"{GATEWAY_GROUP}/v1"
_ENVOY: Final = f"{ENVOY_GROUP}/v1alpha1"
KINDS: Final = {
    kind.name: kind
    for kind in (
        ObjectKind("Namespace", "v1", "namespaces", "namespaces", namespaced=False),
        ObjectKind("Service", "v1", "services", "services"),
        ObjectKind("Secret", "v1", "secrets", "secrets"),
        ObjectKind("ConfigMap", "v1", "configmaps", "config_maps"),
        ObjectKind("EndpointSlice", "discovery.k8s.io/v1", "endpointslices", "endpoint_slices"),
        ObjectKind(
            "IngressClass",
            "networking.k8s.io/v1",
            "ingressclasses",
            "ingress_classes",
            namespaced=False,
        ),
        ObjectKind("Ingress", "networking.k8s.io/v1", "ingresses", "ingresses"),
        # Routes that Envoy Gateway guards with these kinds must not be served without a guard.
        ObjectKind("SecurityPolicy", _ENVOY, "securitypolicies", "security_policies"),
        ObjectKind("ClientTrafficPolicy", _ENVOY, "clienttrafficpolicies", "client_policies"),
        ObjectKind("BackendTrafficPolicy", _ENVOY, "backendtrafficpolicies", "backend_policies"),
        ObjectKind("EnvoyExtensionPolicy", _ENVOY, "envoyextensionpolicies", "extension_policies"),
        ObjectKind(
            "GatewayClass", _GATEWAY_V1, "gatewayclasses", "gateway_classes", namespaced=False
        ),
        ObjectKind("Gateway", _GATEWAY_V1, "gateways", "gateways"),
        ObjectKind("HTTPRoute", _GATEWAY_V1, "httproutes", "http_routes"),
        ObjectKind("GRPCRoute", _GATEWAY_V1, "grpcroutes", "grpc_routes"),
        ObjectKind("BackendTLSPolicy", _GATEWAY_V1, "backendtlspolicies", "tls_policies"),
        # Unlike v1, this version is also served by CRDs older than Gateway API 1.5.
        ObjectKind(
            "ReferenceGrant", f"{GATEWAY_GROUP}/v1beta1", "referencegrants", "reference_grants"
        ),
    )
}

# kubectl copies the whole object into this annotation, including a Secret's data.
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"


@dataclass(frozen=True, slots=True)
class Manifest:
    """The part of an object that its author wrote. Status updates do not change it.

    Attributes:
        spec: as in the API. For a Secret it has only `type`, and for an EndpointSlice `endpoints`.
        data: a Secret's decoded values, or a ConfigMap's `ca.crt`.
    """

    source: Source
    spec: Fields
    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    data: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    generation: int = 0
    uid: str = ""

    @property
    def key(self) -> Key:
        return self.source.namespace, self.source.name


@dataclass(frozen=True, slots=True)
class Observed:
    """An object as the API server last reported it. `version` is its `resourceVersion`."""

    manifest: Manifest
    version: str
    status: Fields


def parse(kind: str, item: Fields) -> Observed:
    """Reduce an API object. The kind is an argument because the items of a list may omit it."""
    metadata = item["metadata"]
    namespace = (metadata.get("namespace") or "default") if KINDS[kind].namespaced else ""
    source = Source(
        kind=kind,
        namespace=namespace,
        name=metadata["name"],
        created=metadata.get("creationTimestamp") or "",
    )
    labels = metadata.get("labels") or {}
    annotations = metadata.get("annotations") or {}
    spec = item.get("spec") or {}
    data = {}
    if kind == "Secret":
        spec = {"type": item.get("type", "Opaque")}
        data = _secret_data(item)
    elif kind == "ConfigMap":
        data = {"ca.crt": str((item.get("data") or {}).get("ca.crt", "")).encode()}
    elif kind == "EndpointSlice":
        spec = {"endpoints": item.get("endpoints") or ()}
    manifest = Manifest(
        source=source,
        spec=spec,
        labels=labels,
        annotations={name: value for name, value in annotations.items() if name != _LAST_APPLIED},
        data=data,
        generation=metadata.get("generation", 0),
        uid=metadata.get("uid", ""),
    )
    return Observed(
        manifest=manifest,
        version=metadata.get("resourceVersion", ""),
        status=item.get("status") or {},
    )


def _secret_data(item: Fields) -> dict[str, bytes]:
    data = {name: base64.b64decode(value or "") for name, value in (item.get("data") or {}).items()}
    # The API server merges stringData into data, but files have not passed through it.
    return data | {name: value.encode() for name, value in (item.get("stringData") or {}).items()}


@dataclass(frozen=True, slots=True)
class Objects:
    """The input of the translators. Equal values have equal translations under one policy."""

    namespaces: Mapping[Key, Manifest] = field(default_factory=dict)
    services: Mapping[Key, Manifest] = field(default_factory=dict)
    secrets: Mapping[Key, Manifest] = field(default_factory=dict)
    config_maps: Mapping[Key, Manifest] = field(default_factory=dict)
    endpoint_slices: Mapping[Key, Manifest] = field(default_factory=dict)
    tls_policies: Mapping[Key, Manifest] = field(default_factory=dict)
    external_names: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The addresses that the targets of ExternalName Services resolve to."""
    ingress_classes: Mapping[Key, Manifest] = field(default_factory=dict)
    ingresses: Mapping[Key, Manifest] = field(default_factory=dict)
    security_policies: Mapping[Key, Manifest] = field(default_factory=dict)
    client_policies: Mapping[Key, Manifest] = field(default_factory=dict)
    backend_policies: Mapping[Key, Manifest] = field(default_factory=dict)
    extension_policies: Mapping[Key, Manifest] = field(default_factory=dict)
    gateway_classes: Mapping[Key, Manifest] = field(default_factory=dict)
    gateways: Mapping[Key, Manifest] = field(default_factory=dict)
    http_routes: Mapping[Key, Manifest] = field(default_factory=dict)
    grpc_routes: Mapping[Key, Manifest] = field(default_factory=dict)
    reference_grants: Mapping[Key, Manifest] = field(default_factory=dict)

    @classmethod
    def of(cls, manifests: Iterable[Manifest]) -> Self:
        """Sort manifests into their tables."""
        tables: dict[str, Any] = {}
        for manifest in manifests:
            tables.setdefault(KINDS[manifest.source.kind].attribute, {})[manifest.key] = manifest
        return cls(**tables)


def selects(selector: Fields, labels: Mapping[str, str]) -> bool:
    """Evaluate a Kubernetes label selector."""
    if any(labels.get(key) != value for key, value in (selector.get("matchLabels") or {}).items()):
        return False
    for requirement in selector.get("matchExpressions") or ():
        value = labels.get(requirement["key"])
        values = requirement.get("values") or ()
        results = {
            "In": value in values,
            "NotIn": value not in values,
            "Exists": value is not None,
            "DoesNotExist": value is None,
        }
        if not results.get(requirement["operator"], False):
            return False
    return True
