"""In-process state stores backed by a real nats-server with JetStream.

`StoreGroup` creates any number of stores, and `fill` bulk-writes records to a bucket.
"""

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterable
from functools import partialmethod
from typing import Any

import nats
import nats.errors
from nats.aio.client import Client

from smartgw.base.reserved_names import Reserved
from smartgw.features.apps.records import App, register
from smartgw.features.kinds import load_kinds
from smartgw.state import jetstream
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import BY_GATEWAY, ChangePlan, Committed, Intent
from smartgw.state.kinds import Record, encode, key_of
from smartgw.state.store import JetStreamStore
from smartgw_hosts.nats_client.client import NatsClient
from tests.support.gateways.gateway import Cluster
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port

load_kinds()

BUCKET = "smartgw"
RESERVED = Reserved.of(["smart-app.test"], ["api.smart-app.test"])


async def until(
    condition: Callable[[], object], timeout: float = WAIT_TIMEOUT, description: str = ""
) -> None:
    """Wait until `condition()` is true. Raises TimeoutError with `description`."""
    try:
        async with asyncio.timeout(timeout):
            while not condition():  # noqa: ASYNC110 - what is awaited has no event
                await asyncio.sleep(0.005)
    except TimeoutError:
        raise TimeoutError(f"not within {timeout} s: {description or condition}") from None


class NatsCluster:
    """A three-server NATS cluster with JetStream."""

    def __init__(self) -> None:
        self.all = [Nats(jetstream=True) for _ in range(3)]
        ports = [free_port() for _ in self.all]
        for number, (server, port) in enumerate(zip(self.all, ports, strict=True)):
            routes = ", ".join(f'"nats-route://127.0.0.1:{p}"' for p in ports if p != port)
            server.configure(
                f"server_name: n{number}\ncluster {{ name: tests, "
                f'listen: "127.0.0.1:{port}", routes: [{routes}], pool_size: 1 }}'
            )

    @property
    def servers(self) -> list[str]:
        """The URLs of the servers."""
        return [server.url for server in self.all]

    async def start(self) -> None:
        """Start all servers and wait for a leader election."""
        for server in self.all:
            server.spawn()
        for server in self.all:
            await until(server.ready)
        client = await nats.connect(self.all[0].url)
        try:
            async with asyncio.timeout(WAIT_TIMEOUT):
                while True:
                    with contextlib.suppress(nats.errors.Error):
                        await client.jetstream().account_info()
                        return
                    await asyncio.sleep(0.1)
        finally:
            await client.close()

    def stop(self) -> None:
        """Stop all servers."""
        for server in self.all:
            server.stop()


class _Store(JetStreamStore):
    """A store whose changes are the gateway's own, unless a test gives an intent."""

    write = partialmethod(JetStreamStore.write, intent=BY_GATEWAY)
    delete = partialmethod(JetStreamStore.delete, intent=BY_GATEWAY)

    async def commit(
        self, plan: ChangePlan, intent: Intent = BY_GATEWAY, *, dry_run: bool = False
    ) -> Committed:
        return await super().commit(plan, intent, dry_run=dry_run)


class GatewayStore:
    """A gateway's store with its own NATS connection.

    Applied changes are recorded in `changes` and passed to `on_change`.
    """

    def __init__(
        self, servers: Iterable[str], *, name: str = "gw", reconcile: float = 300.0, **options: Any
    ) -> None:
        self.nats = NatsClient(
            tuple(servers),
            name=name,
            nkey_seed=options.pop("nkey_seed", None),
            on_state=self._on_connection_change,
            timeout=1.0,
            backoff=(0.05, 0.5),
        )
        self.changes: list[StateDiff] = []
        self.on_change: Callable[[ConfigState, StateDiff], None] = lambda *_: None
        self.cluster: NatsCluster | None = options.pop("cluster", None)
        self.store = _Store(
            self.nats,
            options.pop("inbox", f"_INBOX.smartgw.{name}"),
            bucket=options.pop("bucket", BUCKET),
            replicas=options.pop("replicas", 1),
            reconcile=reconcile,
            reserved=options.pop("reserved", RESERVED),
            on_change=self._on_change,
            hints_file=options.pop("hints_file", None),
        )

    async def start(self) -> None:
        """Start the store without waiting for NATS."""
        self.store.start()
        await self.nats.start()

    async def stop(self) -> None:
        """Stop the store and disconnect."""
        await self.store.stop()
        await self.nats.stop()

    def _on_connection_change(self, connected: bool) -> None:
        self.store.on_connection_change(connected)

    def _on_change(self, state: ConfigState, diff: StateDiff) -> None:
        assert state is self.store.state
        self.changes.append(diff)
        self.on_change(state, diff)


class StoreGroup:
    """A group of stores on one NATS server, which are stopped together."""

    def __init__(self, nats_server: Nats) -> None:
        self.nats = nats_server
        self.all: list[GatewayStore] = []
        self._client: Client | None = None

    async def add(self, *, wait: bool = True, **options: Any) -> GatewayStore:
        """Start another store and wait until it is watching the bucket."""
        servers = options.pop("servers", [self.nats.url])
        restored = options.pop("restored", None)
        gateway = GatewayStore(servers, name=f"gw{len(self.all)}", **options)
        if restored is not None:
            gateway.store.restore(*restored)
        self.all.append(gateway)
        await gateway.start()
        if wait:
            await until(lambda: gateway.store.live, description=gateway.store.fault)
        return gateway

    async def client(self) -> Client:
        """Return a separate NATS connection, as an operator would use."""
        if self._client is None or not self._client.is_connected:
            self._client = await nats.connect(self.nats.url, allow_reconnect=False)
        return self._client

    async def put(self, key: str, value: bytes) -> int:
        """Write to the bucket like `nats kv put`, and return the revision."""
        client = await self.client()
        response = await client.request(jetstream.subject(BUCKET, key), value, timeout=WAIT_TIMEOUT)
        return int(json.loads(response.data)["seq"])

    async def jetstream_request(self, subject: str, payload: Any = None) -> Any:
        """Send a JetStream API request."""
        client = await self.client()
        data = b"" if payload is None else json.dumps(payload).encode()
        return json.loads((await client.request(subject, data, timeout=WAIT_TIMEOUT)).data)

    async def wait_converged(self) -> str:
        """Wait until all stores have the bucket's latest state, and return its digest."""
        stores = [gateway.store for gateway in self.all]
        state = (await self.jetstream_request(jetstream.bucket_info_subject(BUCKET)))["state"]
        last = state["last_seq"] if state["messages"] else 0

        def converged() -> bool:
            caught_up = all(store.live and store.state.revision >= last for store in stores)
            return caught_up and len({store.state.digest for store in stores}) == 1

        await until(converged, description="the same state at all gateways")
        return stores[0].state.digest

    async def stop(self) -> None:
        """Stop all stores."""
        for gateway in self.all:
            await gateway.stop()
        if self._client is not None:
            await self._client.close()


def put(cluster: Cluster, *records: Record) -> None:
    """Write records to the bucket, as `nats kv put` does."""
    for record in records:
        cluster.publisher.publish(jetstream.subject(BUCKET, key_of(record)), encode(record))


def delete(cluster: Cluster, key: str) -> None:
    """Delete a record from the bucket, as `nats kv del` does."""
    headers = b"NATS/1.0\r\nKV-Operation: DEL\r\n\r\n"
    cluster.publisher.publish(jetstream.subject(BUCKET, key), b"", headers)


async def fill(client: Client, records: Iterable[Record]) -> int:
    """Write many records concurrently and return the last revision."""
    last = 0
    pending: list[asyncio.Future[Any]] = []
    for record in records:
        subject = jetstream.subject(BUCKET, key_of(record))
        pending.append(
            asyncio.ensure_future(client.request(subject, encode(record), timeout=WAIT_TIMEOUT))
        )
        if len(pending) == 500:
            last = max([int(json.loads(a.data)["seq"]) for a in await asyncio.gather(*pending)])
            pending.clear()
    if pending:
        last = max([int(json.loads(a.data)["seq"]) for a in await asyncio.gather(*pending)])
    return last


def generate_apps(count: int, hostnames: int = 2) -> Iterable[App]:
    """Generate apps with unique exact hostnames."""
    for number in range(count):
        names = [f"www{n}.app-{number}.example" for n in range(hostnames)]
        yield register(app_id=f"app-{number}", hostnames=names)
