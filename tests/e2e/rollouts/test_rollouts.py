"""Rollouts across two real gateways. The second has two workers and requires reviews."""

import json
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.rollouts.data.traffic import has_new_rules
from tests.support.browser import Chromium
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.programs import run
from tests.support.rollout_gateways import (
    NOWHERE,
    STICKY,
    USERS,
    Rolling,
    acquainted,
    call,
    marked,
    marks,
    name_of,
    reason,
    register,
    served,
)
from tests.support.servers import Nats

Pair = list[Gateway]
HALF = {"waves": [{"gateways": "100%", "callers": 50}]}


@pytest.fixture(scope="module")
def plugins(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("plugins")


@pytest.fixture(scope="module")
def pair(plugins: Path) -> Iterator[Pair]:
    both = {"plugins": {"dir": str(plugins)}, "apps": "registered"}
    strict = {
        "processes": {"workers": 2},
        "rollouts": {"require_rollout": ["rules"], "approvals": 1},
    }
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            gateways = cluster.start(Gateway(cluster, both), Gateway(cluster, both | strict))
            acquainted(gateways)
            yield gateways
        finally:
            cluster.stop()


@pytest.fixture
def app(pair: Pair) -> str:
    app = pair[0].cluster.host().app
    register(pair[0], app)
    return app


def only(gateway: Gateway, **more: object) -> dict[str, Any]:
    return {"waves": [{"gateways": [name_of(gateway)]}], **more}


def sides(rollout: Rolling, share: int) -> dict[str, str]:
    return {user: "new" if has_new_rules(rollout.id, user, share) else "old" for user in USERS}


def test_waves_reach_gateways_and_callers(pair: Pair, app: str) -> None:
    """16.10, 16.12, 16.14, 16.17: each caller gets the same variant on every gateway.

    The change reaches the shared state only when the rollout completes.
    """
    first, second = pair
    waves = [{"gateways": [name_of(second)], "callers": 20}, *HALF["waves"]]
    rollout = Rolling(first, {"waves": waves}, rules={app: marked("new")})
    assert rollout.act("promote") == "wave_in_progress"
    rollout.reach("paused", "start")
    assert [marks(one, app) for one in pair] == [sides(rollout, 0), sides(rollout, 20)]
    rollout.reach("paused", "promote?wave=1")
    assert rollout.act("promote?wave=1") == "wave_in_progress"
    assert marks(first, app) == marks(second, app) == sides(rollout, 50)
    assert '"old"' in json.dumps(call(first, "GET", f"apps/{app}/rules"))
    generation = rollout.reach("complete", "promote")["generation"]
    assert served(pair, app) == [{"new"}, {"new"}]
    assert rollout.act("abort") == "rollout_finished"  # Argo Rollouts 1292
    listed = f"changes?match={rollout.id}"
    wait_until(lambda: call(first, "GET", listed)["changes"][0]["generation"] == generation)
    assert reason(call(first, "POST", "rollbacks?wait=20", {"generation": generation})) is None
    assert served(pair, app) == [{"old"}, {"old"}]


def test_requests_that_go_wrong_roll_it_back(pair: Pair, app: str) -> None:
    """16.13, 16.14: a rolled-back change cannot resume, and a fix can follow immediately.

    See Argo Rollouts 2929 and 3578.
    """
    rollout = Rolling(pair[0], HALF, rules={app: NOWHERE})
    begun = rollout.reach("paused", "start")
    wait_until(lambda: "404" not in marks(pair[1], app).values())
    ended = rollout.reach("rolled_back")
    assert "failed under the new rules" in ended["reason"]
    assert ended["generation"] > begun["generation"]
    assert {rollout.act(act) for act in ("start", "promote", "retry")} == {"rollout_finished"}
    assert served(pair, app) == [{"old"}, {"old"}]
    Rolling(pair[0], "immediate", rules={app: marked("new")}).reach("complete", "start")


def test_a_refusal_stops_it_until_it_is_mended(pair: Pair, app: str, plugins: Path) -> None:
    """16.13, 16.14: the gateway keeps the old rules and reports the reason."""
    rules = {"plugins": [{"python": {"file": "late.py"}}]}
    rollout = Rolling(pair[0], only(pair[1], on_failure="stop"), rules={app: rules})
    assert "missing_plugin: no file late.py" in rollout.reach("stopped", "start")["reason"]
    assert served(pair, app) == [{"old"}, {"old"}]
    wait_until(lambda: "rollout_stuck" in pair[0].problems())
    (plugins / "late.py").write_text("def before_request(request):\n    return None\n")
    rollout.reach("paused", "retry")
    rollout.reach("rolled_back", "abort")


def test_records_are_pinned_but_facts_are_not(pair: Pair, app: str) -> None:
    """16.3, 16.11: a suspension applies to both variants at once and outlasts the rollout."""
    first = pair[0]
    record = {**STICKY, "label": "renamed"}
    rollout = Rolling(first, only(pair[1]), apps={app: record}, rules={app: marked("new")})
    rollout.reach("paused", "start")
    assert served(pair, app) + served(pair, "renamed") == [{"old"}, {"404"}, {"404"}, {"new"}]
    assert reason(call(first, "PUT", f"apps/{app}", {"limit": 5})) == "in_rollout"
    assert reason(call(first, "DELETE", f"apps/{app}/rules")) == "in_rollout"
    again = {"rules": {app: NOWHERE}, "rollout": "canary"}
    assert reason(call(first, "POST", "changes", again)) == "in_rollout"
    assert reason(call(first, "PUT", "apps/other", {"label": "renamed"})) == "name_taken"
    assert (
        reason(call(first, "PUT", f"apps/{app}?wait=20", {**STICKY, "state": "suspended"})) is None
    )
    assert served(pair[:1], app) + served(pair[1:], "renamed") == [{"503"}, {"503"}]
    rollout.reach("complete", "promote")
    stored = call(first, "GET", f"apps/{app}")
    assert (stored["label"], stored["state"]) == ("renamed", "suspended")


def test_apps_come_and_go_by_waves(pair: Pair, app: str) -> None:
    """16.10, 16.11: new references to an app that is being removed are rejected."""
    fresh = pair[0].cluster.host().app
    gone = [f"apps/{app}", f"rules/{app}"]
    rollout = Rolling(
        pair[0], only(pair[1]), apps={fresh: {}}, rules={fresh: marked("new")}, delete=gone
    )
    rollout.reach("paused", "start")
    assert served(pair, app) + served(pair, fresh) == [{"old"}, {"404"}, {"404"}, {"new"}]
    told = call(pair[1], "GET", f"explain?host={fresh}.{BASE_DOMAIN}")
    assert f"the new rules in rollout {rollout.id}" in str(told)
    pointing = {"routes": [{"name": "all", "to": "it"}], "upstreams": {"it": {"app": app}}}
    assert reason(call(pair[0], "PUT", "apps/hello/rules", pointing)) == "in_rollout"
    rollout.reach("complete", "promote")
    assert served(pair, app) + served(pair, fresh) == [{"404"}, {"404"}, {"new"}, {"new"}]


def test_an_abort_leaves_nothing_of_a_new_closed_app(pair: Pair) -> None:
    """16.14: a leftover record would expose the registered app without its rules."""
    fresh = pair[0].cluster.host().app
    change = {"apps": {fresh: {"callers": ["keys"]}}, "rules": {fresh: marked("new")}}
    rollout = Rolling(pair[0], only(pair[1]), **change)
    key = call(pair[0], "POST", "keys?wait=30", {"apps": [fresh]})["key"]
    rollout.reach("paused", "start")
    assert served(pair, fresh) == [{"404"}, {"401"}]
    asked = f"{fresh}.{BASE_DOMAIN}", "/", "GET", f"Authorization: Bearer {key}"
    assert [one.request(*asked).status for one in pair] == [404, 200]
    # Otherwise the app would keep the default caller settings permanently.
    assert reason(call(pair[0], "PUT", f"apps/{fresh}", {"state": "suspended"})) == "in_rollout"
    rollout.reach("rolled_back", "abort")
    assert reason(call(pair[0], "GET", f"apps/{fresh}")) == "unknown_app"


def test_two_rollouts_have_their_own_callers(pair: Pair, app: str) -> None:
    """16.10, 16.11: one rollout changes platform-wide plugins, the other an app's rules."""
    own = Rolling(pair[0], HALF, rules={app: marked("new")})
    common = Rolling(pair[0], HALF, **marked("platform"))
    for rollout in (own, common):
        rollout.reach("paused", "start")
    over = {user: "platform" for user in USERS if has_new_rules(common.id, user, 50)}
    assert marks(pair[1], app) == sides(own, 50) | over
    common.reach("rolled_back", "abort")
    assert marks(pair[1], app) == sides(own, 50)
    own.reach("rolled_back", "abort")


def test_a_key_or_our_cookie_keeps_a_caller_on_its_side(pair: Pair, app: str) -> None:
    """16.10, 15.12: the cookie already applies to the request that creates it."""
    first, hostname = pair[0], f"{app}.{BASE_DOMAIN}"
    keys = [call(first, "POST", "keys", {"apps": [app]}) for _ in range(10)]
    register(first, app, {"sticky": "cookie"})
    rollout = Rolling(first, HALF, rules={app: marked("new")})
    rollout.reach("paused", "start")
    for key in keys:
        got = first.request(hostname, "/", "GET", f"Authorization: Bearer {key['key']}").header(
            "x-rules"
        )
        assert (got == "new") == has_new_rules(rollout.id, key["id"], 50)
        answer = first.request(hostname)
        (cookie,) = (
            one.decode()
            for one in answer.header_values("set-cookie")
            if one.startswith(b"smartgw_caller=")
        )
        again = pair[1].request(hostname, "/", "GET", f"Cookie: {cookie.partition(';')[0]}")
        assert again.header("x-rules") == answer.header("x-rules")
    rollout.reach("rolled_back", "abort")


def test_review(pair: Pair, app: str) -> None:
    """16.15: direct writes are rejected, and starting needs approval from a non-author."""
    strict = pair[1]
    assert reason(call(strict, "PUT", f"apps/{app}/rules", NOWHERE)) == "needs_rollout"
    assert reason(call(strict, "DELETE", f"apps/{app}/rules")) == "needs_rollout"
    rollout = Rolling(strict, {"strategy": "canary", "approvals": 0}, rules={app: NOWHERE})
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
def test_a_wrong_strategy_is_pointed_at(pair: Pair, rollout: object, pointer: str) -> None:
    """16.10: a mistyped gateway name would otherwise make the last wave the first."""
    answer = call(pair[0], "POST", "changes", {"apps": {"never": {}}, "rollout": rollout})
    assert answer["error"]["pointer"] == pointer


def test_the_commands(pair: Pair, app: str, tmp_path: Path) -> None:
    """16.10, 16.12: `apply --rollout` starts a rollout and prints the next step."""
    file = tmp_path / "change.json"
    file.write_text(json.dumps({"rules": {app: marked("new")}}))

    def smartgw(*words: str, code: int = 0) -> str:
        ended, out, errors = run(*words, "--endpoint", f"127.0.0.1:{pair[0].internal_port}")
        assert ended == code, out + errors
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
        applying = pool.submit(smartgw, "apply", str(file), *automatic)
        wait_until(lambda: served(pair, app) and applying.done(), 120)
    out = applying.result()
    # Successful output contains nothing that suggests a failure (flyctl 72).
    assert ": complete" in out
    assert out.count("acked") == len(pair)
    assert not any(word in out for word in ("reason", "pending", "refused", "silent"))
    assert served(pair, app) == [{"new"}, {"new"}]
    assert "complete" in smartgw(*out.split()[-2:], "--rollout", "immediate")
    assert served(pair, app) == [{"old"}, {"old"}]


def test_an_untried_wave_is_not_promoted(pair: Pair, app: str, tmp_path: Path) -> None:
    """16.12: a wave that has had no requests waits, and every interface shows the reason."""
    file = tmp_path / "change.json"
    file.write_text(json.dumps({"rules": {app: NOWHERE}}))
    endpoint = ("--endpoint", f"127.0.0.1:{pair[0].internal_port}")
    rollout = Rolling(pair[0], {"strategy": "canary", "promote_after": 0}, rules={app: NOWHERE})
    why = rollout.reach("paused", "start")["reason"]
    assert why.startswith("0 of the 200 requests")
    assert why.endswith(f"smartgw rollouts promote {rollout.id}")
    wait_until(lambda: all(why in str(call(gateway, "GET", "problems")) for gateway in pair))
    assert "0 of the 200 requests" in run("rollouts", "show", rollout.id, *endpoint)[1]
    assert rollout.shown()["state"] == "paused"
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
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as watching:
        try:
            assert watching.stderr is not None
            assert watching.stderr.readline() == f"Rollout {rollout.id} is waiting: {why}\n"
        finally:
            watching.kill()
    rollout.reach("rolled_back", "abort")

    with ThreadPoolExecutor(1) as pool:
        automatic = ("--rollout", "canary", "--promote-after", "0")
        applying = pool.submit(run, "apply", str(file), *automatic, *endpoint)

        def newest() -> Any:
            return call(pair[0], "GET", "rollouts")["rollouts"][0]

        wait_until(lambda: newest()["state"] == "paused", 60)
        assert run("rollouts", "promote", newest()["id"], *endpoint)[0] == 0
    assert applying.result()[0] == 0
    assert served(pair, app) == [{"404"}, {"404"}]


async def test_the_page_promotes_and_aborts(pair: Pair, app: str, chromium: Chromium) -> None:
    """16.1: the dashboard shows rollout progress and offers the same actions as the CLI."""
    rollout = Rolling(pair[0], {"waves": [{"gateways": 1}, *HALF["waves"]]}, rules={app: NOWHERE})
    link = run("dashboard", "--write", "--endpoint", f"127.0.0.1:{pair[0].internal_port}")[
        1
    ].strip()
    async with chromium.page("about:blank") as page:

        async def click(text: str) -> None:
            some = "[...document.querySelectorAll('main a, main button')]"
            found = f"{some}.find(one => one.innerText == {text!r})"
            await page.wait_for(f"!!{found}")
            await page.evaluate(f"{found}.click()")

        await page.command("Page.navigate", url=link)
        await click(rollout.id)
        for act, then in (("Start", "paused"), ("Promote", "50 %"), ("Abort", "rolled back")):
            await click(f"{act} {rollout.id}")
            await page.evaluate("document.getElementById('do').click()")
            await page.wait_for(f"document.querySelector('main').innerText.includes({then!r})")
    assert served(pair, app) == [{"old"}, {"old"}]


def test_a_thousand_records(pair: Pair) -> None:
    """16.2, 16.10: a change of the maximum size can be rolled out."""
    apps = {f"many-{number}": {"limit": 7} for number in range(1000)}
    Rolling(pair[0], "immediate", apps=apps).reach("complete", "start")
    assert call(pair[0], "POST", "changes", {"apps": apps})["unchanged"] == 1000
