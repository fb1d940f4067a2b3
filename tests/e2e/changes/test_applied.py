"""Changes at two real gateways, one of them with workers (contract 16.2, 16.4, 16.7, 16.17)."""

import json
import os
import re
import shlex
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.commands.main import main
from smartgw.control.health.heartbeat import GatewayReport, subject_of
from tests.support.config_changes import (
    ROLLBACKS,
    apply,
    call,
    fetch_text,
    gateway_reports,
    gateways_with_shared_state,
    respond_with,
)
from tests.support.gateway import Gateway, wait_until
from tests.support.paths import REPO

BOTH = ["c1/gw-0", "c1/gw-1"]
Run = Callable[[str], tuple[int, str]]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("changes")


@pytest.fixture(scope="module")
def both(folder: Path) -> Iterator[list[Gateway]]:
    with gateways_with_shared_state(folder, {"processes": {"workers": 2}}, {}) as gateways:
        yield gateways


@pytest.fixture
def run(
    both: list[Gateway],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> Run:
    """Run a command in the test's directory and return its exit code and output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SMARTGW_ENDPOINT", f"127.0.0.1:{both[0].internal_port}")
    return lambda line: (main(shlex.split(line)), "".join(capsys.readouterr()))


def roll_back(gateway: Gateway, change: Any, status: int = 200, **more: object) -> Any:
    return call(gateway, "POST", ROLLBACKS, {"generation": change["generation"], **more}, status)


def test_the_page_works_as_printed(both: list[Gateway], run: Run) -> None:
    """16.2, 16.17: the commands in docs/changes.md work as documented."""
    page = (REPO / "docs/changes.md").read_text()
    file, first, printed, second = re.findall(r"```\w*\n(.*?)```", page, re.DOTALL)[:4]
    Path("site.toml").write_text(file)
    diff, applying, gateways, changes, rollback = re.findall("smartgw (.*)", first + second)
    assert "    limit: 1200\n" in run(diff)[1]
    code, text = run(applying)
    generation = re.findall(r"generation (\d+)", text)[0]
    assert (code, text) == (0, printed.replace("42", generation))
    assert run(f"{diff} --exit-code") == (0, "nothing to change: 3 records up to date\n")
    assert len(re.findall(rf"acked +live +{generation} ", run(gateways)[1])) == 2
    assert re.search(rf"^{generation} .*\s+change.apply", run(changes)[1], re.MULTILINE)
    assert run(rollback.replace("42", generation))[0] == 0
    assert fetch_text(both[1], "store") == "404"
    assert run(f"{diff} --exit-code")[0] == 1


def test_one_fault_stores_nothing(both: list[Gateway], run: Run) -> None:
    """16.2: each error is reported with its file (Traefik 10135).

    Valid records are not stored either, so there is nothing to undo (decK 664) and no change goes
    unreported (decK 1840).
    """
    Path("a.json").write_text(json.dumps({"apps": {f"a{n}": {"limit": 0} for n in range(30)}}))
    Path("b.toml").write_text('delete = ["keys/x"]\n[apps.fine]\n[rules.nobody]\n')
    code, text = run("apply .")
    assert (code, text.count("a.json:1: /apps/a")) == (1, 30)
    assert "b.toml:3: /rules/nobody: no app nobody" in text
    assert "b.toml:1: /delete/0: must be" in text
    Path("a.json").write_text('{"apps": {"fine": {}}}')
    assert "b.toml: /apps/fine is in a.json too" in run("apply .")[1]
    taken = apply(both[0], 409, apps={"fine": {}, "other": {"label": "fine"}})
    assert (taken["reason"], taken["pointer"]) == ("name_taken", "/apps/other/label")
    apply(both[0], 400, apps={"fine": {}, **{f"a{n}": {} for n in range(1000)}})
    call(both[0], "GET", "/api/v3/apps/fine", status=404)


def test_nothing_cascades(both: list[Gateway]) -> None:
    """16.2, 14.3: neither a change nor a DELETE removes a record that others depend on."""
    rules = {"routes": [{"name": "all", "to": "b"}], "upstreams": {"b": {"app": "back"}}}
    apply(both[0], apps={"front": {}, "back": {}}, rules={"front": rules})
    for error in (
        apply(both[1], 409, delete=["apps/back"]),
        apply(both[1], 409, delete=["apps/front"], dry_run=True),
        call(both[1], "DELETE", "/api/v3/apps/back", status=409),
    ):
        assert (error["reason"], error["uses"][0]["by"]) == ("in_use", "rules of app front")
    apply(both[1], delete=["apps/back", "rules/front"], apps={"front": {"callers": ["keys"]}})
    assert apply(both[1], 409, delete=["apps/front"])["reason"] == "would_expose_app"


def test_an_app_and_its_rules_go_as_one(both: list[Gateway]) -> None:
    """16.2: a DELETE never produces a generation that has the app without its rules."""
    apply(both[0], apps={"guarded": {}}, rules={"guarded": respond_with("no")})
    deleted = call(both[1], "DELETE", "/api/v3/apps/guarded?wait=60")
    roll_back(both[0], {"generation": deleted["generation"] - 1}, 404)
    call(both[0], "GET", "/api/v3/apps/guarded/rules", status=404)


def test_an_ack_is_true(both: list[Gateway], run: Run) -> None:
    """16.4: after a write with `wait`, no process serves the old rules (Traefik 9670)."""
    apply(both[0], apps={"acked": {}}, rules={"acked": respond_with(0)})
    for number in range(1, 11):
        written = call(
            both[number % 2], "PUT", "/api/v3/apps/acked/rules?wait=60", respond_with(number)
        )
        assert written["acked"] == BOTH
        assert {fetch_text(gateway, "acked") for gateway in both * 3} == {str(number)}
    assert run("apps delete acked --wait") == (
        0,
        "deleted app acked\nApplied on 2/2 gateways.\n",
    )
    call(both[0], "PUT", "/api/v3/apps/acked?wait=61", {}, 400)


def test_a_worker_that_stands_still_holds_back_the_ack(both: list[Gateway]) -> None:
    """16.4: an ACK covers all of the gateway's processes."""
    pid = both[0].pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    worker = next(
        one for one in children if "--channel" in Path(f"/proc/{one}/cmdline").read_text()
    )
    os.kill(int(worker), signal.SIGSTOP)
    try:
        assert BOTH[0] in call(both[1], "PUT", "/api/v3/apps/late?wait=1", {}, 201)["silent"]
    finally:
        os.kill(int(worker), signal.SIGCONT)
    assert apply(both[1], apps={"late": {}})["acked"] == BOTH


def test_a_rollback_brings_back_the_version(both: list[Gateway]) -> None:
    """16.17: a rollback covers multi-record rules and overrides later changes only if forced."""
    routes = [{"name": f"r{n}", "match": [{"path": f"/{n}/{'x' * 150}"}]} for n in range(300)]
    rules = {"routes": [*routes, {"name": "rest"}], **respond_with("old")}
    apply(both[0], apps={"undone": {}}, rules={"undone": rules})
    version = gateway_reports(both[0])["gw-0"]["version"]
    change = apply(both[0], apps={"undone": {"limit": 500}}, rules={"undone": respond_with("new")})
    call(both[0], "PUT", "/api/v3/apps/undone", {"limit": 600})
    assert roll_back(both[1], change, 409)["records"] == ["apps/undone"]
    assert roll_back(both[1], change, force=True)["generation"] > change["generation"]
    assert {one["version"] for one in gateway_reports(both[1]).values()} == {version}
    for path in ("undone/rules", "undone"):
        roll_back(both[1], call(both[0], "DELETE", f"/api/v3/apps/{path}?wait=60"))
        assert fetch_text(both[0], "undone") == "old"
    roll_back(both[1], {"generation": change["generation"] - 1}, 404)


def test_a_suspension_stays(both: list[Gateway]) -> None:
    """16.3: a suspension survives reapplying and forced rollbacks until a file lifts it."""
    changes = [apply(both[0], apps={"held": {"limit": limit}}) for limit in (5, 6)]
    shut = {"limit": 6, "state": "suspended", "callers": ["keys"]}
    call(both[0], "PUT", "/api/v3/apps/held", shut)
    assert "opens the app" in apply(both[0], apps={"held": {"limit": 6}})["advice"][0]
    for change in changes:
        roll_back(both[0], change, force=True)
    app = call(both[0], "GET", "/api/v3/apps/held")
    assert (app["state"], app["limit"]) == ("suspended", 5)
    assert apply(both[0], apps={"held": {"limit": 5, "state": "active"}})["changed"]


def test_a_refusal_is_seen_everywhere(both: list[Gateway], folder: Path, run: Run) -> None:
    """16.3, 16.4, 16.17: the response, status and log show a rejection (Envoy Gateway 9198)."""
    plugin = "def before_request(request):\n    return None\n"
    (folder / "gw-0/plugins/geo.py").write_text(plugin)
    apply(
        both[0], apps={"a": {}, "b": {}}, rules={"a": respond_with("old"), "b": respond_with("old")}
    )
    rules = {"a": respond_with("new", {"python": {"file": "geo.py"}}), "b": respond_with("new")}
    for answer in (apply(both[0], rules=rules, note="geo"), apply(both[0], rules=rules)):
        assert (answer["acked"], answer["refused"][0]["reason"]) == (BOTH[:1], "missing_plugin")
    assert [fetch_text(gateway, "b") for gateway in both] == ["new", "old"]
    assert apply(both[0], apps={"c": {}})["acked"] == BOTH
    code, text = run("gateways")
    assert (code, "plugin file geo.py not found" in text) == (1, True)
    assert "change_rejected" in str(call(both[1], "GET", "/readyz")["degraded"])
    assert b'smartgw_gateway_degraded{reporter="c1/gw-1"} 1' in both[0].internal("/metrics")[1]
    lines = map(json.loads, (folder / "gw-0/audit.log").read_text().splitlines())
    *records, end = (line for line in lines if line.get("generation") == answer["generation"])
    assert [(one["record"], one["note"]) for one in records] == [
        ("rules/a", "geo"),
        ("rules/b", "geo"),
    ]
    assert (end["action"], end["refused"]) == ("change.complete", answer["refused"])

    both[1].terminate()
    both[1].start()
    assert fetch_text(both[1], "a") == "old"
    wait_until(lambda: call(both[1], "GET", "/api/v3/changes?match=geo")["found"] == 1)
    (folder / "gw-1/plugins/geo.py").write_text(plugin)
    both[1].signal(signal.SIGHUP)
    wait_until(lambda: run("gateways")[0] == 0 and fetch_text(both[1], "b") == "new")


def test_a_change_that_kills_is_left(both: list[Gateway]) -> None:
    """16.7: the gateway abandons the change after the second crash, not the first."""
    apply(both[0], apps={"deadly": {}}, rules={"deadly": respond_with("old")})
    change = apply(both[0], rules={"deadly": respond_with("new")})
    for served in ("new", "old"):
        both[1].kill()
        both[1].start()
        assert fetch_text(both[1], "deadly") == served
    wait_until(lambda: gateway_reports(both[0])["gw-1"]["refused"])
    (refusal,) = gateway_reports(both[0])["gw-1"]["refused"]
    assert (refusal["generation"], refusal["reason"]) == (change["generation"], "crashed")
    assert roll_back(both[0], change)["acked"] == BOTH


def test_an_older_gateway_is_named(both: list[Gateway]) -> None:
    """16.4: records that an older gateway cannot read are rejected while it still reports."""

    def report(*, leaving: bool) -> None:
        facts = {"gateway": "old", "cluster": "c1", "version": "0.1", "revision": 0, "mode": "live"}
        made = GatewayReport.model_validate({**facts, "leaving": leaving, "problems": ()})
        both[0].cluster.publisher.publish(subject_of("c1", "old"), made.encode(None))
        wait_until(lambda: all(("old" in gateway_reports(one)) != leaving for one in both))

    report(leaving=False)
    call(both[0], "PUT", "/api/v3/apps/plain", {}, 201)
    for error in (
        call(both[0], "PUT", "/api/v3/apps/plain", {"callers": ["keys"]}, 409),
        apply(both[0], 409, rules={"plain": respond_with("x")}),
    ):
        assert (error["reason"], error["gateways"]) == ("gateway_too_old", ["c1/old"])
    report(leaving=True)
    assert apply(both[0], rules={"plain": respond_with("x")})["acked"] == BOTH
