"""Tests that the on-disk state round-trips and that invalid files are rejected."""

import asyncio
import threading
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.apps.records import app_key, register
from smartgw.features.kinds import load_kinds
from smartgw.state import disk_cache as cache
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.disk.bundle import (
    ALL_TENANTS,
    BundleScope,
    FileRejectReason,
    HighestSeen,
    SnapshotRefused,
    read_bundle,
)
from smartgw.state.disk_cache import JOURNAL_ENTRY_FORMAT, StateFileWriter, bundle_of, read
from smartgw.state.kinds import Record, encode, key_of
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateways.gateway import identity_of, seed_file
from tests.support.processes.servers import WAIT_TIMEOUT

load_kinds()  # The constants below encode records during collection.

CLUSTER_IDENTITY = identity_of("the cluster")
RECORDS: list[Record] = [
    register(app_id="shop", hostnames=["www.example.com"], origins=["https://a.example"]),
    register(app_id="tön", label="store", state="suspended", limit=9, labels={"a": "b c"}),
    Enrollment("h1", CLUSTER_IDENTITY.public_key, "c1", ("shop", "s *"), 1_900_000_000.25),
]
VALUES = {
    **{key_of(record): encode(record) for record in RECORDS},
    app_key("newer"): b'{"v": 99,\n "more": " "}',
    app_key("broken"): b"\xff\n\x00 ~",
    "zones.x": b"",
}


def state(values: dict[str, bytes]) -> ConfigState:
    """Build the state from a bucket with the given values."""
    draft = Draft(ConfigState())
    for revision, (key, value) in enumerate(values.items(), 3):
        draft.apply_entry(KeyValueEntry(key, value, revision, 1_800_000_000.123456 + revision))
    return draft.build(len(values) + 9, "2026-01-01T00:00:00.123456789Z")[0]


STATE = replace(state(VALUES), generation_offset=100)
SCOPE = BundleScope("c1", "gw-1", ALL_TENANTS)
DATA = bundle_of(STATE, SCOPE, 1_800_000_000.5, CLUSTER_IDENTITY)


def rejection_reason(data: bytes, seen: int = 0, changes: bytes = b"") -> FileRejectReason:
    with pytest.raises(SnapshotRefused) as refused:
        read(data, changes, HighestSeen(seen), "c1", CLUSTER_IDENTITY.public_key)
    assert str(refused.value).isprintable()
    return refused.value.fault


def persistent_fields(config_state: ConfigState) -> object:
    """Return the parts of a state that must survive a restart."""
    numbers = (
        config_state.digest,
        config_state.revision,
        config_state.generation,
        config_state.bucket,
        config_state.skipped,
        config_state.newer,
    )
    return dict(config_state.records.items()), dict(config_state.claims.items()), numbers


class Disk:
    """A state directory and a changing state."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.desired = STATE
        self.persisted = self.process()

    def process(self) -> StateFileWriter:
        seed = seed_file(self.folder / "cluster.seed", "the cluster")
        return StateFileWriter(self.folder, SCOPE, seed, lambda: self.desired)

    def change(self, key: str, value: bytes | None) -> None:
        draft, revision = Draft(self.desired), self.desired.revision + 1
        draft.apply_entry(KeyValueEntry(key, value, revision, 5.0))
        self.desired = draft.build(revision, self.desired.bucket)[0]
        self.persisted.flush(1_800_000_001.0)

    def restarted(self) -> object:
        process = self.process()
        found = process.read()
        return process.folder.refused if found is None else persistent_fields(found.state)

    @property
    def changes(self) -> Path:
        (path,) = self.folder.glob("desired.changes-*")
        return path


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    fixture = Disk(tmp_path)
    fixture.persisted.flush(1_800_000_000.5)
    return fixture


def test_a_stale_state_keeps_its_age_across_a_restart(tmp_path: Path) -> None:
    seed = seed_file(tmp_path / "cluster.seed", "the cluster")
    cut_off = StateFileWriter(tmp_path, SCOPE, seed, lambda: STATE, age=lambda: 3_600.0)
    cut_off.prepare_write()(1_800_003_600.0)
    assert StateFileWriter(tmp_path, SCOPE, seed, lambda: STATE).read().time == 1_800_000_000.0


def test_changes_are_appended_beside_a_bundle(disk: Disk) -> None:
    """A restart finds each change, with revisions and unreadable records."""
    assert disk.restarted() == persistent_fields(STATE)
    for key, value in (
        (app_key("new"), encode(register(app_id="new")).replace(b",", b", ")),
        (app_key("shop"), None),
        ("probers.c1.x", b"\n"),
    ):
        disk.change(key, value)
        assert disk.restarted() == persistent_fields(disk.desired)
    assert (disk.folder / "desired").read_bytes() == DATA
    disk.persisted.prepare_write()(1_800_000_002.0)
    bundle = read_bundle((disk.folder / "desired").read_bytes(), [CLUSTER_IDENTITY.public_key])
    assert bundle.head.version == disk.desired.version
    assert disk.restarted() == persistent_fields(disk.desired)


def test_backups_read_the_same_records_without_decoding_them(disk: Disk) -> None:
    added = encode(register(app_id="new"))
    disk.change(app_key("new"), added)
    disk.change(app_key("shop"), None)
    changes, key = disk.changes.read_bytes(), CLUSTER_IDENTITY.public_key
    expected = {name: value for name, value in VALUES.items() if name != app_key("shop")}
    writes = {
        name: (entry.revision, entry.time, entry.digest_part)
        for name, entry in disk.desired.records.items()
    }

    entries, revision = cache.read_entries(DATA, changes, "c1", key)
    assert revision == disk.desired.revision
    assert {entry.key: entry.value for entry in entries} == expected | {app_key("new"): added}
    assert all((entry.revision, entry.time) == writes[entry.key][:2] for entry in entries)

    copy = cache.read_revisions(changes, "c1", key)
    assert (copy.revision, copy.bucket) == (revision, disk.desired.bucket)
    assert writes == {
        name: (entry.revision, entry.time, entry.digest_part)
        for name, entry in copy.records.items()
    }
    with pytest.raises(SnapshotRefused):
        cache.read_revisions(changes.replace(b'"new"', b'"NEW"'), "c1", key)


def test_the_changes_are_bounded(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    """Once the changes outgrow their bundle, a new bundle replaces both."""
    monkeypatch.setattr(cache, "_MIN_JOURNAL_BYTES", 0)
    disk.persisted.prepare_write()(1.0)
    for limit in range(1, 20):
        disk.change(app_key("shop"), encode(register(app_id="shop", limit=limit)))
        assert disk.changes.stat().st_size < 3 * len(DATA)
    assert disk.restarted() == persistent_fields(disk.desired)


def test_a_crash_costs_only_the_change_that_was_being_written(disk: Disk) -> None:
    """A partially written change is never served."""
    before = disk.changes.stat().st_size
    disk.change(app_key("shop"), None)
    data = disk.changes.read_bytes()
    for length in range(before, len(data), 7):
        disk.changes.write_bytes(data[:length])
        assert disk.restarted() == persistent_fields(STATE)


def test_corruption_is_not_mistaken_for_a_crash(disk: Disk) -> None:
    """Acknowledged changes do not vanish silently."""
    for name in ("first", "second"):
        disk.change(app_key(name), encode(register(app_id=name)))
    disk.changes.write_bytes(disk.changes.read_bytes().replace(b'"first"', b'"frost"'))
    assert disk.restarted() is FileRejectReason.BAD_SIGNATURE


def test_restored_old_files_are_rejected(disk: Disk) -> None:
    """A generation below the highest one seen is rejected."""
    disk.change(app_key("shop"), None)
    disk.persisted.prepare_write()(1.0)
    (disk.folder / "desired").write_bytes(DATA)
    assert disk.restarted() is FileRejectReason.ROLLED_BACK


def test_a_bundle_alone_is_enough() -> None:
    """An exported bundle starts a gateway."""
    found = read(DATA, b"", HighestSeen(), "c1", CLUSTER_IDENTITY.public_key).state
    assert (found.version, found.generation) == (STATE.version, STATE.generation)


async def test_on_disk_is_true_or_raises(disk: Disk) -> None:
    """A change is acknowledged only once on disk, after the previous process has exited."""
    successor = disk.process()
    successor.start(lambda: True)
    waiting = asyncio.create_task(successor.wait_until_saved())
    await asyncio.sleep(0.05)
    assert not waiting.done()
    await disk.persisted.stop()
    await waiting
    disk.changes.unlink()
    disk.desired = replace(STATE, revision=99)
    with pytest.raises(OSError, match="cannot be saved"):
        await successor.wait_until_saved()
    with pytest.raises(OSError, match="cannot be saved"):
        await successor.wait_until_saved(retry=False)
    await successor.wait_until_saved()
    assert disk.restarted() == persistent_fields(disk.desired)
    await successor.stop()


async def test_writes_that_wait_for_a_slow_disk_leave_threads_for_other_work(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = threading.Event()
    monkeypatch.setattr(disk.persisted, "flush", lambda _: synced.wait())
    disk.persisted.start(lambda: True)
    writes = asyncio.gather(*(disk.persisted.wait_until_saved() for _ in range(40)))
    await asyncio.sleep(0)
    try:
        await asyncio.wait_for(asyncio.to_thread(int), WAIT_TIMEOUT)
    finally:
        synced.set()
        await writes
        await disk.persisted.stop()


def test_a_damaged_file_is_never_served() -> None:
    """A file that is truncated or altered at any byte is never served."""
    for index in range(len(DATA)):
        assert rejection_reason(DATA[:index]) is FileRejectReason.TRUNCATED
        data = bytearray(DATA)
        data[index] ^= 1 << index % 8
        assert rejection_reason(bytes(data)) in FileRejectReason


@pytest.mark.parametrize("scope", [replace(SCOPE, cluster="c2"), replace(SCOPE, tenants=("a",))])
def test_bundle_with_another_scope_is_rejected(scope: BundleScope) -> None:
    """A bundle with another scope is rejected, since it could expose restricted apps."""
    assert (
        rejection_reason(bundle_of(STATE, scope, 1.0, CLUSTER_IDENTITY))
        is FileRejectReason.FOREIGN_SCOPE
    )


@pytest.mark.parametrize(
    "body",
    [
        b"[]\n",
        b"{}\n",
        b'{"cluster":"c1","generation":1,"time":1,"bucket":"b","revision":-1}\n',
        b'{"cluster":"c1","generation":1,"time":1,"bucket":1,"revision":1}\n',
        *(
            b'{"cluster":"c1","generation":1,"time":1,"bucket":"b","revision":1}\n%b\n' % line
            for line in (b"", b"a 1 1", b"a 1 1 1", b"a x 1 1 {}", b"a 1 x 1 {}", b"a 1 1 z {}")
        ),
    ],
)
def test_signed_but_malformed_bundle_is_rejected(body: bytes) -> None:
    """A validly signed but malformed body is rejected without a crash."""
    assert (
        rejection_reason(DATA, changes=JOURNAL_ENTRY_FORMAT.seal(body, CLUSTER_IDENTITY))
        is FileRejectReason.MALFORMED
    )


@given(st.binary(max_size=300))
def test_any_bytes_are_refused(data: bytes) -> None:
    """Arbitrary file content is rejected with a reason."""
    assert rejection_reason(data) in FileRejectReason
