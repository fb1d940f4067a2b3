"""How path labels change the rules of an app."""

import json
from dataclasses import replace
from typing import Any

import pytest

from smartgw.features.apps.domain_keys import domain_key
from smartgw.features.apps.labeled_paths import MAX_PATHS, LabeledPath, read_paths, write_paths
from smartgw.features.apps.queries import get_rules, is_unconfigured, policy_problem
from smartgw.features.apps.records import REGISTERED_BY, App, Policy, RulesHead, app_key, rules_key
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.hosts.labels.paths import PathPlanner
from smartgw.features.hosts.labels.plan import Agent, LabelPlan
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.proxy import app_rules
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.parts import MAX_PART_BYTES
from smartgw_hosts.tunnel.inventory import ContainerEntry

SHOP = App("shop", labels=((REGISTERED_BY, "token"),))
STAFF = Policy("default", "staff", b'{"plugins":[{"ip_filter":{"allow":["10.0.0.0/8"]}}]}')
LEAKY = replace(STAFF, content=b'{"plugins":[{"headers":{"request":{"set":{"A":"secret:a"}}}}]}')
TOKEN = EnrollmentToken("token", "", ("*",), uses=1, expires=0, hostnames=("shop.example",))


class Site:
    def __init__(self, app: App = SHOP) -> None:
        self.planner = PathPlanner()
        self.state = ConfigState()
        self.write({app_key("shop"): app, STAFF.key: STAFF})

    def write(self, change: StateChange) -> None:
        self.state, _ = self.state.with_change(change)

    def run(self, *containers: ContainerEntry) -> str:
        """Apply the labels, check that the result is stable, and return the problems."""
        agents = [Agent("agent", TOKEN, containers, granted=TOKEN.apps)]
        for update in self.planner.plan(agents, self.state, LabelPlan()).values():
            self.write(update.change(self.state))
        plan = LabelPlan()
        assert not self.planner.plan(agents, self.state, plan)
        return "\n".join(problem.message for problem in plan.problems.get("agent", ()))

    @property
    def paths(self) -> list[LabeledPath] | None:
        return read_paths(get_rules(self.state, "shop"))


def entry(name: str, path: str = "", **labels: Any) -> ContainerEntry:
    return ContainerEntry(name, "shop", source=name, path=path, **labels)


def test_a_route_outlives_its_container_but_not_its_label() -> None:
    site = Site()
    site.run(entry("web"), entry("api", "/api"))
    site.run(entry("web"))
    assert site.paths == [LabeledPath("/api")]
    assert is_unconfigured(site.state, "shop")
    assert "strip-path" in site.run(entry("other", "/api", strip_path=True))
    site.run(entry("api", "/api", strip_path=True))
    assert site.paths == [LabeledPath("/api", strip_path=True)]
    site.run(entry("api"))
    assert get_rules(site.state, "shop") is None


def test_a_label_adds_a_policy_but_never_removes_it() -> None:
    site = Site()
    assert "does not exist" in site.run(entry("api", "/api", policy="typo"))
    assert site.paths == [LabeledPath("/api")]
    assert not site.run(entry("api", "/api", policy="staff"))
    assert "has policy staff" in site.run(entry("api", "/api"))
    site.run(entry("api"))
    assert site.paths == [LabeledPath("/api", "staff")]
    assert not is_unconfigured(site.state, "shop")


def test_the_newest_container_switches_the_policy_of_its_path() -> None:
    site = Site()
    site.write({replace(STAFF, name="lan").key: replace(STAFF, name="lan")})
    old = entry("old", "/api", policy="staff", created=1)
    site.run(old)
    assert "does not exist" in site.run(old, entry("new", "/api", policy="typo", created=2))
    assert "has policy lan" in site.run(old, entry("new", "/api", policy="lan", created=2))
    assert site.paths == [LabeledPath("/api", "lan")]
    assert "has policy lan" in site.run(old)
    assert site.paths == [LabeledPath("/api", "lan")]


def test_a_label_cannot_obtain_secrets() -> None:
    site = Site()
    site.run(entry("api", "/api", policy="staff"))
    site.write({STAFF.key: LEAKY})
    assert "would pass secrets" in str(policy_problem(site.state, "shop"))
    assert "passes secrets" in site.run(entry("new", "/new", policy="staff"))


def test_edited_rules_belong_to_the_operator() -> None:
    site = Site()
    document = write_paths([LabeledPath("/api")])
    assert document is not None
    edited = document[:-1] + b',"plugins":[{"policy":"staff"}]}'
    site.write({rules_key("shop"): RulesHead("shop", edited)})
    assert not site.run(entry("api", "/api"))
    assert 'hosts = { path = "/new" }' in site.run(entry("api", "/new"))
    assert get_rules(site.state, "shop") == edited


@pytest.mark.parametrize("app", [replace(SHOP, hostnames=("a.test",)), replace(SHOP, tenant="b")])
def test_the_token_must_cover_the_app_and_its_hostnames(app: App) -> None:
    site = Site(app)
    site.run(entry("api", "/api"))
    assert site.paths == []


def test_paths_of_a_custom_domain_outside_the_token_cannot_be_added_or_removed() -> None:
    site = Site()
    site.run(entry("api", "/api"))
    claim = DomainClaim(
        "a.example.com", "shop", "", ClaimState.ACTIVE, mapped=True, since=0, requested_at=0
    )
    site.write({domain_key(claim.domain, "shop"): claim})
    assert "--hostname a.example.com" in site.run(entry("api", "/login"))
    assert site.paths == [LabeledPath("/api")]


def test_the_largest_rules_are_valid_and_fit_in_a_record() -> None:
    site = Site()
    policy = replace(STAFF, name="p" * 63)
    site.write({policy.key: policy})
    paths = [f"{'/a' * 15}/{number:069}" for number in range(MAX_PATHS + 1)]
    assert "at most" in site.run(*(entry(path, path, policy=policy.name) for path in paths))
    document = get_rules(site.state, "shop") or b""
    assert len(document) <= MAX_PART_BYTES
    assert len(app_rules.read(json.loads(document)).upstreams) == MAX_PATHS
