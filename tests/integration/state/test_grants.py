"""No sequence of writes gives a tenant a name or a model that it was not granted.

The scenarios pin down the errors. The state machine tries random sequences of all write paths.
"""

import asyncio
import itertools
import json
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from smartgw.base.reserved_names import Reserved
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.queries import app_tenant, get_app, get_rules
from smartgw.features.apps.records import App, app_of_rules_key
from smartgw.features.changes.api.document import ChangeWrite, read_document
from smartgw.features.changes.history import past_change
from smartgw.features.domains.lifecycle import GRACE_SECONDS, ClaimState
from smartgw.features.domains.records import DomainClaim, get_claim
from smartgw.features.rollouts.records import RolloutState, rollout_in
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import ChangeRefused
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateways.gateway import identity_of
from tests.support.in_process.tenant_writes import OK, OPERATOR, STAGED, TenantWrites
from tests.support.processes.servers import Nats
from tests.support.state.state_stores import StoreGroup

Change = dict[str, Any]
WILDCARD = "*.shop.example.org"
LOGIN = "login.shop.example.org"
LABEL = "promo.apps.example"
NAMES = (LOGIN, "www.shop.example.org", LABEL)
OWNERS = {"a1": "acme", "a2": "acme", "chat": "acme", "b1": "beta", "b2": "beta"}
HOSTED = ("east-app", "north-app")
GRANT = ("parrot", "for-acme", "gpu")
REWRITE = {"plugins": [{"rewrite": {"to": "/admin"}}]}
STRIP = {"routes": [{"name": "all", "match": [{"prefix": "/v1"}], "strip_path": True}]}
HEADERS = {"plugins": [{"headers": {"request": {"set": {"X-Team": "a"}}}}]}


def apps(**records: dict[str, Any]) -> Change:
    return {"apps": {name: {"tenant": OWNERS.get(name), **item} for name, item in records.items()}}


def catalog(*deployments: tuple[str, str, str], **llm: Any) -> Change:
    models: dict[str, list[object]] = {}
    for model, deployment_id, app_id in deployments:
        models.setdefault(model, []).append({"id": deployment_id, "app": app_id})
    return apps(chat={"catalog": {"models": models}, "llm": llm})


MOVE_LABEL = apps(a1={}, a2={"label": "promo"})


async def populate(gateways: StoreGroup, bucket: str = "smartgw") -> TenantWrites:
    """Two tenants, a granted model on the platform's hosts, and two hosts that share an id."""
    writes = TenantWrites(await gateways.add(bucket=bucket))
    for name in ("acme", "beta"):
        await writes.store.write(Tenant(name, hostnames=1))
    for cluster, app_id in zip(("c1", "north"), HOSTED, strict=True):
        await writes.store.write(
            Enrollment("web", identity_of("web").public_key, cluster, (app_id,))
        )
    first = apps(a1={"label": "promo"}, a2={}, b1={}, b2={}, gpu={})
    assert await writes.apply(OPERATOR, first) == OK
    assert await writes.apply(OPERATOR, catalog(GRANT)) == OK
    return writes


@pytest.fixture
async def writes(gateways: StoreGroup) -> TenantWrites:
    return await populate(gateways)


async def prove(writes: TenantWrites, domain: str, app_id: str) -> None:
    assert await writes.claim(OWNERS[app_id], domain, app_id, ClaimState.PENDING) == OK
    await writes.check_domains()


async def test_a_tenant_cannot_widen_a_grant_on_shared_hosts(writes: TenantWrites) -> None:
    for change, expected in (
        (catalog(GRANT, ("mirror", "for-beta", "gpu")), "not_allowed"),
        (catalog(("mirror", "for-acme", "gpu")), "not_allowed"),
        (catalog(("parrot", "for-beta", "gpu")), "not_allowed"),
        (catalog(("parrot", "for-acme", "b1")), "unknown_app"),
        (catalog(GRANT, model="mirror"), "not_allowed"),
        (catalog(GRANT, paths={"POST /admin": 1}), "not_allowed"),
        (catalog(GRANT, tools=["code_interpreter"]), "not_allowed"),
        ({"rules": {"chat": REWRITE}}, "not_allowed"),
        ({"rules": {"chat": STRIP}}, "not_allowed"),
        ({"rules": {"chat": HEADERS}}, OK),
        (catalog(GRANT, ("own", "mine", "a1"), output=100), OK),
    ):
        assert await writes.put("acme", change) == expected, change
        assert await writes.apply("acme", change) == expected, change
        assert await writes.apply("acme", change, STAGED) == expected, change


async def test_a_tenant_cannot_make_shared_hosts_cheaper(writes: TenantWrites) -> None:
    def priced(budget: object = None, **llm: Any) -> Change:
        change = catalog(GRANT, **({"paths": {"POST /speech": 50}} | llm))
        change["apps"]["chat"]["budget"] = budget or {"app": 5_000, "caller": 1_000}
        return change

    assert await writes.apply(OPERATOR, priced()) == OK
    for change, expected in (
        (priced(weights={"input": 0, "cached": 0}), "not_allowed"),
        (priced(weights={"cached": 0.5}), "not_allowed"),
        (priced(weights={"output": 0.001}), "not_allowed"),
        (priced(bytes_per_token=100), "not_allowed"),
        (priced(interrupted="estimate"), "not_allowed"),
        (priced(prices={"*": {"input": 0}}), "not_allowed"),
        (priced(cap="max_completion_tokens"), "not_allowed"),
        (priced(paths={"POST /speech": 1}), "not_allowed"),
        (priced({"app": 5_001}), "not_allowed"),
        (priced({"caller": 1_000}), "not_allowed"),
        (priced({"app": 4_000, "caller": 2_000}, weights={"output": 2}, paths={}), OK),
    ):
        assert await writes.put("acme", change) == expected, change
        assert await writes.apply("acme", change) == expected, change


async def test_a_rollback_does_not_restore_a_withdrawn_grant(writes: TenantWrites) -> None:
    assert await writes.apply(OPERATOR, catalog(("other", "for-acme", "gpu"))) == OK
    assert await writes.roll_back("acme", writes.state.generation) == "not_allowed"


async def test_what_a_tenant_wrote_earlier_does_not_become_a_grant(writes: TenantWrites) -> None:
    assert await writes.apply("acme", catalog(("any", "any", "a2"))) == OK
    assert await writes.apply(OPERATOR, apps(a2={"tenant": "beta"})) == "in_use"
    assert await writes.apply("acme", {"rules": {"chat": REWRITE}}) == OK
    assert await writes.apply(OPERATOR, catalog(GRANT)) == "would_expose_app"
    assert await writes.apply("acme", {"rules": {"chat": HEADERS}}) == OK
    assert await writes.apply("acme", {"rules": {"chat": REWRITE}}, STAGED) == OK
    assert await writes.apply(OPERATOR, catalog(GRANT)) == "in_rollout"


@pytest.mark.parametrize("steps", range(3))
async def test_a_tenant_cannot_rewrite_paths_while_a_grant_is_rolled_out(
    writes: TenantWrites, steps: int
) -> None:
    assert await writes.apply(OPERATOR, catalog()) == OK
    assert await writes.apply(OPERATOR, catalog(GRANT), STAGED) == OK
    for _ in range(steps):
        await writes.step(writes.rollouts()[0].id)
    for rules in (REWRITE, STRIP):
        assert await writes.put("acme", {"rules": {"chat": rules}}) == "in_rollout"
        assert await writes.apply("acme", {"rules": {"chat": rules}}) == "in_rollout"
    assert await writes.put("acme", {"rules": {"chat": HEADERS}}) == OK
    assert await writes.put("acme", {"rules": {"a1": REWRITE}}) == OK


@pytest.mark.parametrize("author", ["acme", OPERATOR])
@pytest.mark.parametrize("steps", range(5), ids=["new", "running", "paused", "last", "done"])
async def test_a_rollout_does_not_move_the_name_of_a_suspended_app(
    writes: TenantWrites, author: str, steps: int
) -> None:
    assert await writes.apply(author, MOVE_LABEL, STAGED) == OK
    rollout_id = writes.rollouts()[0].id
    for _ in range(steps):
        await writes.step(rollout_id)
    assert writes.serving(LABEL) == ({"a1", "a2"} if steps else {"a1"})
    assert await writes.set_state("a1", AppState.SUSPENDED) == OK
    for _ in range(4):
        assert not writes.serving(LABEL)
        await writes.step(rollout_id)
        await writes.lead()
    rollout = rollout_in(writes.state, rollout_id)
    assert rollout is not None
    assert rollout.progress.state is RolloutState.ROLLED_BACK
    assert "suspended" in rollout.progress.why
    assert not writes.serving(LABEL)


@pytest.mark.parametrize("steps", [0, 1, 4], ids=["at the start", "during a wave", "at the end"])
async def test_a_rollout_keeps_the_rights_of_its_author(writes: TenantWrites, steps: int) -> None:
    assert await writes.apply("acme", apps(late={"tenant": "acme"}), STAGED) == OK
    rollout_id = writes.rollouts()[0].id
    for _ in range(steps):
        await writes.step(rollout_id)
    await writes.store.write(Enrollment("new", identity_of("new").public_key, "c1", ("late",)))
    await (writes.lead() if steps else writes.step(rollout_id))
    assert writes.rollouts()[0].progress.state.is_reverted
    assert get_app(writes.state, "late") is None


async def test_suspending_a_tenant_rolls_back_its_rollouts(writes: TenantWrites) -> None:
    assert await writes.apply("acme", apps(late={"tenant": "acme"}), STAGED) == OK
    await writes.step(writes.rollouts()[0].id)
    await writes.store.write(Tenant("acme", suspended=True))
    await writes.lead()
    assert writes.rollouts()[0].progress.why == "its tenant acme is suspended"


async def test_a_hostname_cannot_be_added_below_another_tenants_wildcard(
    writes: TenantWrites,
) -> None:
    await prove(writes, WILDCARD, "b1")
    for author in ("acme", OPERATOR):
        assert await writes.put(author, apps(a2={"hostnames": [LOGIN]})) == "name_taken"
    assert await writes.put("beta", apps(b2={"hostnames": [LOGIN]})) == OK
    assert writes.serving(LOGIN) == {"b2"}
    assert await writes.put(OPERATOR, apps(b1={"tenant": "acme"})) == OK
    assert writes.serving(LOGIN) == {"b1"}


async def test_an_unproven_hostname_yields_to_a_later_wildcard(writes: TenantWrites) -> None:
    assert await writes.put("acme", apps(a2={"hostnames": [LOGIN]})) == OK
    assert await writes.put(OPERATOR, apps(site={"hostnames": [NAMES[1]]})) == OK
    await prove(writes, WILDCARD, "b1")
    assert [writes.serving(name) for name in NAMES[:2]] == [{"b1"}, {"site"}]
    assert await writes.claim("beta", WILDCARD, "b1", ClaimState.RELEASED) == OK
    assert writes.serving(LOGIN) == {"a2"}


async def test_a_suspended_app_keeps_the_names_below_its_wildcard(writes: TenantWrites) -> None:
    await prove(writes, WILDCARD, "a1")
    await prove(writes, WILDCARD, "a2")
    await writes.set_state("a1", AppState.SUSPENDED)
    assert await writes.put("acme", apps(a2={"hostnames": [LOGIN]})) == "not_allowed"
    writes.proofs.remove((WILDCARD, "a1"))
    for _ in range(3):
        await writes.check_domains()
        writes.clock_offset += GRACE_SECONDS
        assert not writes.serving(LOGIN)
    await prove(writes, WILDCARD, "b1")
    assert writes.serving(LOGIN) == {"b1"}


async def test_apps_enrolled_in_any_cluster_cannot_be_taken(writes: TenantWrites) -> None:
    for app_id in HOSTED:
        assert await writes.put("acme", apps(**{app_id: {"tenant": "acme"}})) == "name_taken"
        assert await writes.put("acme", apps(a2={"label": app_id})) == "name_taken"


# ---- random writes ----

APP_IDS = st.sampled_from(["a1", "a2", "b1", "b2"])
DOMAINS = st.sampled_from([WILDCARD, WILDCARD, LOGIN])
NAMING = st.sampled_from([{}, {"label": "promo"}, {"hostnames": [LOGIN]}, {"hostnames": [LOGIN]}])
DEPLOYMENTS = st.tuples(
    st.sampled_from(["parrot", "mirror"]),
    st.sampled_from(["for-acme", "for-beta"]),
    st.sampled_from(["gpu", "gpu", "a2", "b1"]),
)
LLM = st.sampled_from([{}, {}, {"model": "mirror"}, {"paths": {"POST /admin": 1}}])
CHANGES = st.one_of(
    st.builds(lambda app_id, names: apps(**{app_id: names}), APP_IDS, NAMING),
    st.builds(lambda first, second: apps(a1=first, a2=second), NAMING, NAMING),
    st.just(MOVE_LABEL),
    st.builds(
        lambda deployment_set, llm: catalog(*deployment_set, **llm),
        st.sets(DEPLOYMENTS, max_size=2).map(sorted),
        LLM,
    ),
    st.builds(lambda llm: catalog(GRANT, **llm), LLM),
    st.builds(lambda rules: {"rules": {"chat": rules}}, st.sampled_from([REWRITE, STRIP, HEADERS])),
    st.builds(lambda app_id: apps(**{app_id: {"tenant": "acme"}}), st.sampled_from(HOSTED)),
)
PATHS = st.sampled_from(["put", "apply", "rollout", "started rollout"])


def access_of(app: App | None, rules: bytes | None) -> set[tuple[str, ...]]:
    """Return the access that a catalog requires from the hosts of its deployments."""
    access: set[tuple[str, ...]] = set()
    if rules and (b"rewrite" in rules or b"strip_path" in rules):
        access.add(("rules", json.dumps(json.loads(rules), sort_keys=True)))
    if app is not None and app.access is not None and app.access.catalog and app.access.llm:
        for model, deployments in app.access.catalog.models.items():
            access |= {(model, item.deployment_id, item.app_id) for item in deployments}
        access |= {("path", path) for path, _ in app.access.llm.paths}
        if app.access.llm.model:
            access.add(("model", app.access.llm.model))
    return access


class RandomWrites(RuleBasedStateMachine):
    """Checks the invariants after every write, for both variants of all rollouts.

    Attributes:
        granted: Everything that the operator has tried to write to the catalog.
        assigned: The enrolled apps that the operator has tried to assign to a tenant.
    """

    buckets = itertools.count()

    def __init__(self, nats: Nats) -> None:
        super().__init__()
        self.runner = asyncio.Runner()
        self.gateways = StoreGroup(nats)
        self.writes = self.runner.run(populate(self.gateways, f"random{next(self.buckets)}"))
        self.granted: set[tuple[str, ...]] = {GRANT}
        self.assigned: set[str] = set()

    def teardown(self) -> None:
        self.runner.run(self.gateways.stop())
        self.runner.close()

    def run(self, write: Coroutine[Any, Any, object], *, by_operator: bool = False) -> None:
        """Run a write. Only the operator may take a name from a suspended app of its tenant."""
        self.runner.run(self.checked(write, by_operator=by_operator))

    async def checked(self, write: Coroutine[Any, Any, object], *, by_operator: bool) -> None:
        writes = self.writes
        suspended = {
            name: routed[0]
            for name, routed in writes.routes(NAMES).items()
            if routed and routed[0].config.state is AppState.SUSPENDED and not by_operator
        }
        proposed = {name for name in suspended if not writes.is_stable(name)}
        await write
        routes = writes.routes(NAMES)
        for name, vhost in suspended.items():
            if name in proposed and not routes[name]:
                continue  # Only a rollout had the name, and its rollback gives it to nobody.
            new_owners = self.provers(name) - {vhost.tenant}
            still_routed = routes[name] and routes[name][0].app_id == vhost.app_id
            assert still_routed or new_owners, f"the suspended app {vhost.app_id} lost {name}"
        for name, routed in routes.items():
            serving = {item.tenant for item in routed if item.config.state is AppState.ACTIVE}
            if routed and routed[0].config.state is AppState.SUSPENDED:
                assert not serving, f"{name} of a suspended app is served"
            if provers := self.provers(name):
                assert serving <= provers, f"{name} is served without a proof"
        for variant in writes.variants():
            self.check_access(variant)

    def provers(self, name: str) -> set[str | None]:
        """Return the tenants that hold a proven domain which covers a name."""
        config_state = self.writes.state
        covering = (name, "*." + name.partition(".")[2])
        claims = config_state.all_of(DomainClaim)
        return {
            app_tenant(config_state, c.app_id) for c in claims if c.served and c.domain in covering
        }

    def check_access(self, config_state: ConfigState) -> None:
        access = access_of(get_app(config_state, "chat"), get_rules(config_state, "chat"))
        own_access = {
            item
            for item in access
            if len(item) == 3 and app_tenant(config_state, item[2]) == "acme"
        }
        if any(len(item) == 3 for item in access - own_access):
            assert access - own_access <= self.granted, "a model or path was not granted"
        assert {app_id for app_id in HOSTED if get_app(config_state, app_id)} <= self.assigned

    async def submit(self, author: str, change: Change, path: str) -> None:
        writes = self.writes
        if path == "put":
            await writes.put(author, change)
        elif path == "apply":
            await writes.apply(author, change)
        else:
            before = writes.rollouts()
            await writes.apply(author, change, STAGED)
            if path == "started rollout" and writes.rollouts() != before:
                await writes.step(writes.rollouts()[0].id)

    @initialize(
        wildcard=APP_IDS,
        hostname=APP_IDS,
        order=st.permutations(["wildcard", "hostname", "rollout", "suspension"]),
        count=st.sampled_from([4, 3, 2, 0]),
    )
    def contest_names(self, wildcard: str, hostname: str, order: list[str], count: int) -> None:
        """Start from competing claims, which random writes alone would rarely reach."""
        for move in order[:count]:
            if move == "wildcard":
                self.claim_domain(WILDCARD, wildcard, release=0, check=True)
            elif move == "hostname":
                self.tenant_writes(apps(**{hostname: {"hostnames": [LOGIN]}}), "put", False)
            elif move == "rollout":
                self.tenant_writes(MOVE_LABEL, "started rollout", False)
            else:
                self.operator_suspends("a1", resume=0)

    @rule(change=CHANGES, path=PATHS, as_other_tenant=st.sampled_from([False] * 5 + [True]))
    def tenant_writes(self, change: Change, path: str, as_other_tenant: bool) -> None:
        app_id = next(iter(change.get("apps") or change["rules"]))
        is_acme = OWNERS.get(app_id, "acme") == "acme"
        self.run(self.submit("acme" if is_acme != as_other_tenant else "beta", change, path))

    @rule(change=CHANGES, path=PATHS)
    def operator_writes(self, change: Change, path: str) -> None:
        for key, content in read_document(ChangeWrite(**change), Reserved()).contents.items():
            self.record_grant(key, content)
        self.run(self.submit(OPERATOR, change, path), by_operator=True)

    def record_grant(self, key: str, content: object) -> None:
        if isinstance(content, App):
            self.assigned.add(content.app_id)
            self.granted |= access_of(content, None)
        elif isinstance(content, bytes) and app_of_rules_key(key):
            self.granted |= access_of(None, content)

    @rule(app_id=st.sampled_from(["a1", "a1", "a2", "b1"]), resume=st.sampled_from([0, 0, 0, 1]))
    def operator_suspends(self, app_id: str, resume: int) -> None:
        state = AppState.ACTIVE if resume else AppState.SUSPENDED
        self.run(self.writes.set_state(app_id, state), by_operator=True)

    @rule(app_id=APP_IDS, tenant=st.sampled_from(["acme", "beta"]))
    def operator_moves_an_app(self, app_id: str, tenant: str) -> None:
        if (app := get_app(self.writes.state, app_id)) is not None:
            self.run(self.writes.write(OPERATOR, replace(app, tenant=tenant)), by_operator=True)

    @rule(author=st.sampled_from(["acme", "beta", OPERATOR]), back=st.integers(0, 4))
    def roll_back(self, author: str, back: int) -> None:
        generation = self.writes.state.generation - back
        if author == OPERATOR:
            with suppress(ChangeRefused):
                for item in self.runner.run(past_change(self.writes.store, generation)) or ():
                    self.record_grant(item.key, item.before)
        self.run(self.writes.roll_back(author, generation), by_operator=author == OPERATOR)

    @rule(author=st.sampled_from(["acme", "beta"]), app_id=APP_IDS)
    def delete_app(self, author: str, app_id: str) -> None:
        self.run(self.writes.apply(author, {"delete": [f"apps/{app_id}"]}))

    @rule(domain=DOMAINS, app_id=APP_IDS, release=st.sampled_from([0, 0, 1]), check=st.booleans())
    def claim_domain(self, domain: str, app_id: str, release: int, check: bool) -> None:
        config_state = self.writes.state
        tenant = app_tenant(config_state, app_id)
        claim = get_claim(config_state, domain, app_id)
        if tenant is not None and (release or claim is None or not claim.served):
            state = ClaimState.RELEASED if release else ClaimState.PENDING
            self.run(self.writes.claim(tenant, domain, app_id, state))
        if check:
            self.run(self.writes.check_domains())

    @rule(without_proofs=st.none() | APP_IDS)
    def a_week_of_domain_checks(self, without_proofs: str | None) -> None:
        writes = self.writes
        writes.proofs = {proof for proof in writes.proofs if proof[1] != without_proofs}
        self.run(writes.check_domains())
        writes.clock_offset += GRACE_SECONDS
        self.run(writes.check_domains())

    @precondition(lambda self: self.writes.rollouts())
    @rule(which=st.integers(0, 2), steps=st.sampled_from([1, 2, 4]), lead=st.booleans())
    def advance_rollout(self, which: int, steps: int, lead: bool) -> None:
        rollouts = self.writes.rollouts()
        for _ in range(steps):
            self.run(self.writes.step(rollouts[which % len(rollouts)].id))
        if lead:
            by_operator = any(item.author == OPERATOR for item in rollouts)
            self.run(self.writes.lead(), by_operator=by_operator)


@pytest.fixture
def nats() -> Iterator[Nats]:
    server = Nats(jetstream=True).start()
    yield server
    server.stop()


@pytest.mark.extended
def test_random_writes_grant_nothing(nats: Nats) -> None:
    long_run_settings = settings(stateful_step_count=30)

    class BoundRandomWrites(RandomWrites):
        def __init__(self) -> None:
            super().__init__(nats)

    run_state_machine_as_test(BoundRandomWrites, settings=long_run_settings)
