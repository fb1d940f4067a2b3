"""When a container's label replaces the policy of its app."""

from dataclasses import replace
from typing import Any

import pytest

from smartgw.features.apps.policy_history import updated_histories
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import App, Policy, app_key, register
from smartgw.features.hosts.labels.paths import PathPlanner
from smartgw.features.hosts.labels.plan import Agent, LabelPlan
from smartgw.features.hosts.policies import RequiredPolicy
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState
from smartgw_hosts.tunnel.inventory import ContainerEntry

LABELED = RequiredPolicy("old", by_label=True).attach(App("shop"))
TOKEN = EnrollmentToken("token", "", ("*",), uses=1, expires=0)
POLICIES = (
    Policy("default", "old", b'{"plugins":[{"ip_filter":{"allow":["10.0.0.0/8"]}}]}'),
    Policy("default", "new", b'{"plugins":[{"ip_filter":{"allow":["10.0.0.0/9"]}}]}'),
    Policy("default", "leaky", b'{"plugins":[{"headers":{"request":{"set":{"A":"secret:a"}}}}]}'),
)
OLD = ContainerEntry("a", "shop", policy="old", created=1)
NEW = ContainerEntry("b", "shop", policy="new", created=2)


class Site:
    def __init__(self, app: App = LABELED, token: EnrollmentToken = TOKEN) -> None:
        self.token = token
        self.planners = (PathPlanner(), PathPlanner())
        records = {app_key("shop"): app, **{policy.key: policy for policy in POLICIES}}
        self.state, _ = ConfigState().with_change(records)

    def run(self, *containers: ContainerEntry, gateway: int = 0) -> str | None:
        """Let a gateway see these containers, and return the app's policy afterwards."""
        agents = [Agent("agent", self.token, containers, granted=self.token.apps)]
        for update in self.planners[gateway].plan(agents, self.state, LabelPlan()).values():
            self.state, _ = self.state.with_change(update.change(self.state))
        assert not self.planners[gateway].plan(agents, self.state, LabelPlan())
        app = get_app(self.state, "shop")
        assert app is not None
        return app.policy


def test_the_newest_container_decides_once_it_is_ready() -> None:
    site = Site()
    unready = replace(NEW, unready_reason="app_unhealthy")
    assert site.run(OLD, unready) == "old"
    assert site.run(OLD, NEW) == "new"
    assert site.run(OLD, unready) == "new"
    assert site.run(OLD) == site.run(OLD, gateway=1) == "new"
    assert site.run(replace(OLD, created=3)) == "old"


def test_an_operators_rollback_of_a_label_stays() -> None:
    site = Site()
    assert site.run(NEW) == "new"
    change = {app_key("shop"): LABELED}
    site.state, _ = site.state.with_change({**change, **updated_histories(site.state, change)})
    assert site.run(NEW, gateway=1) == site.run(replace(NEW, created=3)) == "old"


def test_without_creation_times_the_policy_stays_until_its_containers_are_gone() -> None:
    site = Site()
    assert site.run(replace(OLD, created=0), replace(NEW, created=0)) == "old"
    assert site.run(replace(NEW, created=0)) == "new"


def test_gateways_that_see_different_containers_do_not_take_turns() -> None:
    site = Site()
    site.run(OLD)
    assert site.run(NEW, gateway=1) == "new"
    assert site.run(OLD) == "new"
    assert site.run(replace(OLD, created=3)) == "old"
    assert site.run(NEW, gateway=1) == "old"


@pytest.mark.parametrize("policy", ["", "typo", "leaky"])
def test_a_removed_or_unusable_label_keeps_the_policy(policy: str) -> None:
    assert Site().run(replace(NEW, policy=policy)) == "old"


@pytest.mark.parametrize("limits", [{"policy": "new"}, {"apps": ("*@other",)}])
def test_the_token_must_leave_the_choice_to_labels(limits: dict[str, Any]) -> None:
    assert Site(token=replace(TOKEN, **limits)).run(NEW) == "old"


def test_a_label_never_replaces_an_operators_policy() -> None:
    changed = register(app_id="shop", labels=dict(LABELED.labels), policy="new")
    restored = register(app_id="shop", labels=dict(changed.labels), policy="old")
    assert Site(restored).run(NEW) == "old"
