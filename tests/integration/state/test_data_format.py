"""Data without the current format marker is refused and left unchanged."""

import json
from compression import zstd
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.app import SmartGateway
from smartgw.base.encryption import Encryptor
from smartgw.base.permissions import UNRESTRICTED
from smartgw.client.errors import CommandError
from smartgw.control.health.heartbeat import GatewayReport
from smartgw.control.sync import acks
from smartgw.features.apps.records import App, app_key
from smartgw.features.changes.backup.archive import BackupError, read_backup
from smartgw.features.changes.backup.client import connect
from smartgw.features.changes.backup.create import from_nats
from smartgw.features.changes.backup.sources import from_gateway
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.settings.gateway import Settings
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import ConfigState
from smartgw.state.disk.folder import BundleFolder, check_format
from smartgw.state.interface import ChangeRefused, StateUnavailable
from smartgw.state.kinds import encode, kind_at
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.protocol.identity import Identity
from tests.support.in_process.workers import TaskLauncher
from tests.support.state.backup_files import encrypt
from tests.support.state.state_stores import BUCKET, StoreGroup, until

REFUSAL = "written by an incompatible version"


def settings_with(**tables: object) -> Settings:
    required = {
        "cluster": "east",
        "base_domains": ["apps.test"],
        "host_networks": ["127.0.0.0/8"],
        "nats": {"servers": ["nats://127.0.0.1:1"]},
    }
    return Settings.model_validate(required | tables)


async def test_an_unmarked_bucket_is_neither_read_nor_written(gateways: StoreGroup) -> None:
    subject, request = jetstream.create_bucket_request(BUCKET, 1)
    await gateways.jetstream_request(subject, json.loads(request) | {"metadata": {}})
    revision = await gateways.put(app_key("shop"), encode(App("shop")))

    store = (await gateways.add(wait=False)).store
    await until(lambda: REFUSAL in store.fault)
    assert not store.loaded
    assert not store.state.records
    with pytest.raises(StateUnavailable, match=REFUSAL):
        await store.write(App("blog"), 0)
    settings = settings_with(nats={"servers": [gateways.nats.url]})
    async with connect(settings) as client:
        with pytest.raises(BackupError, match=REFUSAL):
            await from_nats(client, settings)

    info = await gateways.jetstream_request(jetstream.bucket_info_subject(BUCKET))
    assert info["state"]["last_seq"] == revision


async def test_an_old_server_is_named_and_works_once_it_is_upgraded(gateways: StoreGroup) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NatsClient, "server_version", "2.14.3")
        store = (await gateways.add(wait=False)).store
        await until(lambda: "nats-server 2.14.3 is too old" in store.fault)
        info = await gateways.jetstream_request(jetstream.bucket_info_subject(BUCKET))
        assert info["error"]["err_code"] == jetstream.NOT_FOUND
    await until(lambda: store.live)
    assert store.requests.server_version.startswith("2.")


async def test_a_gateway_does_not_start_on_an_unmarked_state_directory(tmp_path: Path) -> None:
    folder = BundleFolder(tmp_path, seed_file=None)
    folder.lock()
    folder.replace(b"bundle\n", b"")
    folder.close()
    check_format(tmp_path)
    (tmp_path / "format-1").unlink()

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in tmp_path.iterdir()}

    before = files()
    settings = settings_with(state={"dir": str(tmp_path)})
    with pytest.raises(OSError, match=REFUSAL):
        await SmartGateway(settings, TaskLauncher()).start()
    with pytest.raises(BackupError, match=REFUSAL):
        from_gateway(BucketKind.STATE, settings)
    assert files() == before


def test_an_unmarked_machine_directory_is_refused(tmp_path: Path) -> None:
    directory = MachineDirectory(tmp_path)
    directory.create()
    (directory.managed / "membership.json").write_text('{"machine": "gw-1"}')
    with pytest.raises(CommandError, match=REFUSAL):
        directory.load()


def test_an_unmarked_backup_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "backup"
    key = Encryptor([Identity.from_seed(bytes(32))])
    path.write_bytes(encrypt(zstd.compress(b'{"created":1,"buckets":{}}'), key, None))
    with pytest.raises(BackupError, match=REFUSAL):
        read_backup(path, key)


def test_a_new_record_version_waits_for_older_gateways(monkeypatch: pytest.MonkeyPatch) -> None:
    """A record that a gateway can read is never replaced with one that it cannot."""
    key = app_key("shop")
    plain = App("shop")
    newer = App("shop", plain_http=True)
    kind = replace(kind_at(key), version=2, version_of=lambda app: 2 if app.plain_http else 1)
    monkeypatch.setattr(acks, "kind_at", lambda _: kind)

    def check(reads: dict[str, int], stored: App = plain, written: App = newer) -> None:
        state, _ = ConfigState().with_change({key: stored})
        report = GatewayReport(
            gateway="old",
            cluster="east",
            version="0.1",
            revision=1,
            mode="live",
            leaving=False,
            problems=(),
            reads=reads,
        )
        acks.check_readable(state, {key: written}, [(report, True)], UNRESTRICTED)

    check({"apps": 2})
    check({})  # This gateway cannot read the existing record either.
    check({"apps": 1}, stored=newer)
    check({"apps": 1}, written=plain)
    with pytest.raises(ChangeRefused, match="east/old runs a version that is too old"):
        check({"apps": 1})
