"""The source behind `smartgw host kubernetes`."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from smartgw_hosts.containers.kubernetes.backends import (
    Backends,
    ServiceSpec,
    backend_services,
    exposed_ports,
    parse_backends,
    parse_rejected,
    parse_spec,
)
from smartgw_hosts.containers.kubernetes.client import (
    CONFIG_MAPS,
    ENDPOINT_SLICES,
    SERVICES,
    ApiError,
    Client,
    Object,
)
from smartgw_hosts.containers.kubernetes.credentials import Credentials
from smartgw_hosts.containers.kubernetes.external import Networks
from smartgw_hosts.containers.kubernetes.external_names import ExternalNames
from smartgw_hosts.containers.kubernetes.mirror import Key, Mirror
from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
from smartgw_hosts.containers.kubernetes.services import (
    PodSelector,
    Service,
    parse_service,
    parse_slice,
)
from smartgw_hosts.containers.model import Inventory, LabelProblem
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks, wait_at_most

logger = logging.getLogger(__name__)

_COALESCE_SECONDS: Final = 0.05
_HANDOFF_POLL_SECONDS: Final = 0.25
_EVENT_PAUSE_SECONDS: Final = 0.1
_EVENT_RETRY_SECONDS: Final = 15.0
_EVENT_REPEAT_SECONDS: Final = 900.0
"""Kubernetes deletes an Event after an hour, so a lasting problem is reported again."""


class KubernetesSource:
    """Finds the ready pods of labeled Services on one node, and reports problems as Events.

    `backends` is the namespace and name of the controller's ConfigMap, which lists more Services.
    `PodSelector` describes `networks` and `agents`.
    """

    def __init__(
        self,
        credentials: Credentials,
        *,
        node: str,
        namespaces: Namespaces,
        backends: Key | None = None,
        networks: Networks = (),
        agents: Key | None = None,
    ) -> None:
        self._namespaces = namespaces
        self._credentials = credentials
        self._node = node
        self._objects_changed = asyncio.Event()
        self._problems_changed = asyncio.Event()
        self._networks = networks
        self._selector = PodSelector(node, networks, agents or ("", ""))
        self._own_namespace = agents[0] if agents else ""
        self._names = ExternalNames()
        self._backends: Mirror[tuple[Backends, list[LabelProblem]]] | None = None
        if backends is not None:
            self._backends = Mirror(
                CONFIG_MAPS,
                parse=lambda item: (parse_backends(item), parse_rejected(item)),
                on_change=self._objects_changed.set,
                query={"fieldSelector": f"metadata.name={backends[1]}"},
                namespace=backends[0],
            )
        self._services = Mirror(
            SERVICES, parse=self._parse_service, on_change=self._objects_changed.set
        )
        self._slices = Mirror(
            ENDPOINT_SLICES, parse=parse_slice, on_change=self._objects_changed.set
        )
        self._inventory: Inventory | None = None
        self._rejected: Sequence[LabelProblem] = ()
        self._log = RateLimitedLogger(_EVENT_REPEAT_SECONDS, logger)

    async def run(self, publish: Callable[[Inventory], None]) -> None:
        """Publish this node's inventory whenever it changes, until canceled."""
        logger.info("watching %s for pods on node %s", self._credentials.server, self._node)
        async with (
            Client(self._credentials) as client,
            Tasks() as jobs,
            asyncio.TaskGroup() as tasks,  # an error in these would leave the inventory stale
        ):
            tasks.create_task(self._services.run(client))
            tasks.create_task(self._slices.run(client))
            tasks.create_task(self._names.run(self._objects_changed.set))
            if self._backends is not None:
                tasks.create_task(self._backends.run(client))
            tasks.create_task(self._publish_changes(publish))
            jobs.supervise(lambda: self._record_events(client), name="Kubernetes events")

    def rejected(self, problems: Sequence[LabelProblem]) -> None:
        """Report what the agent or the gateways rejected as Events on the Services."""
        self._rejected = problems
        self._problems_changed.set()

    def _parse_service(self, item: Object) -> tuple[list[Service], ServiceSpec]:
        return parse_service(item, self._namespaces), parse_spec(item)

    def _wanted_services(self) -> list[Service]:
        """Return the labeled Services and the ports that the controller lists."""
        objects = self._services.objects
        services = [service for labeled, _ in objects.values() for service in labeled]
        for backends, _ in self._backends.objects.values() if self._backends else ():
            specs = {key: spec for key, (_, spec) in objects.items()}
            services += backend_services(backends, specs)
        return services

    async def _publish_changes(self, publish: Callable[[Inventory], None]) -> None:
        selector = self._selector
        while True:
            timeout = _HANDOFF_POLL_SECONDS if selector.handing_off else None
            await wait_at_most(self._objects_changed, timeout)
            self._objects_changed.clear()
            # A partial inventory would remove the pods that the previous agent still serves.
            mirrors = (self._services, self._slices, self._backends)
            if not all(mirror.listed for mirror in mirrors if mirror):
                continue
            started = time.monotonic()
            services = self._wanted_services()
            if self._networks:
                self._names.follow(
                    (each.namespace, each.external[0]) for each in services if each.external
                )
                if self._inventory is None and not self._names.complete:
                    continue
                selector.resolved = self._names.addresses
                selector.cluster_ips = {
                    address: namespace
                    for (namespace, _), (_, service) in self._services.objects.items()
                    for address in service.spec.get("clusterIPs", ())
                }
                selector.gateway_ports = {
                    port
                    for (namespace, _), (_, service) in self._services.objects.items()
                    if namespace == self._own_namespace
                    for port in exposed_ports(service)
                }
            inventory = selector.select(services, self._slices.objects.values(), now=started)
            for _, rejected in self._backends.objects.values() if self._backends else ():
                inventory = replace(inventory, problems=(*inventory.problems, *rejected))
            if inventory != self._inventory:
                self._inventory = inventory
                publish(inventory)
            if inventory.problems:
                self._problems_changed.set()
            # This loop also carries requests, so a large, busy cluster gets a tenth of it at most.
            await asyncio.sleep(max(_COALESCE_SECONDS, 9 * (time.monotonic() - started)))

    async def _record_events(self, client: Client) -> None:
        due: dict[tuple[str, str], float] = {}
        while True:
            await wait_at_most(self._problems_changed, _EVENT_RETRY_SECONDS)
            self._problems_changed.clear()
            services = {service.source: service for service in self._wanted_services()}
            own_problems = self._inventory.problems if self._inventory else ()
            warnings = {
                (service.uid, problem.message): service
                for problem in (*own_problems, *self._rejected)
                if (service := services.get(problem.source))
            }
            due = {key: due.get(key, 0.0) for key in warnings}
            for (uid, message), service in warnings.items():
                if time.monotonic() < due[uid, message]:
                    continue
                metadata = {"namespace": service.namespace, "name": service.name, "uid": uid}
                delay = _EVENT_REPEAT_SECONDS
                try:
                    await client.warn(SERVICES, metadata, reason="NotServed", message=message)
                except ApiError as error:
                    delay = _EVENT_RETRY_SECONDS
                    text = f"cannot record an Event for {service.source}: {error}"
                    self._log(logging.WARNING, str(error.status), text)
                due[uid, message] = time.monotonic() + delay
                await asyncio.sleep(_EVENT_PAUSE_SECONDS)
            await asyncio.sleep(1)
