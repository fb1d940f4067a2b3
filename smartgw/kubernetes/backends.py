"""Turns references to Services into backends, for both Ingresses and routes."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable
from dataclasses import replace
from hashlib import sha256
from typing import Final

from smartgw.base.hostnames import kubernetes_service
from smartgw.kubernetes.backend_tls import TlsPolicies
from smartgw.kubernetes.compiler import backend_id
from smartgw.kubernetes.model import Backend, BackendOptions, TranslationSettings
from smartgw.kubernetes.objects import Key, Manifest, Objects
from smartgw.kubernetes.references import Invalid, check_service_policy
from smartgw_hosts.containers.kubernetes.backends import Backends, Connection, find_port
from smartgw_hosts.containers.kubernetes.external import refusal
from smartgw_hosts.containers.kubernetes.services import SERVICE_NAME_LABEL, external_target

_MAX_NAMESPACE_BYTES: Final = 48 << 10
_MAX_TOTAL_BYTES: Final = 320 << 10
"""Limits on the CAs and names that each translator adds to a ConfigMap, which can hold 1 MiB."""


class BackendResolver:
    """Resolves the backends of one translation. Resolve those of the oldest objects first."""

    def __init__(self, objects: Objects, policy: TranslationSettings) -> None:
        self._objects = objects
        self._policy = policy
        self._tls_policies = TlsPolicies(objects)
        self._charged: set[tuple[str, str]] = set()
        self._checked: dict[Hashable, Invalid | None] = {}
        self._bytes = Counter[str]()
        self._slices = defaultdict[Key, list[Manifest]](list)
        for (namespace, _), part in objects.endpoint_slices.items():
            self._slices[namespace, part.labels.get(SERVICE_NAME_LABEL, "")].append(part)

    def resolve(
        self, key: Key, port: int | str, policies: Collection[str | None], options: BackendOptions
    ) -> Backend:
        """Resolve a Service's port for a rule with these named policies. Raises Invalid."""
        service, number, target = self._find(key, port, policies)
        required = self._tls_policies.of(key, number)
        if target and (other := kubernetes_service(target[0])):
            self._check_alias(service, other)
            if required is not None:
                options = replace(options, tls=required, ca_source=str(service.source))
            service, number, target = self._find(other, target[1], policies)
            required = self._tls_policies.of(other, number)
        external_name = target[0] if target else ""
        self._check_once(service.key, lambda: self._check_addresses(service, external_name))
        host_header = options.host_header and options.host_header.replace("$service_name", key[1])
        backend = Backend(
            namespace=service.source.namespace,
            service=service.source.name,
            port=number,
            http2=options.http2,
            sticky=options.sticky,
            tls=required or options.tls,
            host_header=host_header,
            variant=_variant(replace(options, host_header=host_header)),
        )
        if backend.tls or backend.host_header:
            self._charge(key[0], backend)
        return backend

    def _find(
        self, key: Key, wanted: int | str, policies: Collection[str | None]
    ) -> tuple[Manifest, int, tuple[str, int] | None]:
        """Return a Service, the number of its port, and its target if it is an ExternalName."""
        service = self._objects.services.get(key)
        if service is None:
            raise Invalid("BackendNotFound", f"Service {'/'.join(key)} does not exist")
        self._check_once((key, *policies), lambda: check_service_policy(service, policies))
        port = find_port(service.spec, wanted)
        if port is None:
            raise Invalid("BackendNotFound", f"{service.source} has no TCP port {wanted}")
        return service, port["port"], external_target(service.spec, port)

    def _check_once(self, key: Hashable, check: Callable[[], None]) -> None:
        """Reuse the result of a check, because thousands of paths can share one large Service."""
        if key not in self._checked:
            try:
                check()
                self._checked[key] = None
            except Invalid as error:
                self._checked[key] = error
        if failure := self._checked[key]:
            raise Invalid(failure.reason, failure.message)

    def _check_alias(self, alias: Manifest, key: Key) -> None:
        """Keep an ExternalName from exposing another namespace's Service (CVE-2021-25740)."""
        policy = self._policy
        if key[0] == alias.source.namespace:
            return
        label = f"{alias.source} leads to Service {'/'.join(key)}"
        if policy.tenant(key[0]) != policy.tenant(alias.source.namespace):
            raise Invalid("RefNotPermitted", f"{label}, which belongs to another tenant")
        target = self._objects.services.get(key)
        if target is None or refusal(target.spec.get("clusterIP", ""), policy.external_networks):
            message = f"{label} in another namespace; add its cluster IP to agent.externalNetworks"
            raise Invalid("RefNotPermitted", message)

    def _check_addresses(self, service: Manifest, external_name: str) -> None:
        """Raise Invalid if the agents will refuse all endpoints of a Service."""
        networks = self._policy.external_networks
        if external_name and not networks:
            errors = [f"add the addresses of {external_name} to agent.externalNetworks"]
        elif external_name:
            addresses = self._objects.external_names.get(external_name, ())
            errors = [refusal(address, networks) for address in addresses]
        else:
            errors = [
                "" if endpoint.get("nodeName") else refusal(endpoint["addresses"][0], networks)
                for part in self._slices.get(service.key, ())
                for endpoint in part.spec["endpoints"]
                if not service.spec.get("selector")
            ]
        if errors and all(errors):
            raise Invalid("RefNotPermitted", f"{service.source} is not served: {errors[0]}")

    def _charge(self, namespace: str, backend: Backend) -> None:
        """Keep one namespace from filling the ConfigMap, which would block all changes."""
        tls = backend.tls
        line = ascii((backend_id(backend), backend.host_header, tls and replace(tls, ca="")))
        added = {(namespace, line), (namespace, tls.ca if tls else "")} - self._charged
        size = sum(len(text) for _, text in added)
        if (
            self._bytes[namespace] + size > _MAX_NAMESPACE_BYTES
            or self._bytes.total() + size > _MAX_TOTAL_BYTES
        ):
            raise Invalid(
                "UnsupportedValue",
                f"the CAs and names of backends may have {_MAX_NAMESPACE_BYTES >> 10} KiB per "
                f"namespace and {_MAX_TOTAL_BYTES >> 10} KiB in total; use fewer CAs",
            )
        self._charged |= added
        self._bytes[namespace] += size


def _variant(options: BackendOptions) -> str:
    """Identify options by where their CA is, because it is rotated and differs between clusters."""
    tls = options.tls
    if tls is None and options.host_header is None:
        return ""
    names = tls and (tls.server_name, tls.alt_names, options.ca_source)
    return sha256(ascii((options.http2, options.host_header, names)).encode()).hexdigest()[:16]


def connections(backends: Iterable[Backend], listed: Backends, policies: TlsPolicies) -> Backends:
    """Return what to list for the agents, given what is `listed` now.

    A backend that only outdated rules use keeps its entry, unless that would violate a policy.
    """
    result: dict[str, Connection] = {}
    for backend in sorted(backends, key=lambda backend: backend.outdated):
        app = backend_id(backend)
        connection = Connection(backend.http2, backend.tls, backend.host_header)
        if app in result:
            connection = replace(result[app], http2=result[app].http2 or backend.http2)
        elif backend.outdated:
            connection = listed.get(app, connection)
            try:
                required = policies.of((backend.namespace, backend.service), backend.port)
            except Invalid:
                continue
            if required not in (None, connection.tls) or (backend.variant and app not in listed):
                continue
        result[app] = connection
    return result
