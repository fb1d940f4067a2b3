"""Gateways and hosts that run in the test's event loop, and talk to each other over loopback.

The data plane and the features for hosts, tunnels and moves are real. NATS is not: a test writes
the shared state and delivers the hosts' messages itself.
"""

import asyncio
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, MagicMock, Mock, patch

from aiohttp import ClientSession, web

from smartgw.control.extensions import Extensions
from smartgw.features.apps.moves.feature import MovesFeature
from smartgw.features.apps.records import register
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.records import enrollment_key
from smartgw.features.hosts.tunnels.feature import TunnelsFeature
from smartgw.features.kinds import load_kinds
from smartgw.proxy.worker import topics
from smartgw.proxy.worker.data_plane import ProcessConfig
from smartgw.routing.clusters.view import ClusterView, Directory, Mode
from smartgw.settings.gateway import Settings
from smartgw.settings.model import settings_model
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.kinds import Record, encode, key_of
from smartgw.telemetry.readiness import Phase
from smartgw.transport.listeners import HTTP, ListeningSocket
from smartgw.transport.upstream.dialer import ChallengeFields
from smartgw_hosts.middleware import aiohttp_middleware
from smartgw_hosts.nats_client.queue import Delivery
from smartgw_hosts.ownership.clusters import parse
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.tunnel.agent import TunnelAgent
from smartgw_hosts.write_guard import WriteGuard
from tests.support.clients.raw_peer import entry, list_text
from tests.support.gateways.gateway import identity_of, seed_file
from tests.support.in_process.local_plane import SETTINGS, register_apps, until
from tests.support.in_process.workers import InProcessPlane
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

APPS = ("shop", "blog")


class Answer(NamedTuple):
    """A response. `source` is the ID of the host that sent it, or the gateway's error reason."""

    status: int
    source: str
    headers: Mapping[str, str]


class WiredHost:
    """A host of `APPS`. It keeps the requests for `/slow` waiting until `release` is set."""

    def __init__(self, host_id: str, cluster: str) -> None:
        self.host_id = host_id
        self.identity = identity_of(host_id)
        self.enrollment = Enrollment(host_id, self.identity.public_key, cluster, APPS)
        self.enrollment_key = enrollment_key(cluster, host_id)
        self.requests: list[web.Request] = []
        self.release = asyncio.Event()
        self.status = 200
        self.address = ""
        self.responder = ChallengeResponder(self.identity, host_id, cluster, lambda: [self.address])
        self.guard = WriteGuard(cluster, lambda: APPS)
        self.agent: TunnelAgent | None = None

    async def serve(self, stack: AsyncExitStack, *, tunneled: bool) -> int:
        """Start the app, and return its port."""
        guards = [] if tunneled else [aiohttp_middleware(self.responder, guard=self.guard)]
        app = web.Application(middlewares=guards)
        app.router.add_route("*", "/{path:.*}", self._handle)
        self.runner = web.AppRunner(app, access_log=None)
        await self.runner.setup()
        stack.push_async_callback(self.runner.cleanup)
        stack.callback(self.release.set)
        await web.TCPSite(self.runner, "127.0.0.1", free_port()).start()
        port: int = self.runner.addresses[0][1]
        self.address = f"http://127.0.0.1:{port}"
        return port

    async def _handle(self, request: web.Request) -> web.Response:
        self.requests.append(request)
        if request.path == "/slow":
            await self.release.wait()
        return web.Response(status=self.status, text=self.host_id)

    def owner_of(self, app_id: str) -> str | None:
        """Return the owner that the host's write guard knows."""
        guard = self.guard if self.agent is None else self.agent.guard
        return None if guard is None else guard.owner_of(app_id)


class WiredGateway:
    """The only gateway of a cluster. `stack` stops it and its hosts."""

    def __init__(self, stack: AsyncExitStack, folder: Path, cluster: str, **values: Any) -> None:
        load_kinds()
        self._stack = stack
        self.cluster = cluster
        listener = stack.enter_context(socket.create_server(("127.0.0.1", free_port())))
        self.listener = listener
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        identity = {"seed_file": str(seed_file(folder / cluster, f"cluster {cluster}"))}
        settings = settings_model().model_validate(
            SETTINGS | values | {"cluster": cluster, "identity": identity}
        )
        context = self.context = _context(settings)
        self.hosts = HostsFeature(
            context, Mock(), tenancy_of=lambda _: MagicMock(), has_tunnels=lambda: False
        )
        self.tunnels = TunnelsFeature(context, self.hosts)
        self.moves = MovesFeature(context)
        self._features = (self.hosts, self.tunnels, self.moves)
        self.plane = context.data_plane = InProcessPlane(
            settings,
            [ListeningSocket(HTTP, "", listener)],
            ProcessConfig(modules=(TunnelsFeature.data,)),
            challenge=ChallengeFields(self.hosts.notice_for, self.tunnels.keys_to_pin),
        )

    async def start(self) -> None:
        """Start serving `APPS`, which have no hosts yet."""
        stack, plane = self._stack, self.plane
        await plane.serve()
        stack.push_async_callback(plane.close)
        self.counters = plane.worker.counters
        for feature in self._features:
            await feature.load()
            stack.push_async_callback(feature.stop)
            stack.push_async_callback(feature.tasks.close)
        await self.hosts.start()
        plane.set_complete(complete=True)
        await self.write(*(register(app_id=app_id) for app_id in APPS))
        self.client = await stack.enter_async_context(ClientSession())

    async def write(self, *records: Record, delete: str | None = None) -> None:
        """Change this gateway's copy of the shared state."""
        context = self.context
        changes: dict[str, bytes | None] = {key_of(record): encode(record) for record in records}
        if delete is not None:
            changes[delete] = None
        draft, revision = Draft(context.state), context.state.revision
        for key, value in changes.items():
            revision += 1
            draft.apply_entry(KeyValueEntry(key, value, revision, time.time()))
        state, diff = draft.build(revision, "bucket")
        context.state = context.store.state = state
        register_apps(self.plane, state, diff)
        for feature in self._features:
            feature.apply(state, diff)
        await self.plane.wait_applied()

    async def place(self, owner: str | None, epoch: int = 0, moving_to: str | None = None) -> None:
        """Change the placement of `shop`."""
        app = register(app_id="shop")
        await self.write(replace(app, owner=owner, owner_epoch=epoch, moving_to=moving_to))

    def list_clusters(self, *gateways: WiredGateway, **switches: bool) -> None:
        """Activate a directory with the clusters of these gateways."""
        entries = (entry(gateway.cluster, gateway.url) for gateway in gateways)
        directory = Directory(self.cluster, grace=60)
        directory.activate(parse(list_text(*entries, **switches)), time.monotonic())
        self.context.view = directory.view
        self.plane.publish(topics.CLUSTERS, directory.view)

    async def add_host(self, *, tunneled: bool = False) -> WiredHost:
        """Enroll and start a host with the cluster's name, and wait until it gets requests."""
        host = WiredHost(self.cluster, self.cluster)
        await self.write(host.enrollment)
        await self.connect(host, tunneled=tunneled)
        await until(lambda: self.routes_to(host))
        return host

    async def connect(self, host: WiredHost, *, tunneled: bool = False) -> None:
        """Start a host, which then opens a tunnel or announces itself."""
        port = await host.serve(self._stack, tunneled=tunneled)
        if tunneled:
            host.agent = TunnelAgent(
                gateways=[self.url],
                to=("127.0.0.1", port),
                apps=list(APPS),
                host_id=host.host_id,
                identity=host.identity,
            )
            await self._stack.enter_async_context(host.agent)
            self._stack.callback(host.release.set)
            return
        description = messages.Description(
            host.address, APPS, host.identity.public_key, 100, "", ""
        )
        now_ms = int(time.time() * 1000)
        message = messages.Message(
            messages.MessageKind.ANNOUNCE, host.host_id, now_ms, 1, now_ms, description
        )
        _, receive = self.context.nats_client.subscribe_raw.call_args.args
        job = receive(Delivery(*messages.encode(message, self.cluster, host.identity), "", b""))
        job.work()
        job.finish()

    async def check_until(self, condition: Callable[[], object]) -> None:
        """Run the periodic check of the hosts until a condition holds."""
        async with asyncio.timeout(WAIT_TIMEOUT):
            while not condition():
                await self.hosts.check(time.monotonic())
                await asyncio.sleep(0.02)

    def routes_to(self, host: WiredHost, app_id: str = "shop") -> bool:
        """Return whether the routing table has a host for an app."""
        app = self.plane.worker.routes.snapshot.app(app_id)
        return app is not None and any(item.host_id == host.host_id for item in app.hosts)

    async def send(
        self,
        method: str = "GET",
        path: str = "/",
        app_id: str = "shop",
        headers: Mapping[str, str] | None = None,
    ) -> Answer:
        """Send a request as a client."""
        headers = {"Host": f"{app_id}.apps.test", **(headers or {})}
        async with self.client.request(method, self.url + path, headers=headers) as response:
            if response.content_type == "text/plain":
                source = await response.text()
            else:
                source = (await response.json())["error"]["reason"]
            return Answer(response.status, source, response.headers)


@asynccontextmanager
async def wired_gateways(
    folder: Path, *clusters: str, **settings: Any
) -> AsyncIterator[list[WiredGateway]]:
    """Run a gateway for each cluster. If there are several, they all have the directory."""
    async with AsyncExitStack() as stack:
        stack.enter_context(patch("smartgw.features.hosts.tunnels.service.POLL_INTERVAL", 0.02))
        gateways = [WiredGateway(stack, folder, cluster, **settings) for cluster in clusters]
        for gateway in gateways:
            await gateway.start()
            if len(gateways) > 1:
                gateway.list_clusters(*gateways)
                await gateway.plane.wait_applied()
        yield gateways


def _context(settings: Settings) -> Any:
    """Return the services of a gateway that has no siblings, and whose NATS works."""
    context = MagicMock(
        settings=settings,
        state=ConfigState(),
        view=ClusterView(Mode.NONE, settings.cluster),
        extensions=Extensions(),
    )
    context.drain.phase = Phase.SERVING
    context.store.sync_with_quorum = AsyncMock()
    context.store.has_quorum = AsyncMock(return_value=True)
    context.nats.degraded = lambda: False
    context.nats_client.counters = Counter()
    context.nats_client.ping = AsyncMock(return_value=0.0)
    context.heartbeat.reporters = []
    context.heartbeat.nats = None
    return context
