"""Tests for the state store on a real NATS server with JetStream (smartgw/state/store.py)."""

import asyncio

import pytest

from smartgw.features.apps.queries import app_names, get_app, name_holder
from smartgw.features.apps.records import app_key, register
from smartgw.features.hosts.records import ENROLLMENTS, TOKENS, enrollment_key
from smartgw.routing.policy import AppState
from smartgw.state import jetstream
from smartgw.state.interface import Conflict, NameTaken, StateUnavailable
from smartgw.state.keyvalue import NoResponders
from smartgw.state.kinds import VERSION, encode
from smartgw_hosts.nats_client.queue import Delivery
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity
from tests.support.reported_errors import told as faults_told
from tests.support.servers import PATIENCE, Nats
from tests.support.state_stores import BUCKET, Gateways, fill, many, until

SHOP = register(app_id="shop", hostnames=["www.shop.example"])
KEY = Identity.from_seed(bytes(32)).public_key


async def test_a_write_at_one_gateway_is_in_force_at_all(gateways: Gateways) -> None:
    """7.5: a mapping that is created on any gateway is served by all of them within 2 s."""
    one, other = await gateways.add(), await gateways.add()
    stored = await one.store.write(SHOP)
    assert one.store.state.stored(app_key("shop")) == stored
    await until(lambda: get_app(other.store.state, "shop") == SHOP)
    assert other.store.state.stored(app_key("shop")) == stored
    enrollment = Enrollment("shop-1", KEY, "eu-1", ("shop",))
    enrolled = await other.store.write(enrollment)
    await until(lambda: one.store.state.stored(enrollment_key("eu-1", "shop-1")) == enrolled)
    assert one.changes[-1].of(ENROLLMENTS) or one.changes[-1].of(TOKENS)
    digest = await gateways.agree()
    deleted = await one.store.delete(app_key("shop"))
    assert deleted == stored
    await until(lambda: get_app(other.store.state, "shop") is None)
    assert await gateways.agree() != digest
    await one.store.delete(enrollment_key("eu-1", "shop-1"))
    assert int(await gateways.agree(), 16) == 0
    assert one.store.age == 0
    assert list(one.store.findings()) == []


async def test_a_write_is_for_the_revision_that_it_saw(gateways: Gateways) -> None:
    """10.3: a failed If-Match raises a conflict that carries the current revision."""
    one, other = await gateways.add(), await gateways.add()
    first = await one.store.write(SHOP, 0)
    with pytest.raises(Conflict) as refused:
        await other.store.write(register(app_id="shop"), 0)
    assert refused.value.revision == first.revision
    second = await other.store.write(register(app_id="shop", limit=5), first.revision)
    assert second.revision > first.revision
    for stale in (one, other):
        with pytest.raises(Conflict) as refused:
            await stale.store.write(SHOP, first.revision)
        assert refused.value.revision == second.revision
        with pytest.raises(Conflict):
            await stale.store.delete(app_key("shop"), first.revision)
    # Writing the same record again changes nothing and is not a conflict.
    assert await one.store.write(register(app_id="shop", limit=5)) == second
    assert await one.store.delete(app_key("shop"), second.revision) == second
    assert await other.store.delete(app_key("shop")) is None
    with pytest.raises(Conflict) as refused:
        await one.store.write(SHOP, second.revision)
    assert refused.value.revision == 0
    # A deleted record can be recreated.
    assert (await other.store.write(SHOP, 0)).revision > second.revision


async def test_what_was_deleted_long_ago_was_not_missed(gateways: Gateways) -> None:
    """Control plane: only a change that was never delivered is reported as missed."""
    gateway = await gateways.add(reconcile=0.2)
    await gateway.store.write(SHOP)
    await gateway.store.delete(app_key("shop"))
    sweeps = gateway.store.counters["resyncs"]
    await until(lambda: gateway.store.counters["resyncs"] > sweeps + 1)
    assert gateway.store.counters["missed_changes"] == 0


async def test_one_label_one_app(gateways: Gateways) -> None:
    """3.3, 5: a conflict names the app that has the name, unless the gateway reserves it."""
    one, other = await gateways.add(), await gateways.add()
    await one.store.write(SHOP)
    for record, name, holder in (
        (register(app_id="x", label="shop"), "shop", "shop"),
        (register(app_id="x", hostnames=["WWW.shop.example."]), "www.shop.example", "shop"),
        (register(app_id="x", label="api"), "api", None),
        (register(app_id="api"), "api", None),
        (register(app_id="verify"), "verify", None),
        (register(app_id="x", label="verify"), "verify", None),
        (register(app_id="x", hostnames=["api.smart-app.test"]), "api.smart-app.test", None),
        (register(app_id="x", hostnames=["y.smart-app.test"]), "y.smart-app.test", None),
    ):
        for gateway in (one, other):
            with pytest.raises(NameTaken) as refused:
                await gateway.store.write(record)
            assert (refused.value.name, refused.value.holder) == (name, holder)
    told = "below the base domain smart-app.test: set its first part as the app's label instead"
    for name, why in (
        ("y.smart-app.test", told),
        ("y.z.smart-app.test", told),
        ("api.smart-app.test", "reserved for the gateway"),
        ("smart-app.test", "reserved for the gateway"),
    ):
        with pytest.raises(NameTaken, match=f"{name} is {why}"):
            await one.store.write(register(app_id="x", hostnames=[name]))
    await other.store.write(register(app_id="shop", label="store"))
    stored = await one.store.write(register(app_id="x", label="shop", hostnames=SHOP.hostnames))
    assert stored.record.claims == ("shop", "www.shop.example")  # type: ignore[attr-defined]
    await one.store.delete(app_key("x"))
    await other.store.write(SHOP)


@pytest.mark.usefixtures("steady_bus")
async def test_of_many_that_want_one_name_one_gets_it(gateways: Gateways) -> None:
    """5: a label belongs to one app, even with concurrent writes on several gateways."""
    for _ in range(3):
        await gateways.add()
    stores = [gateway.store for gateway in gateways.all]
    writes = [
        stores[number % 3].write(register(app_id=f"app-{number}", label=f"label-{number % 20}"))
        for number in range(300)
    ]
    results = await asyncio.gather(*writes, return_exceptions=True)
    taken = [result for result in results if isinstance(result, NameTaken)]
    assert len(taken) == 280, [r for r in results if isinstance(r, StateUnavailable)][:3]
    await gateways.agree()
    holders = {f"label-{n}": name_holder(stores[0].state, f"label-{n}") for n in range(20)}
    assert None not in holders.values()
    assert all(error.holder == holders[error.name] for error in taken)
    assert stores[0].state.contested == 0


@pytest.mark.usefixtures("steady_bus")
async def test_a_thousand_conflicting_writes(gateways: Gateways) -> None:
    """Control plane: each write is fully applied or rejected, and all gateways converge."""
    for _ in range(3):
        await gateways.add()
    stores = [gateway.store for gateway in gateways.all]
    begun = [await stores[0].write(register(app_id=f"app-{n}")) for n in range(10)]
    writes = [
        stores[number % 3].write(
            register(app_id=f"app-{number % 10}", limit=number + 1), begun[number % 10].revision
        )
        for number in range(1000)
    ]
    results = await asyncio.gather(*writes, return_exceptions=True)
    stored = [result for result in results if not isinstance(result, BaseException)]
    assert len(stored) == 10
    assert all(isinstance(r, Conflict) for r in results if isinstance(r, BaseException))
    await gateways.agree()
    for written in stored:
        for store in stores:
            assert store.state.stored(app_key(written.record.app_id)) == written  # type: ignore[attr-defined]
    # Without a revision, the last write wins and none is partially applied.
    writes = [
        stores[number % 3].write(register(app_id=f"app-{number % 10}", limit=number + 1))
        for number in range(300)
    ]
    results = await asyncio.gather(*writes, return_exceptions=True)
    assert not [result for result in results if isinstance(result, BaseException)]
    await gateways.agree()


@pytest.mark.usefixtures("steady_bus")
async def test_a_burst_is_one_change(gateways: Gateways) -> None:
    """Control plane: a burst of 3,000 changes is applied in a few swaps."""
    gateway = await gateways.add()
    await fill(await gateways.client(), many(3_000, 1))
    await until(lambda: len(gateway.store.state.records) == 3_000)
    assert len(gateway.changes) < 60
    started = await gateways.add()
    assert len(started.changes) == 1
    await gateways.agree()


async def test_what_cannot_be_read_is_kept_as_it_is(gateways: Gateways) -> None:
    """Control plane: a record that this version cannot read is skipped without a crash."""
    gateway = await gateways.add()
    await gateway.store.write(SHOP)
    await gateways.put(app_key("new"), b'{"v":%d,"label":"mine"}' % (VERSION + 1))
    await gateways.put(app_key("bad"), b"\xff")
    await gateways.put("zones.x", b"{}")
    await gateways.put("a", b"")
    await until(lambda: gateway.store.state.skipped == 4)
    assert gateway.store.state.newer == 1
    told = "cannot read 4 of the records in the shared state: a, app bad, app new, ..."
    assert told in faults_told(gateway.store.findings())[0]
    with pytest.raises(Conflict):
        await gateway.store.write(register(app_id="new"))
    with pytest.raises(Conflict):
        await gateway.store.delete(app_key("new"))
    # The unreadable record could claim any name, so only records that claim none are stored.
    with pytest.raises(StateUnavailable, match="upgrade"):
        await gateway.store.write(register(app_id="other"))
    await gateway.store.write(register(app_id="shop", state="suspended"))
    # A corrupt record can be replaced or deleted.
    other = await gateways.add()
    assert await other.store.delete(app_key("bad")) is None
    await until(lambda: gateway.store.state.skipped == 3)
    await gateways.put(app_key("new"), encode(register(app_id="new")))
    await until(lambda: not any(one.store.state.newer for one in (gateway, other)))
    await other.store.write(register(app_id="bad"))
    await gateways.agree()


async def test_two_records_that_contradict_each_other(gateways: Gateways) -> None:
    """5: a label belongs to one app, even if records were written to the bucket manually."""
    one, other = await gateways.add(), await gateways.add()
    await one.store.write(SHOP)
    twin = register(app_id="twin", label="shop", hostnames=["www.shop.example", "twin.example"])
    await gateways.put(app_key("twin"), encode(twin))
    await until(lambda: other.store.state.contested == 2)
    await gateways.agree()
    assert app_names(one.store.state, twin) == (None, ("twin.example",))
    assert "2 names are claimed by more than one app" in faults_told(one.store.findings())[0]
    # Neither record can be rewritten while it claims the shared name, as its owner would change.
    for record, holder in ((register(app_id="shop", limit=1), "twin"), (twin, "shop")):
        changed = register(app_id=record.app_id, label="shop", limit=2)
        with pytest.raises(NameTaken) as refused:
            await one.store.write(changed)
        assert refused.value.holder == holder
    await one.store.write(register(app_id="twin", label="twin"))
    await until(lambda: other.store.state.contested == 0)


async def test_the_bus_is_away(gateways: Gateways) -> None:
    """Control plane: while NATS is down, reads report their staleness and writes get 503."""
    gateway = await gateways.add()
    await gateway.store.write(SHOP)
    gateways.nats.kill()
    await until(lambda: not gateway.store.live)
    assert get_app(gateway.store.state, "shop") == SHOP
    assert "changes are rejected" in faults_told(gateway.store.findings())[0]
    assert gateway.store.age is not None
    for change in (
        gateway.store.write(register(app_id="x")),
        gateway.store.delete(app_key("shop")),
    ):
        with pytest.raises(StateUnavailable):
            await change
    await gateways.nats.start_async()
    await until(lambda: gateway.store.live)
    assert gateway.store.age == 0
    await gateway.store.write(register(app_id="x"))
    assert get_app(gateway.store.state, "shop") == SHOP


async def test_what_was_written_while_we_were_away(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Control plane: nothing is lost when all gateways and NATS restart."""
    monkeypatch.setattr(
        "smartgw.state.view.MAX_BATCH_DELAY", PATIENCE
    )  # however slowly it catches up
    one, other = await gateways.add(), await gateways.add()
    await one.store.write(SHOP)
    await gateways.agree()
    await other.bus.stop()
    for number in range(20):
        await one.store.write(register(app_id=f"x-{number}"))
    await one.store.delete(app_key("shop"))
    again = await gateways.add(restored=(other.store.state, 0.0))
    await until(lambda: again.store.state.digest == one.store.state.digest)
    assert len(again.changes) == 1
    gateways.nats.kill()
    await gateways.nats.start_async()
    await until(lambda: one.store.live and again.store.live)
    started = await gateways.add()
    assert started.store.state.digest == one.store.state.digest == again.store.state.digest


async def test_a_frozen_bus_refuses_writes_in_time(gateways: Gateways) -> None:
    """Control plane: a write that cannot be stored gets 503 and is never partially applied."""
    gateway = await gateways.add()
    await gateway.store.write(SHOP)
    gateways.nats.freeze()
    try:
        with pytest.raises(StateUnavailable):
            await gateway.store.write(register(app_id="shop", limit=9))
    finally:
        gateways.nats.thaw()
    await until(lambda: gateway.store.live)


@pytest.mark.parametrize("way", ["no answer", "no time", "no JSON", "refused", "nobody"])
async def test_whether_it_may_be_stored_is_told(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """10.3: a write that was sent may have been stored, unless a reply says otherwise."""
    gateway = await gateways.add()
    await gateway.store.write(SHOP)
    monkeypatch.setattr("smartgw.state.store.CHANGE_TIMEOUT", 0.2 if way == "no time" else 8.0)
    gateway.store._kv.timeout = 0.1 if way == "no answer" else 2.0
    monkeypatch.setattr("smartgw.state.store.RESPONSE_TIMEOUT", gateway.store._kv.timeout)
    answers = {"no JSON": b"?", "refused": b'{"error": {"err_code": 10077, "description": "full"}}'}

    async def answer(subject: str, *_: object, **__: object) -> Delivery:
        if way == "nobody":
            raise NoResponders("nobody answers there")
        return Delivery(subject, answers[way], "", b"")

    if way in ("no answer", "no time"):
        gateways.nats.freeze()
    else:
        monkeypatch.setattr(gateway.store.requests, "request", answer)
    try:
        for change in (
            gateway.store.write(register(app_id="shop", hostnames=SHOP.hostnames, limit=9)),
            *([] if way != "no answer" else [gateway.store.write(register(app_id="x"))]),
        ):
            with pytest.raises(StateUnavailable) as refused:
                await change
            assert refused.value.sent == (way in ("no answer", "no time", "no JSON"))
    finally:
        gateways.nats.thaw()


async def test_jetstream_is_not_there() -> None:
    """Control plane: without JetStream, the store reports the problem and rejects writes."""
    async with Nats() as server:
        gateways = Gateways(server)
        gateway = await gateways.add(wait=False)
        try:
            await until(lambda: "not enabled" in gateway.store.fault)
            with pytest.raises(StateUnavailable, match="not enabled"):
                await gateway.store.write(SHOP)
            assert gateway.store.age is None
            assert not gateway.store.loaded
        finally:
            await gateways.stop()


async def test_the_state_of_an_app_reaches_its_policy(gateways: Gateways) -> None:
    """3.4: every gateway learns that an app is suspended or retired."""
    gateway = await gateways.add()
    await gateway.store.write(register(app_id="shop", state="retired"))
    app = get_app(gateway.store.state, "shop")
    assert app is not None
    assert app.policy.state is AppState.RETIRED
    assert jetstream.stream(BUCKET) == "KV_smartgw"
