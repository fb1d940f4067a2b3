"""Tests for the state store on a real NATS server with JetStream (smartgw/state/store.py)."""

import asyncio

import pytest

from smartgw.features.apps.deleted import DeletedApp
from smartgw.features.apps.queries import app_names, get_app, name_holder
from smartgw.features.apps.records import app_key, register
from smartgw.features.hosts.records import ENROLLMENTS, TOKENS, enrollment_key
from smartgw.routing.app_config import AppState
from smartgw.state import jetstream
from smartgw.state.interface import ChangeRules, Conflict, NameTaken, StateUnavailable
from smartgw.state.keyvalue import NoResponders
from smartgw.state.kinds import encode
from smartgw_hosts.nats_client.queue import Delivery
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity
from tests.support.problems.reported_errors import problem_lines
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.state_stores import BUCKET, StoreGroup, fill, generate_apps, until

SHOP = register(app_id="shop", hostnames=["www.shop.example"])
KEY = Identity.from_seed(bytes(32)).public_key


async def test_a_write_on_one_gateway_is_applied_on_all(gateways: StoreGroup) -> None:
    """A mapping that is created on any gateway is served by all of them within 2 s."""
    first_gateway, second_gateway = await gateways.add(), await gateways.add()
    stored = await first_gateway.store.write(SHOP)
    assert first_gateway.store.state.stored(app_key("shop")) == stored
    await until(lambda: get_app(second_gateway.store.state, "shop") == SHOP)
    assert second_gateway.store.state.stored(app_key("shop")) == stored
    enrollment = Enrollment("shop-1", KEY, "eu-1", ("shop",))
    enrolled = await second_gateway.store.write(enrollment)
    await until(
        lambda: first_gateway.store.state.stored(enrollment_key("eu-1", "shop-1")) == enrolled
    )
    assert first_gateway.changes[-1].of(ENROLLMENTS) or first_gateway.changes[-1].of(TOKENS)
    digest = await gateways.wait_converged()
    deleted = await first_gateway.store.delete(app_key("shop"))
    assert deleted == stored
    await until(lambda: get_app(second_gateway.store.state, "shop") is None)
    assert await gateways.wait_converged() != digest
    await first_gateway.store.delete(enrollment_key("eu-1", "shop-1"))
    await first_gateway.store.delete(DeletedApp("shop", "default").key)
    assert int(await gateways.wait_converged(), 16) == 0
    assert first_gateway.store.age == 0
    assert list(first_gateway.store.findings()) == []


async def test_a_write_is_conditional_on_its_revision(gateways: StoreGroup) -> None:
    """A failed If-Match raises a conflict that carries the current revision."""
    first_gateway, second_gateway = await gateways.add(), await gateways.add()
    first = await first_gateway.store.write(SHOP, 0)
    with pytest.raises(Conflict) as exc_info:
        await second_gateway.store.write(register(app_id="shop"), 0)
    assert exc_info.value.revision == first.revision
    second = await second_gateway.store.write(register(app_id="shop", limit=5), first.revision)
    assert second.revision > first.revision
    for stale in (first_gateway, second_gateway):
        with pytest.raises(Conflict) as exc_info:
            await stale.store.write(SHOP, first.revision)
        assert exc_info.value.revision == second.revision
        with pytest.raises(Conflict):
            await stale.store.delete(app_key("shop"), first.revision)
    # Writing the same record again changes nothing and is not a conflict.
    assert await first_gateway.store.write(register(app_id="shop", limit=5)) == second
    assert await first_gateway.store.delete(app_key("shop"), second.revision) == second
    assert await second_gateway.store.delete(app_key("shop")) is None
    with pytest.raises(Conflict) as exc_info:
        await first_gateway.store.write(SHOP, second.revision)
    assert exc_info.value.revision == 0
    # A deleted record can be recreated.
    assert (await second_gateway.store.write(SHOP, 0)).revision > second.revision


async def test_an_old_deletion_is_not_counted_as_missed(gateways: StoreGroup) -> None:
    """Control plane: only a change that was never delivered is reported as missed."""
    gateway = await gateways.add(reconcile=0.2)
    await gateway.store.write(SHOP)
    await gateway.store.delete(app_key("shop"))
    resyncs = gateway.store.counters["resyncs"]
    await until(lambda: gateway.store.counters["resyncs"] > resyncs + 1)
    assert gateway.store.counters["missed_changes"] == 0


async def test_a_label_belongs_to_one_app(gateways: StoreGroup) -> None:
    """A conflict names the app that has the name, unless the gateway reserves it."""
    first_gateway, second_gateway = await gateways.add(), await gateways.add()
    await first_gateway.store.write(SHOP)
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
        for gateway in (first_gateway, second_gateway):
            with pytest.raises(NameTaken) as exc_info:
                await gateway.store.write(record)
            assert (exc_info.value.name, exc_info.value.holder) == (name, holder)
    hint = "below the base domain smart-app.test: set its first part as the app's label instead"
    for name, reason in (
        ("y.smart-app.test", hint),
        ("y.z.smart-app.test", hint),
        ("api.smart-app.test", "reserved for the gateway"),
    ):
        with pytest.raises(NameTaken, match=f"{name} is {reason}"):
            await first_gateway.store.write(register(app_id="x", hostnames=[name]))
    with pytest.raises(NameTaken, match="reserved for the gateway"):
        await first_gateway.store.write(
            register(app_id="x", tenant="acme", hostnames=["smart-app.test"])
        )
    await second_gateway.store.write(register(app_id="shop", label="store"))
    stored = await first_gateway.store.write(
        register(app_id="x", label="shop", hostnames=SHOP.hostnames)
    )
    assert stored.record.claims == ("shop", "www.shop.example")  # type: ignore[attr-defined]
    await first_gateway.store.delete(app_key("x"))
    await second_gateway.store.write(SHOP)


@pytest.mark.usefixtures("long_nats_timeouts")
async def test_exactly_one_concurrent_claim_wins_a_name(gateways: StoreGroup) -> None:
    """A label belongs to one app, even with concurrent writes on several gateways."""
    for _ in range(3):
        await gateways.add()
    stores = [gateway.store for gateway in gateways.all]
    writes = [
        stores[number % 3].write(register(app_id=f"app-{number}", label=f"label-{number % 20}"))
        for number in range(300)
    ]
    results = await asyncio.gather(*writes, return_exceptions=True)
    conflicts = [result for result in results if isinstance(result, NameTaken)]
    assert len(conflicts) == 280, [r for r in results if isinstance(r, StateUnavailable)][:3]
    await gateways.wait_converged()
    holders = {f"label-{n}": name_holder(stores[0].state, f"label-{n}") for n in range(20)}
    assert None not in holders.values()
    assert all(error.holder == holders[error.name] for error in conflicts)
    assert stores[0].state.contested == 0


@pytest.mark.usefixtures("long_nats_timeouts")
@pytest.mark.extended
async def test_a_thousand_conflicting_writes(gateways: StoreGroup) -> None:
    """Control plane: each write is fully applied or rejected, and all gateways converge."""
    for _ in range(3):
        await gateways.add()
    stores = [gateway.store for gateway in gateways.all]
    initial = [await stores[0].write(register(app_id=f"app-{n}")) for n in range(10)]
    writes = [
        stores[number % 3].write(
            register(app_id=f"app-{number % 10}", limit=number + 1), initial[number % 10].revision
        )
        for number in range(1000)
    ]
    results = await asyncio.gather(*writes, return_exceptions=True)
    stored = [result for result in results if not isinstance(result, BaseException)]
    assert len(stored) == 10
    assert all(isinstance(r, Conflict) for r in results if isinstance(r, BaseException))
    await gateways.wait_converged()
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
    await gateways.wait_converged()


@pytest.mark.usefixtures("long_nats_timeouts")
@pytest.mark.extended
async def test_a_burst_is_one_change(gateways: StoreGroup) -> None:
    """Control plane: a burst of 3,000 changes is applied in a few swaps."""
    gateway = await gateways.add()
    await fill(await gateways.client(), generate_apps(3_000, 1))
    await until(lambda: len(gateway.store.state.records) == 3_000)
    assert len(gateway.changes) < 60
    started = await gateways.add()
    assert len(started.changes) == 1
    await gateways.wait_converged()


async def test_unreadable_records_are_preserved(gateways: StoreGroup) -> None:
    """Control plane: a record that this version cannot read is skipped without a crash."""
    gateway = await gateways.add()
    await gateway.store.write(SHOP)
    await gateways.put(app_key("new"), b'{"v":99,"label":"mine"}')
    await gateways.put(app_key("bad"), b"\xff")
    await gateways.put("zones.x", b"{}")
    await gateways.put("a", b"")
    await until(lambda: gateway.store.state.skipped == 4)
    assert gateway.store.state.newer == 1
    hint = "cannot read 4 of the records in the shared state: a, app bad, app new, ..."
    assert hint in problem_lines(gateway.store.findings())[0]
    with pytest.raises(Conflict):
        await gateway.store.write(register(app_id="new"))
    with pytest.raises(Conflict):
        await gateway.store.delete(app_key("new"))
    # The unreadable record could claim any name, so only records that claim none are stored.
    with pytest.raises(StateUnavailable, match="upgrade"):
        await gateway.store.write(register(app_id="other"))
    await gateway.store.write(register(app_id="shop", state="suspended"))
    # A corrupt record can be replaced or deleted.
    second_gateway = await gateways.add()
    assert await second_gateway.store.delete(app_key("bad")) is None
    await until(lambda: gateway.store.state.skipped == 3)
    await gateways.put(app_key("new"), encode(register(app_id="new")))
    await until(
        lambda: (
            not any(first_gateway.store.state.newer for first_gateway in (gateway, second_gateway))
        )
    )
    await second_gateway.store.write(register(app_id="bad"))
    await gateways.wait_converged()


async def test_two_records_that_contradict_each_other(gateways: StoreGroup) -> None:
    """A label belongs to one app, even if records were written to the bucket manually."""
    first_gateway, second_gateway = await gateways.add(), await gateways.add()
    await first_gateway.store.write(SHOP)
    twin = register(app_id="twin", label="shop", hostnames=["www.shop.example", "twin.example"])
    await gateways.put(app_key("twin"), encode(twin))
    await until(lambda: second_gateway.store.state.contested == 2)
    await gateways.wait_converged()
    assert app_names(first_gateway.store.state, twin) == (None, ("twin.example",))
    assert (
        "2 names are claimed by more than one app"
        in problem_lines(first_gateway.store.findings())[0]
    )
    # Neither record can be rewritten while it claims the shared name, as its owner would change.
    for record, holder in ((register(app_id="shop", limit=1), "twin"), (twin, "shop")):
        changed = register(app_id=record.app_id, label="shop", limit=2)
        with pytest.raises(NameTaken) as exc_info:
            await first_gateway.store.write(changed)
        assert exc_info.value.holder == holder
    await first_gateway.store.write(register(app_id="twin", label="twin"))
    await until(lambda: second_gateway.store.state.contested == 0)


async def configure_bucket(gateways: StoreGroup, **changes: object) -> None:
    config = (await gateways.jetstream_request(jetstream.bucket_info_subject(BUCKET)))["config"]
    subject = f"$JS.API.STREAM.UPDATE.{jetstream.stream(BUCKET)}"
    assert "error" not in await gateways.jetstream_request(subject, config | changes)


async def test_blocked_changes_are_reported_before_anyone_tries_one(gateways: StoreGroup) -> None:
    """The bucket can be watched, but nothing receives writes, as when it has no leader."""
    store = (await gateways.add()).store
    stored = await store.write(SHOP)
    await configure_bucket(gateways, subjects=[jetstream.subject(BUCKET, "other.>")])
    await store.check_writes()
    assert not list(store.findings())
    await store.check_writes()
    assert "does not accept writes (no responders" in problem_lines(store.findings())[0]

    await configure_bucket(gateways, subjects=[jetstream.subject(BUCKET, ">")])
    await store.check_writes()
    assert not list(store.findings())
    assert (await store.write(register(app_id="x"))).revision == stored.revision + 1


async def test_failed_storage_is_reported_until_it_works_again(gateways: StoreGroup) -> None:
    store = (await gateways.add()).store
    await store.write(SHOP)
    await configure_bucket(gateways, max_msgs=1)
    with pytest.raises(StateUnavailable):
        await store.write(register(app_id="x"))
    for _ in range(3):
        await store.check_writes()
        assert "maximum messages exceeded" in problem_lines(store.findings())[0]

    await configure_bucket(gateways, max_msgs=-1)
    await store.check_writes()
    assert not list(store.findings())
    await gateways.wait_converged()


async def test_nats_outage(gateways: StoreGroup) -> None:
    """Control plane: while NATS is down, reads report their staleness and writes get 503."""
    gateway = await gateways.add()
    await gateway.store.write(SHOP)
    gateways.nats.kill()
    await until(lambda: not gateway.store.live)
    assert get_app(gateway.store.state, "shop") == SHOP
    assert "changes are rejected" in problem_lines(gateway.store.findings())[0]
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


async def test_writes_made_during_downtime_are_picked_up(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Control plane: nothing is lost when all gateways and NATS restart."""
    monkeypatch.setattr(
        "smartgw.state.view.MAX_BATCH_DELAY", WAIT_TIMEOUT
    )  # however slowly it catches up
    first_gateway, second_gateway = await gateways.add(), await gateways.add()
    await first_gateway.store.write(SHOP)
    await gateways.wait_converged()
    await second_gateway.nats.stop()
    for number in range(20):
        await first_gateway.store.write(register(app_id=f"x-{number}"))
    await first_gateway.store.delete(app_key("shop"))
    restarted = await gateways.add(restored=(second_gateway.store.state, 0.0))
    await until(lambda: restarted.store.state.digest == first_gateway.store.state.digest)
    assert len(restarted.changes) == 1
    gateways.nats.kill()
    await gateways.nats.start_async()
    await until(lambda: first_gateway.store.live and restarted.store.live)
    started = await gateways.add()
    assert (
        started.store.state.digest
        == first_gateway.store.state.digest
        == restarted.store.state.digest
    )


async def test_writes_time_out_when_nats_is_frozen(gateways: StoreGroup) -> None:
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
async def test_a_failed_write_reports_whether_it_may_have_been_stored(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """A write that was sent may have been stored, unless a reply says otherwise."""
    gateway = await gateways.add()
    await gateway.store.write(SHOP)
    monkeypatch.setattr("smartgw.state.store.CHANGE_TIMEOUT", 0.2 if way == "no time" else 8.0)
    gateway.store._writer._kv.timeout = 0.1 if way == "no answer" else 2.0
    monkeypatch.setattr("smartgw.state.writer.RESPONSE_TIMEOUT", gateway.store._writer._kv.timeout)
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
            with pytest.raises(StateUnavailable) as exc_info:
                await change
            assert exc_info.value.sent == (way in ("no answer", "no time", "no JSON"))
    finally:
        gateways.nats.thaw()


async def test_jetstream_is_disabled() -> None:
    """Control plane: without JetStream, the store reports the problem and rejects writes."""
    async with Nats() as server:
        gateways = StoreGroup(server)
        gateway = await gateways.add(wait=False)
        try:
            await until(lambda: "not enabled" in gateway.store.fault)
            with pytest.raises(StateUnavailable, match="not enabled"):
                await gateway.store.write(SHOP)
            assert gateway.store.age is None
            assert not gateway.store.loaded
        finally:
            await gateways.stop()


async def test_the_state_of_an_app_reaches_its_policy(gateways: StoreGroup) -> None:
    """Every gateway learns that an app is suspended or retired."""
    gateway = await gateways.add()
    await gateway.store.write(register(app_id="shop", state="retired"))
    app = get_app(gateway.store.state, "shop")
    assert app is not None
    assert app.routing_config.state is AppState.RETIRED
    assert jetstream.stream(BUCKET) == "KV_smartgw"


@pytest.mark.parametrize("way", ["write", "delete", "commit"])
async def test_a_change_that_is_being_prepared_holds_up_no_other(
    gateways: StoreGroup, way: str
) -> None:
    """Checking large rules can take longer than the timeout of a change."""
    store = (await gateways.add()).store
    key = app_key(SHOP.app_id)
    finished = []

    async def make_other_changes() -> None:
        store.rules = ChangeRules()
        await store.write(SHOP)
        await store.commit(lambda _: {key: None})
        finished.append(way)

    await store.write(register(app_id=SHOP.app_id, limit=7))
    store.rules = ChangeRules(preparations=[lambda *_: make_other_changes])
    if way == "write":
        await store.write(SHOP)
    elif way == "delete":
        await store.delete(key)
    else:
        await store.commit(lambda _: {key: SHOP})
    assert finished == [way]
    assert (store.state.record(key) is None) == (way == "delete")
