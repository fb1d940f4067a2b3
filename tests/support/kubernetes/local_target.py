"""A scenario target that needs no Kubernetes, and therefore neither root nor CRDs.

The objects live in memory. The controller's translators, applier and status code work on them as
usual, and requests pass through a real gateway and agent.
"""

import asyncio
import contextlib
import itertools
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial

from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.kubernetes.admin_client import AdminClient
from smartgw.kubernetes.applier import Applier
from smartgw.kubernetes.compiler import backend_id
from smartgw.kubernetes.ingress_status import IngressStatuses
from smartgw.kubernetes.model import CONTROLLER_NAME, ApplyOutcome, Backend, TranslationSettings
from smartgw.kubernetes.objects import parse
from smartgw.kubernetes.status import ObjectStatuses
from smartgw.kubernetes.translation import translate
from smartgw_hosts.containers.kubernetes.backends import find_port
from smartgw_hosts.containers.model import Container
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file
from tests.support.hosts.container_agent import ScriptedAgent, scripted_agent
from tests.support.kubernetes import echo
from tests.support.kubernetes.ingresses import objects_of
from tests.support.kubernetes.runner import Target
from tests.support.kubernetes.scenarios import (
    BACKENDS,
    Object,
    Reference,
    base_gateways,
    base_objects,
    split_name,
)
from tests.support.processes.servers import Nats, free_port, free_port_range

_POOL_SIZE = 32
_ADDRESS = "192.0.2.1"
_EPOCH = datetime(2026, 1, 1, tzinfo=UTC)


class LocalTarget(Target):
    """Reconciles when an object is read after a change. Create it with `run_local_target`."""

    controller_name = CONTROLLER_NAME

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        gateway: Gateway,
        agent: ScriptedAgent,
        *,
        https_port: int,
        pod_ports: dict[str, int],
    ) -> None:
        self._loop = loop
        self._gateway = gateway
        self._agent = agent
        self._https_port = https_port
        self._pod_ports = pod_ports
        endpoint = ApiEndpoint(f"127.0.0.1:{gateway.internal_port}", gateway.operator_token())
        self._applier = Applier(AdminClient(lambda: ApiClient(endpoint)), holder="local")
        self._items: dict[Reference, Object] = {}
        self._seconds = itertools.count()
        self._changed = False
        self._ports: dict[tuple[str, str, int], int | None] = {}
        self._containers: dict[str, Container] = {}
        asyncio.run_coroutine_threadsafe(self._applier.refresh(), loop).result()
        self.create([*base_objects(), *base_gateways()])
        self.wait_ready()

    def apply(self, item: Object) -> None:
        reference = Reference.of(item)
        created = _EPOCH + timedelta(seconds=next(self._seconds))
        metadata = {"creationTimestamp": created.isoformat(), "generation": 0}
        old = self._items.get(reference, {"metadata": metadata})
        metadata = item["metadata"] | {key: old["metadata"][key] for key in metadata}
        metadata["generation"] += 1
        if reference.kind == "Namespace":
            labels = {"kubernetes.io/metadata.name": reference.name}
            metadata["labels"] = metadata.get("labels", {}) | labels
        self._items[reference] = item | {"metadata": metadata, "status": old.get("status", {})}
        self._changed = True

    def delete(self, reference: Reference) -> None:
        del self._items[reference]
        self._changed = True

    def get(self, reference: Reference) -> Object:
        self._reconcile()
        return self._items[reference]

    def endpoint_of(self, service: str) -> Object:
        return {"nodeName": "local", "targetRef": {"name": split_name(service)[1]}}

    def gateway_address(self, gateway: Object, port: int) -> tuple[str, int]:
        _, namespace, name = Reference.of(gateway)
        pool_port = self._ports[namespace, name, port]
        assert pool_port is not None
        return "127.0.0.1", pool_port

    def ingress_address(self, *, tls: bool) -> tuple[str, int]:
        self._reconcile()
        return "127.0.0.1", self._https_port if tls else self._gateway.port

    def _reconcile(self) -> None:
        if not self._changed:
            return
        self._changed = False
        policy = TranslationSettings(
            base_domains=(BASE_DOMAIN,),
            site_tenants=self._applier.site_tenants(),
            site_certificates=self._applier.site_certificates(),
        )
        translation = translate(objects_of(self._items.values()), policy)
        outcome = ApplyOutcome(pending=True)
        while outcome.pending:
            applying = self._applier.apply(translation, policy)
            outcome = asyncio.run_coroutine_threadsafe(applying, self._loop).result()
        self._ports = {
            (port.owner.namespace, port.owner.name, port.port): outcome.ports.get(port)
            for port in translation.ports
        }
        # Unused backends keep their containers, so that the next scenario need not wait for them.
        known = dict(self._containers)
        for backend in outcome.backends:
            self._containers.pop(backend_id(backend), None)
            self._containers |= {item.app: item for item in self._containers_of(backend)}
        if self._containers != known:
            self._agent.publish(*self._containers.values())
        statuses = ObjectStatuses(
            translation,
            outcome,
            addresses={port.owner: (_ADDRESS,) for port in translation.ports},
            now=_EPOCH,
            controller_name=CONTROLLER_NAME,
        )
        ingresses = IngressStatuses(translation, outcome, (_ADDRESS,), {})
        for reference, item in self._items.items():
            if reference.kind in ("Ingress", "GatewayClass", "Gateway", "HTTPRoute", "GRPCRoute"):
                source = ingresses if reference.kind == "Ingress" else statuses
                item["status"] = source.of(parse(reference.kind, item)) or item["status"]

    def _containers_of(self, backend: Backend) -> Iterator[Container]:
        """Yield the pod of a backend, if it has one, as the agent would find it."""
        service = self._items[Reference("Service", backend.namespace, backend.service)]
        pods = [service["spec"]["selector"]["app"]] if "selector" in service["spec"] else []
        for item in self._items.values():
            if item["metadata"].get("labels") == {"kubernetes.io/service-name": backend.service}:
                pods += [endpoint["targetRef"]["name"] for endpoint in item["endpoints"]]
        port = find_port(service["spec"], backend.port) or {}
        http2 = backend.http2 or port.get("appProtocol") == "kubernetes.io/h2c"
        app = backend_id(backend)
        for pod in pods:
            address = ("127.0.0.1", self._pod_ports[f"{backend.namespace}/{pod}"])
            yield Container(f"{app}-{pod}-{http2}", app, address, f"pod {pod}", http2=http2)


@contextlib.contextmanager
def _run_backends() -> Iterator[tuple[asyncio.AbstractEventLoop, dict[str, int]]]:
    """Run the backends in a thread, and yield its event loop and their ports."""
    ports = {backend: free_port() for backend in BACKENDS}
    stop = asyncio.Event()

    async def serve() -> None:
        async with contextlib.AsyncExitStack() as servers:
            for backend, port in ports.items():
                server = await asyncio.start_server(partial(echo.serve, backend), "127.0.0.1", port)
                servers.callback(server.close)
            await stop.wait()

    loop = asyncio.new_event_loop()

    def run() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(serve())

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield loop, ports
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()


@contextlib.contextmanager
def run_local_target() -> Iterator[LocalTarget]:
    """Run a gateway, an agent and the backends."""
    with _run_backends() as (loop, pod_ports), contextlib.ExitStack() as cleanup:
        nats = cleanup.enter_context(Nats(jetstream=True))
        cluster = Cluster(nats=nats)
        cleanup.callback(cluster.stop)
        cluster.enroll("agent", ["svc.*"])
        https_port = free_port()
        pool = free_port_range(_POOL_SIZE)
        listen = {"https": [f"127.0.0.1:{https_port}"], "pool": f"127.0.0.1:{pool[0]}-{pool[-1]}"}
        settings = {
            "listen": listen,
            # The default limit must not apply to the controller's routes.
            "rate_limits": {"requests": 1},
            "certs": {"files": [write_certificate(nats.folder)]},
            "state": {"bucket": "smartgw", "dir": str(nats.folder / "state")},
            "encryption": {"key_file": str(seed_file(nats.folder / "encryption.seed", "state"))},
        }
        gateway = cluster.gateway(settings)
        agent = cleanup.enter_context(scripted_agent("agent", gateway))
        yield LocalTarget(loop, gateway, agent, https_port=https_port, pod_ports=pod_ports)
