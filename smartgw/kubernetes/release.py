"""Maintains the objects that the controller owns in its release's namespace."""

import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace
from http import HTTPStatus

from smartgw.kubernetes import load_balancers
from smartgw.kubernetes.backend_tls import TlsPolicies
from smartgw.kubernetes.backends import connections
from smartgw.kubernetes.load_balancers import target_ports
from smartgw.kubernetes.model import Backend, Port, ServiceOptions, Source
from smartgw.kubernetes.objects import Fields, Manifest, Observed
from smartgw.kubernetes.watch import Watch
from smartgw_hosts.containers.kubernetes.backends import (
    Backends,
    encode_backends,
    parse_backends,
    parse_rejected,
)
from smartgw_hosts.containers.kubernetes.client import CONFIG_MAPS, SERVICES, ApiError, Client
from smartgw_hosts.containers.model import LabelProblem
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger


class Release:
    """The Services of Gateways and Ingress classes, and the ConfigMap of the agents' backends.

    Args:
        namespace: The namespace of the chart's Service.
        name: The name of the chart's Service, which is also the prefix of all other names.
    """

    def __init__(self, client: Client, watch: Watch, *, namespace: str, name: str) -> None:
        self._client = client
        self._watch = watch
        self._namespace = namespace
        self._name = name
        self._config_map = f"{name}-backends"
        self._listed: Backends | None = None
        self._rejected: list[LabelProblem] = []
        self._errors: dict[str, str] = {}
        self._log = RateLimitedLogger(60, logging.getLogger(__name__))

    def addresses(self, owner: Source | None = None) -> tuple[str, ...]:
        """Return the addresses of a Gateway or class, or those of the shared listeners."""
        if owner is None:
            return load_balancers.addresses_of(self._service(self._name))
        service = self._service(self._service_name(owner))
        if service is None or not load_balancers.is_owned(service.manifest, self._name):
            return ()
        return load_balancers.addresses_of(service)

    async def add_backends(self, backends: Iterable[Backend], policies: TlsPolicies) -> list[str]:
        """Add backends to the ConfigMap, and return the apps that changed. Raises ApiError."""
        listed = await self._read_list() if self._listed is None else self._listed
        changed = {
            app: wanted
            for app, wanted in connections(backends, listed, policies).items()
            # Other routes may still need HTTP/2.
            if listed.get(app) not in (wanted, replace(wanted, http2=True))
        }
        if changed:
            await self._write_list({**listed, **changed}, self._rejected)
        return list(changed)

    async def write_backends(
        self,
        backends: Iterable[Backend],
        policies: TlsPolicies,
        rejected: list[LabelProblem],
        *,
        reread: bool,
    ) -> None:
        """Update the ConfigMap. With `reread`, also undo what others did to it. Raises ApiError."""
        listed = await self._read_list() if reread or self._listed is None else self._listed
        wanted = connections(backends, listed, policies)
        if wanted != listed or rejected != self._rejected:
            await self._write_list(wanted, rejected)

    async def _read_list(self) -> Backends:
        path = CONFIG_MAPS.path(self._namespace, self._config_map)
        try:
            config_map = await self._client.request("GET", path)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            config_map = {}
        self._listed = parse_backends(config_map)
        self._rejected = parse_rejected(config_map)
        return self._listed

    async def _write_list(self, backends: Backends, rejected: list[LabelProblem]) -> None:
        self._listed = None
        labels = load_balancers.owner_labels(self._name)
        body = {
            "metadata": {"name": self._config_map, "labels": labels},
            "data": encode_backends(backends, rejected),
        }
        try:
            await self._client.patch(CONFIG_MAPS.path(self._namespace, self._config_map), body)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            await self._client.request("POST", CONFIG_MAPS.path(self._namespace), body)
        self._listed = backends
        self._rejected = rejected

    async def write_services(
        self, ports: Mapping[Port, int], options: Mapping[Source, ServiceOptions], *, retry: bool
    ) -> dict[Source, str]:
        """Give each owner of a port a Service, and delete the Services of former owners.

        Args:
            retry: Whether to repeat writes that the API server has refused before.

        Returns:
            The reason for each owner whose Service could not be written.

        Raises:
            ApiError: The API server is unavailable.
        """
        names = {port.owner: self._service_name(port.owner) for port in ports}
        wanted = set(names.values())
        if retry:
            self._errors.clear()
        for name, service in self._owned_services().items():
            if name not in wanted:
                await self._write("DELETE", name, {"preconditions": {"uid": service.uid}})
        template = self._service(self._name)
        if template is None:
            reason = (
                f"the Service {self._namespace}/{self._name} does not exist; a Gateway needs "
                "gateways that run in this Kubernetes cluster"
            )
            return dict.fromkeys(names, reason)
        services = load_balancers.desired_services(template.manifest, ports, options)
        for owner, desired in services.items():
            name = names[owner]
            current = self._service(name)
            if current is None:
                await self._write("POST", name, desired)
            elif not load_balancers.is_owned(current.manifest, self._name):
                self._errors[name] = f"the Service {self._namespace}/{name} is not ours; delete it"
            elif patch := load_balancers.changes(current.manifest, desired):
                await self._write("PATCH", name, patch)
                stale = target_ports(current.manifest.spec) - target_ports(desired["spec"])
                if stale and (error := self._errors.pop(name, None)):
                    # An invalid label must not let a Gateway hold on to its former pool ports.
                    await self._write("PATCH", name, {"spec": {"ports": desired["spec"]["ports"]}})
                    self._errors[name] = error
        return {owner: self._errors[name] for owner, name in names.items() if name in self._errors}

    async def _write(self, method: str, name: str, body: Fields) -> None:
        if name in self._errors:
            return
        path = SERVICES.path(self._namespace, "" if method == "POST" else name)
        try:
            await self._client.request(method, path, dict(body))
        except ApiError as error:
            if error.status == 0:
                raise
            # These two only mean that the mirror has not seen an earlier write yet.
            if error.status not in (HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND):
                self._errors[name] = f"cannot write the Service {self._namespace}/{name}: {error}"
                self._log(logging.WARNING, str(error.status), self._errors[name])

    def targeted_ports(self) -> set[int]:
        """Return the pool ports of our Services, including Services that are being deleted."""
        services = self._owned_services().values()
        return {port for service in services for port in target_ports(service.spec)}

    def _owned_services(self) -> dict[str, Manifest]:
        return {
            name: service.manifest
            for (namespace, name), service in self._watch.observed("Service").items()
            if namespace == self._namespace
            and load_balancers.is_owned(service.manifest, self._name)
        }

    def _service(self, name: str) -> Observed | None:
        return self._watch.observed("Service").get((self._namespace, name))

    def _service_name(self, owner: Source) -> str:
        return load_balancers.service_name(self._name, owner.namespace, owner.name)
