"""Backup files, and restores under gateways that follow the bucket."""

import ast
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from smartgw.base.encryption import Encryptor
from smartgw.cli.restore_sources import RestoreRequest, choose_sources
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import app_key, register
from smartgw.features.changes.backup import archive, create, sources
from smartgw.features.changes.backup.archive import (
    Backup,
    BackupError,
    BucketSnapshot,
    read_backup,
)
from smartgw.features.changes.backup.client import BucketClient, connect
from smartgw.features.changes.backup.create import from_nats
from smartgw.features.changes.backup.restore import (
    check_keeps_newer_records,
    needs_force,
    newer_changes,
    plan_restore,
    restore_bucket,
)
from smartgw.features.domains.records import DomainProber
from smartgw.settings.gateway import Settings
from smartgw.state import jetstream
from smartgw.state.buckets import DURABLE_BUCKETS, RESTORE_KEY, BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.kinds import Record, encode, key_of
from smartgw.state.problems import BUCKET_LOST
from smartgw_hosts.protocol.identity import Identity
from tests.support.paths import REPO
from tests.support.processes.servers import Nats
from tests.support.state.backup_files import write_backup
from tests.support.state.state_stores import NatsCluster, StoreGroup, until

STATE = BucketKind.STATE
KEY = Encryptor([Identity.from_seed(bytes(32))])


def snapshot(*records: Record) -> BucketSnapshot:
    entries = [
        KeyValueEntry(key_of(record), encode(record), revision, 1_700_000_000.25)
        for revision, record in enumerate(records, 1)
    ]
    return BucketSnapshot({entry.key: entry for entry in entries}, len(entries), replicas=1)


def apps(prefix: str, count: int) -> BucketSnapshot:
    return snapshot(*(register(app_id=f"{prefix}-{number}") for number in range(count)))


def settings_for(*servers: str) -> Settings:
    return Settings.model_validate(
        {
            "cluster": "east",
            "base_domains": ["apps.test"],
            "host_networks": ["127.0.0.0/8"],
            "nats": {"servers": servers},
        }
    )


@pytest.mark.parametrize("backed_up", [0, 1], ids=["deleted", "replaced"])
def test_a_restore_leaves_a_newer_record_alone(backed_up: int) -> None:
    app = register(app_id="app-0")
    newer = KeyValueEntry(key_of(app), encode(app)[:-1] + b',"added":true}', 2, 0.0)
    with pytest.raises(BackupError, match="app-0 was written by a newer version"):
        check_keeps_newer_records(apps("app", backed_up).records, {newer.key: newer})


async def test_a_first_record_during_a_backup_is_not_mistaken_for_a_lost_bucket(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bucket = snapshot()

    def read_copy(*_: object) -> BucketSnapshot:
        nonlocal bucket
        bucket = apps("first", 1)
        return bucket

    async def read(kind: BucketKind, _: object) -> BucketSnapshot | None:
        return bucket if kind is STATE else None

    monkeypatch.setattr(create, "from_gateway", read_copy)
    backup = await from_nats(Mock(read=read), settings_for("nats://127.0.0.1:1"))
    assert backup.state.keys() == {app_key("first-0")}


def test_only_the_list_of_buckets_can_create_a_stream() -> None:
    """Code that created its own stream would escape backups."""
    for path in (REPO / "smartgw").rglob("*.py"):
        text = path.read_text()
        # nats_auth.py only grants the permission.
        assert "STREAM.CREATE" not in text or path.name in ("jetstream.py", "nats_auth.py"), path
        if "create_bucket_request(" in text and path.name != "jetstream.py":
            calls = [
                node
                for node in ast.walk(ast.parse(text))
                if isinstance(node, ast.Call)
                and ast.unparse(node.func).endswith("create_bucket_request")
            ]
            assert all("kind" in ast.unparse(call.args[2]).lower() for call in calls), path
    permitted = (REPO / "infra/nats/nats.conf").read_text().split("STREAM.CREATE.KV_")[1:]
    names = {text.partition('"')[0] for text in permitted}
    assert names == {kind.bucket("smartgw") for kind in BucketKind}
    assert {*BucketKind} - {*DURABLE_BUCKETS} == {BucketKind.LEASES, BucketKind.WEBHOOKS}


def test_only_a_newer_copy_that_differs_has_changes_to_lose() -> None:
    backup = apps("app", 2)
    assert newer_changes(backup, apps("app", 3)) == 1
    assert newer_changes(backup, BucketSnapshot(apps("app", 1).records, revision=3)) == 1
    assert newer_changes(backup, apps("app", 1)) == 0
    assert newer_changes(backup, BucketSnapshot(backup.records, revision=9)) == 0
    assert newer_changes(backup, BucketSnapshot({}, revision=9)) == 0


def test_a_file_cannot_contain_the_restore_marker(tmp_path: Path) -> None:
    marker = BucketSnapshot({RESTORE_KEY: KeyValueEntry(RESTORE_KEY, b"{}", 1, 1.0)})
    with pytest.raises(BackupError, match="not a valid backup"):
        write_backup(tmp_path / "backup", Backup(1.5, {STATE: marker}), KEY)


def test_a_backup_that_fails_verification_leaves_the_previous_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "backup"
    file.write_bytes(b"previous")
    injected = KeyValueEntry("apps.61 reply 0\r\nPUB x", b"{}", 1, 0.0)
    with pytest.raises(BackupError):
        write_backup(file, Backup(1.0, {STATE: BucketSnapshot({injected.key: injected})}), KEY)
    monkeypatch.setattr(archive, "_entry", Mock(return_value=injected))
    with pytest.raises(BackupError, match="read back"):
        write_backup(file, Backup(1.0, {STATE: apps("app", 1)}), KEY)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"previous"]


def test_an_empty_state_does_not_replace_a_good_backup(tmp_path: Path) -> None:
    """An empty state never replaces a good backup, because the bucket may have been lost."""
    good = Backup(1.0, {STATE: apps("app", 1)})
    write_backup(tmp_path / "backup", good, KEY)
    with pytest.raises(BackupError, match="is empty"):
        write_backup(tmp_path / "backup", Backup(2.0, {STATE: apps("app", 0)}), KEY)
    other_key = Encryptor([Identity.from_seed(b"x" * 32)])
    with pytest.raises(BackupError, match="is empty"):
        write_backup(tmp_path / "backup", Backup(2.0, {}), other_key)
    assert read_backup(tmp_path / "backup", KEY) == good


def test_restoring_a_deleted_record_needs_force() -> None:
    live = apps("app", 1)
    assert needs_force(STATE, plan_restore(STATE, apps("app", 2).records, live.records), live)


@pytest.fixture
async def client(gateways: StoreGroup) -> AsyncIterator[BucketClient]:
    async with connect(settings_for(gateways.nats.url)) as client:
        yield client


async def test_an_interrupted_restore_is_never_served(
    gateways: StoreGroup, client: BucketClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    running = await gateways.add()
    await running.store.write(register(app_id="live"))
    before = running.store.state.digest
    backup = apps("restored", 300)
    put = client.put

    async def failing_put(kind: BucketKind, key: str, *rest: Any) -> int:
        if key == app_key("restored-200"):
            raise BackupError("interrupted")
        return await put(kind, key, *rest)

    with monkeypatch.context() as patch:
        patch.setattr(client, "put", failing_put)
        with pytest.raises(BackupError, match="interrupted"):
            await restore_bucket(client, STATE, backup, replicas=1)
    starting = await gateways.add(wait=False)
    await until(
        lambda: all("being restored" in gateway.store.fault for gateway in (running, starting))
    )
    assert running.store.state.digest == before
    assert not starting.store.loaded
    with pytest.raises(BackupError, match="incomplete"):
        await from_nats(client, settings_for("nats://127.0.0.1:1"))

    await restore_bucket(client, STATE, backup, replicas=1)
    await until(lambda: running.store.live and starting.store.live)
    await gateways.wait_converged()
    stored = dict(running.store.state.records.items())
    assert stored.keys() == backup.records.keys()
    assert {gateway.time for gateway in stored.values()} == {1_700_000_000.25}
    await running.store.write(register(app_id="later"))


async def test_a_restore_holds_an_unchanged_record_once(
    gateways: StoreGroup, client: BucketClient, tmp_path: Path
) -> None:
    store = (await gateways.add()).store
    same, changed, added = (register(app_id=name) for name in ("same", "changed", "added"))
    for app in (added, changed, same):
        await store.write(app)
    earlier = snapshot(same, register(app_id="changed", limit=5), register(app_id="deleted"))
    key = Encryptor([Identity.from_seed(bytes(32))])
    write_backup(tmp_path / "backup", Backup(1.0, {STATE: earlier}), key)

    with archive.open_seekable(tmp_path / "backup") as file:
        request = RestoreRequest(archive.BackupFile("backup", file, key), False, (), True, None)
        chosen = await choose_sources(client, settings_for("nats://127.0.0.1:1"), request, STATE)

    assert chosen.served.records == sources.data_of(STATE, await client.read(STATE)).records
    assert chosen.backup is not None
    assert chosen.served.records[key_of(same)].value is chosen.backup.state[key_of(same)].value


async def test_a_bucket_recreated_by_a_new_gateway_still_counts_as_lost(
    gateways: StoreGroup,
) -> None:
    running = await gateways.add()
    await running.store.write(register(app_id="live"))
    await gateways.jetstream_request(f"$JS.API.STREAM.DELETE.{jetstream.stream('smartgw')}")
    await until(lambda: "is gone" in running.store.fault)
    fresh = await gateways.add()
    await fresh.store.write(DomainProber("east", "fresh", 1.0))
    # Force a check that begins after the write.
    running.store._follower.fault = "not checked yet"
    await until(lambda: "new and empty" in running.store.fault)
    assert [finding.type for finding in running.store.findings()] == [BUCKET_LOST]
    assert get_app(running.store.state, "live") is not None


@pytest.mark.slow
async def test_a_large_backup_is_restored_with_three_replicas(tmp_path: Path) -> None:
    cluster = NatsCluster()
    try:
        await cluster.start()
        settings = settings_for(*cluster.servers)
        expected = apps("app", 20_000)
        async with connect(settings) as client:
            await restore_bucket(client, STATE, expected, replicas=3)
            backup = await from_nats(client, settings)
            write_backup(tmp_path / "backup", backup, KEY)
            await client.create(BucketKind.USAGE, 1, after_revision=0)
            await client.set_replicas(BucketKind.USAGE, 3)
            usage = await client.info(BucketKind.USAGE)
        assert usage is not None
        assert usage.replicas == backup.buckets[STATE].replicas == 3
        assert backup.buckets[STATE].records.keys() == expected.records.keys()
    finally:
        cluster.stop()


@pytest.mark.extended
async def test_a_large_restore_keeps_the_order_and_times_of_its_records() -> None:
    """So many additions are written in batches, around a record that is overwritten."""
    backed_up = apps("app", 1_200)
    with Nats(jetstream=True) as server:
        group = StoreGroup(server)
        try:
            store = (await group.add()).store
            changed = register(app_id="app-700", limit=5)
            await group.put(key_of(changed), encode(changed))
            async with connect(settings_for(server.url)) as client:
                await restore_bucket(client, STATE, backed_up, 1)
                restored = sources.data_of(STATE, await client.read(STATE)).records
            in_order = sorted(restored.values(), key=lambda entry: entry.revision)
            assert [(entry.key, entry.value, entry.time) for entry in in_order] == [
                (entry.key, entry.value, entry.time) for entry in backed_up.records.values()
            ]
            await until(lambda: set(store.state.records) == backed_up.records.keys())
            assert store.state.record(key_of(changed)) == register(app_id="app-700")
        finally:
            await group.stop()


def test_the_repr_of_a_backup_leaves_out_its_records() -> None:
    assert len(repr(Backup(1.0, {STATE: apps("app", 100)}))) < 500
