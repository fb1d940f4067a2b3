"""A preview and the change itself agree, under the checks of a real gateway."""

import random
from collections import Counter
from collections.abc import Awaitable
from dataclasses import replace

import pytest

from smartgw.base.permissions import UNRESTRICTED, Permissions
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.records import Policy, RulesHead, register
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import (
    BY_GATEWAY,
    Authorship,
    ChangeRefused,
    DryRunComplete,
    Intent,
    NameTaken,
    StateStore,
)
from smartgw.state.kinds import Record, key_of
from smartgw.state.review import Review
from tests.support.in_process.gateway import in_process_gateway

APPS = ("shop", "blog", "wiki")
GUARD = b'{"plugins":[{"ip_filter":{"allow":["192.0.2.0/24"]}}]}'
AUTHORS = (UNRESTRICTED, UNRESTRICTED, Permissions(frozenset({"acme"})))


def random_record(pick: random.Random) -> Record:
    app_id, tenant = pick.choice(APPS), pick.choice(("acme", "acme", "rival"))
    label, policy = pick.choice((app_id, "www")), pick.choice((None, None, "office"))
    app = register(app_id=app_id, tenant=tenant, label=label, policy=policy)
    token = EnrollmentToken(
        token_id=f"t{pick.randrange(2)}",
        digest="0" * 64,
        apps=(app_id,),
        uses=1,
        expires=1 << 32,
        prefix="host",
        cluster="east",
        role="app",
    )
    limits = Tenant(tenant, apps=pick.choice((1, 3)), suspended=pick.random() < 0.2)
    rules = RulesHead(app_id, pick.choice((GUARD, b"{}")))
    return pick.choice((app, app, app, token, limits, rules, Policy(tenant, "office", GUARD)))


def random_change(pick: random.Random) -> StateChange:
    records = [random_record(pick) for _ in range(pick.choice((1, 1, 3)))]
    return {key_of(record): None if pick.random() < 0.25 else record for record in records}


def make(store: StateStore, change: StateChange, intent: Intent) -> Awaitable[object]:
    """Make a change in the way that the API would."""
    (key, record), *others = change.items()
    if others:
        return store.commit(lambda _: change, intent)
    return (
        store.delete(key, intent=intent) if record is None else store.write(record, intent=intent)
    )


async def outcome(attempt: Awaitable[object], intent: Intent) -> tuple[str, set[str]]:
    """Return the refusal of a change, or else its warnings."""
    try:
        await attempt
    except ChangeRefused as refusal:
        return refusal.reason, {str(refusal)}
    except NameTaken as refusal:
        return "name_taken", {str(refusal)}
    except DryRunComplete:
        pass
    return "ok", {effect.message for effect in intent.author.review.effects}


def by_token(permissions: Permissions, *, stops: bool = False) -> Intent:
    review = Review(stops=stops)
    return Intent(Authorship("ann", "request", "east/g1", permissions=permissions, review=review))


def records(state: ConfigState) -> dict[str, Record | None]:
    return {key: state.record(key) for key in state.records}


@pytest.mark.extended
@pytest.mark.parametrize("seed", [1, 2])
async def test_a_preview_and_its_change_agree(seed: int) -> None:
    pick, seen = random.Random(seed), Counter[str]()
    async with in_process_gateway({}) as gateway:
        store = gateway.core.store
        for _ in range(150):
            change, permissions = random_change(pick), pick.choice(AUTHORS)
            before = store.state
            rehearsed, dry, real = (by_token(permissions) for _ in range(3))
            stopped = by_token(permissions, stops=True)

            def plan(_: ConfigState, change: StateChange = change) -> StateChange:
                return change

            previews = [
                await outcome(store.rehearse(plan, rehearsed), rehearsed),
                await outcome(store.commit(plan, dry, dry_run=True), dry),
                await outcome(make(store, change, stopped), stopped),
            ]
            assert records(store.state) == records(before)
            result = await outcome(make(store, change, real), real)
            assert previews == [result] * 3, change
            promised = {key: new for key, (_, new) in dry.author.records.items()}
            assert records(store.state) == records(before.with_change(promised)[0]), change
            seen[result[0]] += 1
            seen["with other records"] += bool(promised.keys() - change.keys())
    assert {"ok", "with other records", "name_taken", "not_entitled"} <= (+seen).keys(), seen


async def test_a_change_that_meets_no_other_is_checked_once() -> None:
    async with in_process_gateway({}) as gateway:
        store, checked = gateway.core.store, []
        checks = (*store.rules.checks, lambda _, change, __: checked.append([*change]))
        store.rules = replace(store.rules, checks=checks)
        app = register(app_id="shop", tenant="acme")
        await store.write(app, intent=by_token(AUTHORS[-1]))
        await store.commit(lambda _: {key_of(app): replace(app, label="www")}, BY_GATEWAY)
        assert checked == [[key_of(app)]] * 2
