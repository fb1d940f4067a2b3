"""Maintains the objects that the controller owns in its release's namespace."""

import logging
from collections.abc import Iterable, Mapping
from http import HTTPStatus

from smartgw.features.kubernetes import load_balancers
from smartgw.features.kubernetes.model import Backend, Port, Source
from smartgw.features.kubernetes.objects import Fields, Observed
from smartgw.features.kubernetes.watch import Watch
from smartgw_hosts.containers.kubernetes.client import CONFIG_MAPS, SERVICES, ApiError, Client
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

logger = logging.getLogger(__name__)


class Release:
    """The Services of Gateways, and the ConfigMap that tells the agents which backends to serve.

    Args:
        namespace: The namespace of the chart's Service.
        name: The name of the chart's Service, which is also the prefix of all other names.
    """

    def __init__(self, client: Client, watch: Watch, *, namespace: str, name: str) -> None:
        self._client = client
        self._watch = watch
        self._namespace = namespace
        self._name = name
        self._backends: str | None = None
        self._errors: dict[str, str] = {}
        self._log = RateLimitedLogger(60, logger)

    def addresses(self, gateway: Source | None = None) -> tuple[str, ...]:
        """Return the addresses of a Gateway, or those of the shared listeners."""
        if gateway is None:
            return load_balancers.addresses_of(self._service(self._name))
        service = self._service(self._service_name(gateway))
        if service is None or not load_balancers.is_owned(service.manifest, self._name):
            return ()
        return load_balancers.addresses_of(service)

    async def write_backends(self, backends: Iterable[Backend], *, reread: bool) -> None:
        """Update the ConfigMap. With `reread`, also undo what others did to it. Raises ApiError."""
        lines = {
            f"{item.namespace}/{item.service}:{item.port}{' http2' if item.http2 else ''}\n"
            for item in backends
        }
        text = "".join(sorted(lines))
        if text == self._backends and not reread:
            return
        self._backends = None
        name = f"{self._name}-backends"
        path = CONFIG_MAPS.path(self._namespace, name)
        body = {
            "metadata": {"name": name, "labels": load_balancers.owner_labels(self._name)},
            "data": {"backends": text},
        }
        try:
            current = await self._client.request("GET", path)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            await self._client.request("POST", CONFIG_MAPS.path(self._namespace), body)
        else:
            if (current.get("data") or {}).get("backends") != text:
                await self._client.patch(path, body)
        self._backends = text

    async def write_services(
        self, ports: Iterable[Port], pool_ports: Mapping[str, int], *, retry: bool
    ) -> dict[Source, str]:
        """Give each Gateway a Service, and delete the Services of former Gateways.

        Args:
            retry: Whether to repeat writes that the API server has refused before.

        Returns:
            The reason for each Gateway whose Service could not be written.

        Raises:
            ApiError: The API server is unavailable.
        """
        ports = [port for port in ports if port.listener in pool_ports]
        names = {port.gateway: self._service_name(port.gateway) for port in ports}
        wanted = set(names.values())
        if retry:
            self._errors.clear()
        for (namespace, name), service in list(self._watch.observed("Service").items()):
            if (
                namespace == self._namespace
                and name not in wanted
                and load_balancers.is_owned(service.manifest, self._name)
            ):
                await self._write("DELETE", name, {"preconditions": {"uid": service.manifest.uid}})
        template = self._service(self._name)
        if template is None:
            reason = (
                f"the Service {self._namespace}/{self._name} does not exist; a Gateway needs "
                "gateways that run in this Kubernetes cluster"
            )
            return dict.fromkeys(names, reason)
        services = load_balancers.desired_services(template.manifest, ports, pool_ports)
        for gateway, desired in services.items():
            name = names[gateway]
            current = self._service(name)
            if current is None:
                await self._write("POST", name, desired)
            elif not load_balancers.is_owned(current.manifest, self._name):
                self._errors[name] = f"the Service {self._namespace}/{name} is not ours; delete it"
            elif patch := load_balancers.changes(current.manifest, desired):
                await self._write("PATCH", name, patch)
        return {
            gateway: self._errors[name] for gateway, name in names.items() if name in self._errors
        }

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

    def _service(self, name: str) -> Observed | None:
        return self._watch.observed("Service").get((self._namespace, name))

    def _service_name(self, gateway: Source) -> str:
        return load_balancers.service_name(self._name, gateway.namespace, gateway.name)
