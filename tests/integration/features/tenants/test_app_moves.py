"""Moving an app to another tenant, and undoing the move."""

import itertools
from dataclasses import replace

import pytest
import pytest_asyncio

from smartgw.features.hosts.records import ENROLLMENTS, TOKENS
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.interface import BY_GATEWAY
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from tests.support.in_process.gateway import in_process_gateway

pytestmark = pytest.mark.asyncio(loop_scope="module")

KEY = PublicKey.parse("ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo")
_numbers = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    async with in_process_gateway({}) as running:
        yield running


async def new_app(gateway, tenant="seller"):
    app = f"app{next(_numbers)}"
    await gateway.ok(f"PUT apps/{app}", {"tenant": tenant})
    return app


async def join(gateway, host, role, *apps):
    token = EnrollmentToken(f"join-{host}-{apps[0]}", "0" * 64, apps, 1, 4e9, cluster="east")
    await gateway.core.store.write(replace(token, role=role).enroll(host, KEY), intent=BY_GATEWAY)


async def enroll(gateway, host, *apps):
    await gateway.ok(f"PUT enrollments/east/{host}", {"key": KEY.text, "apps": apps})


def hosts_of(gateway, app):
    state = gateway.core.store.state
    joined = (token.enrollments for token in state.listed_records(TOKENS, EnrollmentToken))
    enrollments = itertools.chain(state.listed_records(ENROLLMENTS, Enrollment), *joined)
    return {enrollment.host_id for enrollment in enrollments if app in enrollment.apps}


async def move(gateway, app, tenant, how="PUT", *, force=True):
    if how in ("PUT", "PATCH"):
        return await gateway.call(
            f"{how} apps/{app}?force={str(force).lower()}", {"tenant": tenant}
        )
    rollout = {"rollout": {"strategy": "immediate"}} if how == "rollout" else {}
    change = {"apps": {app: {"tenant": tenant}}, "force": force, **rollout}
    return await gateway.call("POST changes", change)


async def undo(gateway, moved):
    assert moved.status == 200, moved.body
    generation = int(moved.headers["Smartgw-Generation"])
    await gateway.ok("POST rollbacks", {"generation": generation, "force": True})


@pytest.mark.parametrize("how", ["PUT", "PATCH", "change", "rollout"])
@pytest.mark.parametrize(("old", "new"), [("seller", "buyer"), (None, "buyer"), ("seller", None)])
async def test_a_move_needs_force_and_names_the_domains(gateway, how, old, new):
    app = await new_app(gateway, old)
    await gateway.ok(f"PUT apps/{app}/domains/{app}.example.org", {})
    await join(gateway, "own", "app", app)
    refused = await move(gateway, app, new, how, force=False)
    assert refused.status == 409
    assert f"the label {app} and the domains {app}.example.org" in str(refused.body)
    assert (await gateway.ok(f"GET apps/{app}"))["tenant"] == old
    assert hosts_of(gateway, app) == {"own"}


@pytest.mark.parametrize("how", ["PUT", "PATCH", "change"])
async def test_undoing_a_move_brings_back_every_kind_of_host(gateway, how):
    app = await new_app(gateway)
    await join(gateway, "own", "app", app)
    await join(gateway, "invited", "host", app)
    await join(gateway, "shared", "host", app, "other")
    await enroll(gateway, f"one-{app}", app)
    await enroll(gateway, f"two-{app}", app, "other")
    await gateway.ok(f"PUT apps/{app}/domain-target", {"enabled": True})
    target = (await gateway.ok(f"GET apps/{app}/domain-target"))["target"]
    hosts = hosts_of(gateway, app)

    moved = await move(gateway, app, "buyer", how)
    assert not hosts_of(gateway, app)
    await join(gateway, "buyers", "app", app)
    await enroll(gateway, f"buyers-{app}", app)

    await undo(gateway, moved)
    assert (await gateway.ok(f"GET apps/{app}"))["tenant"] == "seller"
    assert hosts_of(gateway, app) == hosts
    assert (await gateway.ok(f"GET apps/{app}/domain-target"))["target"] == target


async def test_undoing_a_handover_keeps_only_the_platforms_hosts(gateway):
    app = await new_app(gateway, None)
    await join(gateway, "own", "app", app)
    await enroll(gateway, f"one-{app}", app)
    moved = await move(gateway, app, "buyer")
    await join(gateway, "buyers", "app", app)
    await undo(gateway, moved)
    assert hosts_of(gateway, app) == {"own", f"one-{app}"}


async def test_an_undo_readmits_no_host_that_was_revoked_since(gateway):
    app = await new_app(gateway)
    await enroll(gateway, f"one-{app}", app)
    await enroll(gateway, f"two-{app}", app, "other")
    moved = await move(gateway, app, "buyer")
    await enroll(gateway, f"one-{app}", "other")
    for host in ("one", "two"):
        await gateway.ok(f"DELETE enrollments/east/{host}-{app}")
    await undo(gateway, moved)
    assert not hosts_of(gateway, app)


async def test_another_move_back_is_no_undo(gateway):
    app = await new_app(gateway)
    await join(gateway, "own", "app", app)
    for tenant in ("buyer", "seller"):
        assert (await move(gateway, app, tenant)).status == 200
    assert not hosts_of(gateway, app)
