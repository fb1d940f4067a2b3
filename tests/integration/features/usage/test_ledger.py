"""Tests for daily usage, summed across all gateways."""

import asyncio
import contextlib
import json
import zlib
from collections.abc import AsyncIterator
from dataclasses import astuple
from datetime import timedelta
from pathlib import Path
from random import Random

import pytest

from smartgw.features.usage import book as usage_book
from smartgw.features.usage import service
from smartgw.features.usage.book import UsageBook
from smartgw.features.usage.formats import (
    MAX_DAYS,
    MAX_DOCUMENT_BYTES,
    UsageTable,
    filter_document,
    read_document,
)
from smartgw.features.usage.service import RemoteDocument, UsageLedger, today
from smartgw.settings.gateway import Settings
from smartgw.telemetry.traffic_counts import ANONYMOUS, OTHER
from smartgw.telemetry.usage_row import NUMBERS, UsageKey, UsageSums
from smartgw_hosts.nats_client.client import NatsClient
from tests.support.processes.servers import Nats
from tests.support.samples.usage import DAY, book_of, documents_of, metered, read_day, rows_of
from tests.support.state.state_stores import until

KEY = UsageKey("chat", "key1", "llama", "acme", hostname="chat.a.example")
SUMS = UsageSums(2, 1, 90, 60, 0, 30, 1, 700, bytes_received=11, bytes_sent=22)
CALLS = [(KEY, SUMS)]


def settings(gateway: str, **sections: object) -> Settings:
    required = {"cluster": "c1", "base_domains": ["a.example"], "host_networks": ["127.0.0.0/8"]}
    return Settings.model_validate({**required, "gateway": gateway, **sections})


@contextlib.asynccontextmanager
async def two_ledgers() -> AsyncIterator[tuple[UsageLedger, UsageLedger]]:
    with Nats("max_payload: 65536", jetstream=True) as nats:
        client = NatsClient([nats.url], name="one")
        ledgers = UsageLedger(settings("gw-1"), client), UsageLedger(settings("gw-2"), client)
        await client.start()
        await client.wait_connected()
        try:
            yield ledgers
        finally:
            await client.stop()


async def test_usage_survives_a_stop_without_nats(tmp_path: Path) -> None:
    with Nats(jetstream=True) as nats:
        client = NatsClient([nats.url], name="one")
        own = settings("gw-1", state={"dir": tmp_path})
        cut_off = UsageLedger(own, client)
        cut_off.start()
        cut_off.add(CALLS)
        await cut_off.stop()
        assert any((tmp_path / "usage").iterdir())

        client = NatsClient([nats.url], name="two")
        restarted = UsageLedger(own, client)
        await client.start()
        restarted.start()
        try:
            await until(lambda: not list(tmp_path.glob("usage/*")))
            assert await read_day(restarted, today()) == {KEY: SUMS}
        finally:
            await restarted.stop()
            await client.stop()


def test_a_day_is_written_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Documents fit in a NATS message, and rows beyond the limit are aggregated."""
    monkeypatch.setattr(usage_book, "MAX_ROWS", 3_000)
    keys = [UsageKey("chat", f"key{number}", "m") for number in range(3_100)]
    documents = documents_of(book_of(metered(key, calls=1, units=2) for key in keys))
    assert len(documents) > 1
    assert max(map(len, documents)) < MAX_DOCUMENT_BYTES
    rows = dict(row for document in documents for row in read_document(document))
    assert len(rows) == 3_001
    assert rows[UsageKey("chat", "key7", "m")] == UsageSums(calls=1, units=2)
    assert rows[UsageKey("chat", OTHER, "m")] == UsageSums(calls=100, units=200)


def test_long_names_and_large_numbers_fit_in_a_message() -> None:
    random = Random(0)
    callers = ["".join(chr(random.randrange(32, 9_000)) for _ in range(600)) for _ in range(40)]
    callers += map(str, range(1_000))
    large = dict.fromkeys(("calls", "units", "input", "output", "cost", "bytes_sent"), 10**13)
    book = book_of(metered(KEY._replace(caller=caller), **large) for caller in callers)
    assert max(len(part.encode()) for part in book.take_changed()) < MAX_DOCUMENT_BYTES


def test_documents_in_unknown_formats_are_rejected() -> None:
    """Only documents in this version's format count as usage."""
    row = ["chat", "key1", "", "", "", *[0] * 8]
    for invalid_document in (
        {"v": 2, "rows": []},
        {"v": 1, "rows": [["chat", "key1", 1]]},
        {"v": 1, "rows": [row], "traffic": []},
        {"v": 1, "rows": [row], "traffic": [[1, 2, 3]]},
        {"v": 1, "rows": [row], "columns": []},
        {"v": 1, "rows": [row], "columns": {"failures": [1, 2]}},
        {},
    ):
        with pytest.raises(ValueError, match=r"version|form"):
            list(read_document(json.dumps(invalid_document).encode()))


def test_the_stored_forms() -> None:
    """The `rows` of a document are as 0.1.0 reads them."""
    public = KEY._replace(caller=ANONYMOUS, model="")
    book = book_of([*CALLS, metered(public, calls=2, bytes_sent=5)])
    document, *index, table = book.take_changed()
    assert json.loads(document.encode()) == {
        "v": 1,
        "rows": [["chat", "key1", "llama", "acme", "", 2, 1, 90, 60, 0, 30, 1, 700]],
        "traffic": [["chat.a.example", 11, 22]],
    }
    assert [*read_document(document.encode())] == [(KEY, SUMS)]
    assert table.shard == 62
    assert {part.shard: zlib.decompress(part.encode()) for part in index} == {
        10: b"659df2:62 ",
        1: b"8d0b49:62 ",
    }
    columns = UsageTable.decode(table.encode()).columns
    assert (columns["caller"], columns["calls"]) == (["key1", ANONYMOUS], 2)
    assert "cached" not in columns


def test_every_number_is_added_and_stored_under_its_name() -> None:
    numbers = {name: 1 + index for index, name in enumerate(NUMBERS)}
    book = book_of([metered(KEY, **numbers, denied=7), metered(KEY, **numbers, denied=5)])
    doubled = {name: 2 * number for name, number in numbers.items()}
    document, *_, table = (part.encode() for part in book.take_changed())
    assert [*read_document(filter_document(document, bool))] == [metered(KEY, **doubled, denied=7)]
    assert UsageTable.decode(table).columns.items() >= doubled.items()
    # Earlier releases read these two lists by position, and reject longer entries.
    assert json.loads(document) == {
        "v": 1,
        "rows": [["chat", "key1", "llama", "acme", "", 2, 4, 6, 8, 10, 12, 14, 16, 7]],
        "traffic": [["chat.a.example", 18, 20]],
        "columns": {"failures": [22], "cache_write": [24]},
    }


def test_the_columns_of_a_later_release_are_skipped() -> None:
    row = ["chat", "key1", "", "", "", 1, *[0] * 7]
    document = json.dumps({"v": 1, "rows": [row], "columns": {"later": 1, "failures": [1]}})
    assert [*read_document(document.encode())] == [
        metered(UsageKey("chat", "key1"), calls=1, failures=1)
    ]


def test_a_full_document_of_an_older_remote_gateway_is_accepted() -> None:
    rows = [["chat", "key1", "", "acme", "", *[1] * 8]] * 1_000
    document = json.dumps({"v": 1, "rows": rows}, separators=(",", ":")).encode()
    assert len(document) > 0.95 * MAX_DOCUMENT_BYTES
    assert filter_document(document, bool) == document


def test_only_the_changed_parts_are_written_again() -> None:
    keys = [UsageKey("shop", ANONYMOUS, tenant=f"t{number}") for number in range(500)]
    book = book_of(metered(key, calls=1) for key in keys)
    index_parts = 2  # those of the app and of its empty hostname
    assert len(list(book.take_changed())) == usage_book.SHARDS + index_parts
    assert not list(book.take_changed())
    book.add(DAY, *metered(keys[0], calls=1))
    assert len(list(book.take_changed())) == 1


def test_many_models_never_cost_a_caller_its_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """Models have their own quota, and the sums survive it."""
    monkeypatch.setattr(usage_book, "MAX_ROWS", 10)
    keys = [UsageKey("chat", "noisy", f"m{number}") for number in range(500)]
    keys += [UsageKey("chat", "quiet", "m1"), UsageKey("own", "key", "m1", "acme")]
    rows = rows_of(book_of(metered(key, calls=1, cost=5) for key in keys))
    assert len(rows) == 23
    assert rows[UsageKey("chat", "noisy", OTHER)].cost == 480 * 5
    assert rows[UsageKey("chat", "quiet", OTHER)].calls == 1
    assert rows[UsageKey("own", "key", "m1", "acme")].calls == 1


async def test_usage_is_summed_across_gateways() -> None:
    """Each gateway reports the total usage, and its own usage survives a restart."""
    async with two_ledgers() as (first, second):
        assert await read_day(second, today()) == {}
        first.start()
        first.add(CALLS)
        await first.stop()
        second.add(CALLS)
        for ledger, factor in ((first, 1), (second, 2)):
            assert await read_day(ledger, today()) == {
                KEY: UsageSums(*(factor * n for n in astuple(SUMS)))
            }


async def test_documents_of_older_and_remote_gateways_are_reported() -> None:
    async with two_ledgers() as (ledger, _):
        public = KEY._replace(caller=ANONYMOUS, model="")
        (content,) = documents_of(book_of([metered(public, bytes_sent=9)], is_remote=True))
        document = RemoteDocument(
            today(), "edge", "acme", "a" * 16, 0, filter_document(content, bool)
        )
        await ledger.store_remote(document, limit=1)
        assert ledger._kv is not None
        old = b'{"v":1,"rows":[["chat","key1","llama","acme","",2,1,90,60,0,30,1,700,4]]}'
        await ledger._kv.put(f"{today()}.c1.gw-1.1700000000.0", old)
        assert await read_day(ledger, today(), ["acme"]) == {
            public: UsageSums(bytes_sent=9),
            KEY._replace(hostname=""): UsageSums(2, 1, 90, 60, 0, 30, 1, 700),
        }
        followed: dict[str, bytes] = {}
        cursor = await ledger.follow(today() + timedelta(5), "", followed.__setitem__)
        await ledger.follow(today(), f"{cursor.rpartition(' ')[0]} 0", followed.__setitem__)
        assert sorted(followed.values()) == sorted([old, document.content])


async def test_one_tenants_report_reads_only_its_shard() -> None:
    async with two_ledgers() as (first, second):
        first.start()
        first.add(
            metered(UsageKey("shop", ANONYMOUS, tenant=f"t{number}"), calls=number)
            for number in range(640)
        )
        await first.stop()
        assert len(await read_day(second, today())) == 640
        rows = await read_day(second, today(), ["t7"])
        assert rows[UsageKey("shop", ANONYMOUS, tenant="t7")].calls == 7
        assert len(rows) < 20


async def test_the_report_of_a_name_reads_only_the_shards_that_have_it() -> None:
    """This includes an earlier tenant of the name, and usage that is not stored yet."""
    keys = [
        UsageKey(f"app{number}", ANONYMOUS, tenant=f"t{number}", hostname=f"h{number}.example")
        for number in range(640)
    ]
    later = keys[7]._replace(tenant="successor")
    async with two_ledgers() as (first, second):
        first.start()
        first.add(metered(key, calls=1) for key in keys)
        await first.stop()
        second.add([metered(later, calls=1)])
        for name in ("app7", "h7.example"):
            rows = await read_day(second, today(), name=name)
            assert {keys[7], later} <= rows.keys()
            assert len({usage_book.shard_of(key.tenant) for key in rows}) == 2
        assert await read_day(second, today(), name="unused") == {}


async def test_a_clock_that_is_set_back_does_not_replace_a_stored_day() -> None:
    async with two_ledgers() as (ledger, other):
        for _ in range(2):
            ledger._book.forget((today() + timedelta(1)).isoformat())
            ledger.add(CALLS)
            await ledger._write()
        for reader in (ledger, other):
            assert (await read_day(reader, today(), name="chat"))[KEY].calls == 2 * SUMS.calls


@pytest.mark.extended
async def test_a_day_can_have_more_keys_than_fit_in_a_message() -> None:
    async with two_ledgers() as (ledger, _):
        kv, table = ledger._kv, UsageTable.of([(KEY, UsageSums(calls=1))]).encode()
        assert kv is not None
        await kv.ensure(1)
        keys = [f"tables.{today()}.0.c1.gw-2.{start}.0" for start in range(2_000)]
        await asyncio.gather(*(kv.put(key, table) for key in keys))
        assert await read_day(ledger, today()) == {KEY: UsageSums(calls=2_000)}


async def test_earlier_days_are_read_from_the_shared_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """A gateway drops a stored day from memory and can still report it."""
    async with two_ledgers() as (ledger, _):
        day = today()
        ledger.add(CALLS)
        await until(lambda: ledger._book.tables(day.isoformat()))
        monkeypatch.setattr(service, "today", lambda: day + timedelta(1))
        monkeypatch.setattr(service, "WRITE_INTERVAL", 0.01)
        ledger.start()
        await until(lambda: not ledger._book.tables(day.isoformat()))
        assert await read_day(ledger, day) == {KEY: SUMS}
        await ledger.stop()


def test_the_number_of_unstored_days_is_bounded() -> None:
    """Without shared state, the oldest day is dropped."""
    book = UsageBook()
    for number in range(MAX_DAYS + 1):
        book.add(f"2027-{1 + number // 28:02}-{1 + number % 28:02}", *CALLS[0])
    assert not book.tables("2027-01-01")
    assert len({part.day for part in book.changed}) == MAX_DAYS


async def test_a_standalone_gateway_reports_its_own_usage() -> None:
    """Without shared state, the report covers this gateway since it started."""
    ledger = UsageLedger(settings("gw-1"), None)
    ledger.add(CALLS)
    assert await read_day(ledger, today()) == {KEY: SUMS}
