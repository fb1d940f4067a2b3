"""Tests for the on-disk cache of certificate records under failures."""

import asyncio
import contextlib
import resource
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import nats
import pytest

from smartgw.base.os.disk import STALL_SECONDS
from smartgw.features.certificates import bucket as bucket_module
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.bucket_file import RecordCache, RecordReader
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.state import jetstream, watcher
from smartgw.state.config_state import FullSync, KeyValueEntry
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.state.watcher import BucketFollower
from smartgw_hosts.nats_client.client import NatsClient
from tests.support.processes.servers import Nats
from tests.support.state.jetstream_api import back_up, restore_bucket
from tests.support.state.state_stores import until

BUCKET = "records"
WRITER = """
import itertools, sys
from pathlib import Path
from smartgw.features.certificates.bucket_file import RecordCache
from smartgw.state.config_state import KeyValueEntry
records = RecordCache(Path(sys.argv[1]))
for number in itertools.count(1):
    records.put(KeyValueEntry(f"key-{number % 50}", bytes(3_000), number, 0.0))
    if number % 100 == 0:
        records.checkpoint()
    print(number, flush=True)
"""


def test_a_killed_process_loses_no_record(tmp_path: Path) -> None:
    """Written records survive SIGKILL, and the file does not outgrow its content."""
    path = tmp_path / "records.db"
    writer = subprocess.Popen(
        [sys.executable, "-c", WRITER, str(path)], stdout=subprocess.PIPE, text=True
    )
    assert writer.stdout is not None
    with writer:
        lines = [writer.stdout.readline() for _ in range(333)]
        writer.kill()
        last = int([*lines, *writer.stdout][-1])
    records = RecordCache(path)
    revisions = records.revisions([f"key-{number}" for number in range(50)])
    assert set(revisions.values()) in ({*range(last - 49, last + 1)}, {*range(last - 48, last + 2)})
    assert path.stat().st_size < 500_000
    assert path.stat().st_mode & 0o077 == 0
    records.close()


def test_a_corrupt_file_is_recreated(tmp_path: Path) -> None:
    """The gateway starts and reloads all records from the bucket."""
    path = tmp_path / "records.db"
    path.write_bytes(b"no database" * 1_000)
    records = RecordCache(path)
    assert (len(records), records.known) == (0, ("", 0))
    records.close()


def test_a_file_with_a_valid_schema_and_corrupt_records_is_recreated(tmp_path: Path) -> None:
    path = tmp_path / "records.db"
    RecordCache(path).close()
    with contextlib.closing(sqlite3.connect(path)) as database:
        (size,) = database.execute("PRAGMA page_size").fetchone()
        query = "SELECT rootpage FROM sqlite_master WHERE tbl_name = 'records'"
        pages = database.execute(query).fetchall()
    with path.open("r+b") as file:
        for (page,) in pages:
            file.seek((page - 1) * size)
            file.write(bytes(size))
    with contextlib.closing(RecordCache(path)) as records:
        records.put(KeyValueEntry("key", b"value", 1, 0.0))
        assert records.value("key") == b"value"


async def test_corruption_is_repaired_at_run_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Startup does not wait for an integrity check of the entire file.

    When corruption is found, all records are reloaded and become visible to the workers.
    """
    monkeypatch.setattr(bucket_module, "ANNOUNCE_DELAY_SECONDS", 0.0)
    keys, path = [f"key-{number}" for number in range(60)], tmp_path / "records.db"

    async def run(url: str, new: Sequence[str] = ()) -> None:
        """Write the new records, and wait until the file contains all records."""
        records, reader = RecordCache(path), RecordReader(path)

        def is_complete() -> bool:
            with contextlib.suppress(sqlite3.DatabaseError):
                return all(reader.get(key) is not None for key in keys)
            return False

        assert not is_complete()
        nats_client = NatsClient((url,), name="gw", on_state=lambda up: bucket.on_bus(up))
        bucket = RecordBucket(nats_client, "_INBOX.gw", BUCKET, 1, 3_600.0, records, lambda _: None)
        bucket.start()
        await nats_client.start()
        try:
            await until(lambda: bucket.loaded)
            for key in new:
                await bucket.write(key, bytes(3_000), 0)
            await until(is_complete)
        finally:
            await bucket.stop()
            await nats_client.stop()
            reader.close()
            records.close()

    async with Nats(jetstream=True) as server:
        await run(server.url, keys)
        with path.open("r+b") as file:
            file.seek(path.stat().st_size // 2)
            file.write(bytes(50_000))
        await run(server.url)


async def test_a_sync_to_a_full_disk_does_not_count_as_complete(tmp_path: Path) -> None:
    """Unwritten records are fetched again. A deleted file is reported, not recreated."""
    records = RecordCache(tmp_path / "records.db")
    nats_client = NatsClient(("nats://127.0.0.1:1",), name="gw")
    bucket = RecordBucket(nats_client, "_INBOX.gw", BUCKET, 1, 1.0, records, lambda _: None)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    for full in (True, False):
        sweep = FullSync("bucket", 1, replace=True)
        bucket.begin_sync(sweep)
        bucket.add_entry(KeyValueEntry("one", bytes(3_000), 1, 0.0), from_sync=True)
        if full:
            resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
        else:
            records.path.unlink()
        try:
            with pytest.raises(watcher.WatchInterrupted, match="cannot be saved"):
                await bucket.end_sync(sweep)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        bucket.abort_sync()
        assert bucket.persist_error
        assert (bucket.position, len(records)) == (("", 0), 0)
    # A starting worker does not recreate the file either.
    reader = RecordReader(records.path)
    with pytest.raises(sqlite3.Error):
        reader.get("one")
    reader.close()
    assert not records.path.exists()
    records.close()


def test_orders_in_progress_are_found_at_once(tmp_path: Path) -> None:
    """A starting gateway answers other gateways' challenges, however many names exist."""
    records = RecordCache(tmp_path / "records.db")
    for name, holder in (("a.test", ""), ("b.test", "gw-2"), ("c.test", "")):
        record = CertificateRecord((name,), holder=holder)
        records.put(KeyValueEntry(certificate_key(name), record.encode(), 1, 0.0))
    assert records.urgent_keys() == [certificate_key("b.test")]
    records.close()


async def test_a_restored_bucket_replaces_the_cache(tmp_path: Path) -> None:
    """A restored backup replaces all records atomically, and an unchanged bucket is kept."""
    async with Nats(jetstream=True) as server:
        client = await nats.connect(server.url)
        nats_client = NatsClient((server.url,), name="gw", on_state=lambda up: bucket.on_bus(up))
        records = RecordCache(tmp_path / "records.db")
        bucket = RecordBucket(nats_client, "_INBOX.gw", BUCKET, 1, 0.2, records, lambda _: None)
        reader = RecordReader(records.path)

        def values() -> dict[str, bytes | None]:
            entries = {key: reader.get(key) for key in ("one", "two", "three")}
            return {key: entry.value for key, entry in entries.items() if entry is not None}

        bucket.start()
        await nats_client.start()
        try:
            await until(lambda: bucket.loaded)
            await bucket.write("one", b"1", 0)
            await bucket.write("two", b"1", 0)
            backup = await back_up(client, BUCKET)
            await until(lambda: "two" in values())
            await bucket.write("one", b"2", bucket.revision("one"))
            await bucket.write("three", b"1", 0)
            await bucket.write("two", None, bucket.revision("two"))
            await until(lambda: values() == {"one": b"2", "three": b"1"})
            await restore_bucket(client, BUCKET, backup)
            await until(lambda: values() == {"one": b"1", "two": b"1"})
        finally:
            await bucket.stop()
            await nats_client.stop()
            await client.close()
        assert records.known == bucket.position
        reader.close()
        records.close()


async def test_a_locked_file_loses_no_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A locked cache file loses no record, so no challenge response is missed."""
    monkeypatch.setattr(watcher, "RESYNC_JITTER_SECONDS", 3_600.0)
    async with Nats(jetstream=True) as server:
        nats_client = NatsClient((server.url,), name="gw", on_state=lambda up: bucket.on_bus(up))
        records = RecordCache(tmp_path / "records.db")
        bucket = RecordBucket(nats_client, "_INBOX.gw", BUCKET, 1, 3_600.0, records, lambda _: None)
        bucket.start()
        await nats_client.start()
        try:
            await until(lambda: bucket.loaded)
            with contextlib.closing(sqlite3.connect(records.path, isolation_level=None)) as other:
                other.execute("BEGIN IMMEDIATE")
                await bucket.write("one", b"1", 0)
                await until(lambda: bucket.fault)
            await until(lambda: "one" in records.revisions(["one"]))
        finally:
            await bucket.stop()
            await nats_client.stop()
            records.close()


async def test_an_overwritten_record_can_be_read_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watch can deliver a write after its acknowledgment has arrived."""
    deliver, loop = BucketFollower._on_message, asyncio.get_running_loop()
    monkeypatch.setattr(
        BucketFollower, "_on_message", lambda *message: loop.call_later(0.05, deliver, *message)
    )
    records = RecordCache(tmp_path / "certificates.db")
    async with Nats(jetstream=True) as server:
        nats_client = NatsClient((server.url,), name="gw", on_state=lambda up: bucket.on_bus(up))
        bucket = RecordBucket(nats_client, "_INBOX.gw", BUCKET, 1, 3_600.0, records, lambda _: None)
        bucket.start()
        await nats_client.start()
        try:
            await until(lambda: bucket.loaded)
            for value in (b"first", b"second"):
                await bucket.overwrite("records.one", value)
                entry = records.get("records.one")
                assert entry is not None
                assert entry.value == value
        finally:
            await bucket.stop()
            await nats_client.stop()
            records.close()


async def test_a_replica_that_lacks_records_does_not_cause_an_overwrite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new gateway that missed the built-in CA's record would replace the CA."""

    async def create_root(url: str, name: str) -> None:
        records = RecordCache(tmp_path / f"{name}.db")
        nats_client = NatsClient((url,), name=name, on_state=lambda up: bucket.on_bus(up))
        bucket = RecordBucket(nats_client, "_INBOX.gw", BUCKET, 1, 3_600.0, records, lambda _: None)
        bucket.start()
        await nats_client.start()
        try:
            await until(lambda: bucket.loaded)
            await bucket.write("roots.test", name.encode(), 0)
        finally:
            await bucket.stop()
            await nats_client.stop()
            records.close()

    def find_nothing_once(bucket: str, name: str, start: int | None) -> tuple[str, bytes]:
        monkeypatch.setattr(jetstream, "create_consumer_request", create_request)
        subject, request = create_request(bucket, name, start)
        return subject, request.replace(b"last_per_subject", b"new")

    create_request = jetstream.create_consumer_request
    async with Nats(jetstream=True) as server:
        await create_root(server.url, "first")
        monkeypatch.setattr(jetstream, "create_consumer_request", find_nothing_once)
        with pytest.raises(Conflict):
            await create_root(server.url, "second")


async def test_nothing_is_written_after_a_handover(tmp_path: Path) -> None:
    """The replaced process is still connected, but a rotation may drop its encryption key."""
    records = RecordCache(tmp_path / "records.db")
    async with Nats(jetstream=True) as server:
        nats_client = NatsClient((server.url,), name="gw", on_state=lambda up: bucket.on_bus(up))
        bucket = RecordBucket(nats_client, "_INBOX.gw", BUCKET, 1, 3_600.0, records, lambda _: None)
        bucket.start()
        await nats_client.start()
        try:
            await until(lambda: bucket.loaded)
            await bucket.overwrite("key", b"before")
            await bucket.stop()
            with pytest.raises(StateUnavailable, match="shutting down"):
                await bucket.overwrite("key", b"after")
        finally:
            await bucket.stop()
            await nats_client.stop()
            records.close()


async def test_a_stalled_write_fails_and_leaves_the_records_readable(tmp_path: Path) -> None:
    recovered = threading.Event()
    with contextlib.closing(RecordCache(tmp_path / "records.db")) as records:
        records.put(KeyValueEntry("key", b"old", 1, 0.0))
        records._write.set_trace_callback(lambda _: recovered.wait(30))
        for write in (records.begin, records.begin, records.reset, lambda: records.latest("key")):
            with pytest.raises(sqlite3.OperationalError, match="not responding"):
                write()
        assert records.value("key") == b"old"
        recovered.set()
        await until(lambda: not records._writer.is_busy)
        records.put(KeyValueEntry("key", b"new", 2, 0.0))
        assert records.value("key") == b"new"


@pytest.mark.extended
async def test_a_large_commit_is_not_mistaken_for_a_stalled_disk(tmp_path: Path) -> None:
    """An error would restart the full sync, whose commit would then fail in the same way."""
    records = RecordCache(tmp_path / "records.db")
    try:
        records.begin()
        for number in range(5_000):
            records.put(KeyValueEntry(f"key-{number}", b"value", revision=1, time=0.0))
        records._write.set_trace_callback(lambda _: time.sleep(STALL_SECONDS * 1.2))
        await records.commit()
        assert len(records) == 5_000
    finally:
        records.close()
