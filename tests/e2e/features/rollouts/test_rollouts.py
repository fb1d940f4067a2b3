"""Rollouts across two real gateways. The second has two workers."""

import json
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.rollouts.data.traffic import has_new_rules
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.gateways.rollout_gateways import (
    STICKY,
    UNMATCHED_RULES,
    USERS,
    RolloutDriver,
    call,
    gateway_name,
    marked_rules,
    markers_by_user,
    reason,
    register,
    served_markers,
    wait_for_all_reports,
)
from tests.support.processes.programs import run
from tests.support.processes.servers import Nats

Pair = list[Gateway]
HALF_OF_CALLERS = {"waves": [{"gateways": "100%", "callers": 50}]}


@pytest.fixture(scope="module")
def plugins(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("plugins")


@pytest.fixture(scope="module")
def pair(plugins: Path) -> Iterator[Pair]:
    common_settings: dict[str, Any] = {"plugins": {"dir": str(plugins)}, "apps": "registered"}
    workers = {"processes": {"workers": 2}}
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            gateways = cluster.start(
                Gateway(cluster, common_settings), Gateway(cluster, common_settings | workers)
            )
            wait_for_all_reports(gateways)
            yield gateways
        finally:
            cluster.stop()


@pytest.fixture
def app(pair: Pair) -> str:
    app = pair[0].cluster.host().app
    register(pair[0], app)
    return app


def strategy_for(gateway: Gateway, **options: object) -> dict[str, Any]:
    return {"waves": [{"gateways": [gateway_name(gateway)]}], **options}


def expected_variants(rollout: RolloutDriver, percent: int) -> dict[str, str]:
    return {user: "new" if has_new_rules(rollout.id, user, percent) else "old" for user in USERS}


@pytest.mark.smoke
def test_waves_reach_gateways_and_callers(pair: Pair, app: str) -> None:
    """Each caller gets the same variant on every gateway.

    The change reaches the shared state only when the rollout completes.
    """
    first, second = pair
    waves = [{"gateways": [gateway_name(second)], "callers": 20}, *HALF_OF_CALLERS["waves"]]
    rollout = RolloutDriver(first, {"waves": waves}, rules={app: marked_rules("new")})
    assert rollout.act("promote") == "wave_in_progress"
    rollout.wait_for_state("paused", "start")
    assert [markers_by_user(item, app) for item in pair] == [
        expected_variants(rollout, 0),
        expected_variants(rollout, 20),
    ]
    rollout.wait_for_state("paused", "promote?wave=1")
    assert rollout.act("promote?wave=1") == "wave_in_progress"
    assert (
        markers_by_user(first, app)
        == markers_by_user(second, app)
        == expected_variants(rollout, 50)
    )
    assert '"old"' in json.dumps(call(first, "GET", f"apps/{app}/rules"))
    generation = rollout.wait_for_state("complete", "promote")["generation"]
    assert served_markers(pair, app) == [{"new"}, {"new"}]
    assert rollout.act("abort") == "rollout_finished"  # Argo Rollouts 1292
    listed = f"changes?match={rollout.id}"
    wait_until(lambda: call(first, "GET", listed)["changes"][0]["generation"] == generation)
    assert reason(call(first, "POST", "rollbacks?wait=20", {"generation": generation})) is None
    assert served_markers(pair, app) == [{"old"}, {"old"}]


def test_failing_requests_trigger_a_rollback(pair: Pair, app: str) -> None:
    """A rolled-back change cannot resume, and a fix can follow immediately.

    See Argo Rollouts 2929 and 3578.
    """
    rollout = RolloutDriver(pair[0], HALF_OF_CALLERS, rules={app: UNMATCHED_RULES})
    paused_rollout = rollout.wait_for_state("paused", "start")
    wait_until(lambda: "404" not in markers_by_user(pair[1], app).values())
    final_state = rollout.wait_for_state("rolled_back")
    assert "failed under the new rules" in final_state["reason"]
    assert final_state["generation"] > paused_rollout["generation"]
    assert {rollout.act(action) for action in ("start", "promote", "retry")} == {"rollout_finished"}
    assert served_markers(pair, app) == [{"old"}, {"old"}]
    RolloutDriver(pair[0], "immediate", rules={app: marked_rules("new")}).wait_for_state(
        "complete", "start"
    )


def test_rejection_blocks_the_rollout_until_fixed(pair: Pair, app: str, plugins: Path) -> None:
    """The gateway keeps the old rules and reports the reason."""
    rules = {"plugins": [{"python": {"file": "late.py"}}]}
    rollout = RolloutDriver(pair[0], strategy_for(pair[1], on_failure="stop"), rules={app: rules})
    assert "missing_plugin: no file late.py" in rollout.wait_for_state("stopped", "start")["reason"]
    assert served_markers(pair, app) == [{"old"}, {"old"}]
    wait_until(lambda: "rollout_stuck" in pair[0].problems())
    (plugins / "late.py").write_text("def before_request(request):\n    return None\n")
    rollout.wait_for_state("paused", "retry")
    rollout.wait_for_state("rolled_back", "abort")


def test_rollout_locks_records_but_allows_suspension(pair: Pair, app: str) -> None:
    """A suspension applies to both variants at once and outlasts the rollout."""
    first = pair[0]
    record = {**STICKY, "label": "renamed"}
    rollout = RolloutDriver(
        first, strategy_for(pair[1]), apps={app: record}, rules={app: marked_rules("new")}
    )
    rollout.wait_for_state("paused", "start")
    assert served_markers(pair, app) + served_markers(pair, "renamed") == [
        {"old"},
        {"404"},
        {"404"},
        {"new"},
    ]
    assert reason(call(first, "PUT", f"apps/{app}", {"limit": 5})) == "in_rollout"
    assert reason(call(first, "DELETE", f"apps/{app}/rules")) == "in_rollout"
    conflicting_change = {"rules": {app: UNMATCHED_RULES}, "rollout": "canary"}
    assert reason(call(first, "POST", "changes", conflicting_change)) == "in_rollout"
    assert reason(call(first, "PUT", "apps/other", {"label": "renamed"})) == "name_taken"
    assert (
        reason(call(first, "PUT", f"apps/{app}?wait=20", {**STICKY, "state": "suspended"})) is None
    )
    assert served_markers(pair[:1], app) + served_markers(pair[1:], "renamed") == [{"503"}, {"503"}]
    rollout.wait_for_state("complete", "promote")
    stored = call(first, "GET", f"apps/{app}")
    assert (stored["label"], stored["state"]) == ("renamed", "suspended")


def test_apps_are_added_and_removed_in_waves(pair: Pair, app: str) -> None:
    """New references to an app that is being removed are rejected."""
    fresh = pair[0].cluster.host().app
    deleted_records = [f"apps/{app}", f"rules/{app}"]
    rollout = RolloutDriver(
        pair[0],
        strategy_for(pair[1]),
        apps={fresh: {}},
        rules={fresh: marked_rules("new")},
        delete=deleted_records,
    )
    rollout.wait_for_state("paused", "start")
    assert served_markers(pair, app) + served_markers(pair, fresh) == [
        {"old"},
        {"404"},
        {"404"},
        {"new"},
    ]
    explanation = call(pair[1], "GET", f"explain?host={fresh}.{BASE_DOMAIN}")
    assert f"the new rules in rollout {rollout.id}" in str(explanation)
    referencing_rules = {"routes": [{"name": "all", "to": "it"}], "upstreams": {"it": {"app": app}}}
    assert reason(call(pair[0], "PUT", "apps/hello/rules", referencing_rules)) == "in_rollout"
    rollout.wait_for_state("complete", "promote")
    assert served_markers(pair, app) + served_markers(pair, fresh) == [
        {"404"},
        {"404"},
        {"new"},
        {"new"},
    ]


def test_abort_removes_a_new_restricted_app_completely(pair: Pair) -> None:
    """An abort removes a new restricted app completely, so it is never exposed."""
    fresh = pair[0].cluster.host().app
    change = {"apps": {fresh: {"callers": ["keys"]}}, "rules": {fresh: marked_rules("new")}}
    rollout = RolloutDriver(pair[0], strategy_for(pair[1]), **change)
    key = call(pair[0], "POST", "keys?wait=30", {"apps": [fresh]})["key"]
    rollout.wait_for_state("paused", "start")
    assert served_markers(pair, fresh) == [{"404"}, {"401"}]
    request_args = f"{fresh}.{BASE_DOMAIN}", "/", "GET", f"Authorization: Bearer {key}"
    assert [item.request(*request_args).status for item in pair] == [404, 200]
    # Otherwise the app would keep the default caller settings permanently.
    assert reason(call(pair[0], "PUT", f"apps/{fresh}", {"state": "suspended"})) == "in_rollout"
    rollout.wait_for_state("rolled_back", "abort")
    assert reason(call(pair[0], "GET", f"apps/{fresh}")) == "unknown_app"


def test_concurrent_rollouts_select_callers_independently(pair: Pair, app: str) -> None:
    """One rollout changes platform-wide plugins, the other an app's rules."""
    app_rollout = RolloutDriver(pair[0], HALF_OF_CALLERS, rules={app: marked_rules("new")})
    platform_rollout = RolloutDriver(pair[0], HALF_OF_CALLERS, **marked_rules("platform"))
    for rollout in (app_rollout, platform_rollout):
        rollout.wait_for_state("paused", "start")
    platform_overrides = {
        user: "platform" for user in USERS if has_new_rules(platform_rollout.id, user, 50)
    }
    assert markers_by_user(pair[1], app) == expected_variants(app_rollout, 50) | platform_overrides
    platform_rollout.wait_for_state("rolled_back", "abort")
    assert markers_by_user(pair[1], app) == expected_variants(app_rollout, 50)
    app_rollout.wait_for_state("rolled_back", "abort")


def test_key_or_cookie_pins_a_caller_to_its_variant(pair: Pair, app: str) -> None:
    """The cookie already applies to the request that creates it."""
    first, hostname = pair[0], f"{app}.{BASE_DOMAIN}"
    keys = [call(first, "POST", "keys", {"apps": [app]}) for _ in range(10)]
    register(first, app, {"sticky": "cookie"})
    rollout = RolloutDriver(first, HALF_OF_CALLERS, rules={app: marked_rules("new")})
    rollout.wait_for_state("paused", "start")
    for key in keys:
        variant = first.request(hostname, "/", "GET", f"Authorization: Bearer {key['key']}").header(
            "x-rules"
        )
        assert (variant == "new") == has_new_rules(rollout.id, key["id"], 50)
        answer = first.request(hostname)
        (cookie,) = (
            item.decode()
            for item in answer.header_values("set-cookie")
            if item.startswith(b"smartgw_caller=")
        )
        conflicting_change = pair[1].request(
            hostname, "/", "GET", f"Cookie: {cookie.partition(';')[0]}"
        )
        assert conflicting_change.header("x-rules") == answer.header("x-rules")
    rollout.wait_for_state("rolled_back", "abort")


def test_review_is_enforced(pair: Pair, app: str) -> None:
    """Direct writes are rejected, and starting needs approval from a non-author."""
    strict = pair[1]
    with pair[0].changed_settings({"rollouts": {"require_rollout": ["rules"], "approvals": 1}}):
        assert reason(call(strict, "PUT", f"apps/{app}/rules", UNMATCHED_RULES)) == "needs_rollout"
        assert reason(call(strict, "DELETE", f"apps/{app}/rules")) == "needs_rollout"
        rollout = RolloutDriver(
            strict, {"strategy": "canary", "approvals": 0}, rules={app: UNMATCHED_RULES}
        )
        assert [*map(rollout.act, ("approve", "start", "abort"))] == [
            "self_approval",
            "not_approved",
            None,
        ]


@pytest.mark.parametrize(
    ("rollout", "pointer"),
    [
        ("slowly", "/rollout/strategy"),
        ({}, "/rollout"),
        ({"waves": [{"gateways": "120%"}]}, "/rollout/waves/0/gateways"),
        ({"waves": [{"gateways": ["c1/typo"]}]}, "/rollout/waves/0/gateways"),
    ],
)
def test_invalid_strategy_error_points_to_the_field(
    pair: Pair, rollout: object, pointer: str
) -> None:
    """An invalid strategy, such as a mistyped gateway name, is reported by field."""
    answer = call(pair[0], "POST", "changes", {"apps": {"never": {}}, "rollout": rollout})
    assert answer["error"]["pointer"] == pointer


def test_rollout_commands(pair: Pair, app: str, tmp_path: Path) -> None:
    """`apply --rollout` starts a rollout and prints the next step."""
    file = tmp_path / "change.json"
    file.write_text(json.dumps({"rules": {app: marked_rules("new")}}))

    def smartgw(*words: str, code: int = 0) -> str:
        exit_code, out, errors = run(*words, "--endpoint", f"127.0.0.1:{pair[0].internal_port}")
        assert exit_code == code, out + errors
        return out

    out = smartgw("apply", str(file), "--rollout", "canary")
    rollout_id = out.split()[-1]
    assert f"Next: smartgw rollouts promote {rollout_id}" in out
    assert rollout_id in smartgw("rollouts")
    assert "rolled back" in smartgw("rollouts", "abort", rollout_id)
    assert "aborted by" in smartgw("rollouts", "show", rollout_id, "--watch", code=1)
    # The aborted rollout does not block the next one (Argo Rollouts 2048).
    automatic = ("--rollout", "staged", "--promote-after", "0", "--min-requests", "5")
    with ThreadPoolExecutor(1) as pool:
        apply_future = pool.submit(smartgw, "apply", str(file), *automatic, "--wait-timeout", "600")
        wait_until(lambda: served_markers(pair, app) and apply_future.done(), 120)
    out = apply_future.result()
    # Successful output contains nothing that suggests a failure (flyctl 72).
    assert ": complete" in out
    assert out.count("acked") == len(pair)
    assert not any(word in out for word in ("reason", "pending", "refused", "silent"))
    assert served_markers(pair, app) == [{"new"}, {"new"}]
    assert "complete" in smartgw(*out.split()[-2:], "--rollout", "immediate")
    assert served_markers(pair, app) == [{"old"}, {"old"}]


def test_an_untried_wave_is_not_promoted(pair: Pair, app: str, tmp_path: Path) -> None:
    """A wave that has had no requests waits, and every interface shows the reason."""
    file = tmp_path / "change.json"
    file.write_text(json.dumps({"rules": {app: UNMATCHED_RULES}}))
    endpoint = ("--endpoint", f"127.0.0.1:{pair[0].internal_port}")
    rollout = RolloutDriver(
        pair[0], {"strategy": "canary", "promote_after": 0}, rules={app: UNMATCHED_RULES}
    )
    reason = rollout.wait_for_state("paused", "start")["reason"]
    assert reason.startswith("0 of the 200 requests")
    assert reason.endswith(f"smartgw rollouts promote {rollout.id}")
    wait_until(lambda: all(reason in str(call(gateway, "GET", "problems")) for gateway in pair))
    assert "0 of the 200 requests" in run("rollouts", "show", rollout.id, *endpoint)[1]
    assert rollout.fetch()["state"] == "paused"
    command = (
        sys.executable,
        "-m",
        "smartgw",
        "rollouts",
        "show",
        rollout.id,
        "--watch",
        *endpoint,
    )
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as watcher:
        try:
            assert watcher.stderr is not None
            assert watcher.stderr.readline() == f"Rollout {rollout.id} is waiting: {reason}\n"
        finally:
            watcher.kill()
    rollout.wait_for_state("rolled_back", "abort")

    with ThreadPoolExecutor(1) as pool:
        automatic = ("--rollout", "canary", "--promote-after", "0")
        apply_future = pool.submit(run, "apply", str(file), *automatic, *endpoint)

        def newest() -> Any:
            return call(pair[0], "GET", "rollouts")["rollouts"][0]

        wait_until(lambda: newest()["state"] == "paused", 60)
        assert run("rollouts", "promote", newest()["id"], *endpoint)[0] == 0
    assert apply_future.result()[0] == 0
    assert served_markers(pair, app) == [{"404"}, {"404"}]


def test_rollout_of_a_thousand_records(pair: Pair) -> None:
    """A change of the maximum size can be rolled out."""
    apps = {f"many-{number}": {"limit": 7} for number in range(1000)}
    RolloutDriver(pair[0], "immediate", apps=apps).wait_for_state("complete", "start")
    assert call(pair[0], "POST", "changes", {"apps": apps})["unchanged"] == 1000
