"""Backups and restores stream the usage, which can be far larger than a machine's memory."""

import asyncio
import os
import random
import threading
import tracemalloc
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.base.encryption import Encryptor
from smartgw.cli.restore_sources import RestoreRequest, choose_sources
from smartgw.features.changes.backup.archive import (
    Backup,
    BackupError,
    BackupFile,
    BucketSnapshot,
    read_backup,
    writing_backup,
)
from smartgw.features.changes.backup.client import BucketClient, Write, connect
from smartgw.features.changes.backup.create import copy_usage
from smartgw.features.changes.backup.plan import BucketWrite, make_plan
from smartgw.features.changes.backup.restore import restore_bucket
from smartgw.features.changes.backup.sources import data_of
from smartgw.settings.gateway import Settings
from smartgw.state import jetstream
from smartgw.state.buckets import LOST_KEY, RESTORE_KEY, BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw_hosts.protocol.identity import Identity
from tests.support.processes.servers import Nats
from tests.support.state.backup_files import read_with_usage

USAGE = BucketKind.USAGE
KEY = Encryptor([Identity.from_seed(bytes(32))])
DOCUMENT_BYTES = 50_000


def documents(count: int) -> Iterator[KeyValueEntry]:
    for number in range(count):
        value = random.Random(number).randbytes(DOCUMENT_BYTES)
        yield KeyValueEntry(f"tables.{number}", value, number + 1, 1_700_000_000.25)


def write_file(path: Path, count: int) -> Path:
    with writing_backup(path, Backup(1.0, {USAGE: BucketSnapshot({})}), KEY) as append:
        for entry in documents(count):
            append(entry)
    return path


class Installation:
    """A usage bucket, and the steps of the commands that back it up and restore it."""

    def __init__(self, client: BucketClient, settings: Settings) -> None:
        self.client = client
        self.settings = settings

    async def plan(self, file: BackupFile) -> BucketWrite | None:
        request = RestoreRequest(file, False, (), True, None)
        return make_plan(
            await choose_sources(self.client, self.settings, request, USAGE), 2.0
        ).write

    async def restore(self, path: Path) -> int:
        """Return the number of records that were added."""
        with await asyncio.to_thread(path.open, "rb") as opened:
            file = BackupFile(path.name, opened, KEY)
            if (write := await self.plan(file)) is None:
                return 0
            await restore_bucket(self.client, USAGE, write.source, 1, read_streamed=file.usage)
            return len(write.source.streamed_keys)

    async def listed(self) -> Backup:
        return Backup(2.0, {USAGE: data_of(USAGE, await self.client.read(USAGE))})

    async def back_up(self, path: Path, listed: Backup) -> Backup:
        with writing_backup(path, listed, KEY) as append:
            return await copy_usage(self.client, listed, append)

    async def put(self, key: str, value: bytes | None) -> None:
        headers = jetstream.put_headers(jetstream.DELETION if value is None else {})
        await self.client.put(USAGE, key, value or b"", headers)

    async def values(self, *keys: str) -> list[bytes | None]:
        return [entry.value async for entry in self.client.get(USAGE, keys)]


@pytest.fixture(scope="module")
def nats() -> Iterator[Nats]:
    with Nats(jetstream=True) as server:
        yield server


@pytest.fixture
async def site(nats: Nats) -> AsyncIterator[Installation]:
    settings = Settings.model_validate(
        {
            "cluster": "east",
            "base_domains": ["apps.test"],
            "host_networks": ["127.0.0.0/8"],
            "nats": {"servers": [nats.url]},
            "state": {"bucket": f"test-{os.urandom(4).hex()}"},
        }
    )
    async with connect(settings) as client:
        yield Installation(client, settings)


@pytest.mark.extended
async def test_usage_is_never_held_in_memory(site: Installation, tmp_path: Path) -> None:
    count = 600
    first = write_file(tmp_path / "first", count)
    tracemalloc.start()
    try:
        assert await site.restore(first) == count
        await site.back_up(tmp_path / "second", await site.listed())
        assert await site.restore(first) == 0
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < count * DOCUMENT_BYTES / 4
    copied = read_with_usage(tmp_path / "second", KEY).buckets[USAGE].records
    assert len(copied) == count
    for entry in documents(count):
        assert replace(copied[entry.key], revision=entry.revision) == entry


async def test_a_restore_adds_only_what_is_missing(site: Installation, tmp_path: Path) -> None:
    file = write_file(tmp_path / "backup", 3)
    await site.client.create(USAGE, 1, after_revision=0)
    await site.put("tables.0", b"a higher count")
    await site.put("tables.1", None)
    await site.put(LOST_KEY, b"{}")
    assert await site.restore(file) == 2
    expected = [b"a higher count", *(entry.value for entry in [*documents(3)][1:])]
    assert await site.values("tables.0", "tables.1", "tables.2", LOST_KEY, RESTORE_KEY) == expected
    assert await site.restore(file) == 0


async def test_a_count_that_is_stored_during_a_restore_is_kept(
    site: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_batch = site.client.put_batch

    async def put_batch_after_gateway(kind: BucketKind, writes: Sequence[Write]) -> None:
        if not await site.values("tables.19"):
            await site.put("tables.19", b"a higher count")
        await put_batch(kind, writes)

    monkeypatch.setattr(site.client, "put_batch", put_batch_after_gateway)
    source = BucketSnapshot({}, streamed_keys={entry.key for entry in documents(20)})
    await restore_bucket(site.client, USAGE, source, 1, read_streamed=lambda: documents(20))
    assert await site.values("tables.19") == [b"a higher count"]
    assert len(await site.values(*source.streamed_keys)) == 20


async def test_a_backup_counts_only_the_records_that_it_has(
    site: Installation, tmp_path: Path
) -> None:
    await site.restore(write_file(tmp_path / "first", 3))
    listed = await site.listed()
    await site.put("tables.1", None)
    written = await site.back_up(tmp_path / "second", listed)
    assert written.buckets[USAGE].streamed_keys == {"tables.0", "tables.2"}
    assert read_backup(tmp_path / "second", KEY) == written


async def test_a_bucket_that_is_lost_during_a_backup_leaves_the_previous_file(
    site: Installation, tmp_path: Path
) -> None:
    file = write_file(tmp_path / "backup", 3)
    await site.restore(file)
    listed = await site.listed()
    await site.put(LOST_KEY, b"{}")
    with pytest.raises(BackupError, match="missing or incomplete"):
        await site.back_up(file, listed)
    assert read_backup(file, KEY).created == 1.0
    assert await asyncio.to_thread(os.listdir, tmp_path) == ["backup"]


@pytest.mark.parametrize("kept_bytes", [-1, -85, -70_000])
async def test_a_file_that_is_damaged_at_its_end_restores_nothing(
    site: Installation, tmp_path: Path, kept_bytes: int
) -> None:
    """Without its last 85 bytes, the file has all records, and lacks only the signature."""
    file = write_file(tmp_path / "backup", 20)
    file.write_bytes(file.read_bytes()[:kept_bytes])
    with pytest.raises(BackupError, match="truncated or altered"):
        await site.restore(file)
    assert await site.client.info(USAGE) is None


def test_a_file_that_is_overwritten_after_its_check_yields_nothing(tmp_path: Path) -> None:
    path = write_file(tmp_path / "backup", 3)
    with path.open("rb", buffering=0) as opened:
        file = BackupFile(path.name, opened, KEY)
        path.write_bytes(write_file(tmp_path / "other", 3).read_bytes())
        with pytest.raises(BackupError, match="truncated or altered"):
            next(file.usage())


def test_a_backup_can_come_from_a_pipe(tmp_path: Path) -> None:
    path = write_file(tmp_path / "backup", 3)
    os.mkfifo(pipe := tmp_path / "pipe")
    download = threading.Thread(target=pipe.write_bytes, args=(path.read_bytes(),))
    download.start()
    assert read_backup(pipe, KEY) == read_backup(path, KEY)
    download.join()
