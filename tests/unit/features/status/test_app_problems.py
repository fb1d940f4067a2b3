"""An app's problem lasts until the app recovers, whatever happens to other apps."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.control.health.problems import outage_key
from smartgw.control.live_status import LiveState, Status
from smartgw.features.status.apps.decide import REQUESTS_FAILING, fault
from smartgw.features.status.apps.findings import MAX_SEPARATE, AppProblems
from smartgw.state.quorum import TOO_FEW_SERVERS
from smartgw.telemetry.problem import MAX_PROBLEMS, Finding, Subject, SubjectKind

NOW = 100
UNREACHABLE = fault("upstream_unreachable", "shop")
FAILING = fault(REQUESTS_FAILING, "shop", LiveState.DEGRADED, detail="", example="id")
OWNER_LOST = replace(
    fault("owner_unreachable", "shop", cluster="west", move=""), lost_cluster="west"
)


def app_problems(*, is_temporary: bool = False, advice: object = None) -> AppProblems:
    """`advice` is what the host monitor says about every app that has no hosts."""
    apps = SimpleNamespace(
        is_temporary=lambda _: is_temporary,
        owner=lambda _: None,
        is_catalog_only=lambda _: False,
        expects_hosts=lambda _: True,
    )
    context: Any = SimpleNamespace(
        apps=apps,
        view=SimpleNamespace(peers=()),
        settings=SimpleNamespace(cluster="east", gateway="gw-1"),
        heartbeat=SimpleNamespace(outages={}),
    )
    hosts: Any = SimpleNamespace(
        registrar=SimpleNamespace(all_refusals=dict),
        monitor=SimpleNamespace(restart_advice=lambda _: advice),
    )
    return AppProblems(context, hosts)


def while_down(problems: AppProblems, **down: Status) -> list[Finding]:
    return problems.findings(down, {}, down, NOW)


def subjects(findings: list[Finding]) -> dict[str, Subject | None]:
    """Return the subject of the problem that covers each app."""
    covered = {}
    for finding in findings:
        assert finding.subject is not None
        for app_id in finding.tenant_apps or [finding.subject.name]:
            covered[app_id] = finding.subject
    return dict(covered)


@pytest.mark.parametrize(("reason", "problems"), [("no_hosts", 0), ("app_unreachable", 1)])
def test_a_temporary_app_is_no_problem_once_its_host_is_gone(reason: Any, problems: int) -> None:
    """Visitors keep requesting the app."""
    down = {"share": fault(reason, "share", where="", option="")}
    assert len(app_problems(is_temporary=True).findings(down, down, down, NOW)) == problems


def test_a_problem_says_whether_reads_are_served() -> None:
    read_only = replace(UNREACHABLE, state=LiveState.READ_ONLY)
    files, shop = while_down(app_problems(), files=read_only, shop=UNREACHABLE)
    assert str(files.facts["effect"]).startswith("Writes to files fail.")
    assert str(shop.facts["effect"]).startswith("Requests to shop fail.")


def test_failing_apps_leave_room_for_other_problems() -> None:
    down = dict.fromkeys(map(str, range(MAX_PROBLEMS)), UNREACHABLE)
    *separate, rest = while_down(app_problems(), **down)
    assert len(separate) < MAX_PROBLEMS / 2
    assert len(separate) + len(rest.tenant_apps) == len(down)


def test_no_app_changes_its_problem_when_others_fail_or_recover() -> None:
    problems = app_problems()
    first = subjects(while_down(problems, zoo=UNREACHABLE))
    others = dict.fromkeys((f"app-{number:02}" for number in range(MAX_SEPARATE)), UNREACHABLE)
    crowded = subjects(while_down(problems, zoo=UNREACHABLE, **others))
    last = max(others)
    assert crowded[last] == Subject("apps", "east")
    remaining = subjects(while_down(problems, zoo=UNREACHABLE, **{last: UNREACHABLE}))
    assert remaining == {"zoo": first["zoo"], last: crowded[last]}
    assert while_down(problems) == []


def test_a_new_reason_does_not_resolve_the_problem() -> None:
    problems = app_problems()
    just_now = replace(OWNER_LOST, since=NOW)
    assert not while_down(problems, shop=just_now)
    assert while_down(problems, shop=UNREACHABLE)
    assert while_down(problems, shop=just_now)


def test_an_app_that_goes_down_has_not_stopped_failing() -> None:
    problems = app_problems()
    problems.findings({}, {"shop": FAILING}, {}, NOW)
    findings = while_down(problems, shop=UNREACHABLE)
    causes = {finding.type.id: finding.cause for finding in findings}
    shop = Subject(SubjectKind.APP, "shop")
    assert causes == {"app_down": None, "app_failing": ("app_down", shop)}


@pytest.mark.parametrize(("seconds", "problems"), [(3, 0), (30, 1)])
def test_a_recovering_app_raises_no_new_problem(seconds: int, problems: int) -> None:
    assert len(app_problems().findings({}, {"shop": FAILING}, {}, seconds)) == problems


def test_the_apps_of_one_lost_host_are_shown_together() -> None:
    no_hosts = fault("no_hosts", "shop", where="", option="")
    problems = app_problems(advice=("Host web-1 is gone.", "Start it."))
    blog, shop = while_down(problems, blog=no_hosts, shop=no_hosts)
    assert (blog.cause, shop.cause) == (None, ("app_down", blog.subject))


def test_a_lost_cluster_hides_no_unrelated_failure() -> None:
    blog, shop = while_down(app_problems(), blog=UNREACHABLE, shop=OWNER_LOST)
    assert (blog.cause, shop.cause) == (None, outage_key("west"))


def test_a_lost_owner_has_the_same_advice_as_the_lost_quorum() -> None:
    down = {"shop": OWNER_LOST}
    (finding,) = app_problems().findings(down, down, down, NOW, TOO_FEW_SERVERS)
    assert finding.facts["next"] == TOO_FEW_SERVERS.next
    assert finding.facts["effect"] == "Requests to shop fail."


def test_unchanged_apps_are_visited_only_until_their_problems_are_settled() -> None:
    problems, visits = app_problems(), []
    problems._context.apps.owner = visits.append
    down = {f"app-{n}": replace(UNREACHABLE, since=NOW) for n in range(MAX_SEPARATE + 10)}
    assert problems.findings(down, {}, down, NOW) == []
    for seconds in range(1, 40):
        findings = problems.findings(down, {}, down, NOW + seconds, is_unchanged=True)
    assert subjects(findings).keys() == down.keys()
    visits.clear()
    assert problems.findings(down, {}, down, NOW + 40, is_unchanged=True) == findings
    assert not visits
    assert problems.findings({}, {}, {}, NOW + 41) == []
