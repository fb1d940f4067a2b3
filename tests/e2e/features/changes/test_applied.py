"""Changes at two real gateways, one of them with workers."""

import contextlib
import json
import os
import re
import shlex
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.control.health.heartbeat import GatewayReport, subject_of
from smartgw.state.interface import MAX_CHANGE
from tests.support.clients.raw_peer import cluster_key
from tests.support.gateways.config_changes import (
    ROLLBACKS,
    apply,
    call,
    fetch_text,
    gateway_reports,
    gateways_with_shared_state,
    respond_with,
)
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.paths import REPO
from tests.support.processes.process_logs import read_json_log

GATEWAY_NAMES = ["c1/gw-0", "c1/gw-1"]
Run = Callable[[str], tuple[int, str]]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("changes")


@pytest.fixture(scope="module")
def gateway_pair(folder: Path) -> Iterator[list[Gateway]]:
    with gateways_with_shared_state(folder, {"processes": {"workers": 2}}, {}) as gateways:
        yield gateways


@pytest.fixture
def run(
    gateway_pair: list[Gateway],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> Run:
    """Run a command in the test's directory and return its exit code and output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SMARTGW_ENDPOINT", f"127.0.0.1:{gateway_pair[0].internal_port}")
    return lambda line: (main(shlex.split(line)), "".join(capsys.readouterr()))


def roll_back(gateway: Gateway, change: Any, status: int = 200, **options: object) -> Any:
    return call(gateway, "POST", ROLLBACKS, {"generation": change["generation"], **options}, status)


def test_if_match_makes_a_change_conditional(gateway_pair: list[Gateway]) -> None:
    """A writer with an outdated ETag stores nothing, whichever gateway it uses."""
    first, second = gateway_pair
    app = {"labels": {"conditional": "1"}}
    created = apply(first, apps={"cas": app}, if_match={"apps/cas": None})
    (listed,) = call(second, "GET", "/api/v3/apps?label=conditional")["apps"]
    assert created["etags"] == {"apps/cas": listed["etag"]}

    updated = apply(second, apps={"cas": {"limit": 5}}, if_match=created["etags"])
    for outdated in (created["etags"], {"apps/cas": None}):
        error = apply(first, 412, apps={"cas": app, "bystander": {}}, if_match=outdated)
        assert (error["reason"], error["records"]) == ("precondition_failed", ["apps/cas"])
    call(first, "GET", "/api/v3/apps/bystander", status=404)
    assert call(first, "GET", "/api/v3/apps?label=conditional")["apps"] == []

    assert apply(first, 400, if_match=updated["etags"])["pointer"] == "/if_match/apps~1cas"
    assert apply(first, delete=["apps/cas"], if_match=updated["etags"])["etags"] == {}


def test_closed_app_without_a_default_url_can_be_deleted(gateway_pair: list[Gateway]) -> None:
    """An id that is not a DNS label is not served without a record."""
    apply(gateway_pair[0], apps={"not.a.label": {"exposure": "internal"}})
    apply(gateway_pair[0], delete=["apps/not.a.label"])


def test_documented_commands_work(gateway_pair: list[Gateway], run: Run) -> None:
    """The commands in docs/operations/changes.md work as documented."""
    page = (REPO / "docs/operations/changes.md").read_text()
    file, first, printed, second = re.findall(r"```\w*\n(.*?)```", page, re.DOTALL)[:4]
    Path("site.toml").write_text(file)
    diff, apply_command, gateways, changes, rollback = re.findall("smartgw (.*)", first + second)
    assert "    limit: 1200\n" in run(diff)[1]
    code, text = run(apply_command)
    generation = re.findall(r"generation (\d+)", text)[0]
    assert (code, text) == (0, printed.replace("42", generation))
    assert run(f"{diff} --exit-code") == (0, "nothing to change: 3 records up to date\n")
    assert len(re.findall(rf"ready +{generation} ", run(gateways)[1])) == 2
    assert re.search(
        rf"^{generation} .* applied +yes +Created app s", run(changes)[1], re.MULTILINE
    )
    assert run(rollback.replace("42", generation))[0] == 0
    assert fetch_text(gateway_pair[1], "store") == "404"
    assert run(f"{diff} --exit-code")[0] == 1


def test_too_many_records_are_refused_with_the_way_to_apply_them(run: Run) -> None:
    Path("large").mkdir()
    apps = {f"large{n}": {} for n in range(MAX_CHANGE)}
    Path("large/apps.json").write_text(json.dumps({"apps": apps}))
    assert run("diff large")[0] == 0
    Path("large/tenants.toml").write_text("[tenants.large]\n")
    for command in ("diff", "apply"):
        code, text = run(f"{command} large")
        assert code == 1
        assert "the files have 1,001 records" in text
        assert "run the command once for each directory" in text


def test_invalid_change_stores_nothing(gateway_pair: list[Gateway], run: Run) -> None:
    """Each error is reported with its file (Traefik 10135).

    Valid records are not stored either, so there is nothing to undo (decK 664) and no change goes
    unreported (decK 1840).
    """
    Path("a.json").write_text(json.dumps({"apps": {f"a{n}": {"limit": 0} for n in range(30)}}))
    Path("b.toml").write_text('delete = ["keys/x"]\n[apps.fine]\n[rules.nobody]\n')
    code, text = run("apply .")
    assert (code, text.count("a.json:1: /apps/a")) == (1, 30)
    assert "b.toml:3: /rules/nobody: app nobody is not registered" in text
    assert "b.toml:1: /delete/0: must be" in text
    Path("a.json").write_text('{"apps": {"fine": {}}}')
    assert "b.toml: /apps/fine is also defined in a.json" in run("apply .")[1]
    conflict = apply(gateway_pair[0], 409, apps={"fine": {}, "other": {"label": "fine"}})
    assert (conflict["reason"], conflict["pointer"]) == ("name_taken", "/apps/other/label")
    apply(gateway_pair[0], 400, apps={"fine": {}, **{f"a{n}": {} for n in range(1000)}})
    call(gateway_pair[0], "GET", "/api/v3/apps/fine", status=404)


def test_deletes_do_not_cascade(gateway_pair: list[Gateway]) -> None:
    """Neither a change nor a DELETE removes a record that others depend on."""
    rules = {"routes": [{"name": "all", "to": "b"}], "upstreams": {"b": {"app": "back"}}}
    apply(gateway_pair[0], apps={"front": {}, "back": {}}, rules={"front": rules})
    for error in (
        apply(gateway_pair[1], 409, delete=["apps/back"]),
        apply(gateway_pair[1], 409, delete=["apps/front"], dry_run=True),
        call(gateway_pair[1], "DELETE", "/api/v3/apps/back", status=409),
    ):
        assert (error["reason"], error["uses"][0]["by"]) == ("in_use", "rules of app front")
    apply(
        gateway_pair[1], delete=["apps/back", "rules/front"], apps={"front": {"callers": ["keys"]}}
    )
    apply(gateway_pair[1], delete=["apps/front"])


def test_app_and_rules_are_deleted_atomically(gateway_pair: list[Gateway]) -> None:
    """A DELETE never produces a generation that has the app without its rules."""
    apply(gateway_pair[0], apps={"guarded": {}}, rules={"guarded": respond_with("no")})
    deleted = call(gateway_pair[1], "DELETE", "/api/v3/apps/guarded?wait=60")
    roll_back(gateway_pair[0], {"generation": deleted["generation"] - 1}, 404)
    call(gateway_pair[0], "GET", "/api/v3/apps/guarded/rules", status=404)


def test_ack_means_every_process_applied_the_change(gateway_pair: list[Gateway], run: Run) -> None:
    """After a write with `wait`, no process serves the old rules (Traefik 9670)."""
    apply(gateway_pair[0], apps={"acked": {}}, rules={"acked": respond_with(0)})
    for number in range(1, 11):
        written = call(
            gateway_pair[number % 2],
            "PUT",
            "/api/v3/apps/acked/rules?wait=60",
            respond_with(number),
        )
        assert written["acked"] == GATEWAY_NAMES
        assert {fetch_text(gateway, "acked") for gateway in gateway_pair * 3} == {str(number)}
    code, output = run("apps delete acked --wait")
    assert (code, output.splitlines()[1:]) == (0, ["Applied on 2/2 gateways."])
    call(gateway_pair[0], "PUT", "/api/v3/apps/acked?wait=61", {}, 400)


@contextlib.contextmanager
def frozen_worker(gateway: Gateway) -> Iterator[None]:
    """Pause one of a gateway's workers."""
    worker = gateway.worker_pids()[0]
    os.kill(worker, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(worker, signal.SIGCONT)


def test_frozen_worker_delays_the_ack(gateway_pair: list[Gateway]) -> None:
    """An ACK covers all of the gateway's processes."""
    with frozen_worker(gateway_pair[0]):
        assert (
            GATEWAY_NAMES[0]
            in call(gateway_pair[1], "PUT", "/api/v3/apps/late?wait=1", {}, 201)["silent"]
        )
    assert apply(gateway_pair[1], apps={"late": {}})["acked"] == GATEWAY_NAMES


def test_restore_waits_until_requests_see_it(
    gateway_pair: list[Gateway], run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway reads a restored state before its workers serve it."""
    gateway = gateway_pair[0]
    backup = f"earlier.backup --config {gateway.config}"
    restore = f"backup restore --force --only state {backup}"
    warning = "is not serving the restored state yet"
    code, output = run(f"backup create {backup}")
    assert code == 0, output

    apply(gateway, apps={"newer": {}}, rules={"newer": respond_with("newer")})
    with frozen_worker(gateway), monkeypatch.context() as patch:
        patch.setattr("smartgw.cli.restore._SWITCH_TIMEOUT", 1.0)
        code, output = run(restore)
    assert (code, warning in output) == (0, True), output

    apply(gateway, apps={"newer": {}}, rules={"newer": respond_with("newer")})
    assert fetch_text(gateway, "newer") == "newer"
    code, output = run(restore)
    assert (code, warning in output) == (0, False), output
    assert {fetch_text(gateway, "newer") for _ in range(6)} == {"404"}


def test_rollback_restores_the_previous_version(gateway_pair: list[Gateway]) -> None:
    """A rollback covers multi-record rules and overrides later changes only if forced."""
    routes = [{"name": f"r{n}", "match": [{"path": f"/{n}/{'x' * 150}"}]} for n in range(300)]
    rules = {"routes": [*routes, {"name": "rest"}], **respond_with("old")}
    apply(gateway_pair[0], apps={"undone": {}}, rules={"undone": rules})
    version = gateway_reports(gateway_pair[0])["gw-0"]["version"]
    change = apply(
        gateway_pair[0], apps={"undone": {"limit": 500}}, rules={"undone": respond_with("new")}
    )
    call(gateway_pair[0], "PUT", "/api/v3/apps/undone", {"limit": 600})
    assert roll_back(gateway_pair[1], change, 409)["records"] == ["apps/undone"]
    assert roll_back(gateway_pair[1], change, force=True)["generation"] > change["generation"]
    assert {child["version"] for child in gateway_reports(gateway_pair[1]).values()} == {version}
    for path in ("undone/rules", "undone"):
        roll_back(gateway_pair[1], call(gateway_pair[0], "DELETE", f"/api/v3/apps/{path}?wait=60"))
        assert fetch_text(gateway_pair[0], "undone") == "old"
    roll_back(gateway_pair[1], {"generation": change["generation"] - 1}, 404)


def test_suspension_survives_reapply_and_rollback(gateway_pair: list[Gateway]) -> None:
    """A suspension survives reapplying and forced rollbacks until a file lifts it."""
    changes = [apply(gateway_pair[0], apps={"held": {"limit": limit}}) for limit in (5, 6)]
    suspended_app = {"limit": 6, "state": "suspended", "callers": ["keys"]}
    call(gateway_pair[0], "PUT", "/api/v3/apps/held", suspended_app)
    assert (
        apply(gateway_pair[0], apps={"held": {"limit": 6}}, force=True)["warnings"][0]["code"]
        == "exposed"
    )
    for change in changes:
        roll_back(gateway_pair[0], change, force=True)
    app = call(gateway_pair[0], "GET", "/api/v3/apps/held")
    assert (app["state"], app["limit"]) == ("suspended", 5)
    assert apply(gateway_pair[0], apps={"held": {"limit": 5, "state": "active"}})["changed"]


def test_rejected_change_is_reported_everywhere(
    gateway_pair: list[Gateway], folder: Path, run: Run
) -> None:
    """The response, status and log show a rejection (Envoy Gateway 9198)."""
    plugin = "def before_request(request):\n    return None\n"
    (folder / "gw-0/plugins/geo.py").write_text(plugin)
    apply(
        gateway_pair[0],
        apps={"a": {}, "b": {}},
        rules={"a": respond_with("old"), "b": respond_with("old")},
    )
    rules = {"a": respond_with("new", {"python": {"file": "geo.py"}}), "b": respond_with("new")}
    for answer in (
        apply(gateway_pair[0], rules=rules, note="geo"),
        apply(gateway_pair[0], rules=rules),
    ):
        assert (answer["acked"], answer["refused"][0]["reason"]) == (
            GATEWAY_NAMES[:1],
            "missing_plugin",
        )
    assert [fetch_text(gateway, "b") for gateway in gateway_pair] == ["new", "old"]
    assert apply(gateway_pair[0], apps={"c": {}})["acked"] == GATEWAY_NAMES
    code, text = run("gateways")
    assert (code, "plugin file geo.py not found" in text) == (1, True)
    assert "change_not_applied" in str(call(gateway_pair[1], "GET", "/readyz")["degraded"])
    assert (
        b'smartgw_gateway_degraded{reporter="c1/gw-1"} 1' in gateway_pair[0].internal("/metrics")[1]
    )
    lines = read_json_log(folder / "gw-0/audit.log")
    *records, end = (line for line in lines if line.get("generation") == answer["generation"])
    assert [(child["record"], child["note"]) for child in records] == [
        ("rules/a", "geo"),
        ("rules/b", "geo"),
    ]
    assert (end["action"], end["refused"]) == ("change.complete", answer["refused"])

    gateway_pair[1].terminate()
    gateway_pair[1].start()
    # The missing plugin may be a guard.
    assert [fetch_text(gateway_pair[1], app) for app in "ab"] == ["503", "old"]
    wait_until(lambda: call(gateway_pair[1], "GET", "/api/v3/changes?match=geo")["found"] == 1)
    (folder / "gw-1/plugins/geo.py").write_text(plugin)
    gateway_pair[1].signal(signal.SIGHUP)
    wait_until(lambda: run("gateways")[0] == 0 and fetch_text(gateway_pair[1], "b") == "new")


def test_change_that_crashes_the_gateway_is_reverted(gateway_pair: list[Gateway]) -> None:
    """The gateway abandons the change after the second crash, not the first."""
    apply(gateway_pair[0], apps={"deadly": {}}, rules={"deadly": respond_with("old")})
    change = apply(gateway_pair[0], rules={"deadly": respond_with("new")})
    for served in ("new", "old"):
        gateway_pair[1].kill()
        gateway_pair[1].start()
        assert fetch_text(gateway_pair[1], "deadly") == served
    wait_until(lambda: gateway_reports(gateway_pair[0])["gw-1"]["refused"])
    (refusal,) = gateway_reports(gateway_pair[0])["gw-1"]["refused"]
    assert (refusal["generation"], refusal["reason"]) == (change["generation"], "crashed")
    assert roll_back(gateway_pair[0], change)["acked"] == GATEWAY_NAMES


def test_outdated_gateway_is_named_in_the_rejection(gateway_pair: list[Gateway]) -> None:
    """Records that an older gateway cannot read are rejected while it still reports."""

    def report(*, leaving: bool) -> None:
        report_fields = {
            "gateway": "old",
            "cluster": "c1",
            "version": "0.1",
            "revision": 0,
            "bucket": "smartgw",
            "reads": {"apps": 1},
            "mode": "live",
        }
        gateway_report = GatewayReport.model_validate(
            {**report_fields, "leaving": leaving, "problems": ()}
        )
        gateway_pair[0].cluster.publisher.publish(
            subject_of("c1", "old"), gateway_report.encode(cluster_key("c1"))
        )
        wait_until(
            lambda: all(("old" in gateway_reports(child)) != leaving for child in gateway_pair)
        )

    report(leaving=False)
    call(gateway_pair[0], "PUT", "/api/v3/apps/plain", {}, 201)
    for error in (
        call(gateway_pair[0], "PUT", "/api/v3/tenants/acme", {}, 409),
        apply(gateway_pair[0], 409, rules={"plain": respond_with("x")}),
    ):
        assert (error["reason"], error["gateways"]) == ("gateway_too_old", ["c1/old"])
    report(leaving=True)
    assert apply(gateway_pair[0], rules={"plain": respond_with("x")})["acked"] == GATEWAY_NAMES
