"""A new app runs where its first host joins, and only a move changes its owner."""

import json
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw_hosts.ownership.clusters import owner
from tests.support.apps.plain_app import PlainApp
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import identity_of, wait_until
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT

CLUSTERS = ("east", "north", "west")
KEY = identity_of("placement").public_key.text
Run = Callable[..., tuple[int, str, str]]
_numbers = count()


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("placement")
    with Federation(folder, CLUSTERS) as running:
        # A pin needs an answer from every cluster, so the gateways must know each other.
        for cluster in CLUSTERS:
            app = new_app("north" if cluster == "west" else "west")
            wait_until(lambda c=cluster, a=app: pin(running, a, c)[0] == 200)  # type: ignore[misc]
        yield running


@pytest.fixture(scope="module")
def upstream() -> Iterator[PlainApp]:
    with PlainApp("plain") as app:
        yield app


@pytest.fixture
def run(federation: Federation, capsys: pytest.CaptureFixture[str]) -> Run:
    """Run a command against east's gateway."""

    def run_command(*words: str) -> tuple[int, str, str]:
        code = main([*words, f"--endpoint=127.0.0.1:{federation.gateways['east'].internal_port}"])
        out, err = capsys.readouterr()
        return code, out, " ".join(err.split())

    return run_command


def new_app(formula_owner: str, prefix: str = "shop") -> str:
    names = (f"{prefix}-{number}" for number in _numbers)
    return next(name for name in names if owner(name, CLUSTERS) == formula_owner)


def api(
    federation: Federation, method: str, path: str, body: object = None, at: str = "east"
) -> tuple[int, Any]:
    status, content = federation.gateways[at].internal(f"/api/v3/{path}", method, body)
    return status, json.loads(content) if content else None


def pin(federation: Federation, app: str, cluster: str) -> tuple[int, Any]:
    return api(federation, "POST", f"apps/{app}/pin", {"cluster": cluster}, at=cluster)


def placement(federation: Federation, app: str) -> tuple[str | None, int]:
    record = api(federation, "GET", f"apps/{app}")[1]
    return record.get("owner"), record.get("owner_epoch", 0)


def post(federation: Federation, app: str, cluster: str) -> int:
    port = federation.gateways[cluster].port
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT)
    try:
        connection.request("POST", "/", b"x", {"Host": federation.hostname(app)})
        return connection.getresponse().status
    finally:
        connection.close()


def wait_for_writes(federation: Federation, app: str) -> None:
    wait_until(lambda: all(post(federation, app, cluster) == 200 for cluster in CLUSTERS))


@contextmanager
def joined(folder: Path, upstream: PlainApp, token: str, *options: str) -> Iterator[None]:
    """Run a tunnel host with the JSON output of `invite host`."""
    # Other hosts serve the same address, which needs --force.
    argv = [
        upstream.url,
        "--force",
        "--join",
        json.loads(token)["join"],
        f"--key={folder}/host.seed",
    ]
    process = Program(
        [*SMARTGW, "host", *argv, *options], env={**os.environ, "XDG_STATE_HOME": str(folder)}
    )
    try:
        assert process.stdout.readline().startswith("http"), process.errors
        yield
    finally:
        process.close()


@pytest.mark.parametrize("chosen", [None, "north"])
def test_the_first_post_works_with_a_join_token(
    federation: Federation, upstream: PlainApp, run: Run, tmp_path: Path, chosen: str | None
) -> None:
    app = new_app("west")
    options = [f"--cluster={chosen}"] if chosen else []
    _, token, notes = run("invite", "host", "--app", app, "--json", *options)
    assert json.loads(token)["cluster"] == (chosen or "west")
    assert (f'Pinned app "{app}" to cluster north' in notes) == bool(chosen)
    assert ("would move its writes to west" in notes) == bool(chosen)
    assert ("repeat the command with --cluster east" in notes) == (not chosen)
    with joined(tmp_path, upstream, token):
        wait_for_writes(federation, app)
    _, _, notes = run("invite", "host", "--app", app, "--cluster=east")
    assert f"apps move {app} --to east" in notes
    assert placement(federation, app)[0] == chosen
    assert run("tokens", "revoke", json.loads(token)["token_id"])[0] == 0


def test_an_invitation_says_that_its_app_is_public(run: Run) -> None:
    app = new_app("east")
    assert f'App "{app}" is public' in run("invite", "host", "--app", app)[2]
    assert run("apps", "set", app, "--callers", "keys")[0] == 0
    assert "is public" not in run("invite", "host", "--app", app)[2]


def test_a_wildcard_token_pins_only_apps_that_are_new(
    federation: Federation, upstream: PlainApp, run: Run, tmp_path: Path
) -> None:
    new, registered, foreign = (new_app("west", "ci") for _ in range(3))
    allowed = new_app("west", "ci-old")
    api(federation, "PUT", f"apps/{registered}", {})
    api(federation, "PUT", f"apps/{foreign}", {"tenant": "acme"})
    api(federation, "PUT", "enrollments/west/old?wait=30", {"key": KEY, "apps": ["ci-old-*"]})
    wait_until(
        lambda: api(federation, "GET", f"apps/{allowed}/host-presence", at="west")[1][
            "allows_hosts"
        ]
    )
    _, token, notes = run("invite", "host", "--app=ci-*", "--json")
    assert "are pinned to cluster east" in notes
    apps = (new, registered, foreign, allowed)
    with joined(tmp_path, upstream, token, *(f"--app={app}" for app in apps)):
        wait_for_writes(federation, new)
        assert [placement(federation, app)[0] for app in apps] == ["east", None, None, None]


def test_enrollments_follow_the_owner(federation: Federation, run: Run) -> None:
    app, other = new_app("west"), new_app("north")
    create = ("hosts", "enroll", "--key", KEY, "--app", app)
    assert "different owners" in run(*create, "--app", other, "h1")[2]
    assert run(*create, "h1")[1:] == (f"host h1 of west may serve {app}\n", "")
    assert "only a fallback for reads" in run(*create, "h2", "--cluster=east")[2]
    assert "host h2 of east" in run(*create, "h2")[1]
    assert placement(federation, app) == (None, 0)
    assert "host h1 of west" in run("hosts", "revoke", "h1")[1]

    run("apps", "create", other, "--limit=7")
    create = ("hosts", "enroll", "--key", KEY, "--app", other)
    assert "Pinned" in run("invite", "host", "--app", other, "--cluster=west")[2]
    assert "host h4 of west" in run(*create, "h4")[1]
    assert api(federation, "GET", f"apps/{other}")[1]["limit"] == 7


def test_an_enrollment_does_not_pin(federation: Federation, run: Run) -> None:
    app = new_app("west")
    assert run("hosts", "enroll", "h5", "--key", KEY, "--app", app, "--cluster=east")[0] == 0
    assert placement(federation, app) == (None, 0)


def test_the_pin_of_an_invitation_can_be_undone(federation: Federation, run: Run) -> None:
    app = new_app("west")
    undo = f"smartgw apps move {app} --unpin"
    invite = ("invite", "host", "--app", app, "--cluster=west")
    assert undo in run(*invite)[2]
    assert placement(federation, app) == ("west", 1)
    assert "no longer pinned, and is owned by west" in run(*undo.split()[1:])[1]
    assert "is not pinned" in run(*undo.split()[1:])[1]
    assert "Pinned" not in run(*invite)[2]
    assert placement(federation, app) == (None, 3)


def test_rolling_back_a_pin_keeps_the_app_that_it_registered(
    federation: Federation, run: Run
) -> None:
    app = new_app("west")
    assert pin(federation, app, "east")[1]["pinned"]
    changes = json.loads(run("history", "--json")[1])["changes"]
    generations = {each["action"]: each["generation"] for each in changes if app in each["subject"]}
    assert f"apps move {app} --unpin" in run("rollback", str(generations["app.pin"]), "--force")[2]
    run("rollback", str(generations["app.create"]), "--force")
    assert placement(federation, app) == ("east", 1)


def test_a_move_returns_an_app_to_the_hashed_owner(federation: Federation, run: Run) -> None:
    app = new_app("west")
    unpin = ("apps", "move", app, "--unpin")
    # This leaves a deletion marker with the pin, which must not come back at the end.
    api(federation, "PUT", f"apps/{app}", {"owner": "east"})
    api(federation, "DELETE", f"apps/{app}")
    api(federation, "PUT", f"apps/{app}", {})
    assert 'no healthy host in cluster "west"' in run(*unpin)[2]
    federation.clusters["west"].enroll("hashed", [app])
    federation.host("west", app, host_id="hashed")

    assert f"to west, run: smartgw apps move {app} --unpin" in run(*unpin, "--hold")[1]
    assert api(federation, "PUT", f"apps/{app}", {"limit": 9000})[1]["unpinning"]
    try:
        federation.update_directory(changed={"west": {"state": "gone"}})
        assert "is moving to west, but the hash now chooses" in run(*unpin, "--force")[2]
    finally:
        federation.update_directory()
    assert run("apps", "move", app, "--abort")[0] == 0
    assert placement(federation, app) == ("east", 2)
    assert not api(federation, "GET", f"apps/{app}")[1]["unpinning"]

    assert run(*unpin)[0] == 0
    assert placement(federation, app) == (None, 4)
    wait_for_writes(federation, app)
    assert run("apps", "delete", app, "--force")[0] == 0
    api(federation, "PUT", f"apps/{app}", {})
    assert placement(federation, app) == (None, 4)


def test_a_deleted_app_keeps_its_owner_and_epoch(federation: Federation, run: Run) -> None:
    app = new_app("west")
    api(federation, "PUT", f"apps/{app}", {})
    unpinned = api(federation, "POST", "changes", {"delete": [f"apps/{app}"]})[1]
    api(federation, "PUT", f"apps/{app}", {})
    assert pin(federation, app, "east")[1]["pinned"]
    api(federation, "DELETE", f"apps/{app}")
    code, _, warnings = run("rollback", str(unpinned["generation"]))
    assert code == 0
    assert f"writes to app {app} go to east" in warnings
    assert placement(federation, app) == ("east", 1)

    api(federation, "DELETE", f"apps/{app}")
    api(federation, "PUT", f"apps/{app}", {"tenant": "rival"})
    assert placement(federation, app) == (None, 1)
    assert pin(federation, app, "east")[1]["pinned"]
    assert placement(federation, app) == ("east", 2)


def test_a_rollback_takes_no_owner_from_another_tenants_app(
    federation: Federation, run: Run
) -> None:
    app = new_app("west")
    api(federation, "PUT", f"apps/{app}", {"owner": "east"})
    deletion = api(federation, "POST", "changes", {"delete": [f"apps/{app}"]})[1]
    api(federation, "PUT", f"apps/{app}", {"tenant": "rival"})
    rollback = "rollback", str(deletion["generation"]), "--force"
    assert "Delete that app first" in str(run(*rollback))
    api(federation, "DELETE", f"apps/{app}")
    assert run(*rollback)[0] == 0
    assert placement(federation, app)[0] == "east"


def test_hosts_that_another_cluster_enrolled_by_pattern_prevent_a_pin(
    federation: Federation,
) -> None:
    app = new_app("west")
    west = federation.clusters["west"]
    west.enroll("by-pattern", [f"{app}*"])
    federation.host("west", app, host_id="by-pattern")
    assert pin(federation, app, "east") == (200, {"owner": "west", "pinned": False})


@pytest.mark.parametrize("registered", [False, True])
def test_exactly_one_of_two_first_hosts_wins(federation: Federation, registered: bool) -> None:
    for _ in range(5):
        app = new_app("west")
        if registered:
            api(federation, "PUT", f"apps/{app}", {})
        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(pin, federation, app, name) for name in ("east", "north")]
        results = [future.result()[1] for future in futures]
        assert sorted(result["pinned"] for result in results) == [False, True]
        assert results[0]["owner"] == results[1]["owner"]


def test_apps_set_chooses_the_owner_only_at_creation(federation: Federation, run: Run) -> None:
    app = new_app("west")
    assert "Known clusters: east, north, west" in run("apps", "create", app, "--owner=esat")[2]
    assert "pinned to north" in run("apps", "create", app, "--owner=north")[1]
    run("tenants", "create", "acme")
    assert run("apps", "set", app, "--tenant=acme", "--force")[0] == 0
    assert f"apps move {app} --to east" in run("apps", "set", app, "--owner=east")[2]
    assert placement(federation, app) == ("north", 0)


def test_writes_keep_the_owner_or_are_rejected(federation: Federation) -> None:
    app = new_app("west")
    api(federation, "PUT", f"apps/{app}", {})
    pin(federation, app, "east")
    limits = count(1)
    writes: list[Callable[[dict[str, Any]], tuple[int, Any]]] = [
        lambda body: api(federation, "PUT", f"apps/{app}", body),
        lambda body: api(federation, "POST", "changes", {"apps": {app: body}}),
        lambda body: api(federation, "POST", "changes", {"apps": {app: body}, "dry_run": True}),
        lambda body: api(
            federation,
            "POST",
            "changes",
            {"apps": {app: body}, "rollout": {"strategy": "immediate"}},
        ),
    ]
    for write in writes:
        for different in ("west", "any", None):
            status, answer = write({"owner": different})
            assert (status, answer["error"]["reason"]) == (409, "needs_move")
        limit = next(limits)
        status, answer = write({"limit": limit})
        assert status == 200, answer
    assert api(federation, "POST", f"rollouts/{answer['rollout']['id']}/start")[0] == 200
    wait_until(lambda: api(federation, "GET", f"apps/{app}")[1]["limit"] == limit)
    assert placement(federation, app) == ("east", 1)


def test_a_rollout_keeps_an_owner_that_was_set_after_it_was_created(federation: Federation) -> None:
    app = new_app("west")
    api(federation, "PUT", f"apps/{app}", {})
    change = {"apps": {app: {"limit": 5}}, "rollout": {"strategy": "immediate"}}
    rollout = api(federation, "POST", "changes", change)[1]["rollout"]["id"]
    assert pin(federation, app, "east")[1]["pinned"]
    assert api(federation, "POST", f"rollouts/{rollout}/start")[0] == 200
    wait_until(lambda: api(federation, "GET", f"apps/{app}")[1]["limit"] == 5)
    assert placement(federation, app) == ("east", 1)


def test_rollbacks_keep_the_owner(federation: Federation) -> None:
    app = new_app("west")

    def apply(**change: object) -> int:
        return int(api(federation, "POST", "changes", change)[1]["generation"])

    def roll_back(generation: int, *, force: bool = False) -> tuple[int, Any]:
        return api(federation, "POST", "rollbacks", {"generation": generation, "force": force})

    apply(apps={app: {"limit": 1}})
    before_pin = apply(apps={app: {"limit": 2}})
    assert pin(federation, app, "east")[1]["pinned"]
    assert roll_back(apply(), force=True)[1]["error"]["reason"] == "needs_move"
    assert roll_back(before_pin)[0] == 200
    assert api(federation, "GET", f"apps/{app}")[1]["limit"] == 1
    assert placement(federation, app) == ("east", 1)

    assert roll_back(apply(delete=[f"apps/{app}"]))[0] == 200
    assert placement(federation, app) == ("east", 1)
    apply(delete=[f"apps/{app}"])
    assert roll_back(before_pin, force=True)[0] == 200
    assert placement(federation, app) == ("east", 1)


def test_a_move_survives_other_changes(federation: Federation, run: Run) -> None:
    app = new_app("west")
    north = federation.clusters["north"]
    north.enroll("moved", [app])
    api(federation, "PUT", f"apps/{app}", {"owner": "east"})
    federation.host("north", app, host_id="moved")
    assert run("apps", "move", app, "--to=north", "--hold")[0] == 0
    assert "east (moving; writes are paused)" in run("apps", "owner", app)[1]
    assert api(federation, "PUT", f"apps/{app}", {"limit": 3})[1]["moving_to"] == "north"
    assert api(federation, "DELETE", f"apps/{app}")[1]["error"]["reason"] == "needs_move"
    assert run("apps", "move", app, "--to=north")[0] == 0
    generation = api(federation, "POST", "changes", {})[1]["generation"]
    _, answer = api(federation, "POST", "rollbacks", {"generation": generation, "force": True})
    assert f"apps move {app} --to east" in answer["error"]["message"]
    assert placement(federation, app) == ("north", 2)


def test_a_restore_keeps_a_later_owner(federation: Federation, tmp_path: Path) -> None:
    app = new_app("west")
    config = f"--config={federation.gateways['east'].config}"
    backup = str(tmp_path / "state.backup")
    api(federation, "PUT", f"apps/{app}", {"limit": 1})
    assert main(["backup", "create", config, backup]) == 0
    assert pin(federation, app, "east")[1]["pinned"]
    api(federation, "PUT", f"apps/{app}", {"limit": 2})
    assert main(["backup", "restore", config, "--force", "--only=state", backup]) == 0
    wait_until(lambda: api(federation, "GET", f"apps/{app}")[1].get("limit") == 1)
    assert placement(federation, app) == ("east", 1)


def test_an_unreachable_cluster_prevents_a_pin_but_not_the_invitation(
    federation: Federation, run: Run
) -> None:
    app = new_app("west")
    federation.urls["south"] = ["http://127.0.0.1:1"]
    try:
        federation.update_directory()
        code, _, notes = run("invite", "host", "--app", app, "--cluster=east")
        assert code == 0
        assert "no gateway of south confirmed" in notes
        assert placement(federation, app) == (None, 0)
    finally:
        del federation.urls["south"]
        federation.update_directory()
