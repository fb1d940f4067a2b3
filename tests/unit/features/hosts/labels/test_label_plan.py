"""What container labels may write to the shared state."""

from dataclasses import replace

import pytest

from smartgw.base.reserved_names import Reserved
from smartgw.features.apps.labeled_hostnames import LabeledHostname
from smartgw.features.apps.queries import changed_apps, routing_update
from smartgw.features.apps.records import App, app_key
from smartgw.features.certificates.sites import TenantSites
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.hosts.labels.feature import label_findings
from smartgw.features.hosts.labels.plan import (
    MAX_HOSTNAMES_PER_TOKEN,
    Agent,
    ContainerWrite,
    LabelPlan,
    LabelSettings,
    UnusedHostnames,
    claim,
    fair_order,
    plan_labels,
    release,
)
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.routing.table import DomainUpdate
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import decode, encode, key_of
from smartgw_hosts.tunnel.inventory import ContainerEntry, ContainerProblem

POLICY = LabelSettings(
    cluster="east", reserved=Reserved.of(["apps.test"], ["api.apps.test", "gw.test"])
)
TOKEN = EnrollmentToken("join-1", "", ("*",), uses=1, expires=0, hostnames=("*.test",))
HELD = LabeledHostname("www.shop.test", "shop", "join-1", ("east",))


def state_of(*records: object) -> ConfigState:
    return ConfigState().with_change({key_of(record): record for record in records})[0]


def plan_for(
    state: ConfigState,
    *hostnames: str,
    app: str = "shop",
    token: EnrollmentToken | None = TOKEN,
    policy: LabelSettings = POLICY,
) -> LabelPlan:
    replicas = [ContainerEntry(name, app, source=name, hostnames=hostnames) for name in ("a", "b")]
    return plan_labels([Agent("node", token, replicas)], state, policy)


def only_problem(plan: LabelPlan) -> str:
    ((problem,),) = plan.problems.values()
    return problem.message


def test_a_backend_of_the_kubernetes_controller_is_never_registered() -> None:
    with_peers = replace(POLICY, peers={"west"})
    assert plan_for(state_of(), app="svc.prod.api.80", policy=with_peers) == LabelPlan()


def test_a_hostname_below_another_tenants_wildcard_is_reported() -> None:
    site = App("site", hostnames=("*.shop.test",), tenant="acme")
    assert "another tenant's wildcard" in only_problem(plan_for(state_of(site), "a.b.shop.test"))
    assert plan_for(state_of(site, App("shop", tenant="acme")), "a.b.shop.test").to_claim
    assert plan_for(state_of(replace(site, tenant=None)), "a.b.shop.test").to_claim


def test_a_refused_app_is_reported_and_gets_no_hostname() -> None:
    entry = ContainerEntry("a", "shop", source="a", hostnames=("www.shop.test",))
    agent = Agent("node", TOKEN, [entry], refused={"shop": "not yours"})
    plan = plan_labels([agent], state_of(App("shop", tenant="acme")), POLICY)
    assert only_problem(plan) == "smartgw.app: not yours"
    assert not plan.to_claim


@pytest.mark.parametrize(
    ("hostname", "message"),
    [
        ("bank.example", "--hostname bank.example"),
        ("gw.test", "name of the gateway"),
        ("other.apps.test", "below a base domain"),
        ("OTHER.test.", "belongs to another app"),
        ("labeled.test", "belongs to another app"),
        ("login.tenant.test", "*.tenant.test belongs to another app"),
        ("*.shop.test", "wildcards are not allowed"),
        ("a b.test", "must be"),
    ],
)
def test_a_rejected_hostname_affects_no_other(hostname: str, message: str) -> None:
    state = state_of(
        App("other", hostnames=("other.test",)),
        LabeledHostname("labeled.test", "other", "join-2", ("west",)),
        DomainClaim("*.tenant.test", "other", "", ClaimState.ACTIVE, True, 1.0, 1.0),
    )
    plan = plan_for(state, hostname, "WWW.shop.test")
    assert message in only_problem(plan)
    assert plan.to_claim.keys() == plan.hostnames == {("www.shop.test", "shop")}


def test_an_agent_without_a_token_can_name_only_what_its_app_already_has() -> None:
    state = state_of(App("shop", hostnames=("shop.test",)), HELD)
    assert plan_for(state, "shop.test", "shop.apps.test", token=None) == LabelPlan(apps={"shop"})
    assert "does not allow" in only_problem(plan_for(state, HELD.hostname, token=None))


def test_a_claim_is_routed_and_certified_until_the_last_cluster_releases_it() -> None:
    state = state_of(App("shop"))
    for cluster in ("west", "east"):
        change = claim(
            state, hostname=HELD.hostname, app_id="shop", token_id="join-1", cluster=cluster
        )
        state, diff = state.with_change(change)
    (routed,) = changed_apps(diff)
    assert routing_update(state, routed) == DomainUpdate(HELD.hostname, "shop", is_labeled=True)
    assert not plan_for(state, HELD.hostname).to_claim
    sites = TenantSites()
    assert sites.apply_domain(state, HELD.key, "apps.test") == {HELD.hostname}
    assert decode(HELD.key, encode(HELD)) == HELD

    assert release(state, key=HELD.key, policy=replace(POLICY, peers=set())) == {HELD.key: None}
    state, _ = state.with_change(release(state, key=HELD.key, policy=POLICY))
    assert routing_update(state, routed) is not None
    west = replace(POLICY, cluster="west")
    state, diff = state.with_change(release(state, key=HELD.key, policy=west))
    assert changed_apps(diff) == {routed}
    assert routing_update(state, routed) is None
    sites.apply_domain(state, HELD.key, "apps.test")
    assert not sites.sites


@pytest.mark.parametrize(("running", "kept"), [({"shop"}, 10), (set(), 300)])
def test_a_hostname_outlasts_a_restart_but_not_its_label(running: set[str], kept: int) -> None:
    state = state_of(App("shop"), HELD, replace(HELD, hostname="west.test", clusters=("west",)))
    unused = UnusedHostnames()
    assert not unused.due(LabelPlan(apps=running), state, POLICY, now=0)
    assert not unused.due(plan_for(state, HELD.hostname), state, POLICY, now=999)
    for now in (1000, 1000 + kept - 1):
        assert not unused.due(LabelPlan(apps=running), state, POLICY, now)
    assert unused.due(LabelPlan(apps=running), state, POLICY, 1000 + kept) == [HELD]


def test_a_deleted_app_loses_its_hostname_at_once() -> None:
    state, _ = state_of(App("shop"), HELD).with_change({app_key("shop"): None})
    assert UnusedHostnames().due(LabelPlan(), state, POLICY, now=0) == [HELD]


def test_a_token_can_create_only_a_limited_number_of_records() -> None:
    names = [f"h{number}.test" for number in range(MAX_HOSTNAMES_PER_TOKEN + 1)]
    state = state_of(App("shop"), *(replace(HELD, hostname=name) for name in names[1:]))
    assert "at most 1,000" in only_problem(plan_for(state, *names))
    with pytest.raises(ChangeRefused, match="at most 1,000"):
        claim(state, hostname=names[0], app_id="shop", token_id="join-1", cluster="east")
    assert claim(state, hostname=names[0], app_id="shop", token_id="join-2", cluster="east")


def test_a_problem_that_every_node_sees_is_reported_once() -> None:
    shared = ContainerProblem("Service prod/api", "unknown label")
    own = ContainerProblem("Service prod/web", "no port")
    problems = [("node-2", shared), ("node-1", shared), ("node-1", own)]
    messages = [item.type.message.format_map(item.facts) for item in label_findings(problems)]
    assert messages == ["Service prod/api: unknown label", "Service prod/web: no port"]


def test_the_rejected_workloads_that_do_not_fit_are_counted() -> None:
    findings = label_findings(("node", ContainerProblem(f"c{n}", "no port")) for n in range(100))
    assert len(findings) == 30
    assert findings[-1].facts["message"] == "no port (70 more workloads are rejected)"


def test_too_many_hostnames_of_one_app_do_not_release_those_of_another() -> None:
    flood = [
        ContainerEntry(f"c{number}", "noisy", hostnames=(f"h{number}.example",))
        for number in range(MAX_HOSTNAMES_PER_TOKEN)
    ]
    shop = ContainerEntry("shop", "shop", hostnames=(HELD.hostname,))
    plan = plan_labels([Agent("node", TOKEN, [*flood, shop])], state_of(App("shop"), HELD), POLICY)
    assert plan.hostnames == {(HELD.hostname, "shop")}


def test_failing_writes_do_not_starve_other_writes() -> None:
    noisy = ContainerWrite("node-1", "join-1", "a")
    writes = {("", f"app-{number}"): noisy for number in range(4)}
    writes["shop.test", "shop"] = ContainerWrite("node-2", "join-2", "b")
    retry_at = {("", "app-0"): 9.0, ("", "app-1"): 11.0, ("", "app-2"): 8.0}
    order = fair_order(writes, retry_at, now=10.0)
    assert [app_id for _, app_id in order] == ["app-3", "shop", "app-2", "app-0"]


def test_one_namespace_cannot_use_up_the_tokens_hostnames() -> None:
    names = tuple(f"h{number}.test" for number in range(MAX_HOSTNAMES_PER_TOKEN))
    containers = [
        ContainerEntry("a", "web--rival", source="a", hostnames=names),
        ContainerEntry("b", "web--shop", source="b", hostnames=("shop.test",)),
    ]
    held = [LabeledHostname(name, "web--rival", "join-1", ("east",)) for name in names[:200]]
    state = state_of(App("web--rival"), App("web--shop"), *held)
    plan = plan_labels([Agent("node", TOKEN, containers)], state, POLICY)
    assert plan.to_claim.keys() == {("shop.test", "web--shop")}
    with pytest.raises(ChangeRefused, match="a namespace"):
        claim(state, hostname="more.test", app_id="web--rival", token_id="join-1", cluster="east")
