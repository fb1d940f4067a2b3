"""Upgrades three clusters from the previous release and rolls them back, under load.

The clusters share one state and each has a host of both versions. Clients on every gateway read,
write and hold WebSockets to apps in every cluster while services change records, and no request is
retried. Finally, a gateway of each version with no local snapshot must load the same records.
The new version has an additional app field, so that there is always a record that the old one
cannot read.
"""

import asyncio
import contextlib
import json
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from pytest_aiohttp import AiohttpRawServer

from infra.release.artifacts import call, environment
from smartgw_hosts.ownership.clusters import owner
from tests.support.api import issuer
from tests.support.clients.raw_peer import entry, write_list
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Config,
    Gateway,
    Sidecar,
    identity_of,
    seed_file,
    wait_until,
)
from tests.support.gateways.generations import exit_code
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.release.baseline import check_out_baseline
from tests.support.release.next_version import (
    VersionedGateway,
    VersionedSuccessor,
    build_next_version,
    refused_takeover,
)
from tests.support.state.state_stores import BUCKET, NatsCluster

pytestmark = [pytest.mark.external, pytest.mark.timeout(900), pytest.mark.needs("git")]

CLUSTERS = ("c1", "c2", "c3")
APPS = [*{owner(f"app-{n}", CLUSTERS): f"app-{n}" for n in range(50)}.values()]
"""One app for each owner cluster."""
PROBES_PER_HANDOVER = 20


class VersionedSidecar(Sidecar):
    """A host that runs in the environment of the `python` interpreter."""

    def __init__(self, cluster: Cluster, python: str, app_port: int) -> None:
        super().__init__(cluster, cluster.new_host_id(), APPS, app_port, raw=False)
        self._python = python

    def command(self) -> list[str]:
        return [self._python, "-P", *super().command()[1:]]


class CountingApp:
    """Counts the writes that it receives, and echoes WebSocket messages."""

    def __init__(self) -> None:
        self.writes = 0

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path != "/ws":
            self.writes += request.method == "POST"
            return web.Response(text="ok")
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        with contextlib.suppress(ConnectionError):
            async for message in socket:
                await socket.send_str(message.data)
        return socket


class Fleet(contextlib.ExitStack):
    """The clusters and their three NATS servers. `gateways` holds the serving generations."""

    def __init__(self, folder: Path, old: str, new: str) -> None:
        super().__init__()
        self.folder = folder
        self.old = old
        self.new = new
        self._auth = issuer.settings(folder)["auth"]
        self.gateways: list[Gateway] = []

    async def start(self, app_port: int) -> None:
        """Start all gateways on the old version, and one host of each version per cluster."""
        nats_cluster = NatsCluster()
        self.callback(nats_cluster.stop)
        await nats_cluster.start()
        first = []
        for name, server in zip(CLUSTERS, nats_cluster.all, strict=True):
            cluster = Cluster(name, server)
            self.callback(cluster.stop)
            handover = str(self.folder / f"{name}.sock")
            overrides = {
                "state": {"bucket": BUCKET, "replicas": 3, "dir": str(self.folder / name)},
                "processes": {
                    "drain_timeout": 8.0,
                    "handover_socket": handover,
                },
            }
            first.append(VersionedGateway(cluster, {**self._settings(name), **overrides}))
        listed = (
            entry(instance.cluster.cluster_id, f"http://127.0.0.1:{instance.port}")
            for instance in first
        )
        write_list(self.folder / "clusters.json", *listed)
        for gateway in first:
            self.gateways.append(self._run(gateway, self.old))
            gateway.cluster.gateways = [gateway]
            for python in (self.old, self.new):
                host = VersionedSidecar(gateway.cluster, python, app_port)
                self.callback(host.stop)
                await host.start_async()

    def replace(self, number: int, python: str) -> None:
        """Hand a cluster's gateway over to another version and wait for the old process to exit."""
        before = self.gateways[number]
        self.gateways[number] = self._run(VersionedSuccessor(before), python)
        assert exit_code(before) == 0, before.log()

    def start_fresh_gateway(self, python: str) -> Gateway:
        """Start a gateway that loads the state only from NATS."""
        settings = {**self._settings(CLUSTERS[0]), "state": {"bucket": BUCKET, "replicas": 3}}
        return self._run(VersionedGateway(self.gateways[0].cluster, settings), python)

    def _run(self, gateway: VersionedGateway, python: str) -> Gateway:
        gateway.python = python
        self.callback(gateway.stop)
        return gateway.start()

    def _settings(self, name: str) -> Config:
        seed = seed_file(self.folder / f"{name}.seed", f"cluster {name}")
        return {
            "peers": {"file": str(self.folder / "clusters.json")},
            "identity": {"seed_file": str(seed)},
            "auth": self._auth,
            "discovery": {"heartbeat_interval": 1.0},
        }


def changes(cluster: str) -> Iterator[tuple[str, dict[str, Any] | None]]:
    """Yield API paths with their new content, or None to delete. Most are written only once."""
    zone = f"dns/zones/{cluster}.example"
    yield zone, {"nameservers": ["ns.example.net."]}
    for n in count(1):
        key = identity_of(f"{cluster} {n}").public_key.text
        yield f"apps/{cluster}-{n}", {"limit": n, "hostnames": [f"{n}.{cluster}.example.org"]}
        yield f"enrollments/{cluster}/other-{n}", {"key": key, "apps": ["other"]}
        yield f"{zone}/rrsets/n{n}.{cluster}.example/A", {"ttl": 60, "rdata": ["192.0.2.1"]}
        if n > 10:
            # This record was often written by the other version.
            yield f"apps/{cluster}-{n - 10}", None if n % 3 == 0 else {"limit": n}


class Load:
    """All clients. `done` counts successes by kind and `records` holds acknowledged writes."""

    def __init__(self, session: aiohttp.ClientSession, token: str) -> None:
        self.done: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()
        self.records: dict[str, dict[str, Any] | None] = {}
        self.stopped = False
        self._session = session
        self._service = {"Authorization": f"Bearer {token}"}

    async def run_clients(self, gateway: Gateway) -> None:
        """Run one gateway's clients until the load is stopped."""
        change = partial(self._change, gateway, changes(gateway.cluster.cluster_id))
        clients = [self._repeat("API writes", change, 0.2)]
        for app in APPS:
            clients += (
                self._repeat("reads", partial(self._send_request, gateway, app, "GET"), 0.05),
                self._repeat("writes", partial(self._send_request, gateway, app, "POST"), 0.05),
                self._repeat("WebSockets", partial(self._use_websocket, gateway, app), 0),
            )
        await asyncio.gather(*clients)

    async def probe(self, gateway: Gateway, times: int) -> None:
        """Send requests on new connections for roughly the duration of a handover."""

        async def send_probe(app: str) -> None:
            answer = await asyncio.to_thread(gateway.request, f"{app}.{BASE_DOMAIN}", "/echo")
            assert answer.status == 200, answer.status

        for number in range(times):
            await self._count("probes", send_probe(APPS[number % len(APPS)]))
            await asyncio.sleep(0.3)

    async def lost(self, gateway: Gateway) -> set[str]:
        """Return the acknowledged records that are missing or different on a gateway."""
        wrong = set()
        for path, expected in self.records.items():
            status, found = await self._api(gateway, "GET", path)
            if not (expected.items() <= json.loads(found).items() if expected else status == 404):
                wrong.add(path)
        return wrong

    async def _repeat(
        self, kind: str, operation: Callable[[], Awaitable[None]], pause: float
    ) -> None:
        while not self.stopped:
            await self._count(kind, operation())
            await asyncio.sleep(pause)

    async def _count(self, kind: str, action: Awaitable[None]) -> None:
        try:
            await action
        except (AssertionError, OSError, aiohttp.ClientError) as error:
            detail = f"{kind}: {error!r}"[:300]
            self.failed[detail] += 1
        else:
            self.done[kind] += 1

    async def _send_request(self, gateway: Gateway, app: str, method: str) -> None:
        url, host = f"http://127.0.0.1:{gateway.port}/counter", {"Host": f"{app}.{BASE_DOMAIN}"}
        async with self._session.request(method, url, headers=host) as response:
            body = await response.text()
            assert response.status == 200, body

    async def _use_websocket(self, gateway: Gateway, app: str) -> None:
        url, host = f"http://127.0.0.1:{gateway.port}/ws", {"Host": f"{app}.{BASE_DOMAIN}"}
        async with self._session.ws_connect(url, headers=host) as socket:
            while not self.stopped:
                text = str(self.done["messages"])
                with contextlib.suppress(ConnectionError):  # the close frame is read below
                    await socket.send_str(text)
                answer = await socket.receive(WAIT_TIMEOUT)
                if (answer.type, answer.data) == (aiohttp.WSMsgType.CLOSE, 1001):
                    return
                assert answer.data == text, answer
                self.done["messages"] += 1
                await asyncio.sleep(0.1)

    async def _change(
        self, gateway: Gateway, planned: Iterator[tuple[str, dict[str, Any] | None]]
    ) -> None:
        path, content = next(planned)
        self.records.pop(path, None)  # the content is unknown until this write is acknowledged
        status, body = await self._api(gateway, "PUT" if content else "DELETE", path, content)
        assert status < 300, f"{path}: {body}"
        self.records[path] = content

    async def _api(
        self, gateway: Gateway, method: str, path: str, content: object = None
    ) -> tuple[int, str]:
        url = f"http://127.0.0.1:{gateway.internal_port}/api/v3/{path}"
        async with self._session.request(
            method, url, json=content, headers=self._service
        ) as response:
            return response.status, await response.text()


def _digest(gateway: Gateway) -> str:
    return str(json.loads(gateway.internal("/readyz")[1])["state"]["digest"])


@pytest.fixture
def baseline_python(tmp_path: Path) -> str:
    """The Python of an environment with the baseline and its own locked dependencies."""
    source = check_out_baseline(tmp_path / "source")
    locked = ("--no-deps", "-r", source / "requirements.lock")
    python = environment(sys.executable, tmp_path / "baseline", *locked)
    call(python, "-m", "pip", "install", "--no-deps", source)
    return str(python)


def try_new_field(fleet: Fleet, upgraded: int) -> None:
    """The field is refused until all gateways are upgraded, and then prevents a rollback."""
    gateway = fleet.gateways[upgraded]
    put = partial(gateway.internal, "/api/v3/apps/modern?wait=30", "PUT")
    if gateway is not fleet.gateways[-1]:
        status, body = put({"novelty": True})
        assert (status, b"gateway_too_old" in body) == (409, True), body
        return
    wait_until(lambda: put({"novelty": True})[0] == 201, description="the field to be accepted")
    assert "cannot read app modern" in refused_takeover(gateway, fleet.old)
    assert put({"novelty": False})[0] == 200


async def upgrade_and_roll_back(fleet: Fleet, load: Load) -> None:
    clients = asyncio.gather(*map(load.run_clients, fleet.gateways))
    try:
        for python in (fleet.new, fleet.old):
            for number, gateway in enumerate(fleet.gateways):
                await asyncio.gather(
                    load.probe(gateway, PROBES_PER_HANDOVER),
                    asyncio.to_thread(fleet.replace, number, python),
                )
                if python == fleet.new:
                    await asyncio.to_thread(try_new_field, fleet, number)
    finally:
        load.stopped = True
        await clients


async def test_upgrade_and_rollback_lose_no_request_or_record(
    tmp_path: Path, baseline_python: str, aiohttp_raw_server: AiohttpRawServer
) -> None:
    app, timeout = CountingApp(), aiohttp.ClientTimeout(WAIT_TIMEOUT)
    server = await aiohttp_raw_server(app.handle)
    async with aiohttp.ClientSession(timeout=timeout) as session:
        # Otherwise aiohttp would retry a GET or PUT whose connection was closed.
        session._retry_connection = False
        with Fleet(tmp_path, baseline_python, build_next_version(tmp_path / "next")) as fleet:
            assert server.port is not None
            await fleet.start(server.port)
            load = Load(session, issuer.token("service"))
            await upgrade_and_roll_back(fleet, load)
            assert not load.failed
            assert load.done.keys() >= {"reads", "writes", "messages", "API writes", "probes"}
            assert app.writes == load.done["writes"]

            old_gateways = [*fleet.gateways, fleet.start_fresh_gateway(fleet.old)]
            wait_until(lambda: len(set(map(_digest, old_gateways))) == 1, description="one digest")
            for gateway in (*old_gateways, fleet.start_fresh_gateway(fleet.new)):
                assert not await load.lost(gateway)
