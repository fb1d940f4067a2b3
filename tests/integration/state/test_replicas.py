"""Tests for the state store on three NATS servers, of which one at a time may fail."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

import pytest

from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import app_key, register
from smartgw.state import jetstream
from smartgw.state.interface import Conflict, NameTaken, StateUnavailable
from smartgw.state.lease import LeaderLease
from smartgw.state.quorum import TOO_FEW_SERVERS, LostQuorum
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.state.state_stores import BUCKET, GatewayStore, NatsCluster, StoreGroup, until

pytestmark = pytest.mark.extended


@pytest.fixture
async def gateways() -> AsyncIterator[StoreGroup]:
    """Yield three gateways that each prefer a different server."""
    cluster = NatsCluster()
    gateways = StoreGroup(cluster.all[0])
    try:
        await cluster.start()
        for number in range(3):
            servers = cluster.servers[number:] + cluster.servers[:number]
            await gateways.add(servers=servers, replicas=3, cluster=cluster)
        yield gateways
    finally:
        await gateways.stop()
        cluster.stop()


def servers_of(gateways: StoreGroup) -> NatsCluster:
    cluster = gateways.all[0].cluster
    assert cluster is not None
    return cluster


class Writer:
    """Writes apps continuously. `stored` maps each app ID to its last acknowledged limit."""

    def __init__(self, gateway: GatewayStore, name: str) -> None:
        self.stored: dict[str, int] = {}
        self.count = 0
        self._gateway = gateway
        self._name = name
        self._task = asyncio.create_task(self._write())

    async def _write(self) -> None:
        for number in itertools.count(1):
            app_id = f"{self._name}-{number % 50}"
            try:
                await self._gateway.store.write(register(app_id=app_id, limit=number))
            except StateUnavailable:
                await asyncio.sleep(0.05)
            else:
                self.stored[app_id] = number
                self.count += 1

    async def stop(self) -> None:
        """Cancel the writer in the middle of a write."""
        self._task.cancel()
        await asyncio.wait([self._task])


async def wait_for_writes(writers: Sequence[Writer]) -> None:
    """Wait until 100 more writes have completed."""
    target = sum(writer.count for writer in writers) + 100
    await until(lambda: sum(writer.count for writer in writers) >= target)


async def test_every_server_is_restarted_in_turn(gateways: StoreGroup) -> None:
    """Control plane: a rolling NATS restart loses nothing, and failed writes are rejected."""
    cluster = servers_of(gateways)
    info = await gateways.jetstream_request(jetstream.bucket_info_subject(BUCKET))
    assert info["config"]["num_replicas"] == 3
    writers = [Writer(gateway, f"app{number}") for number, gateway in enumerate(gateways.all)]
    for server in cluster.all:
        await wait_for_writes(writers)
        server.kill()
        await wait_for_writes(writers)
        await server.start_async()
        await until(lambda: all(gateway.store.live for gateway in gateways.all))
    for writer in writers:
        await writer.stop()
    stored = {app_id: limit for writer in writers for app_id, limit in writer.stored.items()}
    await gateways.wait_converged()
    state = gateways.all[0].store.state
    for app_id, limit in stored.items():
        app = get_app(state, app_id)
        assert app is not None
        # A later write that was rejected as unavailable may still have been stored.
        assert app.limit is not None
        assert app.limit >= limit


async def test_names_stay_unique_across_servers(gateways: StoreGroup) -> None:
    """A label belongs to one app, even when gateways use different NATS servers."""
    writes = [
        gateways.all[n % 3].store.write(register(app_id=f"app-{n}", label=f"label-{n % 10}"))
        for n in range(90)
    ]
    results = await asyncio.gather(*writes, return_exceptions=True)
    assert sum(isinstance(result, NameTaken) for result in results) == 80
    await gateways.wait_converged()
    assert gateways.all[0].store.state.contested == 0


async def test_conflicts_across_servers_are_reported_as_conflicts(gateways: StoreGroup) -> None:
    """Control plane: each conflicting write is fully applied or rejected as a conflict.

    This holds even while the previous write is still being replicated.
    """

    async def change(number: int) -> None:
        store, app_id = gateways.all[number % 3].store, f"app-{number % 2}"
        for attempt in range(10):
            if (number + attempt) % 3:
                await store.write(register(app_id=app_id, limit=number + 1))
            else:
                await store.delete(app_key(app_id))

    results = await asyncio.gather(*map(change, range(12)), return_exceptions=True)
    assert [result for result in results if result is not None] == []
    await gateways.wait_converged()


async def test_without_a_majority_nothing_is_written(gateways: StoreGroup) -> None:
    """Control plane: a write that cannot be stored gets 503 and is never partially applied."""
    cluster = servers_of(gateways)
    gateway = gateways.all[0]
    first = await gateway.store.write(register(app_id="shop"))
    for server in cluster.all[1:]:
        server.kill()
    with pytest.raises(StateUnavailable):
        await gateway.store.write(register(app_id="shop", limit=5), first.revision)
    assert get_app(gateway.store.state, "shop") is not None
    assert list(gateway.store.findings())

    async def check_until(expected: LostQuorum | None) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT):
            while gateway.store.lost_quorum != expected:
                await gateway.store.check_writes()
                await asyncio.sleep(0.1)

    await gateway.store.check_writes()
    assert gateway.store.lost_quorum is None, "so far, it could be an election"
    await check_until(TOO_FEW_SERVERS)
    assert [finding.facts for finding in gateway.store.findings()] == [TOO_FEW_SERVERS.facts()]
    for server in cluster.all[1:]:
        await server.start_async()
    await until(lambda: all(member.store.live for member in gateways.all))
    await gateways.wait_converged()
    await check_until(None)
    stored = gateway.store.state.stored(app_key("shop"))
    assert stored is not None
    # The rejected write may have been stored late, in which case a retry gets a conflict.
    if stored.revision != first.revision:
        with pytest.raises(Conflict) as exc_info:
            await gateways.all[1].store.write(register(app_id="shop", limit=6), first.revision)
        assert exc_info.value.revision == stored.revision


async def test_a_gateway_on_the_minority_side_cannot_confirm_its_state(
    gateways: StoreGroup,
) -> None:
    """The last server still describes the bucket, although it may have missed a move."""
    info = await gateways.jetstream_request(jetstream.bucket_info_subject(BUCKET))
    leader = int(info["cluster"]["leader"].removeprefix("n"))
    store = gateways.all[leader].store

    async def confirms() -> bool:
        try:
            await store.sync_with_quorum()
        except StateUnavailable:
            return False
        return True

    async with asyncio.timeout(WAIT_TIMEOUT):
        while not await confirms():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        for number, server in enumerate(servers_of(gateways).all):
            if number != leader:
                server.stop()
        while await confirms():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert not jetstream.has_quorum({**info, "cluster": {**info["cluster"], "leader": ""}})
    silent = [{**peer, "active": 3e9} for peer in info["cluster"]["replicas"]]
    assert not jetstream.has_quorum({**info, "cluster": {**info["cluster"], "replicas": silent}})


async def test_a_late_bucket_is_replicated_like_the_state(gateways: StoreGroup) -> None:
    """Machines that `init` and `join` set up leave `state.replicas` at 1."""
    lease = LeaderLease(gateways.all[0].store.requests, BUCKET, 1, "gw-1", key="job")
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not lease.held:
            with suppress(StateUnavailable):
                await lease.claim()
            await asyncio.sleep(0.1)
    info = await gateways.jetstream_request(jetstream.bucket_info_subject(f"{BUCKET}-leases"))
    assert info["config"]["num_replicas"] == 3
