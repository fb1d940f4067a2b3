"""A large bucket is read again only if it differs from a gateway's copy."""

import time
from pathlib import Path

import pytest

from smartgw.features.apps.records import app_key, register
from smartgw.state import comparison, jetstream, watcher
from smartgw.state.problems import BUCKET_LOST
from tests.support.state.jetstream_api import mark_as_restored
from tests.support.state.state_stores import (
    BUCKET,
    NatsCluster,
    StoreGroup,
    fill,
    generate_apps,
    until,
)

STREAM = jetstream.stream(BUCKET)
APPS = 100
SAMPLE = 2

pytestmark = pytest.mark.usefixtures("long_nats_timeouts")


@pytest.fixture(autouse=True)
def _small_samples(monkeypatch):
    """Use samples so small that they would take many rounds to come across a difference."""
    monkeypatch.setattr(comparison, "SAMPLE_SIZE", SAMPLE)
    monkeypatch.setattr(comparison, "SMALL_BUCKET_KEYS", 10)
    monkeypatch.setattr(comparison, "REPLICATION_SECONDS", 0.05)
    monkeypatch.setattr(watcher, "_MIN_RESYNC_SECONDS", 0.02)


@pytest.fixture
def listings(monkeypatch):
    """The buckets whose keys have been listed."""
    listed, keys = [], watcher.KeyValue.keys
    monkeypatch.setattr(watcher.KeyValue, "keys", lambda kv: listed.append(kv.name) or keys(kv))
    return listed


async def filled(gateways, **options):
    gateway = await gateways.add(reconcile=0.02, **options)
    await fill(await gateways.client(), generate_apps(APPS, 1))
    await until(lambda: len(gateway.store.state.records) == APPS)
    await compared(gateway)
    return gateway


async def compared(gateway, times=2):
    before = gateway.store.counters["comparisons"]
    await until(lambda: gateway.store.counters["comparisons"] >= before + times)


def reports_loss(gateway):
    return any(finding.type is BUCKET_LOST for finding in gateway.store.findings())


def damage_write(server, text):
    (file,) = Path(server.folder).glob(f"**/{STREAM}/msgs/1.blk")
    assert file.read_bytes().count(text) == 1
    file.write_bytes(file.read_bytes().replace(text, text.upper()))
    # As after a crash, NATS then checks its files.
    file.with_name("index.db").unlink(missing_ok=True)


async def purge(gateways, app_id):
    only_app = {"filter": jetstream.subject(BUCKET, app_key(app_id))}
    await gateways.jetstream_request(f"$JS.API.STREAM.PURGE.{STREAM}", only_app)


async def test_writes_and_reconnects_cause_no_full_read(gateways, listings):
    gateway = await filled(gateways)
    store, reads = gateway.store, gateway.store.counters["resyncs"]
    goal, number = store.counters["comparisons"] + 5, 0
    while store.counters["comparisons"] < goal:
        number += 1
        await store.write(register(app_id=f"new-{number}"))
        await store.write(register(app_id=f"app-{number % APPS}", limit=number))
        await store.delete(app_key(f"new-{number}"))
    sessions = store.counters["sessions"]
    store._follower.disconnected()
    await until(lambda: store.counters["sessions"] > sessions)
    await compared(gateway)
    assert (store.counters["resyncs"], listings) == (reads, [])


async def test_an_expired_deletion_causes_no_full_read(gateways, monkeypatch):
    monkeypatch.setattr(jetstream, "DELETE_MARKER_TTL", 1)
    gateway = await filled(gateways)
    await gateways.put("tokens.eu.t", b"{}")
    await until(lambda: "tokens.eu.t" in gateway.store.state.records)
    reads = gateway.store.counters["resyncs"]
    await gateway.store.delete("tokens.eu.t")
    await until(lambda: gateway.store._follower.bucket.key_count == APPS + 1)
    await until(lambda: gateway.store._follower.bucket.key_count == APPS)
    await compared(gateway)
    assert gateway.store.counters["resyncs"] == reads


@pytest.mark.extended
@pytest.mark.parametrize("hints", ["kept", "missing", "damaged", "out of range"])
async def test_a_restart_reads_only_the_changes(gateways, tmp_path: Path, listings, hints):
    file = tmp_path / "hints"
    first = await filled(gateways, hints_file=file)
    await first.store.delete(app_key("app-1"))
    await compared(first)
    copy = first.store.state
    await first.stop()
    if hints == "out of range":
        file.write_bytes(file.read_bytes().replace(b'"revision": ', b'"revision": 1e99'))
    elif hints != "kept":
        file.write_bytes(b'{"bucket": 1') if hints == "damaged" else file.unlink()
    writer = await gateways.add()
    await writer.store.delete(app_key("app-2"))
    await writer.store.write(register(app_id="later"))
    restarted = await gateways.add(restored=(copy, time.time()), reconcile=0.02, hints_file=file)
    await compared(restarted)
    assert restarted.store.state.digest == writer.store.state.digest
    assert restarted.store.counters["resyncs"] == 0
    assert len(listings) == (hints != "kept")


@pytest.mark.parametrize("loss", ["purged record", "uncovered version"])
@pytest.mark.parametrize("is_running", [True, False])
async def test_the_next_comparison_finds_a_loss(gateways, tmp_path: Path, loss, is_running):
    gateway = await filled(gateways, hints_file=tmp_path / "hints")
    lost = await gateway.store.write(register(app_id="app-70", limit=1))
    for number in range(SAMPLE + 1):  # neither deletions nor later writes hide the loss
        await gateway.store.delete(app_key(f"app-{number}"))
        await gateway.store.write(register(app_id=f"later-{number}"))
    await compared(gateway)
    copy = gateway.store.state
    if not is_running:
        await gateway.stop()
    if loss == "purged record":
        await purge(gateways, "app-60")
    else:
        gateways.nats.terminate()
        damage_write(gateways.nats, b'"limit":1,')
        await gateways.nats.start_async()
    if not is_running:
        options = {"reconcile": 0.02, "hints_file": tmp_path / "hints", "wait": False}
        gateway = await gateways.add(restored=(copy, time.time()), **options)
    before = gateway.store.counters["comparisons"]
    await until(lambda: reports_loss(gateway))
    assert gateway.store.counters["comparisons"] <= before + is_running
    assert gateway.store.state.digest == copy.digest
    assert gateway.store.state.stored(app_key("app-70")) == lost


@pytest.mark.parametrize("change", ["create", "update", "delete", "old update"])
async def test_a_dropped_write_is_recovered(gateways, monkeypatch, change):
    reader, writer = await filled(gateways), await gateways.add()
    view = reader.store._view
    add_entry = view.add_entry
    dropped = app_key("new" if change == "create" else "app-5")

    def lossy(entry, *, from_sync):
        if from_sync or entry.key != dropped:
            add_entry(entry, from_sync=from_sync)

    monkeypatch.setattr(view, "add_entry", lossy)
    if change == "delete":
        await writer.store.delete(dropped)
    else:
        await writer.store.write(register(app_id="new" if change == "create" else "app-5", limit=9))
    # The rotation has to find an update that is no longer among the latest writes.
    for number in range(2 * SAMPLE if change == "old update" else 1):
        await writer.store.write(register(app_id=f"later-{number}"))
    await until(lambda: reader.store.state.digest == writer.store.state.digest)
    assert reader.store.counters["missed_changes"] > 0


async def test_a_restore_during_an_absence_is_noticed(gateways):
    first = await filled(gateways)
    copy = first.store.state
    await first.stop()
    await mark_as_restored(await gateways.client(), BUCKET)
    restarted = await gateways.add(restored=(copy, time.time()), reconcile=0.02)
    await until(lambda: restarted.store.state.restored_at > copy.restored_at)


@pytest.mark.extended
async def test_intact_replicas_cause_no_full_read():
    cluster = NatsCluster()
    gateways = StoreGroup(cluster.all[0])
    try:
        await cluster.start()
        gateway = await filled(gateways, servers=cluster.servers, replicas=3)
        await gateway.store.write(register(app_id="app-1", limit=1))
        await gateway.store.delete(app_key("app-2"))
        await compared(gateway)
        reads = gateway.store.counters["resyncs"]
        await compared(gateway, 6)
        assert gateway.store.counters["resyncs"] == reads
    finally:
        await gateways.stop()
        cluster.stop()
