"""What the translators produce from Kubernetes objects, before it is compiled into apps."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Self

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from smartgw.base.permissions import DEFAULT_TENANT as DEFAULT_TENANT
from smartgw_hosts.containers.kubernetes.external import Networks
from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
from smartgw_hosts.containers.model import BackendTls

CONTROLLER_NAME: Final = "smartgw.io/controller"
FORCE_ANNOTATION: Final = "smartgw.io/force"
"""Set to "true" on a TLS Secret, it has the effect of `smartgw certs upload --force`."""
ANY_HOSTNAME: Final = "*"
NO_ADDRESS: Final = "NoAddress"
"""The reason for an Ingress whose class cannot get its own address."""
CONFLICTED: Final = "Conflicted"
"""The reason for an object whose hostname keeps serving a different configuration."""
GUARD_NOT_ENFORCED: Final = "GuardNotEnforced"
"""Like `CONFLICTED`, but that configuration lacks a guard that the object asks for."""


@dataclass(frozen=True, slots=True)
class Source:
    """Identifies a Kubernetes object.

    Attributes:
        namespace: empty for a cluster-scoped object.
        created: the `creationTimestamp`, which sorts chronologically as text.
    """

    kind: str
    namespace: str
    name: str
    created: str = ""

    @property
    def seniority(self) -> tuple[str, str]:
        """The sort key that resolves conflicts: oldest first, then by namespace/name."""
        return self.created, f"{self.namespace}/{self.name}"

    def __str__(self) -> str:
        if self.namespace:
            return f"{self.kind} {self.namespace}/{self.name}"
        return f"{self.kind} {self.name}"


@dataclass(frozen=True, slots=True)
class Backend:
    """A port of a Service. `port` is the Service's port number, not the pods'.

    Attributes:
        variant: separates the apps of one port that objects want to reach in different ways.
        outdated: whether it comes from stored rules, which lack `sticky`, `tls` and `host_header`.
    """

    namespace: str
    service: str
    port: int
    http2: bool = False
    sticky: bool = False
    tls: BackendTls | None = None
    host_header: str | None = None
    variant: str = ""
    outdated: bool = False


@dataclass(frozen=True, slots=True)
class BackendOptions:
    """How an object asks for its backends to be reached. `ca_source` names the holder of the CA."""

    http2: bool = False
    sticky: bool = False
    tls: BackendTls | None = None
    ca_source: str = ""
    host_header: str | None = None


@dataclass(frozen=True, slots=True)
class Match:
    """The conditions that a request must meet. Values are compared exactly by default.

    Attributes:
        path: as written in the object, so it may contain percent-encoding.
        exact: whether `path` is the whole path instead of its leading segments.
        any_first_segment: whether one arbitrary segment precedes `path`, as in a gRPC match that
            names a method but no service.
        longer_segment: whether the last segment of `path` must be followed by more characters,
            so that `/admin` matches `/admin.php` but not `/admin`.
        regex: an expression for the whole path. `path` is then used only in messages.
        value_regexes: the kind (`headers` or `query`), name and expression of further conditions.
    """

    path: str = "/"
    exact: bool = False
    method: str | None = None
    headers: tuple[tuple[str, str], ...] = ()
    query: tuple[tuple[str, str], ...] = ()
    cookies: tuple[tuple[str, str], ...] = ()
    any_first_segment: bool = False
    longer_segment: bool = False
    regex: str | None = None
    value_regexes: tuple[tuple[str, str, str], ...] = ()


Target = tuple[Backend | int, int]
"""A backend, or the status to respond with, and its weight."""


@dataclass(frozen=True, slots=True)
class Rule:
    """One match and what happens to its requests.

    Attributes:
        index: the position in the source, as (rule, match). Rules of one source in one site may
            share it only if their matches differ.
        targets: empty if a plugin answers every request.
        plugins: entries of a rules document, each encoded with `plugin`.
    """

    source: Source
    index: tuple[int, int]
    match: Match
    targets: tuple[Target, ...] = ()
    plugins: tuple[str, ...] = ()

    def closed(self) -> Rule:
        """Return a rule that refuses this rule's requests, so that no broader rule gets them."""
        status = 500 if self.source.kind == "HTTPRoute" else 503
        refusal = plugin({"respond": {"status": status}})
        return Rule(source=self.source, index=self.index, match=self.match, plugins=(refusal,))


def plugin(entry: Mapping[str, Any]) -> str:
    """Encode a plugin entry as canonical JSON, which makes rules hashable and comparable."""
    return json.dumps(entry, sort_keys=True, separators=(",", ":"))


@dataclass(frozen=True, slots=True)
class Site:
    """A hostname on a listener, which becomes one app.

    Attributes:
        listener: a named listener, or None for the shared listeners.
        hostname: a name, a wildcard such as `*.example.com`, or `ANY_HOSTNAME`.
        rules: in order of precedence; the first matching rule applies.
        plugins: the plugins that run before those of every rule.
        origins: the origins that CORS allows.
        idle: the idle timeout in seconds.
        gateway: the Gateway that the site belongs to.
    """

    listener: str | None
    hostname: str
    tenant: str
    rules: tuple[Rule, ...]
    plain_http: bool = False
    acme: bool = False
    origins: tuple[str, ...] = ()
    idle: int | None = None
    gateway: Source | None = None
    plugins: tuple[str, ...] = ()


class _ChartValues(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="forbid", frozen=True)


class ServiceOptions(_ChartValues):
    """What a Gateway or an Ingress class sets on its Service."""

    type: Literal["LoadBalancer", "NodePort", "ClusterIP"] | None = None
    annotations: dict[str, str] = {}
    labels: dict[str, str] = {}
    load_balancer_ip: str = Field(default="", alias="loadBalancerIP")
    load_balancer_class: str = ""
    load_balancer_source_ranges: list[str] = []
    external_traffic_policy: Literal["Local", "Cluster"] | None = None


class IngressClass(_ChartValues):
    """An entry of the chart's `controller.classes`.

    Attributes:
        address: None means shared for the chart's class, and own for all others.
        default: whether the class serves the Ingresses that name no class.
        default_certificate: a Secret, as NAMESPACE/NAME.
        annotations: defaults for the ingress-nginx annotations, without their prefix.
    """

    address: Literal["shared", "own"] | None = None
    default: bool = False
    default_certificate: str = Field(default="", pattern=r"^([a-z0-9-]+/[a-z0-9.-]+)?$")
    annotations: dict[str, str] = {}
    service: ServiceOptions = ServiceOptions()

    @property
    def default_secret(self) -> tuple[str, str] | None:
        namespace, _, name = self.default_certificate.partition("/")
        return (namespace, name) if name else None


@dataclass(frozen=True, slots=True)
class Port:
    """A port of a Gateway or an Ingress class, which needs a pool port for its named listener."""

    owner: Source
    port: int
    listener: str
    tls: bool


@dataclass(frozen=True, slots=True)
class Certificate:
    """A certificate from a Secret, in PEM.

    Attributes:
        source: The object that uses it.
        force: Whether it may replace a working certificate although browsers may reject it.
    """

    source: Source
    listener: str | None
    hostnames: tuple[str, ...]
    chain: str = field(repr=False)
    key: str = field(repr=False)
    force: bool = False


@dataclass(frozen=True, slots=True)
class ObjectCondition:
    """A condition of an object.

    Attributes:
        scope: None for the whole object, the name of a Gateway's listener, or the position of a
            route's parentRef. For a policy, it is the `NAMESPACE/NAME` of a Gateway.
        type: a condition type, such as `Accepted`.
        ok: the condition's status. It is also True for a negative type such as `Conflicted`.
    """

    source: Source
    scope: str | int | None
    type: str
    ok: bool
    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class ListenerSummary:
    """The part of a Gateway listener's status that is not a condition."""

    name: str
    port: int
    kinds: tuple[str, ...]
    routes: frozenset[Source]


@dataclass(frozen=True, slots=True)
class Translation:
    """The result of a translator. Add two translations to combine them.

    Attributes:
        services: the options for the Service of each owner of ports.
        address_owners: the class of each Ingress that is not served at the shared address.
    """

    sites: tuple[Site, ...] = ()
    ports: tuple[Port, ...] = ()
    certificates: tuple[Certificate, ...] = ()
    verdicts: tuple[ObjectCondition, ...] = ()
    listeners: Mapping[Source, tuple[ListenerSummary, ...]] = field(default_factory=dict)
    services: Mapping[Source, ServiceOptions] = field(default_factory=dict)
    address_owners: Mapping[Source, Source] = field(default_factory=dict)

    def __add__(self, other: Self) -> Translation:
        return Translation(
            sites=self.sites + other.sites,
            ports=self.ports + other.ports,
            certificates=self.certificates + other.certificates,
            verdicts=self.verdicts + other.verdicts,
            listeners={**self.listeners, **other.listeners},
            services={**self.services, **other.services},
            address_owners={**self.address_owners, **other.address_owners},
        )


@dataclass(frozen=True, slots=True)
class ApplyOutcome:
    """The result of applying a translation.

    Attributes:
        failures: why an object is not served as translated.
        ports: the pool port behind each port. A port is missing if the pool is exhausted.
        backends: the registered backends, whose pods the agents should publish.
        pending: whether unused ports or backends remain. They are removed by the next `apply`,
            which should follow as soon as the Services and the list of backends are written.
        service_errors: why the Service of a Gateway or class could not be written.
    """

    failures: Mapping[Source, ObjectCondition] = field(default_factory=dict)
    ports: Mapping[Port, int] = field(default_factory=dict)
    backends: frozenset[Backend] = frozenset()
    pending: bool = False
    service_errors: Mapping[Source, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TranslationSettings:
    """What the operator has decided.

    Attributes:
        classes: the Ingress classes to serve, besides those that name our controller.
        gateway_annotations, gateway_labels: patterns for the keys that Gateways may set on their
            Services.
        gateway_addresses: the networks in which Gateways may request an address.
        local_gateways: whether the gateways run in this Kubernetes cluster.
        tenants: the tenant of each listed namespace.
        namespaces: the hostnames that are reserved for namespaces.
        site_tenants: the tenant of each hostname that already has a stored site.
        site_certificates: the fingerprint of the stored certificate by listener and hostname.
        named_policies: whether each existing policy injects secrets, by tenant and name.
        external_networks: where the agents serve endpoints that are not on their nodes.
    """

    classes: Mapping[str, IngressClass] = field(default_factory=dict)
    gateway_annotations: tuple[str, ...] = ()
    gateway_labels: tuple[str, ...] = ()
    gateway_addresses: tuple[str, ...] = ()
    local_gateways: bool = True
    tenants: Mapping[str, str] = field(default_factory=dict)
    namespaces: Namespaces = field(default_factory=Namespaces)
    base_domains: tuple[str, ...] = ()
    site_tenants: Mapping[str, str] = field(default_factory=dict)
    site_certificates: Mapping[tuple[str | None, str], str] = field(default_factory=dict)
    named_policies: Mapping[tuple[str, str], bool] = field(default_factory=dict)
    external_networks: Networks = ()
    controller_name: str = CONTROLLER_NAME

    def tenant(self, namespace: str) -> str:
        return self.tenants.get(namespace, DEFAULT_TENANT)

    def allows_hostname(self, namespace: str, hostname: str) -> bool:
        """Return whether a hostname is not reserved for another namespace.

        The subdomain of a labeled app is reserved even while the app does not exist.
        """
        label, _, parent = hostname.partition(".")
        if parent not in self.base_domains:
            return self.namespaces.allows_hostname(namespace, hostname)
        if (owner := self.namespaces.app_owner(label)) is not None:
            return owner == namespace
        # An app has the same subdomain below every base domain.
        names = (f"{label}.{domain}" for domain in self.base_domains)
        return all(self.namespaces.allows_hostname(namespace, name) for name in names)

    def is_reserved(self, hostname: str) -> bool:
        """Return whether the operator has reserved a hostname or wildcard for any namespace."""
        return not self.allows_hostname("", hostname)


def covers(pattern: str, hostname: str) -> bool:
    """Return whether `pattern` matches every name that `hostname` does. Both may be wildcards."""
    return pattern == hostname or (pattern.startswith("*") and hostname.endswith(pattern[1:]))
