"""Problems keep their age across a restart, and are counted even if they are too many to list."""

from dataclasses import replace

from smartgw.client.tables import problem_lines
from smartgw.control.api.health import problem_json
from smartgw.control.health.heartbeat import GatewayReport, ReportedProblem
from smartgw.control.health.history import (
    RESUME_SECONDS,
    ProblemHistory,
    TrackedProblem,
    root_causes,
)
from smartgw.control.health.shared_problems import merge_problems
from smartgw.control.health.summary import ImpairedApps, summarize
from smartgw.control.health.tenant_problems import shortened, tenant_problems
from smartgw.features.status.apps.findings import APP_DOWN, MAX_SEPARATE
from smartgw.features.status.outages.evidence import decode_problems, encode_problems
from smartgw.telemetry.problem import MAX_PROBLEMS, Finding, Subject
from tests.support.problems.reported_errors import GATEWAY

APPS = [f"app-{number:04}" for number in range(2000)]
FACTS = {"why": "Down.", "effect": "", "next": ""}


def down(*apps):
    return [Finding(APP_DOWN, FACTS, Subject("app", app), overflow="east") for app in apps]


def report(gateway, findings):
    tracked = (TrackedProblem(problem, 1.0) for problem in root_causes(findings, GATEWAY))
    return GatewayReport(
        gateway=gateway,
        cluster="east",
        version="",
        revision=1,
        mode="live",
        leaving=False,
        problems=tuple(map(ReportedProblem.of, tracked)),
    )


def crowded(gateway, apps):
    rest = apps[MAX_SEPARATE:]
    shared = replace(down("")[0], subject=Subject("apps", "east"), tenant_apps=rest)
    return report(gateway, [*down(*apps[:MAX_SEPARATE]), replace(shared, count=len(rest))])


def count(problems):
    return summarize(problems, apps=ImpairedApps(), silent=(), restarted_at=None)["problem_count"]


def test_each_app_counts_once_whichever_apps_the_gateways_list():
    problems = merge_problems([crowded("g1", APPS), crowded("g2", APPS[::-1])])
    assert (len(problems), count(problems)) == (2 * MAX_SEPARATE + 1, 2000)
    lines = problem_lines([problem_json(item, 2.0) for item in problems], count(problems))
    assert "There are 2,000 problems." in list(lines)[-1]


def test_problems_beyond_the_limit_are_counted():
    problems = merge_problems([report("g1", down(*APPS))])
    assert (len(problems), count(problems)) == (MAX_PROBLEMS, 2000)


def test_a_tenant_gets_the_count_of_its_own_apps_even_if_no_report_names_them():
    problems = merge_problems([crowded("g1", APPS)])
    for own in (APPS[-1:], APPS[:1], APPS[30:530]):
        seen = tenant_problems(
            problems, {"app_down": APP_DOWN}, own.__contains__, failing_apps={"app_down": own}
        )
        assert count(shortened(seen)) == len(own)
        assert len(shortened(seen)) <= MAX_PROBLEMS


def observe(history, apps, *times, **options):
    for now in times:
        history.update(root_causes(down(*apps), GATEWAY), now, **options)
    return {item.problem.subject.name: (item.since, item.ended) for item in history.tracked}


def restarted(history, now):
    successor = ProblemHistory()
    successor.restore(decode_problems(encode_problems(history.dump())), now)
    return successor


def test_problems_keep_their_age_and_their_end_across_restarts():
    history = ProblemHistory()
    observe(history, ["lasts", "recovered", "fixed"], 10, 11)
    observe(history, ["lasts", "fixed"], 20)
    history = restarted(restarted(history, 30), 40)
    assert observe(history, [], 41) == {"recovered": (10, 20)}
    assert observe(history, ["lasts"], 60, 61) == {"lasts": (10, None), "recovered": (10, 20)}
    assert observe(history, ["lasts"], 40 + RESUME_SECONDS)["fixed"] == (10, 40)


def test_a_gateway_that_cannot_look_yet_calls_nothing_resolved():
    history = ProblemHistory()
    observe(history, ["shop"], 10, 11)
    history = restarted(history, 20)
    assert observe(history, [], 300, is_complete=False) == observe(history, [], 301) == {}
    assert observe(history, ["shop"], 320, 321) == {"shop": (10, None)}


def test_a_successor_that_has_already_found_a_problem_takes_over_its_age():
    history, successor = ProblemHistory(), ProblemHistory()
    observe(history, ["shop"], 10, 11)
    observe(successor, ["shop"], 50, 51)
    successor.restore(history.dump(), 52)
    assert observe(successor, ["shop"], 53) == {"shop": (10, None)}


def test_a_deleted_app_leaves_no_problem_for_its_namesake():
    history = ProblemHistory()
    observe(history, ["shop", "blog"], 10, 11)
    observe(history, [], 12)
    history.forget_apps({"shop"})
    assert observe(history, [], 13).keys() == {"blog"}
