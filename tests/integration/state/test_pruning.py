"""The bucket forgets the records that were deleted long ago, and nothing else."""

import asyncio
import time

import pytest

from smartgw.control.tenants.records import DeletedTenant
from smartgw.features.apps.records import app_key, register
from smartgw.state import jetstream, pruning
from smartgw.state.config_state import ConfigState
from smartgw.state.problems import BUCKET_LOST
from tests.support.state.state_stores import BUCKET, StoreGroup, until

pytestmark = pytest.mark.usefixtures("long_nats_timeouts")


@pytest.fixture(autouse=True)
def _short_retention(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "KEPT_DELETIONS", 1)
    monkeypatch.setattr(jetstream, "DELETE_MARKER_TTL", 1)


async def create_and_delete(store, *app_ids: str) -> ConfigState:
    """Return the state before the deletions."""
    for app_id in ("live", *app_ids):
        await store.write(register(app_id=app_id))
    copy = store.state
    for app_id in app_ids:
        await store.delete(app_key(app_id))
    return copy


async def has_versions(store, app_id: str) -> bool:
    first = await store.past_write(1, app_key(app_id))
    return first is not None and first.value is not None


async def test_only_old_deletions_are_pruned(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, other = (await gateways.add()).store, (await gateways.add()).store
    client, tenant = await gateways.client(), DeletedTenant("acme").key
    for key in (tenant, "unknown.kind"):
        await client.request(jetstream.subject(BUCKET, key), b"", headers=jetstream.DELETION)
    copy = await create_and_delete(store, "old", "revived", "latest")
    await store.write(register(app_id="revived"))
    await store.prune_history()
    assert await has_versions(store, "old")

    monkeypatch.setattr(jetstream, "DELETED_HISTORY_SECONDS", 0)
    await other.sync()
    await asyncio.gather(store.prune_history(), other.prune_history())
    while await store.past_write(1, app_key("old")):  # noqa: ASYNC110 - an expiry has no event
        await asyncio.sleep(0.1)
    for app_id in ("live", "revived", "latest"):
        assert await has_versions(store, app_id)
    for key in (tenant, "unknown.kind"):
        assert await store.past_write(1, key)

    returned = await gateways.add(restored=(copy, 0.0))
    await store.sync()
    assert returned.store.state.digest == store.state.digest
    await store.write(register(app_id="old"))


async def test_a_record_that_is_created_during_the_pruning_stays(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jetstream, "DELETED_HISTORY_SECONDS", 0)
    store = (await gateways.add()).store
    await create_and_delete(store, "old", "latest")
    last_write = store._follower.kv.last_write

    async def read_and_create(key: str):
        marker = await last_write(key)
        await store.write(register(app_id="old"))
        return marker

    monkeypatch.setattr(store._follower.kv, "last_write", read_and_create)
    await store.prune_history()
    assert app_key("old") in (await gateways.add()).store.state.records


async def test_a_missing_app_is_a_loss_until_it_can_have_been_pruned(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jetstream, "DELETE_MARKER_TTL", 0)
    store = (await gateways.add()).store
    copy = await create_and_delete(store, "lost")
    only_app = {"filter": jetstream.subject(BUCKET, app_key("lost"))}
    await store.write(register(app_id="later"))
    await gateways.jetstream_request(f"$JS.API.STREAM.PURGE.{jetstream.stream(BUCKET)}", only_app)
    returned = await gateways.add(restored=(copy, time.time()), wait=False)
    await until(lambda: any(each.type is BUCKET_LOST for each in returned.store.findings()))
