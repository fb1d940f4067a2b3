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
from tests.support.dns.zone_gateways import ORIGIN, ZoneGateway, same, start
from tests.support.dns.zones import wire, zone
from tests.support.servers import PATIENCE, Nats
from tests.support.state_stores import BUCKET, until


@pytest.fixture
async def bus() -> AsyncIterator[Nats]:
    """A NATS server with JetStream."""
    async with Nats(jetstream=True) as server:
        yield server


@pytest.fixture
async def pair(bus: Nats, steady_bus: None) -> AsyncIterator[list[ZoneGateway]]:
    """Yield two gateways that share one bucket."""
    gateways = await start(bus)
    try:
        yield gateways
    finally:
        for gateway in gateways:
            await gateway.stop()


def address(number: int, name: str = "www.z.") -> Change:
    """Return a change that sets an A record."""
    return Change(wire(name), 1, RRset(1, 300, (number.to_bytes(4, "big"),)))


def large(names: int) -> list[Change]:
    """Return changes that create `names` names."""
    return [address(number, f"h{number}.z.") for number in range(names)]


@cache
def large_zone(text: str = "") -> Zone:
    """Return a zone of eight parts that also contains the records in `text`."""
    return apply(zone(text), large(4_000))


async def test_a_change_is_in_force_at_another_gateway(pair: list[ZoneGateway]) -> None:
    """8.4, 8.6: every gateway applies a change within 2 s, with a higher serial."""
    one, other = pair
    await one.writer.put(None, zone("www A 192.0.2.1\n"))
    assert one.ask("www.z. A") == "NOERROR | AA | www.z. A 192.0.2.1"
    await until(lambda: other.ask("www.z. A") == one.ask("www.z. A"))
    before = other.version().zone.serial
    await other.change(address(5))
    await until(lambda: one.ask("www.z. A") == "NOERROR | AA | www.z. A 0.0.0.5")
    assert one.version().zone.serial == before + 1
    await one.writer.delete(ORIGIN, one.version().head)
    assert one.ask("www.z. A") == "REFUSED"
    await until(lambda: other.ask("www.z. A") == "REFUSED")


async def test_of_two_changes_to_one_version_the_second_is_refused(
    pair: list[ZoneGateway],
) -> None:
    """10.3: a concurrent change never silently overwrites another."""
    one, other = pair
    await one.writer.put(None, zone(""))
    await until(lambda: other.zones.version(ORIGIN) is not None)
    results = await asyncio.gather(
        one.change(address(1)), other.change(address(2)), return_exceptions=True
    )
    assert {type(result) for result in results} == {Conflict, type(None)}
    await until(lambda: one.version().head.revision == other.version().head.revision)
    assert one.ask("www.z. A") == other.ask("www.z. A")
    with pytest.raises(Conflict):
        await one.writer.put(None, zone("other A 192.0.2.1\n"))


async def test_a_large_zone_changes_in_parts(pair: list[ZoneGateway]) -> None:
    """8.6: concurrent writes to a large zone lose no change and leave no orphaned part."""
    one, other = pair
    first = large_zone()
    await one.writer.put(None, first)
    await same(pair, first)
    heads = [gateway.version().record for gateway in pair]
    assert len(heads[0].places) == 8
    dice = random.Random(1)
    numbers = iter(range(1_000))

    async def write(gateway: ZoneGateway) -> int:
        refused = 0
        for _ in range(8):
            name = f"h{dice.randrange(4_200)}.z."
            refused += await gateway.change_in_the_end(address(next(numbers) + 10_000, name))
        return refused

    refused = sum(await asyncio.gather(*map(write, pair)))
    await until(lambda: one.version().head.revision == other.version().head.revision)
    final = one.version()
    assert final.zone.serial == first.serial + 16
    assert refused > 0
    await same(pair, final.zone)
    # The zone built by 16 changes equals the one that a newly started gateway loads.
    contents = pack(final.zone)
    assert contents.size == final.record.size
    await until(lambda: _parts(one) == final.record.parts == _parts(other))
    late = ZoneGateway(one.servers, name="late")
    await late.start()
    try:
        await same([late], final.zone)
    finally:
        await late.stop()


async def _heard(gateways: list[ZoneGateway], revision: int) -> None:
    """Wait until all gateways have seen a revision."""
    await until(lambda: all(one.store.state.revision >= revision for one in gateways))


def _parts(gateway: ZoneGateway) -> set[str]:
    keys = (key for key, _ in gateway.store.state.records.items())
    return {key.rpartition(".")[2] for key in keys if key.startswith(f"{PARTS}.")}


async def test_a_zone_comes_into_force_when_all_of_it_is_there(pair: list[ZoneGateway]) -> None:
    """8.6: a partial zone is never served, and the previous version stays active."""
    one, other = pair
    await one.writer.put(None, zone("www A 192.0.2.1\n"))
    await until(lambda: other.zones.version(ORIGIN) is not None)
    made = large_zone("www A 192.0.2.2\n")
    packed = pack(made)
    head = ZoneHead(
        ORIGIN,
        made.serial,
        made.records,
        packed.size,
        packed.lead,
        tuple((f"{number:016}",) for number in range(packed.count)),
    )
    await one.store.write(head)
    await until(lambda: bool(one.zones.errors and other.zones.errors))
    assert other.ask("www.z. A") == "NOERROR | AA | www.z. A 192.0.2.1"
    for number, content in packed.shards.items():
        part = ZonePart(ORIGIN, f"{number:016}", content)
        await one.store.write(part)
    for gateway in pair:
        await until(lambda gateway=gateway: gateway.ask("www.z. A").endswith(" 192.0.2.2"))  # type: ignore[misc]
        assert not gateway.zones.errors


async def test_what_cannot_be_read_leaves_the_version_before_in_force(
    bus: Nats, pair: list[ZoneGateway]
) -> None:
    """7.5: a corrupt record or one in a newer format is skipped and counted."""
    one, other = pair
    await one.writer.put(None, zone("www A 192.0.2.1\n"))
    await until(lambda: other.zones.version(ORIGIN) is not None)
    good = one.version().record
    client = await nats.connect(bus.url, allow_reconnect=False)
    broken = ZoneHead(ORIGIN, good.serial + 1, good.records + 1, good.size, good.content)
    values = (b'{"v":9}', b"garbage", encode(broken))
    for revision, value in enumerate(values, one.version().head.revision + 1):
        await client.publish(jetstream.subject(BUCKET, head_key(ORIGIN)), value)
        await _heard(pair, revision)
        await until(lambda: bool(one.zones.errors and other.zones.errors))
        assert one.ask("www.z. A") == other.ask("www.z. A") == "NOERROR | AA | www.z. A 192.0.2.1"
    with pytest.raises(Conflict):
        await one.change(address(1))
    await one.store.delete(head_key(ORIGIN))
    await until(lambda: other.ask("www.z. A") == "REFUSED")
    assert not one.zones.errors
    await client.close()


async def test_a_part_that_was_spoilt_is_written_anew(bus: Nats, pair: list[ZoneGateway]) -> None:
    """8.6: the next change to a zone also rewrites its unreadable parts."""
    one, other = pair
    made = large_zone("www A 192.0.2.1\n")
    await one.writer.put(None, made)
    await until(lambda: other.zones.version(ORIGIN) is not None)
    client = await nats.connect(bus.url, allow_reconnect=False)
    for number in range(2):
        spoilt = min(one.version().record.parts)
        await client.publish(jetstream.subject(BUCKET, part_key(ORIGIN, spoilt)), b"garbage")
        await until(lambda: bool(one.store.state.skipped and other.store.state.skipped))
        await one.change(address(number))
        await same(pair, one.version().zone)
        await until(lambda: _parts(other) == one.version().record.parts)
        assert not one.zones.errors
    await client.close()


async def test_writes_without_the_bus_are_refused_and_what_is_in_force_stays(
    bus: Nats, pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """7.5, 11.2: a change is either stored or rejected, and queries are still answered."""
    one, _ = pair
    await one.writer.put(None, large_zone("www A 192.0.2.1\n"))
    monkeypatch.setattr("smartgw.state.store.RESPONSE_TIMEOUT", 0.2)
    one.store._kv.timeout = 0.2
    bus.kill()
    with pytest.raises(StateUnavailable):
        await one.change(address(1))
    assert one.ask("www.z. A") == "NOERROR | AA | www.z. A 192.0.2.1"


async def test_what_a_killed_writer_left_goes_with_a_later_change(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """8.6: parts that no zone refers to are eventually deleted."""
    one, other = pair
    made = large_zone()
    await one.writer.put(None, made)
    left = ZonePart(ORIGIN, "0" * 16, b"")
    await one.store.write(left)
    again = edit(made, [address(1)])
    await one.writer.put(one.version(), again)
    await until(lambda: _parts(one) == one.version().record.parts | {"0" * 16})
    monkeypatch.setattr(store, "ORPHAN_AGE_SECONDS", -1.0)
    await one.writer.put(one.version(), edit(again, [address(2)]))
    await until(lambda: _parts(other) == one.version().record.parts)
    assert key_of(left) == part_key(ORIGIN, "0" * 16)


@pytest.mark.parametrize("restored", [False, True])
async def test_unused_parts_go_when_the_store_is_back(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch, restored: bool
) -> None:
    """8.6, 8.11: a failed deletion is retried, except for parts that a restored backup needs."""
    one, other = pair
    await one.writer.put(None, large_zone())
    version, tried = one.version(), list[str]()
    delete = one.store.delete

    async def away(key: str, expect: int | None = None) -> Stored | None:
        if key == head_key(ORIGIN):
            return await delete(key, expect)
        tried.append(key)
        raise StateUnavailable("no answer")

    monkeypatch.setattr(store, "_RETRY_SECONDS", 0.01)
    with monkeypatch.context() as patch:
        patch.setattr(one.store, "delete", away)
        await one.writer.delete(ORIGIN, version.head)
        await until(lambda: tried)
        if restored:
            await other.store.write(version.record)
    await until(lambda: not one.writer._cleanup_tasks)
    assert _parts(one) == (version.record.parts if restored else set())


async def test_the_parts_of_what_may_be_stored_stay(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """8.6: a writer that is canceled while storing a zone does not delete the zone's parts."""
    one, other = pair
    write = one.store.write

    async def ended(record: Record, expect: int | None = None) -> Stored:
        stored = await write(record, expect)
        if isinstance(record, ZoneHead):
            raise asyncio.CancelledError
        return stored

    monkeypatch.setattr(one.store, "write", ended)
    with pytest.raises(asyncio.CancelledError):
        await one.writer.put(None, large_zone())
    await until(lambda: other.ask("h1.z. A").startswith("NOERROR"))
    assert not one.writer._cleanup_tasks
    assert _parts(other) == other.version().record.parts


async def test_a_part_alone_is_nothing(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """10.3: if the acknowledgment for a part is lost, the change is not stored."""
    one, _ = pair

    async def lost(record: Record, expect: int | None = None) -> Stored:
        raise StateUnavailable("no answer", sent=True)

    monkeypatch.setattr(one.store, "write", lost)
    with pytest.raises(StateUnavailable) as refused:
        await one.writer.put(None, large_zone())
    assert not refused.value.sent


async def test_a_zone_with_too_many_parts_is_refused_before_one_is_written(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """8.6: a zone of any size is either stored or rejected as too large."""
    one, _ = pair
    monkeypatch.setattr(store, "MAX_MESSAGE_BYTES", 600)
    await one.writer.put(None, zone("www A 192.0.2.1\n"))
    with pytest.raises(EditRefused) as refused:
        await one.writer.put(one.version(), apply(zone(""), large(20_000)))
    assert refused.value.rule is ZoneRule.ZONE_TOO_LARGE
    assert one.ask("www.z. A") == "NOERROR | AA | www.z. A 192.0.2.1"
    assert _parts(one) == set()


async def test_what_cannot_be_made_is_not_tried_again_and_again(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """8.6: a large zone with corrupt parts is attempted only once until it is rewritten."""
    one, other = pair
    makings: list[bytes] = []
    make = catalog._build_full

    def counted(head: ZoneHead, contents: Contents) -> Zone:
        makings.append(head.origin)
        return make(head, contents)

    monkeypatch.setattr(catalog, "_build_full", counted)
    made = large_zone("www A 192.0.2.1\n")
    packed = pack(made)
    parts = [ZonePart(ORIGIN, f"{number:016}", each) for number, each in packed.shards.items()]
    head = ZoneHead(
        ORIGIN,
        made.serial,
        made.records + 1,
        packed.size,
        packed.lead,
        tuple((part.name,) for part in parts),
    )
    for part in parts:
        await one.store.write(part)
    await one.store.write(head)
    await until(lambda: all(gateway.zones.errors for gateway in pair))
    # A later small zone is built after any pending retries.
    for number in range(3):
        await one.writer.put(None, build(wire(f"s{number}."), _small(f"s{number}.")))
    await until(lambda: other.zones.version(wire("s2.")) is not None)
    assert [gateway.zones.waiting for gateway in pair] == [0, 0]
    assert makings.count(ORIGIN) == 2
    await one.store.write(replace(head, records=made.records))
    await same(pair, made)
    assert not one.zones.errors


async def test_a_fault_of_ours_in_one_zone_keeps_no_other_away(
    bus: Nats, monkeypatch: pytest.MonkeyPatch
) -> None:
    """8.4: a zone that fails to build never causes queries for other zones to be refused."""
    (one,) = await start(bus, 1)
    for name in ("a.", "bad.", "z."):
        await one.writer.put(None, build(wire(name), _small(name)))
    await one.stop()
    make = catalog._build_full

    def failing(head: ZoneHead, contents: Contents) -> Zone:
        if head.origin == wire("bad."):
            raise KeyError(head.origin)
        return make(head, contents)

    monkeypatch.setattr(catalog, "_build_full", failing)
    late = ZoneGateway(one.servers, name="late")
    await late.start()
    try:
        for name in ("a.", "z."):
            assert late.ask(f"www.{name} A") == f"NOERROR | AA | www.{name} A 0.0.0.1"
        assert late.zones.errors.keys() == {wire("bad.")}
        assert late.ask("www.bad. A") == "SERVFAIL"
        assert late.zones.count == 2
        assert late.zones.errors[wire("bad.")].startswith("internal error: KeyError")
        monkeypatch.undo()
        late.zones.apply(late.store.state, [wire("bad.")])
        await until(lambda: late.ask("www.bad. A").startswith("NOERROR"))
        assert late.zones.count == 3
    finally:
        await late.stop()


async def test_no_zone_waits_for_a_large_one(pair: list[ZoneGateway]) -> None:
    """8.6: other zones are applied while a large zone is being built."""
    one, other = pair
    await other.writer.put(None, build(wire("small."), _small("small.")))
    free = threading.Event()
    busy = asyncio.create_task(one.aside.run(free.wait, PATIENCE))
    made = large_zone()
    writing = asyncio.create_task(other.writer.put(None, made))
    await until(lambda: bool(one.zones.waiting))
    before = other.version("small.")
    changed = edit(before.zone, [address(7, "www.small.")])
    await other.writer.put(before, changed, {wire("small."), wire("www.small.")})
    await until(lambda: one.ask("www.small. A").endswith("0.0.0.7"))
    assert one.zones.version(ORIGIN) is None
    free.set()
    await asyncio.gather(busy, writing)
    await same(pair, made)


async def test_what_takes_long_to_make_holds_no_traffic_up(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """8.6: a large zone is built off the event loop, even on an update or with a false size."""
    one, _ = pair
    check, threads = catalog._verify, list[threading.Thread]()

    def checked(made: Zone, head: ZoneHead) -> Zone:
        threads.append(threading.current_thread())
        return check(made, head)

    monkeypatch.setattr(catalog, "_verify", checked)
    first = large_zone()
    packed = pack(first)
    parts = [ZonePart(ORIGIN, f"{number:016}", each) for number, each in packed.shards.items()]
    names = tuple((part.name,) for part in parts)
    lying = ZoneHead(ORIGIN, first.serial, first.records, 0, packed.lead, names)
    for part in parts:
        await one.store.write(part)
    await one.store.write(lying)
    await same(pair, first)
    every = edit(first, [Change(c.owner, 1, RRset(1, 60, (bytes(4),))) for c in large(4_000)])
    await one.writer.put(one.version(), every)
    await same(pair, every)
    assert threading.main_thread() not in threads
    await one.change(address(1))
    assert threads[-1] is threading.main_thread()


async def test_many_small_zones_are_in_force_at_once(
    pair: list[ZoneGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    """8.6: a bulk load of zones causes one catalog update, not thousands."""
    one, other = pair
    zones = [build(wire(f"z{n}."), _small(f"z{n}.")) for n in range(300)]
    # However slow the writes are, the other gateway sees them as a single batch.
    heard: list[bytes] = []
    with monkeypatch.context() as patch:
        patch.setattr(other.zones, "apply", lambda _, names: heard.extend(names))
        await asyncio.gather(*(one.writer.put(None, made) for made in zones))
        await until(lambda: len(heard) == 300)
    monkeypatch.setattr(catalog, "PUBLISH_SECONDS", PATIENCE)
    before = other.catalogs
    other.zones.apply(other.store.state, heard)
    await until(lambda: len(list(other.zones.catalog)) == 300)
    assert other.catalogs == before + 1
    assert one.zones.records == 900


def _small(origin: str) -> list[Change]:
    soa = wire("ns.") + wire("root.") + b"".join(n.to_bytes(4, "big") for n in (1, 2, 3, 4, 5))
    return [
        Change(wire(origin), 6, RRset(6, 300, (soa,))),
        Change(wire(origin), 2, RRset(2, 300, (wire("ns."),))),
        address(1, f"www.{origin}"),
    ]
