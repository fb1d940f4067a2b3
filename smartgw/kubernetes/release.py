"""Maintains the objects that the controller owns in its release's namespace."""

import logging
from collections.abc import Iterable, Mapping
from http import HTTPStatus

from smartgw.kubernetes import load_balancers
from smartgw.kubernetes.load_balancers import target_ports
from smartgw.kubernetes.model import Backend, Port, ServiceOptions, Source
from smartgw.kubernetes.objects import Fields, Manifest, Observed
from smartgw.kubernetes.watch import Watch
from smartgw_hosts.containers.kubernetes.client import CONFIG_MAPS, SERVICES, ApiError, Client
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

logger = logging.getLogger(__name__)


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
        self._lines: frozenset[str] | None = None
        self._errors: dict[str, str] = {}
        self._log = RateLimitedLogger(60, logger)

    def addresses(self, owner: Source | None = None) -> tuple[str, ...]:
        """Return the addresses of a Gateway or class, or those of the shared listeners."""
        if owner is None:
            return load_balancers.addresses_of(self._service(self._name))
        service = self._service(self._service_name(owner))
        if service is None or not load_balancers.is_owned(service.manifest, self._name):
            return ()
        return load_balancers.addresses_of(service)

    async def add_backends(self, backends: Iterable[Backend]) -> list[Backend]:
        """Add backends to the ConfigMap, and return those that were missing. Raises ApiError."""
        lines = await self._read_lines() if self._lines is None else self._lines
        missing = [backend for backend in backends if _line(backend) not in lines]
        if missing:
            await self._write_lines(lines.union(map(_line, missing)))
        return missing

    async def write_backends(self, backends: Iterable[Backend], *, reread: bool) -> None:
        """Update the ConfigMap. With `reread`, also undo what others did to it. Raises ApiError."""
        lines = await self._read_lines() if reread or self._lines is None else self._lines
        wanted = frozenset(map(_line, backends))
        if wanted != lines:
            await self._write_lines(wanted)

    async def _read_lines(self) -> frozenset[str]:
        path = CONFIG_MAPS.path(self._namespace, self._config_map)
        try:
            data = (await self._client.request("GET", path)).get("data") or {}
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            data = {}
        self._lines = frozenset(data.get("backends", "").splitlines())
        return self._lines

    async def _write_lines(self, lines: frozenset[str]) -> None:
        self._lines = None
        labels = load_balancers.owner_labels(self._name)
        body = {
            "metadata": {"name": self._config_map, "labels": labels},
            "data": {"backends": "".join(f"{line}\n" for line in sorted(lines))},
        }
        try:
            await self._client.patch(CONFIG_MAPS.path(self._namespace, self._config_map), body)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            await self._client.request("POST", CONFIG_MAPS.path(self._namespace), body)
        self._lines = lines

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


def _line(backend: Backend) -> str:
    address = f"{backend.namespace}/{backend.service}:{backend.port}"
    return f"{address} http2" if backend.http2 else address
