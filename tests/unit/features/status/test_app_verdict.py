"""An app's status follows from its rules, its owner and the hosts that each cluster reports."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from smartgw.control.health.heartbeat import UpstreamGroup
from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.records import REGISTERED_BY, App, app_key
from smartgw.features.status.apps.decide import HEALTHY, Facts, serving_status, standbys
from smartgw.features.status.apps.routes import destinations, url_key
from smartgw.routing.app_config import AppState
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.state.config_state import ConfigState
from smartgw_hosts.ownership.clusters import ClusterList, ClusterState, DirectoryCluster

URL = "http://192.0.2.1:8080"
CLUSTERS = ClusterList(
    tuple(
        DirectoryCluster(name, (), (), ClusterState.ACTIVE, plain=True) for name in ("east", "west")
    )
)
NO_FAILOVER = replace(CLUSTERS, failover=False)
SHOP = App("shop", owner="west")
UNPINNED = App("shop")
ANYWHERE = App("shop", owner="any")
BACKEND = App("backend", owner="west")
MODELS = App(
    "shop",
    access=read_access_config({"catalog": {"models": {"m": [{"id": "d", "app": "backend"}]}}}),
)

Report = tuple[str, UpstreamGroup]


def host(cluster: str, condition: str = HEALTHY, app: str = "shop", **attributes: str) -> Report:
    return cluster, UpstreamGroup(condition, **attributes, names=(app,))


EAST, WEST = host("east"), host("west")
BACKEND_EAST, BACKEND_WEST = host("east", app="backend"), host("west", app="backend")
FAILING_URL = host("west", "upstream_unreachable", url_key("", URL))


def route_to(upstream: object, *routes: object) -> dict[str, Any]:
    """Return rules that send every request to an upstream, unless one of `routes` matches."""
    return {"upstreams": {"main": upstream}, "routes": [{"name": "all", "to": "main"}, *routes]}


def admin_route(**fields: object) -> dict[str, object]:
    return {"name": "admin", "match": [{"path": "/admin"}], **fields}


TO_BACKEND = route_to({"app": "backend"})
TO_VERSION_2 = route_to({"hosts": {"version": "2.*"}})


@dataclass(frozen=True)
class Case:
    """What a gateway of the cluster `east` knows, and the state and reason that it must report.

    Attributes:
        says: Text that the message must contain.
    """

    expected: str
    hosts: Sequence[Report] = ()
    app: App = SHOP
    rules: Mapping[str, object] = field(default_factory=dict)
    backend: App = BACKEND
    clusters: ClusterList = CLUSTERS
    unreachable: Sequence[str] = ()
    reported: Sequence[str] = ("east", "west")
    enrolled: Sequence[str] = ()
    says: str = ""

    def groups(self, name: str, tenant: str) -> Iterator[Report]:
        return (report for report in self.hosts if name in report[1].names)


CASES = {
    # The owner and its hosts.
    "host in the owner": Case("live", [WEST]),
    "no host yet": Case("pending no_hosts", says="in cluster west"),
    "enrolled host is gone": Case("down no_hosts", enrolled=["shop"]),
    "host of another app is gone": Case("pending no_hosts", enrolled=["backend"]),
    "last host left": Case("down no_hosts", app=replace(SHOP, labels=((REGISTERED_BY, "host-1"),))),
    "host outside the owner": Case("read_only no_hosts_in_owner", [EAST], says="fail over to east"),
    "host outside the owner, no failover": Case("pending no_hosts", [EAST], clusters=NO_FAILOVER),
    "one host fails": Case("degraded some_hosts_down", [WEST, host("west", "app_unhealthy")]),
    "one host is drained": Case("live", [WEST, host("west", "hosts_drained")]),
    "host fails outside the owner": Case("live", [WEST, host("east", "app_unhealthy")]),
    "every host is drained": Case("down hosts_drained", [host("west", "hosts_drained")]),
    "most specific reason": Case(
        "down app_unreachable", [host("west", "hosts_unreachable"), host("west", "app_unreachable")]
    ),
    "owner is unreachable": Case(
        "read_only owner_unreachable", [EAST, WEST], unreachable=["west"], says="fail over to east."
    ),
    "owner is not listed": Case("read_only owner_unlisted", [EAST], App("shop", owner="north")),
    "owner has not reported": Case("degraded hosts_unknown", reported=["east"]),
    "hashed owner": Case("live", [host(str(CLUSTERS.owner("shop")))], UNPINNED),
    "no affinity": Case(
        "read_only no_hosts_in_owner", [WEST], UNPINNED, clusters=replace(CLUSTERS, affinity=False)
    ),
    "any owner": Case("live", [WEST], ANYWHERE),
    "any owner, unreachable host": Case("pending no_hosts", [WEST], ANYWHERE, unreachable=["west"]),
    "only a remote gateway's host": Case("live", [host("edge")], UNPINNED, says="cluster edge"),
    "pinned away from a remote gateway": Case("pending no_hosts", [host("edge")]),
    "moving": Case("down app_moving", [EAST, WEST], replace(SHOP, moving_to="east")),
    "suspended": Case("down app_suspended", [WEST], replace(SHOP, state=AppState.SUSPENDED)),
    "retired": Case("down app_retired", [WEST], replace(SHOP, state=AppState.RETIRED)),
    # Rules.
    "unreadable rules": Case("down rules_unreadable", [WEST], rules={"routes": 1}),
    "redirect": Case("live", rules={"plugins": [{"redirect": {"to": "https://example.com/"}}]}),
    "fixed error": Case("down fixed_error", [WEST], rules={"plugins": [{"respond": {}}]}),
    "fixed error on one path": Case(
        "live", [WEST], rules=route_to({"hosts": {}}, admin_route(plugins=[{"respond": {}}]))
    ),
    "matching subset": Case("live", [host("west", version="2.1")], rules=TO_VERSION_2),
    "other version": Case(
        "down no_matching_hosts", [host("west", version="1")], rules=TO_VERSION_2
    ),
    "other region": Case(
        "down no_matching_hosts",
        [host("west", version="eu", region="us")],
        rules=route_to({"hosts": {"region": "eu"}}),
    ),
    "URL": Case("live", rules=route_to({"urls": [URL]})),
    "failing URL": Case(
        "down upstream_unreachable", [FAILING_URL], rules=route_to({"urls": [URL]})
    ),
    "one of two URLs fails": Case(
        "live", [FAILING_URL], rules=route_to({"urls": [URL, "http://192.0.2.2"]})
    ),
    "another route fails": Case(
        "degraded no_hosts",
        [BACKEND_WEST],
        rules=route_to({"app": "backend"}, admin_route(to="hosts")),
        says='. This affects route "admin".',
    ),
    "the default route fails": Case(
        "pending no_hosts", [WEST], rules=route_to({"app": "backend"}, admin_route(to="hosts"))
    ),
    # Another app as the upstream.
    "backend": Case("live", [BACKEND_WEST], replace(SHOP, owner="east"), TO_BACKEND),
    "missing backend": Case("down upstream_missing", rules=route_to({"app": "other"})),
    "suspended backend": Case(
        "down app_suspended",
        [BACKEND_WEST],
        rules=TO_BACKEND,
        backend=replace(BACKEND, state=AppState.SUSPENDED),
    ),
    "another tenant's backend": Case(
        "down upstream_missing", [BACKEND_WEST], replace(SHOP, tenant="guest"), TO_BACKEND
    ),
    "backend with a policy": Case(
        "down policy_bypassed",
        [BACKEND_WEST],
        rules=TO_BACKEND,
        backend=replace(BACKEND, policy="staff"),
    ),
    # Model catalogs.
    "deployment outside its owner": Case("live", [BACKEND_EAST], MODELS),
    "deployment in a peer": Case("live", [BACKEND_WEST], MODELS),
    "moving deployment": Case(
        "live", [BACKEND_WEST], MODELS, backend=replace(BACKEND, moving_to="east")
    ),
    "deployment in a peer, no failover": Case(
        "pending no_hosts", [BACKEND_WEST], MODELS, clusters=NO_FAILOVER
    ),
    "host of another deployment": Case(
        "down no_matching_hosts", [host("east", app="backend", deployment="other")], MODELS
    ),
    "shared deployment": Case("live", [BACKEND_EAST], replace(MODELS, tenant="guest")),
    "shared deployment is down": Case("down deployment_down", app=replace(MODELS, tenant="guest")),
}


def facts_of(case: Case) -> Facts:
    records = {app_key(app.app_id): app for app in (case.app, case.backend)}
    return Facts(
        enrolled=case.enrolled,
        state=ConfigState().with_change(records)[0],
        view=ClusterView(Mode.FRESH, "east", case.clusters),
        unreachable=case.unreachable,
        reported=case.reported,
        groups=case.groups,
    )


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_status(case: Case) -> None:
    facts = facts_of(case)
    document = json.dumps(case.rules).encode() if case.rules else None
    status = serving_status(case.app, destinations(case.app, document), facts)
    assert f"{status.state} {status.reason or ''}".strip() == case.expected
    assert case.says in status.message
    if case.backend.state is AppState.SUSPENDED:
        assert not status.words()["chosen"]
    if case.app.tenant != case.backend.tenant:
        assert case.backend.app_id not in f"{status.message} {status.next_step}"
    blocked = replace(facts, has_quorum=False)
    step = serving_status(case.app, destinations(case.app, document), blocked).next_step or ""
    for command in step.split("smartgw ")[1:]:
        assert command in ("hosts", "status") or command.startswith(("explain", "apps rules show"))


@pytest.mark.parametrize(
    ("last_known", "expected"), [(None, "read_only"), (replace(CLUSTERS, affinity=False), "live")]
)
def test_status_without_a_directory(last_known: ClusterList | None, expected: str) -> None:
    view = ClusterView(Mode.UNKNOWN, "east", last_known=last_known)
    facts = replace(facts_of(Case("", [EAST], UNPINNED)), view=view)
    assert serving_status(UNPINNED, destinations(UNPINNED, None), facts).state == expected


@pytest.mark.parametrize("owner", ["west", "north"])
@pytest.mark.parametrize(
    ("hosts", "command"),
    [
        ([EAST, WEST], "apps move shop --to east --force"),
        ([WEST, host("edge")], "invite host --app shop --cluster east"),
    ],
)
def test_a_move_is_suggested_only_to_a_standby(
    owner: str, hosts: list[Report], command: str
) -> None:
    app = App("shop", owner=owner)
    facts = facts_of(Case("down", hosts, app, unreachable=["west"]))
    status = serving_status(app, destinations(app, None), facts)
    assert str(status.next_step).endswith(f": smartgw {command}")


@pytest.mark.parametrize(
    "case",
    [
        Case("east", [EAST, WEST]),
        Case("", [WEST, host("east", "app_unhealthy"), host("edge")]),
        Case("", [EAST, WEST], ANYWHERE),
        Case("", [EAST, WEST], clusters=NO_FAILOVER),
        Case("", [EAST, WEST], App("shop", owner="east"), unreachable=["west"]),
    ],
)
def test_standbys(case: Case) -> None:
    assert standbys(case.app, facts_of(case)) == case.expected.split()
