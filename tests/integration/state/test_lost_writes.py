"""A gateway keeps its copy when NATS loses writes, and a restore repairs the bucket."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from smartgw.features.apps.records import app_key, register
from smartgw.features.changes.backup.archive import BucketSnapshot
from smartgw.features.changes.backup.client import DamagedBucket, connect
from smartgw.features.changes.backup.restore import restore_bucket
from smartgw.state import jetstream
from smartgw.state.config_state import ConfigState, record_of
from smartgw.state.interface import StateUnavailable
from smartgw.state.problems import BUCKET_LOST
from tests.integration.state.test_restore import STATE, settings_for, snapshot
from tests.support.processes.servers import Nats
from tests.support.state import jetstream_api
from tests.support.state.state_stores import BUCKET, GatewayStore, NatsCluster, StoreGroup, until

OLD = register(app_id="wiki", label="public")
NEW = register(app_id="wiki", label="private")
DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "cut": lambda data: data[: data.rindex(b"private")],
    "emptied": lambda _: b"",
    "bit": lambda data: data.replace(b"private", b"privatd"),
}


def damage(server: Nats, name: str) -> None:
    (file,) = Path(server.folder).glob(f"**/{jetstream.stream(BUCKET)}/msgs/1.blk")
    file.write_bytes(DAMAGES[name](file.read_bytes()))


def reports_loss(gateway: GatewayStore) -> bool:
    return any(finding.type is BUCKET_LOST for finding in gateway.store.findings())


def snapshot_of(state: ConfigState) -> BucketSnapshot:
    return snapshot(*filter(None, (record_of(entry) for _, entry in state.records.items())))


async def write_history(gateway: GatewayStore) -> ConfigState:
    for record in (OLD, NEW, register(app_id="blog")):
        await gateway.store.write(record)
    return gateway.store.state


@pytest.mark.extended
@pytest.mark.parametrize("name", DAMAGES)
async def test_a_damaged_file_is_reported_and_repaired(gateways: StoreGroup, name: str) -> None:
    gateway = await gateways.add(reconcile=0.3)
    copy = await write_history(gateway)
    gateways.nats.terminate()
    damage(gateways.nats, name)
    await gateways.nats.start_async()
    await until(lambda: reports_loss(gateway))
    assert gateway.store.state.digest == copy.digest
    with pytest.raises(StateUnavailable):
        await gateway.store.write(OLD)

    async with connect(settings_for(gateways.nats.url)) as client:
        with pytest.raises(DamagedBucket):
            await client.read(STATE, copy)
        await restore_bucket(client, STATE, snapshot_of(copy), 1, repair=True)
        await until(lambda: gateway.store.live)
        assert await client.read(STATE, gateway.store.state)
    assert not reports_loss(gateway)
    assert (await gateways.add()).store.state.record(app_key("wiki")) == NEW


@pytest.mark.extended
async def test_a_gateway_accepts_no_write_if_its_last_change_is_unreadable(
    gateways: StoreGroup,
) -> None:
    gateway = await gateways.add()
    await gateway.store.write(OLD)
    await gateway.store.write(NEW)
    copy = gateway.store.state
    await gateway.stop()
    gateways.nats.terminate()
    damage(gateways.nats, "bit")
    await gateways.nats.start_async()
    restarted = await gateways.add(restored=(copy, time.time()), wait=False)
    await until(lambda: reports_loss(restarted))
    assert restarted.store.counters["sessions"] == 0


@pytest.mark.parametrize("is_deletion", [False, True])
async def test_an_older_bucket_is_refused_after_it_passes_the_old_revision(
    gateways: StoreGroup, is_deletion: bool
) -> None:
    client = await gateways.client()
    first = await gateways.add()
    # An earlier restore does not excuse a later loss.
    await jetstream_api.mark_as_restored(client, BUCKET)
    await first.store.write(OLD)
    await gateways.put("token", b"{}")
    backup = await jetstream_api.back_up(client, BUCKET)
    await first.stop()
    second = await gateways.add()
    await (second.store.delete("token") if is_deletion else second.store.write(NEW))
    copy = second.store.state
    await second.stop()

    await jetstream_api.restore_bucket(client, BUCKET, backup)
    unaware = await gateways.add()
    for limit in range(1, 5):
        await unaware.store.write(register(app_id="wiki", limit=limit))
    restarted = await gateways.add(restored=(copy, time.time()), wait=False)
    await until(lambda: reports_loss(restarted))
    assert restarted.store.state.digest == copy.digest


@pytest.mark.parametrize("is_created_again", [False, True])
async def test_edits_of_the_outdated_record_do_not_hide_the_loss(
    gateways: StoreGroup, is_created_again: bool
) -> None:
    client = await gateways.client()
    first = await gateways.add()
    await first.store.write(register(app_id="blog") if is_created_again else OLD)
    backup = await jetstream_api.back_up(client, BUCKET)
    await first.store.write(NEW)
    copy = first.store.state
    await first.stop()

    await jetstream_api.restore_bucket(client, BUCKET, backup)
    # These writes use up the lost revision, and leave nothing there to compare with.
    for _ in range(3):
        headers = {**jetstream.DELETION, **jetstream.ROLLUP}
        await client.request(jetstream.subject(BUCKET, "probers.gone"), b"", headers=headers)
    unaware = await gateways.add()
    for limit in (1, 2):
        await unaware.store.write(register(app_id="wiki", limit=limit))
    restarted = await gateways.add(restored=(copy, time.time()), wait=False)
    await until(lambda: reports_loss(restarted))
    assert restarted.store.state.digest == copy.digest


async def test_an_app_that_was_created_again_during_an_absence_is_not_a_loss(
    gateways: StoreGroup,
) -> None:
    running = await gateways.add()
    copy = await write_history(running)
    await running.store.delete(app_key("blog"))
    # The history first includes the copy's write, and finally begins after the new app's creation.
    for limit in range(1, STATE.history + 2):
        await running.store.write(register(app_id="blog", limit=limit))
        if limit == 1 or limit >= STATE.history - 1:
            returned = await gateways.add(restored=(copy, time.time()))
            assert returned.store.state.digest == running.store.state.digest
            await returned.stop()


async def test_a_deletion_that_expired_during_an_absence_is_not_a_loss(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jetstream, "DELETE_MARKER_TTL", 1)
    running = await gateways.add()
    await gateways.put("tokens.eu.t", b"{}")
    copy = await write_history(running)
    await running.store.delete("tokens.eu.t")
    deletion = running.store.state.revision
    while await running.store.past_write(deletion):  # noqa: ASYNC110 - an expiry has no event
        await asyncio.sleep(0.1)
    await running.store.write(register(app_id="later"))
    returned = await gateways.add(restored=(copy, 0.0))
    assert returned.store.state.digest == running.store.state.digest


@pytest.mark.slow
@pytest.mark.parametrize("name", DAMAGES)
async def test_one_damaged_replica_of_three(name: str) -> None:
    cluster = NatsCluster()
    gateways = StoreGroup(cluster.all[0])
    try:
        await cluster.start()
        gateway = await gateways.add(servers=cluster.servers[:2], replicas=3, reconcile=0.1)
        copy = await write_history(gateway)
        server = cluster.all[2]
        (file,) = server.folder.glob(f"**/{jetstream.stream(BUCKET)}/msgs/1.blk")
        await until(lambda: b"blog" in file.read_bytes())
        server.terminate()
        damage(server, name)
        await server.start_async()

        def reads() -> int:
            return gateway.store.counters["resyncs"]

        # NATS repairs some kinds of damage by itself.
        await until(lambda: reports_loss(gateway) or reads() > 30, 90)
        assert gateway.store.state.digest == copy.digest
        if reports_loss(gateway):
            async with connect(settings_for(*cluster.servers)) as client:
                await restore_bucket(client, STATE, snapshot_of(copy), 3, repair=True)
            await until(lambda: gateway.store.live and not reports_loss(gateway))
        before = reads()
        await until(lambda: reads() > before + 10)
        assert not reports_loss(gateway)
        assert gateway.store.state.record(app_key("wiki")) == NEW
    finally:
        await gateways.stop()
        cluster.stop()
