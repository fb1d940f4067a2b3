"""Decides which BackendTLSPolicy applies to a Service port, and what it requires."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from smartgw.kubernetes.gateways import condition
from smartgw.kubernetes.limits import MAX_NAMED_SECRETS
from smartgw.kubernetes.model import ListenerSummary, ObjectCondition, Source
from smartgw.kubernetes.objects import Fields, Key, Manifest, Objects
from smartgw.kubernetes.references import Invalid
from smartgw_hosts.containers.kubernetes.backends import find_port
from smartgw_hosts.containers.model import BackendTls

_MAX_CA_BYTES: Final = 32 << 10


def read_ca(holder: Manifest | None) -> str:
    """Return the certificates in the key `ca.crt` of a ConfigMap or Secret. Raises ValueError."""
    if holder is None:
        raise ValueError("does not exist")
    data = holder.data.get("ca.crt", b"")
    if len(data) > _MAX_CA_BYTES:
        raise ValueError(f"has over {_MAX_CA_BYTES >> 10} KiB of CAs; keep only the backend's CA")
    return _certificates(data)


@lru_cache(maxsize=256)
def _certificates(data: bytes) -> str:
    """Encode the certificates again, so that no private key among them is passed on."""
    try:
        certificates = x509.load_pem_x509_certificates(data)
    except ValueError, x509.InvalidVersion:
        raise ValueError('needs PEM certificates in its key "ca.crt"') from None
    return b"".join(each.public_bytes(Encoding.PEM) for each in certificates).decode()


def server_name(text: str) -> str:
    """Validate a name for SNI. Raises ValueError."""
    if len(text) > 253 or not all(0 < len(label) < 64 for label in text.split(".")):
        raise ValueError("must be a hostname, such as api.shop.svc")
    return text.encode("idna").decode()


def ca_config_maps(objects: Objects) -> set[Key]:
    """Return the ConfigMaps that policies refer to."""
    by_namespace = defaultdict[str, set[Key]](set)
    for policy in _oldest_first(objects):
        keys = by_namespace[policy.source.namespace]
        for reference in _ca_references(policy):
            if _is_core(reference, "ConfigMap") and len(keys) < MAX_NAMED_SECRETS:
                keys.add((policy.source.namespace, reference["name"]))
    return set(chain.from_iterable(by_namespace.values()))


class TlsPolicies:
    """All BackendTLSPolicies. An invalid policy keeps its targets, which are then not served."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._winners: dict[tuple[Key, str | None], Manifest] = {}
        self._misdirected: dict[Key, Invalid] = {}
        for policy in _oldest_first(objects):
            for service, section in _targets(policy):
                self._winners.setdefault((service, section), policy)
                if error := self._target_error(policy, service, section):
                    self._misdirected.setdefault(service, error)

    def of(self, service: Key, number: int) -> BackendTls | None:
        """Return what a policy requires of a Service's port, if there is one. Raises Invalid."""
        manifest = self._objects.services.get(service)
        port = (manifest and find_port(manifest.spec, number)) or {}
        winners = self._winners
        policy = winners.get((service, port.get("name"))) or winners.get((service, None))
        if policy is None:
            # A misspelled sectionName may have meant this port.
            if service in self._misdirected:
                raise Invalid("UnsupportedProtocol", self._misdirected[service].message)
            return None
        try:
            return _settings(policy, self._ca(policy))
        except Invalid as error:
            raise Invalid("UnsupportedProtocol", f"{policy.source}: {error}") from None

    def verdicts(
        self, listeners: Mapping[Source, Sequence[ListenerSummary]]
    ) -> Iterator[ObjectCondition]:
        """Yield each policy's conditions for the Gateways whose routes use its Services."""
        if not self._winners:
            return
        gateways = defaultdict[Key, set[str]](set)
        for gateway, summaries in listeners.items():
            for route in {route for summary in summaries for route in summary.routes}:
                for service in self._services_of(route):
                    gateways[service].add(f"{gateway.namespace}/{gateway.name}")
        for policy in _oldest_first(self._objects):
            rejection, unresolved = self._errors(policy)
            for scope in sorted({name for key, _ in _targets(policy) for name in gateways[key]}):
                yield condition(policy.source, scope, "Accepted", rejection, "TLS is verified.")
                yield condition(policy.source, scope, "ResolvedRefs", unresolved, "The CAs exist.")

    def _services_of(self, route: Source) -> Iterator[Key]:
        objects = self._objects
        routes = objects.http_routes if route.kind == "HTTPRoute" else objects.grpc_routes
        for rule in routes[route.namespace, route.name].spec.get("rules") or ():
            for reference in rule.get("backendRefs") or ():
                yield reference.get("namespace") or route.namespace, reference["name"]

    def _errors(self, policy: Manifest) -> tuple[Invalid | None, Invalid | None]:
        """Return why a policy is not accepted, and why its references are not resolved."""
        rejection = unresolved = None
        try:
            _settings(policy, self._ca(policy))
        except Invalid as error:
            rejection = error
            if error.reason != "Invalid":
                unresolved = error
                rejection = Invalid("NoValidCACertificate", error.message)
        for target in _targets(policy):
            rejection = self._target_error(policy, *target) or rejection
            if (winner := self._winners[target]) is not policy:
                rejection = Invalid("Conflicted", f"The older {winner.source} has this target.")
        return rejection, unresolved

    def _target_error(self, policy: Manifest, key: Key, section: str | None) -> Invalid | None:
        service = self._objects.services.get(key)
        if service is None or section is None or find_port(service.spec, section):
            return None
        message = f"{service.source} has no port {section}; fix the sectionName of {policy.source}"
        return Invalid("TargetNotFound", message)

    def _ca(self, policy: Manifest) -> str:
        ca = ""
        for reference in _ca_references(policy):
            if not _is_core(reference, "ConfigMap"):
                raise Invalid("InvalidKind", f"a CA must be a ConfigMap, not a {reference['kind']}")
            name = reference["name"]
            try:
                ca += read_ca(self._objects.config_maps.get((policy.source.namespace, name)))
            except ValueError as error:
                raise Invalid("InvalidCACertificateRef", f"ConfigMap {name} {error}") from None
        return ca


def _settings(policy: Manifest, ca: str) -> BackendTls:
    validation = policy.spec.get("validation") or {}
    if policy.spec.get("options"):
        raise Invalid("Invalid", "spec.options is not supported; remove it")
    if validation.get("wellKnownCACertificates", "") != ("" if ca else "System"):
        raise Invalid("Invalid", "set either caCertificateRefs or wellKnownCACertificates: System")
    try:
        name = server_name(validation.get("hostname", ""))
    except ValueError as error:
        raise Invalid("Invalid", f"validation.hostname {error}") from None
    alt_names = tuple(
        ("URI", entry["uri"]) if entry.get("uri") else ("DNS", entry.get("hostname", ""))
        for entry in validation.get("subjectAltNames") or ()
    )
    return BackendTls(name, verify=True, ca=ca, alt_names=alt_names)


def _oldest_first(objects: Objects) -> list[Manifest]:
    return sorted(objects.tls_policies.values(), key=lambda policy: policy.source.seniority)


def _targets(policy: Manifest) -> Iterator[tuple[Key, str | None]]:
    for target in policy.spec.get("targetRefs") or ():
        if _is_core(target, "Service"):
            yield (policy.source.namespace, target["name"]), target.get("sectionName")


def _ca_references(policy: Manifest) -> Sequence[Fields]:
    return (policy.spec.get("validation") or {}).get("caCertificateRefs") or ()


def _is_core(reference: Fields, kind: str) -> bool:
    return reference.get("group", "") in ("", "core") and reference["kind"] == kind
