"""The current code reads the files and tokens that each release wrote."""

import gzip
import json
import time
import tomllib
from contextlib import closing
from pathlib import Path

import pytest

from smartgw.base.encryption import Encryptor
from smartgw.features.certificates.data.records import CERTIFICATES, CertificateRecord
from smartgw.features.changes.backup.archive import BackupError, read_backup
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.local.backup_key import BackupKey
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import load_keys
from smartgw.features.status.outages.derive import derive
from smartgw.features.status.outages.records import Selection
from smartgw.features.status.outages.store import OutageStore
from smartgw.features.traffic.recorder import Recorder
from smartgw.features.traffic.tally import Tally
from smartgw.features.usage.formats import UsageTable, read_document
from smartgw.features.usage.index import shards_with
from smartgw.machine.supervisor.nats.journal import Journal
from smartgw.settings.load import load
from smartgw.settings.model import settings_model
from smartgw.state.buckets import BucketKind
from smartgw.state.disk_cache import read_entries
from smartgw.state.kinds import decode, kind_of, map_secrets
from smartgw_hosts import keyfile
from smartgw_hosts.joining.identity import beside, ensure_identity
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.ownership import clusters
from smartgw_hosts.tunnel.known_gateways import KnownGateways
from smartgw_hosts.tunnel.pins import PinnedKeys
from tests.support.paths import REPO
from tests.support.release.golden import GOLDEN, RELEASES, backup_in, private_copy
from tests.support.state.backup_files import read_with_usage

WITH_STATE_DIR = [release for release in RELEASES if (release / "machine/data/gateway").exists()]


@pytest.fixture(params=RELEASES, ids=lambda path: path.name)
def release(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return private_copy(request.param, tmp_path)


@pytest.fixture
def machine(release: Path) -> MachineDirectory:
    return MachineDirectory(release / "machine")


@pytest.fixture
def tokens(release: Path) -> dict[str, str]:
    return dict(json.loads((release / "tokens.json").read_text()))


def test_the_current_version_is_recorded() -> None:
    """If this fails, run `./run python -m tests.support.release.golden`."""
    version = tomllib.loads((REPO / "pyproject.toml").read_text())["project"]["version"]
    assert GOLDEN / version in RELEASES


def test_a_machine_keeps_its_settings_and_identity(machine: MachineDirectory) -> None:
    assert load(settings_model(), machine.config, {}, check_files=False).cluster == "east"
    saved = machine.load()
    assert saved is not None
    machine_id, membership = saved
    (member,) = membership.machines
    assert machine_id == member.id == "gw-1"
    assert load_keys(machine).public == member.keys
    assert clusters.parse(machine.cluster_directory.read_bytes(), strict=True).voters == ("east",)


def test_a_machine_finds_its_nats_store(machine: MachineDirectory) -> None:
    root = machine.data / "nats"
    server = json.loads((root / "journal.json").read_text())["server"]
    journal = Journal(root, server, alone=False)
    assert journal.store(journal.layout) == root / "store-1"


def test_a_backup_and_its_secrets_can_be_decrypted(
    release: Path, machine: MachineDirectory
) -> None:
    encryptor = Encryptor([keyfile.load(machine.encryption_key)])
    backup = backup_in(release)
    assert read_with_usage(release / "backup", encryptor) == backup
    secrets = []

    def reveal(name: str, sealed: str) -> str:
        secrets.append(encryptor.open(name, sealed))
        return sealed

    for key, entry in backup.state.items():
        map_secrets(decode(key, entry.value or b""), reveal)
    assert b"correct-horse" in secrets


def test_a_backup_has_every_record_that_was_stored(release: Path) -> None:
    for kind, bucket in backup_in(release).buckets.items():
        entries = sorted(bucket.records.items())
        lines = (b"%s %s\n" % (key.encode(), entry.value or b"") for key, entry in entries)
        assert b"".join(lines) == (release / f"{kind.label}.txt").read_bytes()


def test_a_backup_of_version_2_has_the_same_records(tmp_path: Path) -> None:
    release = private_copy(GOLDEN / "0.3.0", tmp_path)
    path, machine = release / "backup-streamed", MachineDirectory(release / "machine")
    assert json.loads(path.read_bytes().partition(b"\n")[0])["version"] == 2
    for key in (BackupKey(machine.backup_key), Encryptor([keyfile.load(machine.encryption_key)])):
        assert read_with_usage(path, key) == backup_in(release)


def test_a_damaged_backup_is_refused(release: Path, machine: MachineDirectory) -> None:
    path = release / "backup"
    data = path.read_bytes()
    for damaged in (data[:-1], data + b"\0", data[:-99] + bytes([data[-99] ^ 1]) + data[-98:]):
        path.write_bytes(damaged)
        with pytest.raises(BackupError, match="truncated or altered"):
            read_backup(path, Encryptor([keyfile.load(machine.encryption_key)]))


def test_issued_certificates_are_readable(release: Path) -> None:
    records = backup_in(release).buckets[BucketKind.CERTS].records
    certificates = [
        CertificateRecord.decode(key, entry.value or b"")
        for key, entry in records.items()
        if kind_of(key) == CERTIFICATES
    ]
    assert any("*.apps.test" in each.names and each.chain for each in certificates)


def test_usage_is_readable(release: Path) -> None:
    records = backup_in(release).buckets[BucketKind.USAGE].records
    stored = {key: entry.value or b"" for key, entry in records.items() if ".east.gw-1." in key}
    tables = {key: stored.pop(key) for key in list(stored) if key.startswith("tables.")}
    indexes = [stored.pop(key) for key in list(stored) if key.startswith("names.")]
    (document,) = stored.values()
    assert {key.app_id for key, _ in read_document(document)} == {"shop"}
    for key, table in tables.items():  # the oldest releases have none
        assert set(UsageTable.decode(table).labels("app_id")) == {"shop", "wiki"}
        assert shards_with("shop", indexes) == {int(key.split(".")[2])}


def test_join_tokens_are_readable(tokens: dict[str, str]) -> None:
    assert Invitation.find(tokens["gateway"]).encode() == tokens["gateway"]
    assert JoinToken.parse(tokens["host"]).encode() == tokens["host"]


def test_a_host_finds_its_key_and_what_it_has_learned(
    release: Path,
    machine: MachineDirectory,
    tokens: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(release / "host"))
    files = set(release.rglob("*"))
    token = JoinToken.parse(tokens["host"])
    key_file, _ = ensure_identity(token, "http://127.0.0.1:3000", None, "shop-1")
    assert set(release.rglob("*")) == files
    rotated_key = keyfile.load(machine.cluster_key).public_key
    assert rotated_key not in token.pins
    assert rotated_key in PinnedKeys(token.pins, beside(key_file, "pins")).keys
    assert KnownGateways(beside(key_file, "gateways"), token.urls).urls


@pytest.mark.parametrize("release", WITH_STATE_DIR, ids=lambda path: path.name, indirect=True)
class TestStateDirectory:
    @pytest.fixture
    def folder(self, machine: MachineDirectory) -> Path:
        return machine.data / "gateway"

    def test_the_saved_state_is_whole(
        self, release: Path, machine: MachineDirectory, folder: Path
    ) -> None:
        (journal,) = folder.glob("desired.changes-*")
        key = keyfile.load(machine.cluster_key).public_key
        bundle = (folder / "desired").read_bytes()
        entries, _ = read_entries(bundle, journal.read_bytes(), "east", key)
        assert {entry.key for entry in entries} >= backup_in(release).state.keys()

    def test_outages_are_readable(self, folder: Path) -> None:
        with closing(OutageStore(folder / "outages.db")) as store:
            store.open("east/gw-1", time.time())
            history = store.find(Selection(app_id="shop", since=0, until=2**32))
        found = derive({"east/gw-1": history}, time.time())
        (shop,) = (item for item in found if item.outage.app_id)  # the others are the gateway's
        assert (shop.outage.app_id, shop.outage.state) == ("shop", "down")
        assert shop.requests.failed

    def test_the_traffic_history_is_readable(self, folder: Path) -> None:
        recorder = Recorder("east/gw-1", lambda app_id: "default")
        lines = gzip.decompress((folder / "traffic.history").read_bytes()).splitlines()
        list(recorder.restore(lines))
        steps = recorder.records(("default", "shop"), tier=0)
        assert sum(Tally.unpack(packed).requests for _, packed in steps) > 1
