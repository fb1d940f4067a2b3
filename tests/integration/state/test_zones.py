"""Tests for storing and applying zones on a real NATS server (smartgw/state/zone*.py)."""

import asyncio
import random
import threading
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import cache

import nats
import pytest

from smartgw.features.dns import catalog, store
from smartgw.features.dns.catalog import Contents
from smartgw.features.dns.records import PARTS, ZoneHead, ZonePart, head_key, part_key
from smartgw.state import jetstream
from smartgw.state.config_state import Stored
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.state.kinds import Record, encode, key_of
from smartgw_dns.zones.edits import Change, EditRefused, ZoneRule, apply, build, edit
from smartgw_dns.zones.zone import RRset, Zone
from smartgw_dns.zones.zone_storage import pack
from tests.support.dns.zone_gateways import ORIGIN, ZoneGateway, start, wait_for_zone
from tests.support.dns.zones import wire, zone
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.state_stores import BUCKET, until


@pytest.fixture
async def nats_server() -> AsyncIterator[Nats]:
    """A NATS server with JetStream."""
    async with Nats(jetstream=True) as server:
        yield server


@pytest.fixture
async def pair(nats_server: Nats, long_nats_timeouts: None) -> AsyncIterator[list[ZoneGateway]]:
    """Yield two gateways that share one bucket."""
    gateways = await start(nats_server)
    try:
        yield gateways
    finally:
        for gateway in gateways:
            await gateway.stop()


def address(number: int, name: str = "www.z.") -> Change:
    """Return a change that sets an A record."""
    return Change(wire(name), 1, RRset(1, 300, (number.to_bytes(4, "big"),)))


def many_names(names: int) -> list[Change]:
    """Return changes that create `names` names."""
    return [address(number, f"h{number}.z.") for number in range(names)]


@cache
def large_zone(text: str = "") -> Zone:
    """Return a zone of eight parts that also contains the records in `text`."""
    return apply(zone(text), many_names(4_000))


async def test_a_change_is_applied_on_another_gateway(pair: list[ZoneGateway]) -> None:
    """Every gateway applies a change within 2 s, with a higher serial."""
    first_gateway, second_gateway = pair
    await first_gateway.writer.put(None, zone("www A 192.0.2.1\n"))
    assert first_gateway.query("www.z. A") == "NOERROR | AA | www.z. A 192.0.2.1"
    await until(lambda: second_gateway.query("www.z. A") == first_gateway.query("www.z. A"))
    before = second_gateway.version().zone.serial
    await second_gateway.change(address(5))
    await until(lambda: first_gateway.query("www.z. A") == "NOERROR | AA | www.z. A 0.0.0.5")
    assert first_gateway.version().zone.serial == before + 1
    await first_gateway.writer.delete(ORIGIN, first_gateway.version().head)
    assert first_gateway.query("www.z. A") == "REFUSED"
    await until(lambda: second_gateway.query("www.z. A") == "REFUSED")


async def test_of_two_changes_to_one_version_the_second_is_refused(
    pair: list[ZoneGateway],
) -> None:
    """A concurrent change never silently overwrites another."""
    first_gateway, second_gateway = pair
    await first_gateway.writer.put(None, zone(""))
    await until(lambda: second_gateway.zones.version(ORIGIN) is not None)
    results = await asyncio.gather(
        first_gateway.change(address(1)), second_gateway.change(address(2)), return_exceptions=True
    )
    assert {type(result) for result in results} == {Conflict, type(None)}
    await until(
        lambda: first_gateway.version().head.revision == second_gateway.version().head.revision
    )
    assert first_gateway.query("www.z. A") == second_gateway.query("www.z. A")
    with pytest.raises(Conflict):
        await first_gateway.writer.put(None, zone("other A 192.0.2.1\n"))


@pytest.mark.extended
async def test_a_large_zone_changes_in_parts(pair: list[ZoneGateway]) -> None:
    """Concurrent writes to a large zone lose no change and leave no orphaned part."""
    first_gateway, second_gateway = pair
    first = large_zone()
    await first_gateway.writer.put(None, first)
    await wait_for_zone(pair, first)
    heads = [gateway.version().record for gateway in pair]
    assert len(heads[0].shards) == 8
    rng = random.Random(1)
    numbers = iter(range(1_000))

    async def write(gateway: ZoneGateway) -> int:
        conflicts = 0
        for _ in range(8):
            name = f"h{rng.randrange(4_200)}.z."
            conflicts += await gateway.change_with_retries(address(next(numbers) + 10_000, name))
        return conflicts

    conflicts = sum(await asyncio.gather(*map(write, pair)))
    await until(
        lambda: first_gateway.version().head.revision == second_gateway.version().head.revision
    )
    final = first_gateway.version()
    assert final.zone.serial == first.serial + 16
    assert conflicts > 0
    await wait_for_zone(pair, final.zone)
    # The zone built by 16 changes equals the one that a newly started gateway loads.
    contents = pack(final.zone)
    assert contents.size == final.record.size
    await until(lambda: _parts(first_gateway) == final.record.parts == _parts(second_gateway))
    late_gateway = ZoneGateway(first_gateway.servers, name="late")
    await late_gateway.start()
    try:
        await wait_for_zone([late_gateway], final.zone)
    finally:
        await late_gateway.stop()


async def _wait_for_revision(gateways: list[ZoneGateway], revision: int) -> None:
    """Wait until all gateways have seen a revision."""
    await until(
        lambda: all(first_gateway.store.state.revision >= revision for first_gateway in gateways)
    )


def _parts(gateway: ZoneGateway) -> set[str]:
    keys = (key for key, _ in gateway.store.state.records.items())
    return {key.rpartition(".")[2] for key in keys if key.startswith(f"{PARTS}.")}


async def test_a_zone_is_applied_only_when_complete(pair: list[ZoneGateway]) -> None:
    """A partial zone is never served, and the previous version stays active."""
    first_gateway, second_gateway = pair
    await first_gateway.writer.put(None, zone("www A 192.0.2.1\n"))
    await until(lambda: second_gateway.zones.version(ORIGIN) is not None)
    new_zone = large_zone("www A 192.0.2.2\n")
    packed = pack(new_zone)
    head = ZoneHead(
        ORIGIN,
        new_zone.serial,
        new_zone.records,
        packed.size,
        packed.lead,
        tuple((f"{number:016}",) for number in range(packed.count)),
    )
    await first_gateway.store.write(head)
    await until(lambda: bool(first_gateway.zones.errors and second_gateway.zones.errors))
    assert second_gateway.query("www.z. A") == "NOERROR | AA | www.z. A 192.0.2.1"
    for number, content in packed.shards.items():
        part = ZonePart(ORIGIN, f"{number:016}", content)
        await first_gateway.store.write(part)
    for gateway in pair:
        await until(lambda gateway=gateway: gateway.query("www.z. A").endswith(" 192.0.2.2"))  # type: ignore[misc]
        assert not gateway.zones.errors


async def test_an_unreadable_record_keeps_the_previous_version_active(
    nats_server: Nats, pair: list[ZoneGateway]
) -> None:
    """A corrupt record or one in a newer format is skipped and counted."""
    first_gateway, second_gateway = pair
    await first_gateway.writer.put(None, zone("www A 192.0.2.1\n"))
    await until(lambda: second_gateway.zones.version(ORIGIN) is not None)
    good = first_gateway.version().record
    client = await nats.connect(nats_server.url, allow_reconnect=False)
    broken = ZoneHead(ORIGIN, good.serial + 1, good.records + 1, good.size, good.content)
    values = (b'{"v":9}', b"garbage", encode(broken))
    for revision, value in enumerate(values, first_gateway.version().head.revision + 1):
        await client.publish(jetstream.subject(BUCKET, head_key(ORIGIN)), value)
        await _wait_for_revision(pair, revision)
        await until(lambda: bool(first_gateway.zones.errors and second_gateway.zones.errors))
        assert (
            first_gateway.query("www.z. A")
            == second_gateway.query("www.z. A")
            == "NOERROR | AA | www.z. A 192.0.2.1"
        )
    with pytest.raises(Conflict):
        await first_gateway.change(address(1))
    await first_gateway.store.delete(head_key(ORIGIN))
    await until(lambda: second_gateway.query("www.z. A") == "REFUSED")
    assert not first_gateway.zones.errors
    await client.close()


async def test_a_corrupt_part_is_rewritten(nats_server: Nats, pair: list[ZoneGateway]) -> None:
    """The next change to a zone also rewrites its unreadable parts."""
    first_gateway, second_gateway = pair
    new_zone = large_zone("www A 192.0.2.1\n")
    await first_gateway.writer.put(None, new_zone)
    await until(lambda: second_gateway.zones.version(ORIGIN) is not None)
    client = await nats.connect(nats_server.url, allow_reconnect=False)
    for number in range(2):
        corrupt_part = min(first_gateway.version().record.parts)
        await client.publish(jetstream.subject(BUCKET, part_key(ORIGIN, corrupt_part)), b"garbage")
        await until(
            lambda: bool(first_gateway.store.state.skipped and second_gateway.store.state.skipped)
        )
        await first_gateway.change(address(number))
        await wait_for_zone(pair, first_gateway.version().zone)
        await until(lambda: _parts(second_gateway) == first_gateway.version().record.parts)
        assert not first_gateway.zones.errors
    await client.close()


async def test_without_nats_writes_fail_and_zones_stay_active(
    nats_server: Nats, pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A change is either stored or rejected, and queries are still answered."""
    first_gateway, _ = pair
    await first_gateway.writer.put(None, large_zone("www A 192.0.2.1\n"))
    monkeypatch.setattr("smartgw.state.writer.RESPONSE_TIMEOUT", 0.2)
    first_gateway.store._writer._kv.timeout = 0.2
    nats_server.kill()
    with pytest.raises(StateUnavailable):
        await first_gateway.change(address(1))
    assert first_gateway.query("www.z. A") == "NOERROR | AA | www.z. A 192.0.2.1"


async def test_orphaned_parts_are_removed_by_a_later_change(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Parts that no zone refers to are eventually deleted."""
    first_gateway, second_gateway = pair
    new_zone = large_zone()
    await first_gateway.writer.put(None, new_zone)
    orphan = ZonePart(ORIGIN, "0" * 16, b"")
    await first_gateway.store.write(orphan)
    edited = edit(new_zone, [address(1)])
    await first_gateway.writer.put(first_gateway.version(), edited)
    await until(lambda: _parts(first_gateway) == first_gateway.version().record.parts | {"0" * 16})
    monkeypatch.setattr(store, "ORPHAN_AGE_SECONDS", -1.0)
    await first_gateway.writer.put(first_gateway.version(), edit(edited, [address(2)]))
    await until(lambda: _parts(second_gateway) == first_gateway.version().record.parts)
    assert key_of(orphan) == part_key(ORIGIN, "0" * 16)


@pytest.mark.parametrize("restored", [False, True])
async def test_unused_parts_are_deleted_when_the_store_recovers(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch, restored: bool
) -> None:
    """A failed deletion is retried, except for parts that a restored backup needs."""
    first_gateway, second_gateway = pair
    await first_gateway.writer.put(None, large_zone())
    version, attempted = first_gateway.version(), list[str]()
    delete = first_gateway.store.delete

    async def failing_delete(key: str, expect: int | None = None, **_: object) -> Stored | None:
        if key == head_key(ORIGIN):
            return await delete(key, expect)
        attempted.append(key)
        raise StateUnavailable("no answer")

    monkeypatch.setattr(store, "_RETRY_SECONDS", 0.01)
    with monkeypatch.context() as patch:
        patch.setattr(first_gateway.store, "delete", failing_delete)
        await first_gateway.writer.delete(ORIGIN, version.head)
        await until(lambda: attempted)
        if restored:
            await second_gateway.store.write(version.record)
    await until(lambda: not first_gateway.writer._tasks.running("zone cleanup"))
    assert _parts(first_gateway) == (version.record.parts if restored else set())


async def test_parts_of_a_possibly_stored_zone_are_kept(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A writer that is canceled while storing a zone does not delete the zone's parts."""
    first_gateway, second_gateway = pair
    write = first_gateway.store.write

    async def write_then_cancel(record: Record, expect: int | None = None, **_: object) -> Stored:
        stored = await write(record, expect)
        if isinstance(record, ZoneHead):
            raise asyncio.CancelledError
        return stored

    monkeypatch.setattr(first_gateway.store, "write", write_then_cancel)
    with pytest.raises(asyncio.CancelledError):
        await first_gateway.writer.put(None, large_zone())
    await until(lambda: second_gateway.query("h1.z. A").startswith("NOERROR"))
    assert not first_gateway.writer._tasks.running("zone cleanup")
    assert _parts(second_gateway) == second_gateway.version().record.parts


async def test_a_part_without_a_head_changes_nothing(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the acknowledgment for a part is lost, the change is not stored."""
    first_gateway, _ = pair

    async def write_without_ack(record: Record, expect: int | None = None, **_: object) -> Stored:
        raise StateUnavailable("no answer", sent=True)

    monkeypatch.setattr(first_gateway.store, "write", write_without_ack)
    with pytest.raises(StateUnavailable) as conflicts:
        await first_gateway.writer.put(None, large_zone())
    assert not conflicts.value.sent


@pytest.mark.extended
async def test_a_zone_with_too_many_parts_is_refused_before_one_is_written(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A zone of any size is either stored or rejected as too large."""
    first_gateway, _ = pair
    monkeypatch.setattr(store, "MAX_MESSAGE_BYTES", 600)
    await first_gateway.writer.put(None, zone("www A 192.0.2.1\n"))
    with pytest.raises(EditRefused) as conflicts:
        await first_gateway.writer.put(first_gateway.version(), apply(zone(""), many_names(20_000)))
    assert conflicts.value.rule is ZoneRule.ZONE_TOO_LARGE
    assert first_gateway.query("www.z. A") == "NOERROR | AA | www.z. A 192.0.2.1"
    assert _parts(first_gateway) == set()


async def test_a_zone_that_fails_to_build_is_not_retried(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large zone with corrupt parts is attempted only once until it is rewritten."""
    first_gateway, second_gateway = pair
    builds: list[bytes] = []
    make = catalog._build_full

    def counted(head: ZoneHead, contents: Contents) -> Zone:
        builds.append(head.origin)
        return make(head, contents)

    monkeypatch.setattr(catalog, "_build_full", counted)
    new_zone = large_zone("www A 192.0.2.1\n")
    packed = pack(new_zone)
    parts = [
        ZonePart(ORIGIN, f"{number:016}", part_content)
        for number, part_content in packed.shards.items()
    ]
    head = ZoneHead(
        ORIGIN,
        new_zone.serial,
        new_zone.records + 1,
        packed.size,
        packed.lead,
        tuple((part.name,) for part in parts),
    )
    for part in parts:
        await first_gateway.store.write(part)
    await first_gateway.store.write(head)
    await until(lambda: all(gateway.zones.errors for gateway in pair))
    # A later small zone is built after any pending retries.
    for number in range(3):
        await first_gateway.writer.put(None, build(wire(f"s{number}."), _small(f"s{number}.")))
    await until(lambda: second_gateway.zones.version(wire("s2.")) is not None)
    assert [gateway.zones.waiting for gateway in pair] == [0, 0]
    assert builds.count(ORIGIN) == 2
    await first_gateway.store.write(replace(head, records=new_zone.records))
    await wait_for_zone(pair, new_zone)
    assert not first_gateway.zones.errors


async def test_an_internal_error_in_one_zone_does_not_affect_others(
    nats_server: Nats, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A zone that fails to build never causes queries for other zones to be refused."""
    (first_gateway,) = await start(nats_server, 1)
    for name in ("a.", "bad.", "z."):
        await first_gateway.writer.put(None, build(wire(name), _small(name)))
    await first_gateway.stop()
    make = catalog._build_full

    def failing(head: ZoneHead, contents: Contents) -> Zone:
        if head.origin == wire("bad."):
            raise KeyError(head.origin)
        return make(head, contents)

    monkeypatch.setattr(catalog, "_build_full", failing)
    late_gateway = ZoneGateway(first_gateway.servers, name="late")
    await late_gateway.start()
    try:
        for name in ("a.", "z."):
            assert late_gateway.query(f"www.{name} A") == f"NOERROR | AA | www.{name} A 0.0.0.1"
        assert late_gateway.zones.errors.keys() == {wire("bad.")}
        assert late_gateway.query("www.bad. A") == "SERVFAIL"
        assert late_gateway.zones.count == 2
        assert late_gateway.zones.errors[wire("bad.")].startswith("internal error: KeyError")
        monkeypatch.undo()
        late_gateway.zones.apply(late_gateway.store.state, [wire("bad.")])
        await until(lambda: late_gateway.query("www.bad. A").startswith("NOERROR"))
        assert late_gateway.zones.count == 3
    finally:
        await late_gateway.stop()


async def test_no_zone_waits_for_a_large_one(pair: list[ZoneGateway]) -> None:
    """Other zones are applied while a large zone is being built."""
    first_gateway, second_gateway = pair
    await second_gateway.writer.put(None, build(wire("small."), _small("small.")))
    release = threading.Event()
    busy = asyncio.create_task(first_gateway.executor.run(release.wait, WAIT_TIMEOUT))
    new_zone = large_zone()
    write_task = asyncio.create_task(second_gateway.writer.put(None, new_zone))
    await until(lambda: bool(first_gateway.zones.waiting))
    before = second_gateway.version("small.")
    changed = edit(before.zone, [address(7, "www.small.")])
    await second_gateway.writer.put(before, changed, {wire("small."), wire("www.small.")})
    await until(lambda: first_gateway.query("www.small. A").endswith("0.0.0.7"))
    assert first_gateway.zones.version(ORIGIN) is None
    release.set()
    await asyncio.gather(busy, write_task)
    await wait_for_zone(pair, new_zone)


@pytest.mark.extended
async def test_slow_builds_do_not_block_traffic(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large zone is built off the event loop, even on an update or with a false size."""
    first_gateway, _ = pair
    check, threads = catalog._verify, list[threading.Thread]()

    def checked(new_zone: Zone, head: ZoneHead) -> Zone:
        threads.append(threading.current_thread())
        return check(new_zone, head)

    monkeypatch.setattr(catalog, "_verify", checked)
    first = large_zone()
    packed = pack(first)
    parts = [
        ZonePart(ORIGIN, f"{number:016}", part_content)
        for number, part_content in packed.shards.items()
    ]
    names = tuple((part.name,) for part in parts)
    understated_head = ZoneHead(ORIGIN, first.serial, first.records, 0, packed.lead, names)
    for part in parts:
        await first_gateway.store.write(part)
    await first_gateway.store.write(understated_head)
    await wait_for_zone(pair, first)
    fully_edited = edit(
        first, [Change(c.owner, 1, RRset(1, 60, (bytes(4),))) for c in many_names(4_000)]
    )
    await first_gateway.writer.put(first_gateway.version(), fully_edited)
    await wait_for_zone(pair, fully_edited)
    assert threading.main_thread() not in threads
    await first_gateway.change(address(1))
    assert threads[-1] is threading.main_thread()


@pytest.mark.extended
async def test_many_small_zones_are_applied_together(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A bulk load of zones causes one catalog update, not thousands."""
    first_gateway, second_gateway = pair
    zones = [build(wire(f"z{n}."), _small(f"z{n}.")) for n in range(300)]
    # However slow the writes are, the other gateway sees them as a single batch.
    notified: list[bytes] = []
    with monkeypatch.context() as patch:
        patch.setattr(second_gateway.zones, "apply", lambda _, names: notified.extend(names))
        await asyncio.gather(*(first_gateway.writer.put(None, new_zone) for new_zone in zones))
        await until(lambda: len(notified) == 300)
    monkeypatch.setattr(catalog, "PUBLISH_SECONDS", WAIT_TIMEOUT)
    before = second_gateway.catalogs
    second_gateway.zones.apply(second_gateway.store.state, notified)
    await until(lambda: len(list(second_gateway.zones.catalog)) == 300)
    assert second_gateway.catalogs == before + 1
    assert first_gateway.zones.records == 900


def _small(origin: str) -> list[Change]:
    soa = wire("ns.") + wire("root.") + b"".join(n.to_bytes(4, "big") for n in (1, 2, 3, 4, 5))
    return [
        Change(wire(origin), 6, RRset(6, 300, (soa,))),
        Change(wire(origin), 2, RRset(2, 300, (wire("ns."),))),
        address(1, f"www.{origin}"),
    ]
