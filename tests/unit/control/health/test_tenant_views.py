"""What tenants see of changes and problems."""

import shlex

import pytest

from smartgw.base.permissions import Permissions
from smartgw.control.health.changes import ReportedChange
from smartgw.control.health.heartbeat import ReportedProblem
from smartgw.control.health.shared_problems import SharedProblem
from smartgw.control.health.tenant_problems import tenant_problems
from smartgw.features.certificates.api.access import for_tenant
from smartgw.features.changes.history import ChangeLog
from smartgw.features.hosts.problems import HOST_DUPLICATE, HOSTS_UNREACHABLE
from smartgw.features.status.apps.findings import APP_DOWN
from smartgw.state.interface import ChangeOwners
from smartgw.telemetry.problem import Severity

PLATFORM = Permissions()
ACME = Permissions(frozenset({"acme"}))
RESELLER = Permissions(frozenset({"acme", "beta"}))
CHANGE = ReportedChange(
    gateway="gw-1",
    cluster="east",
    time=1.0,
    request_id="r1",
    author="anna",
    action="app.replace",
    subject="shop",
    note="ticket",
)


@pytest.mark.parametrize(
    ("owners", "author", "seen_as"),
    [
        ({"acme"}, ACME, "anna"),
        ({"acme"}, PLATFORM, "operator"),
        ({"acme"}, RESELLER, "operator"),
        ({"acme", "beta"}, PLATFORM, None),
        ({"acme", None}, PLATFORM, None),
        (set(), ACME, None),
    ],
)
def test_a_tenant_finds_only_what_it_may_see(
    owners: set[str | None], author: Permissions, seen_as: str | None
) -> None:
    log = ChangeLog()
    log.append(CHANGE.with_owners(ChangeOwners(owners), author), size=1)
    authors = [change.author for change in log.for_request("r1", permissions=ACME)]
    assert authors == ([seen_as] if seen_as else [])
    for text in ("anna", "ticket"):
        assert log.find(text, 10, permissions=ACME)[1] == (seen_as == "anna")
        assert log.find(text, 10)[1] == 1


def shared(problem_id: str, *apps: str) -> SharedProblem:
    problem = ReportedProblem(
        id=problem_id,
        kind="host",
        name="secret-host",
        severity=Severity.CRITICAL,
        since=1.0,
        times=1,
        ended=None,
        message="secret",
        effect="secret",
        next="secret",
        requests=7,
        tenant_apps=apps,
    )
    return SharedProblem(problem, ("east/secret",))


def test_a_problem_of_several_apps_is_reduced_to_the_tenants_own() -> None:
    types = {item.id: item for item in (APP_DOWN, HOST_DUPLICATE, HOSTS_UNREACHABLE)}
    problems = [shared(name, "secret-app", "shop") for name in (*types, "from_a_newer_gateway")]
    (seen,) = tenant_problems(problems, types, "shop".__eq__)
    assert (seen.problem.id, seen.problem.kind, seen.problem.name) == ("app_down", "app", "shop")
    assert "secret" not in repr(seen)


@pytest.mark.parametrize(
    ("reason", "code"), [("caa: secret", "caa"), ("secret: 1", "order_failed"), (None, None)]
)
def test_only_the_code_of_a_failed_order_is_shown(reason: str | None, code: str | None) -> None:
    seen = for_tenant({"reason": reason, "hint": "secret", "gateway": "secret"})
    assert seen["reason"] == code
    assert "secret" not in repr(seen)


def test_an_app_id_cannot_add_to_a_suggested_command() -> None:
    app_id = "shop'; reboot #"
    (seen,) = tenant_problems([shared(APP_DOWN.id, app_id)], {APP_DOWN.id: APP_DOWN}, bool)
    advice = seen.problem.next
    assert app_id in shlex.split(advice.partition(": smartgw ")[2])
