"""Tests for `smartgw apps owner`, offline and against a running gateway."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from tests.support.paths import DATA_DIR

CASES: dict[str, Any] = json.loads((DATA_DIR / "owner.json").read_text())


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    """Run `smartgw apps owner ...` and return the exit code, stdout and stderr."""
    try:
        code = main(["apps", "owner", *words])
    except SystemExit as exit:
        code = int(exit.code or 0)
    out, err = capsys.readouterr()
    return code, out, err


@pytest.mark.parametrize("count", ["1", "2", "4", "7"])
def test_owners_offline(capsys: pytest.CaptureFixture[str], count: str) -> None:
    """`smartgw apps owner APP --clusters a,b,c` matches the test vectors without a gateway."""
    ids = CASES["clusters"][count]
    apps = [vector["app_id"] for vector in CASES["vectors"]]
    code, out, _ = run(capsys, *apps, "--clusters", ",".join(reversed(ids)), "--json")
    assert code == 0
    result = json.loads(out)
    assert result["clusters"] == ids
    assert result["mode"] is None
    assert [item["app_id"] for item in result["owners"]] == apps
    for item, vector in zip(result["owners"], CASES["vectors"], strict=True):
        assert item["owner"] == ids[vector["index"][count]]


def test_the_default_output_is_a_table(capsys: pytest.CaptureFixture[str]) -> None:
    """The output is human-readable, with control characters escaped."""
    code, out, _ = run(capsys, "shop", "bl\x1b[2Jog", "--clusters", "c1, c2 ,c3")
    assert code == 0
    assert out.splitlines() == [
        "3 clusters: c1, c2, c3 · hash 389ebf709589e5d6",
        "",
        "APP       OWNER",
        "shop      c3",
        "bl?[2Jog  c3",
    ]


def test_a_forecast_offline(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """The command shows the fraction of all apps, and the known apps, that would move."""
    (tmp_path / "apps.txt").write_bytes("blog\r\n\nünïcode-app\na\n".encode())
    file = str(tmp_path / "apps.txt")
    words = ["--forecast", "shop", "--apps-file", file, "--clusters", "c1,c2,c3", "--add", "c4"]
    code, out, _ = run(capsys, *words, "--json")
    result = json.loads(out)
    assert code == 0
    assert result["share"] == 0.75
    assert result["known"] == 4
    assert result["before"]["clusters"] == ["c1", "c2", "c3"]
    assert result["after"]["clusters"] == ["c1", "c2", "c3", "c4"]
    assert {"app_id": "shop", "owner": "c3", "next_owner": "c4"} in result["moves"]
    code, out, _ = run(capsys, *words, "--remove", "c1")
    assert code == 0
    assert "moves  100.0% of all apps; 4 of the 4 apps known" in out
    assert "APP          OWNER  NEW OWNER" in out


@pytest.mark.parametrize(
    "words",
    [
        (),
        ("--forecast",),
        ("shop", "--add", "c4"),
        ("--forecast", "--add", "c4", "--remove", "c4"),
        ("shop", "--clusters", "a..b"),
        ("shop", "--clusters", "a,a"),
        ("shop", "--clusters", ""),
        ("\udcff", "--clusters", "a"),
    ],
)
def test_usage_errors_exit_with_code_2(
    capsys: pytest.CaptureFixture[str], words: tuple[str, ...]
) -> None:
    """A usage error comes with an explanation."""
    code, out, err = run(capsys, *words)
    assert (code, out) == (2, "")
    assert "smartgw apps owner: error: " in err


@pytest.mark.parametrize(
    ("words", "expected_error"),
    [
        (("--add", "a"), "a is already one of the clusters"),
        (("--remove", "c"), "c is not among the clusters: a, b"),
        (("--remove", "a,b"), "no cluster would be left"),
        (("--add", "c", "--apps-file", "missing"), "missing: No such file"),
    ],
)
def test_rejected_requests_exit_with_code_1(
    capsys: pytest.CaptureFixture[str], words: tuple[str, ...], expected_error: str
) -> None:
    """A well-formed but impossible request is a failure, not a usage error."""
    code, out, err = run(capsys, "--forecast", "--clusters", "a,b", *words)
    assert (code, out) == (1, "")
    assert expected_error in err


class StubGateway(ThreadingHTTPServer):
    """A fake gateway that returns the configured responses, and 404 for other paths."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), StubHandler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.answers: dict[str, tuple[int, Any]] = {"/healthz": (200, {"status": "alive"})}

    def clusters(self, mode: str, **states: str) -> None:
        listed = [{"id": item, "state": state} for item, state in states.items()]
        self.answers["/api/v3/discovery/clusters"] = (200, {"clusters": listed})
        self.answers["/api/v3/discovery/owner"] = (200, {"mode": mode})

    def apps(self, *ids: str) -> None:
        records: list[object] = [
            {"app_id": item, "served": [], "owner": None, "moving_to": None} for item in ids
        ]
        self.answers["/api/v3/apps"] = (200, {"apps": records, "next_cursor": None})


class StubHandler(BaseHTTPRequestHandler):
    server: StubGateway

    def do_GET(self) -> None:
        status, body = self.server.answers.get(self.path.partition("?")[0], (404, {}))
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging."""


@pytest.fixture
def gateway(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[StubGateway]:
    """Yield a gateway that commands use by default."""
    for name in ("ENDPOINT", "TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"SMARTGW_{name}", raising=False)
    monkeypatch.chdir(tmp_path)
    with StubGateway() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        monkeypatch.setenv("SMARTGW_ENDPOINT", server.address)
        yield server
        server.shutdown()
        thread.join()


def test_the_gateways_list_of_clusters_is_used(
    capsys: pytest.CaptureFixture[str], gateway: StubGateway
) -> None:
    """An unresponsive gateway is reported, and the exit code is 1."""
    gateway.clusters("grace", c1="active", c2="gone", c3="draining")
    code, out, err = run(capsys, "shop")
    assert out.startswith("2 clusters: c1, c3 · hash ")
    assert " (grace)\n" in out
    assert (code, err) == (0, "")
    code, _, err = run(capsys, "shop", "--endpoint", "127.0.0.1:9")
    assert code == 1
    assert "cannot reach a gateway at 127.0.0.1:9" in err


def test_a_forecast_of_the_apps_that_a_gateway_knows(
    capsys: pytest.CaptureFixture[str], gateway: StubGateway
) -> None:
    """Known apps come from the gateway. Without permission, only the fraction is shown."""
    gateway.clusters("fresh", c1="active", c2="active", c3="active")
    gateway.apps("shop", "a")
    words = ("--forecast", "--add", "c4", "--endpoint", gateway.address)
    code, out, _ = run(capsys, *words, "--json")
    assert code == 0
    assert [move["app_id"] for move in json.loads(out)["moves"]] == ["shop"]
    gateway.answers["/api/v3/apps"] = (401, {})
    code, out, err = run(capsys, *words)
    assert code == 0
    assert "75.0% of all apps; 0 of the 0 apps known" in out
    assert "could not list the gateway's apps" in err


def test_an_unknown_app_is_flagged(
    capsys: pytest.CaptureFixture[str], gateway: StubGateway
) -> None:
    """Every ID has an owner, so a mistyped ID gets a note next to the result."""
    gateway.clusters("fresh", c1="active")
    gateway.apps("shop", "blog")
    code, out, err = run(capsys, "shpo", "shop", "zebra", "--endpoint", gateway.address)
    assert (code, err) == (0, "smartgw apps owner: unknown app shpo; did you mean shop?\n")
    assert out.splitlines()[-3:] == ["shpo   c1", "shop   c1", "zebra  c1"]


def test_a_missing_cluster_list_is_reported(
    capsys: pytest.CaptureFixture[str], gateway: StubGateway
) -> None:
    """An unknown owner is not guessed. The command exits with code 1 and suggests a fix."""
    error = {"error": {"message": "no cluster list is available"}}
    gateway.answers["/api/v3/discovery/clusters"] = (503, error)
    code, _, err = run(capsys, "shop")
    assert code == 1
    assert "no cluster list is available" in err
    assert "--clusters a,b,c" in err
    gateway.clusters("unknown")
    code, _, err = run(capsys, "shop")
    assert code == 1
    assert "the list of clusters is empty" in err
