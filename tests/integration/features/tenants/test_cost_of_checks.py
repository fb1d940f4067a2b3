"""A change is checked at a cost that follows what it affects, and revocations never wait for it."""

import asyncio
from contextlib import ExitStack
from unittest.mock import patch

import pytest
import pytest_asyncio

from smartgw.base.permissions import Permissions
from smartgw.features.apps import expansion
from smartgw.features.apps.records import app_key, register
from smartgw.features.rollouts import service
from smartgw.features.rollouts.feature import RolloutsFeature
from smartgw.features.tenants import ledger
from smartgw.state import config_state
from smartgw.state.interface import Authorship, Intent
from smartgw.state.writer import BucketWriter
from tests.support.gateways.features import find_feature
from tests.support.in_process.gateway import in_process_gateway, until

pytestmark = [pytest.mark.extended, pytest.mark.asyncio(loop_scope="module")]

APPS = 40


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    with pytest.MonkeyPatch.context() as patcher:
        patcher.setattr(service, "LEADER_POLL_SECONDS", 0.02)
        async with in_process_gateway({}) as running:
            yield running


def office(number):
    return {"plugins": [{"ip_filter": {"allow": [f"192.0.2.{number}/32"]}}]}


async def add_tenant(gateway, name):
    """Create a tenant with the policy `office`, and return a function that calls as that tenant."""
    await gateway.ok(f"PUT tenants/{name}", {})
    token = (await gateway.ok("POST tokens", {"name": name, "tenant": name}))["token"]

    async def call(line, body=None):
        response = await gateway.call(line, body, token=token)
        assert response.status < 300, (line, response.body)
        return response.body

    await call("PUT policies/office", office(len(name)))
    return call


def spy(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def test_a_policy_is_worked_out_once_for_all_of_its_apps(gateway):
    call = await add_tenant(gateway, "agency")
    apps = {f"agency{number}": {"policy": "office"} for number in range(APPS)}
    with spy(config_state, "provisional_entry") as previewed:
        await call("POST changes", {"apps": apps})
    assert APPS <= previewed.call_count <= 2 * APPS
    await gateway.core.settle()

    with ExitStack() as spies:
        expanded = spies.enter_context(spy(expansion, "_expand"))
        priced = spies.enter_context(spy(ledger, "_rules_cost"))
        records = spies.enter_context(spy(ledger.Ledger, "_cost"))
        passes = spies.enter_context(spy(ledger.Ledger, "differences"))
        await call("PUT policies/office?force=true", office(200))
        await gateway.core.settle()
    assert (expanded.call_count, priced.call_count, passes.call_count) == (1, 1, 1)
    assert records.call_count < APPS / 4


async def test_a_running_rollout_is_checked_again_only_if_a_change_concerns_it(gateway):
    call = await add_tenant(gateway, "canary")
    await call("PUT apps/canary", {})
    change = {"apps": {"canary": {"policy": "office"}}, "rollout": "canary"}
    rollout_id = (await call("POST changes", change))["rollout"]["id"]
    await call(f"POST rollouts/{rollout_id}/start", {})
    store = gateway.core.store
    leader = find_feature(gateway.core.features, RolloutsFeature).service

    async def settle():
        await until(lambda: leader._authorized_at.get(rollout_id) is store.state)

    await until(lambda: service.rollout_in(store.state, rollout_id).progress.state == "paused")
    await settle()
    with spy(service, "reauthorize") as checked:
        for line, body in (("PUT apps/other", {}), ("PUT apps/theirs", {"tenant": "rival"})):
            await gateway.ok(line, body)
            await settle()
        assert checked.call_count == 0
        await gateway.ok("PATCH tenants/canary", {"suspended": True})
        await until(lambda: service.rollout_in(store.state, rollout_id).progress.state.is_reverted)
        assert checked.call_count > 0


@pytest.mark.parametrize("way", ["write", "commit"])
async def test_revocations_overtake_a_tenant_whose_change_is_under_way(gateway, way):
    name = f"busy-{way}"
    call = await add_tenant(gateway, name)
    await call(f"PUT apps/{name}", {})
    key = await call("POST keys", {"apps": [name]})
    invitation = await call(f"POST apps/{name}/join-tokens", {})
    store, app = gateway.core.store, register(app_id=f"{name}-new", tenant=name)
    intent = Intent(Authorship("ann", "r1", "east/g1", permissions=Permissions(frozenset({name}))))
    send, is_sending, may_send = store._writer.send_batch, asyncio.Event(), asyncio.Event()

    async def held_send(before, change, *arguments, **options):
        if app_key(app.app_id) in change:
            is_sending.set()
            await may_send.wait()
        return await send(before, change, *arguments, **options)

    with (
        patch.object(store._writer, "send_batch", held_send),
        patch("smartgw.state.store.CHANGE_TIMEOUT", 120),
    ):
        if way == "write":
            work = asyncio.create_task(store.write(app, intent=intent))
        else:
            work = asyncio.create_task(store.commit(lambda _: {app_key(app.app_id): app}, intent))
        await is_sending.wait()
        await call(f"DELETE keys/{key['id']}")
        await call(f"DELETE join-tokens/{invitation['token_id']}")
        await gateway.ok(f"DELETE tokens/{name}")
        assert not work.done()
        may_send.set()
        await work
    assert store.state.record(app_key(app.app_id)) == app


async def test_a_revocation_cannot_lose_against_writes_to_other_records(gateway):
    call = await add_tenant(gateway, "leaked")
    await call("PUT apps/leaked", {})
    key = await call("POST keys", {"apps": ["leaked"]})
    with spy(BucketWriter, "send_batch") as sent:
        await call(f"DELETE keys/{key['id']}")
    assert [each.kwargs["seen"] for each in sent.call_args_list] == [None]


async def test_a_tenant_cannot_jump_the_queue_by_rotating_a_key(gateway):
    call = await add_tenant(gateway, "rotating")
    await call("PUT apps/rotating", {})
    key = await call("POST keys", {"apps": ["rotating"]})
    with spy(gateway.core.store._tenants, "admit") as queued:
        for _ in range(3):  # each rotation after the first ends a secret
            await call(f"POST keys/{key['id']}/rotate", {})
    assert [each.args for each in queued.call_args_list].count(({"rotating"},)) == 3


@pytest.mark.parametrize(
    ("name", "other_app"),
    [
        ("covered", {"tenant": "rival", "hostnames": ["*.covered.example"]}),
        (
            "deployed",
            {"protocol": "llm", "catalog": {"models": {"m": [{"id": "a", "app": "deployed"}]}}},
        ),
    ],
)
async def test_a_rollout_ends_when_its_name_is_reserved_for_someone_else(gateway, name, other_app):
    call = await add_tenant(gateway, name)
    await gateway.ok(f"PATCH tenants/{name}", {"hostnames": 1})
    change = {"apps": {name: {"hostnames": [f"www.{name}.example"]}}, "rollout": "canary"}
    rollout_id = (await call("POST changes", change))["rollout"]["id"]
    await call(f"POST rollouts/{rollout_id}/start", {})
    store = gateway.core.store
    leader = find_feature(gateway.core.features, RolloutsFeature).service
    await until(lambda: service.rollout_in(store.state, rollout_id).progress.state == "paused")
    await until(lambda: leader._authorized_at.get(rollout_id) is store.state)

    await gateway.ok(f"PUT apps/not-{name}?force=true", other_app)

    await until(lambda: service.rollout_in(store.state, rollout_id).progress.state.is_reverted)
