"""Tests for multi-record changes in a real bucket."""

import asyncio
import json
import time

import pytest

from smartgw.features.apps.deleted import DeletedApp
from smartgw.features.apps.queries import name_holder
from smartgw.features.apps.records import App, RulesHead, app_key, register
from smartgw.state import jetstream
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import Authorship, ChangeRefused, Intent, NameTaken
from smartgw.state.kinds import Record, key_of
from smartgw.state.parts import MAX_PART_BYTES
from tests.support.state.jetstream_api import back_up, mark_as_restored, restore_bucket
from tests.support.state.state_stores import BUCKET, GatewayStore, StoreGroup, until


def change_of(*records: Record) -> StateChange:
    return {key_of(record): record for record in records}


def apps_with_limit(count: int, limit: int) -> StateChange:
    return change_of(*(register(app_id=f"app-{number}", limit=limit) for number in range(count)))


def watch_limits(gateway: GatewayStore) -> list[list[int | None]]:
    """Return a list that records the limits of all apps for each state that a gateway applies."""
    observed: list[list[int | None]] = []
    gateway.on_change = lambda state, _: observed.append([app.limit for app in state.all_of(App)])
    return observed


async def test_a_change_is_never_partially_visible(gateways: StoreGroup) -> None:
    """A change is never partially visible, even with two writers and full resyncs."""
    writers = await gateways.add(), await gateways.add()
    observed = watch_limits(await gateways.add(reconcile=0.01))

    def increment_limits(state: ConfigState) -> StateChange:
        return apps_with_limit(
            150, 1 + max((app.limit or 0 for app in state.all_of(App)), default=0)
        )

    for _ in range(4):
        await asyncio.gather(*(writer.store.commit(increment_limits) for writer in writers))
    await gateways.wait_converged()
    assert all(limits == [limits[0]] * 150 for limits in observed)
    assert observed[-1][0] == 8, "no change was planned by an outdated state"


@pytest.mark.extended
async def test_the_largest_change(gateways: StoreGroup) -> None:
    """1,000 records and 8 MiB are accepted, 1,001 are not, and a repeat changes nothing."""
    store = (await gateways.add()).store
    large = change_of(*(RulesHead(f"app-{n}", b"x" * MAX_PART_BYTES) for n in range(200)))
    with pytest.raises(ChangeRefused, match="1,001"):
        await store.commit(lambda _: {**apps_with_limit(801, 1), **large})
    first = await store.commit(lambda _: {**apps_with_limit(800, 1), **large})
    repeated = await store.commit(lambda _: {**apps_with_limit(800, 1), **large})
    assert (first.generation, repeated.generation, repeated.change) == (1000, 1000, {})


@pytest.mark.extended
async def test_a_stream_of_writes_starves_no_change(gateways: StoreGroup) -> None:
    """A steady stream of writes does not starve a change that creates apps."""
    first_store, second_store = (await gateways.add()).store, (await gateways.add()).store
    change, plans = apps_with_limit(500, 1), []

    def plan(state: ConfigState) -> StateChange:
        plans.append(state.revision)
        return change

    async def stream(app_id: str) -> None:
        while not commit_task.done():
            await second_store.write(register(app_id=app_id, limit=second_store.state.revision + 1))

    commit_task = asyncio.create_task(first_store.commit(plan))
    await asyncio.gather(commit_task, *map(stream, "abcd"))
    assert len(plans) <= 8


async def test_names_move_within_a_change(gateways: StoreGroup) -> None:
    """Two apps can swap labels but cannot share one."""
    store = (await gateways.add()).store

    async def label(label_a: str, label_b: str) -> None:
        apps = register(app_id="a", label=label_a), register(app_id="b", label=label_b)
        await store.commit(lambda _: change_of(*apps))

    await label("live", "next")
    await label("next", "live")
    for labels in (("x", "x"), ("live", "live")):
        with pytest.raises(NameTaken):
            await label(*labels)
    assert (name_holder(store.state, "live"), store.state.contested) == ("b", 0)


async def test_a_bucket_without_atomic_batches(gateways: StoreGroup) -> None:
    """The first multi-record change enables batches on the bucket."""
    subject, request = jetstream.create_bucket_request(BUCKET, 1)
    await gateways.jetstream_request(subject, {**json.loads(request), "allow_atomic": False})
    store = (await gateways.add()).store
    assert (await store.commit(lambda _: apps_with_limit(3, 1))).generation == 3


async def test_the_bucket_records_the_author_and_the_replaced_revision(
    gateways: StoreGroup,
) -> None:
    """The bucket records the author and replaced revision, even for deletions."""
    store = (await gateways.add()).store
    await store.commit(lambda _: apps_with_limit(2, 1))
    note = "ü\r\nKV-Operation: DEL"
    intent = Intent(Authorship("ann", "r1", "eu/gw", note))
    await store.commit(lambda _: {app_key("app-1"): None, **apps_with_limit(1, 2)}, intent)
    # The change starts with the marker of the deleted app.
    first, last = await store.past_write(4), await store.past_write(5)
    assert first is not None
    assert last is not None
    assert (first.value, first.replaces, first.last) == (None, 2, False)
    assert (last.position, last.by) == (3, Authorship("ann", "r1", "eu/gw", note))
    assert await store.past_write(6) is None


async def test_the_generation_rises_with_a_restore(gateways: StoreGroup) -> None:
    """The generation only increases and is the same on all gateways."""
    first_store, second_store = (await gateways.add()).store, (await gateways.add()).store
    await first_store.commit(lambda _: apps_with_limit(2, 1))
    backup = await back_up(await gateways.client(), BUCKET)
    await first_store.commit(lambda _: apps_with_limit(2, 2))
    await gateways.wait_converged()
    await restore_bucket(await gateways.client(), BUCKET, backup)
    await mark_as_restored(await gateways.client(), BUCKET)
    await until(lambda: first_store.state.revision == second_store.state.revision == 3)
    assert first_store.state.generation == second_store.state.generation > 4


async def test_a_deleted_record_does_not_return(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record stays deleted even after the bucket drops its deletion marker."""
    monkeypatch.setattr(jetstream, "DELETE_MARKER_TTL", 1)
    store = (await gateways.add()).store
    await store.write(register(app_id="a"))
    await gateways.put("tokens.eu.t", b"{}")
    for key in (app_key("a"), "tokens.eu.t"):
        await store.delete(key)
    while await store.past_write(5) is not None:  # noqa: ASYNC110 - an expiry has no event
        await asyncio.sleep(0.1)
    later_state = (await gateways.add()).store.state
    assert ([*later_state.records], later_state.generation) == ([DeletedApp("a", "default").key], 5)


async def test_a_sync_right_after_a_restart_waits_for_the_bucket(gateways: StoreGroup) -> None:
    """A gateway is ready with its copy on disk, and a PATCH then starts with a sync."""
    saved = (await gateways.add()).store.state
    revision = await gateways.put("apps.shop", b"{}")
    restarted = await gateways.add(restored=(saved, time.time()), wait=False)
    assert not restarted.store.loaded
    await restarted.store.sync()
    assert restarted.store.state.revision >= revision
