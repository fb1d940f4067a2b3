"""A rollout always ends, and one that is rolled back leaves only its revocations."""

import base64
import re
import time

import pytest
import pytest_asyncio

from smartgw.features.apps.records import App
from smartgw.features.changes.earlier_history import earlier_changes
from smartgw.features.changes.history import ChangeLog
from smartgw.features.rollouts import service
from smartgw.features.rollouts.machine import RolloutMachine
from smartgw.features.rollouts.records import RolloutState, active_rollouts, rollout_in
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.state.interface import BY_GATEWAY, StateUnavailable
from tests.support.in_process.gateway import BASE_DOMAIN, in_process_gateway, until

pytestmark = pytest.mark.asyncio(loop_scope="module")

OFFICE = {"ip_filter": {"allow": ["198.51.100.0/24"]}}
HASHES = {text: hash_password(text.encode(), bytes(16)) for text in ("old", "new")}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(service, "LEADER_POLL_SECONDS", 0.02)
        patch.setattr(service, "_RETRY_SECONDS", (0.02, 0.2))
        async with in_process_gateway({}) as running:
            yield running


def page(text, *guards):
    return {"plugins": [*guards, {"respond": {"status": 200, "body": text}}]}


def people(**passwords):
    return {"basic_auth": {"users": {name: HASHES[text] for name, text in passwords.items()}}}


async def visit(gateway, app, login=""):
    await gateway.core.settle()
    headers = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
    host = f"{app}.{BASE_DOMAIN}"
    response = await gateway.request("GET /", host=host, headers=headers if login else {})
    return response.body.decode() if response.status == 200 else response.status


async def start(gateway, change, strategy="canary"):
    rollout_id = (await gateway.ok("POST changes", change | {"rollout": strategy}))["rollout"]["id"]
    await gateway.ok(f"POST rollouts/{rollout_id}/start", {})
    return rollout_id


async def stage(gateway, app, old, new, strategy="canary"):
    await gateway.ok("POST changes", {"apps": {app: {}}, "rules": {app: old}})
    return await start(gateway, {"rules": {app: new}}, strategy)


async def ended(gateway, rollout_id):
    await until(
        lambda: all(item.id != rollout_id for item, _ in active_rollouts(gateway.core.state))
    )
    return await gateway.ok(f"GET rollouts/{rollout_id}")


async def roll_back(gateway, rollout_id, ending="abort"):
    if ending == "abort":
        await gateway.ok(f"POST rollouts/{rollout_id}/abort", {})
    else:
        store = gateway.core.store
        await service.advance(
            store, rollout_id, lambda machine, _: machine.roll_back("errors"), BY_GATEWAY
        )
    return await ended(gateway, rollout_id)


@pytest.mark.parametrize("ending", ["abort", "failure"])
async def test_staged_guards_are_dropped_and_named(gateway, ending):
    login = {"forward_auth": {"url": "https://login.example/check"}}
    rollout_id = await stage(gateway, ending, page("old"), page("new", OFFICE, login))
    rollout = await roll_back(gateway, rollout_id, ending)
    assert await visit(gateway, ending) == "old"
    dropped = f"dropped: forward_auth in rules/{ending}, ip_filter in rules/{ending}"
    assert dropped in rollout["reason"]
    assert "smartgw rollback" not in rollout["reason"]
    assert rollout["plan"][0]["status"] == ("undone" if ending == "abort" else "failed")


async def test_a_staged_policy_is_dropped(gateway):
    change = {"apps": {"open": {}}, "rules": {"open": page("old")}}
    await gateway.ok("POST changes", change | {"policies": {"office": {"plugins": [OFFICE]}}})
    rollout_id = await start(gateway, {"apps": {"open": {"policy": "office"}}})
    assert "dropped: policy office in apps/open" in (await roll_back(gateway, rollout_id))["reason"]
    assert await visit(gateway, "open") == "old"


async def test_the_old_rules_apply_while_a_rollback_waits_for_gateways(gateway, monkeypatch):
    rollout_id = await stage(gateway, "waiting", page("old"), page("new", OFFICE))
    with monkeypatch.context() as patch:
        patch.setattr(RolloutMachine, "record_answers", lambda *_: None)
        await gateway.ok(f"POST rollouts/{rollout_id}/abort", {})
        assert await visit(gateway, "waiting") == "old"
        assert (await gateway.ok(f"GET rollouts/{rollout_id}"))["state"] == "rolling_back"
    await ended(gateway, rollout_id)


@pytest.mark.parametrize("ending", ["abort", "failure"])
async def test_a_removed_user_and_a_changed_password_stay(gateway, ending):
    app, old, new = f"team-{ending}", people(anna="old", bo="old"), people(anna="new", cy="old")
    rollout_id = await stage(gateway, app, page("old", old), page("new", OFFICE, new))
    reason = (await roll_back(gateway, rollout_id, ending))["reason"]
    logins = ("anna:new", "anna:old", "bo:old", "cy:old")
    assert [await visit(gateway, app, login) for login in logins] == ["old", 401, 401, 401]
    assert f"removed users and changed passwords were not restored: rules/{app}" in reason
    generation = int(re.search(r"smartgw rollback (\d+)$", reason)[1])
    await gateway.ok("POST rollbacks", {"generation": generation})
    assert await visit(gateway, app, "bo:old") == "old"


async def test_a_lost_history_entry_of_kept_revocations_is_rebuilt(gateway):
    old, new = page("old", people(anna="old", bo="old")), page("new", people(anna="old"))
    rollout = await roll_back(gateway, await stage(gateway, "lost", old, new))
    changes = await earlier_changes(gateway.core.store, ChangeLog(), time.time())
    (change,) = (each for each in changes if each.generation == rollout["generation"])
    assert (change.action, change.rollout) == ("rollout.rolled_back", rollout["id"])


async def test_renaming_the_only_user_does_not_close_the_app(gateway):
    change = {"apps": {"swap": {"policy": "staff"}}, "rules": {"swap": page("old")}}
    staff = {"policies": {"staff": {"plugins": [people(anna="old")]}}}
    await gateway.ok("POST changes", change | staff)
    await roll_back(
        gateway, await start(gateway, {"policies": {"staff": {"plugins": [people(bo="old")]}}})
    )
    assert [await visit(gateway, "swap", each) for each in ("anna:old", "bo:old")] == [401, "old"]


async def test_a_revocation_follows_its_guard_into_a_policy(gateway):
    await gateway.ok("POST changes", {"policies": {"team": {"plugins": [people(anna="new")]}}})
    old, new = page("old", people(anna="old", bo="old")), page("new", {"policy": "team"})
    await roll_back(gateway, await stage(gateway, "shared", old, new))
    logins = ("anna:new", "anna:old", "bo:old")
    assert [await visit(gateway, "shared", each) for each in logins] == ["old", 401, 401]


async def test_a_user_who_is_removed_from_the_platform_stays_removed(gateway):
    await gateway.ok("POST changes", {"apps": {"any": {}}, "rules": {"any": page("old")}})
    await gateway.ok("POST changes", {"plugins": [people(anna="old", bo="old")]})
    try:
        await roll_back(gateway, await start(gateway, {"plugins": [OFFICE, people(anna="old")]}))
        logins = ("anna:old", "bo:old")
        assert [await visit(gateway, "any", each) for each in logins] == ["old", 401]
    finally:
        await gateway.ok("POST changes", {"plugins": [], "force": True})


async def test_a_revocation_follows_its_guard_to_another_route(gateway):
    old = {"routes": [{"name": "one"} | page("old", people(anna="old", bo="old"))]}
    await roll_back(gateway, await stage(gateway, "moved", old, page("new", people(anna="old"))))
    assert [await visit(gateway, "moved", each) for each in ("anna:old", "bo:old")] == ["old", 401]


async def test_removing_a_guard_or_never_starting_revokes_nobody(gateway):
    old = page("old", people(anna="old", bo="old"))
    await roll_back(gateway, await stage(gateway, "same", old, page("new", people(anna="old"))))
    await gateway.ok("POST changes", {"rules": {"same": old}})
    await roll_back(gateway, await start(gateway, {"rules": {"same": page("new")}, "force": True}))
    change = {"rules": {"same": page("new", people(anna="new"))}, "rollout": "canary"}
    await roll_back(gateway, (await gateway.ok("POST changes", change))["rollout"]["id"])
    assert await gateway.ok("GET apps/same/rules") == old


@pytest.mark.parametrize("state", [RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK])
@pytest.mark.parametrize("why", ["errors", "its guards are discarded; aborted by anna"])
async def test_a_rollback_that_version_0_2_began_ends(gateway, state, why):
    rollout_id = await stage(gateway, "begun", page("old"), page("new", OFFICE))

    def begin(machine, _):
        machine.roll_back(why)
        machine.progress = machine.progress.model_copy(update={"state": state})

    await service.advance(gateway.core.store, rollout_id, begin, BY_GATEWAY)
    assert (await ended(gateway, rollout_id))["state"] == "rolled_back"
    assert await visit(gateway, "begun") == "old"


async def test_an_edit_during_the_last_step_of_a_rollback_stays_whole(gateway, monkeypatch):
    old, later = people(anna="old", bo="old"), people(anna="old", bo="old", cy="old")
    rollout_id = await stage(gateway, "edited", page("old", old), page("new", people(anna="old")))

    async def wait(*_):
        return False

    with monkeypatch.context() as patch:
        patch.setattr(service, "finish", wait)
        await gateway.ok(f"POST rollouts/{rollout_id}/abort", {})
        await until(lambda: rollout_in(gateway.core.state, rollout_id).progress.state.is_terminal)
        await gateway.ok("PUT apps/edited/rules", page("later", later))
    await ended(gateway, rollout_id)
    assert await gateway.ok("GET apps/edited/rules") == page("later", later)


@pytest.mark.parametrize(("action", "served"), [("abort", "old"), ("retry", "new")])
async def test_a_rollout_that_cannot_be_stored_stops(gateway, monkeypatch, action, served):
    attempts, app = [], f"stored-{action}"

    async def fail(_, rollout, *__):
        attempts.append(rollout.id)
        raise StateUnavailable("the disk is slow")

    with monkeypatch.context() as patch:
        patch.setattr(service, "_store", fail)
        rollout_id = await stage(gateway, app, page("old"), page("new"), "immediate")
        await until(lambda: rollout_in(gateway.core.state, rollout_id).progress.why)
    rollout = await gateway.ok(f"GET rollouts/{rollout_id}")
    assert (rollout["state"], rollout["actions"]) == ("stopped", ["retry", "abort"])
    assert rollout["reason"] == "its records could not be stored: the disk is slow"
    assert attempts == [rollout_id] * 5
    await gateway.ok(f"POST rollouts/{rollout_id}/{action}", {})
    await ended(gateway, rollout_id)
    assert await visit(gateway, app) == served


async def test_a_rollback_that_keeps_failing_ends_and_says_so(gateway, monkeypatch):
    rollout_id = await stage(gateway, "broken", page("old"), page("new", OFFICE))
    monkeypatch.setattr(service, "remains_of", lambda *_: 1 / 0)
    reason = (await roll_back(gateway, rollout_id))["reason"]
    assert "may have been restored: ZeroDivisionError" in reason
    assert await visit(gateway, "broken") == "old"


async def test_a_failing_step_is_reported_and_holds_up_no_other_rollout(gateway, monkeypatch):
    advance, failing = service.advance, await stage(gateway, "failing", page("old"), page("new"))

    async def advance_others(store, rollout_id, events, intent):
        if rollout_id == failing:
            raise StateUnavailable("the disk is slow")
        return await advance(store, rollout_id, events, intent)

    def problems():
        return [str(each.facts) for each in gateway.core.health.findings()]

    with monkeypatch.context() as patch:
        patch.setattr(service, "advance", advance_others)
        other = await stage(gateway, "other", page("old"), page("new"), "immediate")
        assert (await ended(gateway, other))["state"] == "complete"
        await until(lambda: any("times: the disk is slow" in text for text in problems()))
    assert (await roll_back(gateway, failing))["state"] == "rolled_back"


async def test_a_slow_check_is_not_blamed_on_nats(gateway, monkeypatch):
    store = gateway.core.store

    def slow_plan(state):
        time.sleep(0.3)
        return {"apps.slow": App("slow")}

    monkeypatch.setattr("smartgw.state.store.CHANGE_TIMEOUT", 0.2)
    with pytest.raises(StateUnavailable, match="checking the change took"):
        await store.commit(slow_plan, BY_GATEWAY)
    assert not [*store.findings()]
