"""`smartgw status` against the real internal API."""

import argparse
import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli import main, status
from smartgw.control.api.audit import Audit
from smartgw.control.api.authentication import Credentials, Operator
from smartgw.control.api.health import problem_json
from smartgw.control.health.heartbeat import ReportedProblem
from smartgw.control.health.history import TrackedProblem, root_causes
from smartgw.control.health.shared_problems import SharedProblem
from smartgw.settings.sections.auth import AuthConfig
from smartgw.telemetry.problem import Finding
from tests.support.api.fakes import FakeGateway, FakeHost
from tests.support.api.server import serving
from tests.support.problems.reported_errors import GATEWAY
from tests.support.problems.samples import NATS_FINDING, STATE

STATUS_SECTIONS: Mapping[str, Any] = {
    "gateway": {
        "id": "g1",
        "cluster": "east",
        "version": "0.1.0",
        "pid": 7,
        "base_domains": ["smart-app.localhost"],
        "http": ["127.0.0.1:8080"],
        "internal": "127.0.0.1:9080",
    },
    "nats_client": {"connected": False, "servers": 1, "reconnects": 2},
    "traffic": {"requests": 12, "in_flight": 1, "by_status": {"2xx": 11, "5xx": 0}},
    "discovery": {"refused": {"stale": 3}},
}
ALL_IS_WELL = {
    "state": "ok",
    "message": "Nothing is wrong.",
    "apps": [],
    "app_count": 0,
    "problem_count": 0,
    "healthy": True,
}


def gateway() -> FakeGateway:
    """Return a fake gateway with many hosts and some problems."""
    fake = FakeGateway(
        all_hosts=[
            FakeHost("h1"),
            FakeHost("h2", state="unhealthy", reason="verification: \x1b[31mtimeout", detail="2 s"),
            *(FakeHost(f"n{n:04d}") for n in range(1500)),
        ],
        shown=STATUS_SECTIONS,
    )
    for ago in (125, 124):
        fake.monitor.history.update(root_causes([NATS_FINDING, STATE], GATEWAY), time.time() - ago)
    return fake


@pytest.fixture
async def endpoint(tmp_path: Path) -> AsyncIterator[str]:
    operator = Operator()
    api = gateway().make_api(
        Credentials(AuthConfig(), operator),
        Audit("off", "g1", "east"),
    )
    async with serving(api.internal("localhost")) as address:
        operator.write([tmp_path], address)
        yield address


def parse(*words: str) -> argparse.Namespace:
    return main.make_parser().parse_args(["status", *words])


async def test_the_table_shows_problems_clusters_and_details(
    endpoint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Problems come first, then the clusters, then the requested sections.

    Rows that need attention are listed first, with a reason.
    """
    flags = ("--gateways", "--hosts", "--apps")
    code = await asyncio.to_thread(status.run, parse("--endpoint", endpoint, *flags))
    lines = capsys.readouterr().out.splitlines()
    assert code == 1
    # Problems come first, each with its cause, duration, effect and next step.
    assert lines[0] == "critical  NATS is down: no connection to a:1 (refused)."
    assert re.fullmatch(
        r" {10}Since \d\d:\d\d UTC, for 2 m \d s. 43 known hosts keep serving traffic. "
        "New hosts and changes must wait for NATS.",
        lines[1],
    )
    assert lines[2:5] == [
        "          Next: Check that your NATS servers are running and reachable.",
        "          More: docs/reference/problems.md#nats_down",
        "",
    ]
    assert [" ".join(line.split()) for line in lines[5:11]] == [
        "CLUSTER STATE GATEWAYS HOSTS HOSTED APPS REQUESTS SINCE START 5XX",
        "east alone 1 of 1 ready 1501 of 1502 healthy 1 12 0",
        "",
        "GATEWAY STATE LAST SEEN RELEASE REDIS",
        "east/g1 ready (remote) now 1 -",  # the fake has no store, like a remote gateway
        "",
    ]
    lines = lines[11:]
    assert lines[:6] == [
        "gateway   g1 of cluster east · version 0.1.0 · pid 7",
        "listens   127.0.0.1:8080 · internal 127.0.0.1:9080",
        "ready     yes",
        "refused   NATS messages: stale 3",
        "",
        "g1 of cluster east",
    ]
    assert lines[6].split() == ["HOST", "STATE", "FOR", "ADDRESS", "APPS", "REASON"]
    assert lines[7].startswith("h2")
    # A state's reason is shown, and a host cannot inject terminal escapes through it.
    assert lines[7].endswith("  verification: ?[31mtimeout (2 s)")
    assert "... and 1442 more (--json shows all)" in lines
    assert lines[-1].split()[:3] == ["shop", "pending", "(not_registered)"]


async def test_json_holds_every_host(endpoint: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Every command supports `--json`."""
    code = await asyncio.to_thread(status.run, parse("--endpoint", endpoint, "--json"))
    document = json.loads(capsys.readouterr().out)
    (gateway,) = document["gateways"]
    assert (code, document["healthy"]) == (1, False)
    assert document["installation"]["healthy"] is gateway["summary"]["healthy"] is False
    assert gateway["endpoint"] == endpoint
    assert len(gateway["hosts"]) == 1502
    assert gateway["status"]["hosts"]["total"] == 1502


@pytest.mark.parametrize(
    ("silent", "begins"), [(0, "Nothing is wrong."), (1, "Some gateways are not")]
)
def test_an_unresponsive_gateway_is_not_reported_as_healthy(silent: int, begins: str) -> None:
    """An unresponsive gateway is not shown as healthy, even before its peers notice."""
    lines = status._lines(
        [{"problems": [], "summary": ALL_IS_WELL}],
        {"connected": False, "clusters": [], "gateways": []},
        silent,
        parse(),
    )
    assert next(lines).startswith(begins)


@pytest.mark.parametrize(
    ("flags", "findings", "shown"),
    [((), [], False), (("--gateways",), [], True), ((), [STATE], True)],
)
def test_internals_are_shown_on_request_or_when_they_are_the_problem(
    flags: tuple[str, ...], findings: list[Finding], shown: bool
) -> None:
    server = {"name": "n0", "address": "a:1", "state": "up", "detail": ""}
    problems = [
        problem_json(SharedProblem(ReportedProblem.of(TrackedProblem(problem, 1.0)), ()), 2.0)
        for problem in root_causes(findings, GATEWAY)
    ]
    report = {
        "problems": problems,
        "summary": ALL_IS_WELL,
        "status": {"nats": {"servers": [server]}},
    }
    overview = {"connected": True, "clusters": [], "gateways": []}
    lines = list(status._lines([report], overview, 0, parse(*flags)))
    assert ("NATS      n0 (a:1) up" in lines) == shown
    assert shown or len(lines) == 3


@pytest.mark.parametrize("endpoint_text", ["127.0.0.1:1", "not:a:port", "[::1", "a b:1"])
def test_an_unreachable_gateway_fails_with_a_hint(
    endpoint_text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command exits with code 1 and suggests a fix."""
    assert status.run(parse("--endpoint", endpoint_text)) == 1
    error = capsys.readouterr().err
    assert f"cannot reach a gateway at {endpoint_text}" in error
    assert "--endpoint HOST:PORT" in error


@pytest.mark.parametrize(
    ("peers", "line"),
    [
        (
            {"mode": "fresh", "states": ["active", "draining", "active"]},
            "clusters  2 active, 1 draining · fresh, hash ac4a",
        ),
        (
            {"mode": "grace", "states": ["active"], "age_seconds": 12.3, "affinity": False},
            "clusters  1 active · grace, hash ac4a · confirmed 12 s ago · affinity is off",
        ),
        (
            {"mode": "unknown", "states": [], "directory_hash": None, "failover": False},
            "clusters  none known · unknown",
        ),
        ({"mode": "none", "states": []}, None),
    ],
)
def test_the_clusters_are_shown(peers: dict[str, Any], line: str | None) -> None:
    """The mode of the directory is shown in status."""
    states = peers.pop("states")
    clusters = [{"id": f"c{n}", "state": state} for n, state in enumerate(states)]
    section = {
        "directory_hash": "ac4a",
        "affinity": True,
        "failover": True,
        "clusters": clusters,
    } | peers
    matching_lines = [
        text for text in status.gateway_details({"peers": section}) if text.startswith("clusters")
    ]
    assert matching_lines == ([] if line is None else [line])


@pytest.mark.parametrize(
    ("shared", "line"),
    [
        (None, None),
        ({"age_seconds": 0.0}, "state     1 record · revision 7 · digest 0123456789ab"),
        (
            {"age_seconds": None},
            "state     1 record · revision 7 · digest 0123456789ab · never read",
        ),
        (
            {"age_seconds": 65.0},
            "state     1 record · revision 7 · digest 0123456789ab · 1 m 5 s old",
        ),
    ],
)
def test_the_shared_state_is_shown(shared: dict[str, Any] | None, line: str | None) -> None:
    """Status shows how stale the shared state may be."""
    facts = {"records": 1, "revision": 7, "digest": "0123456789abcdef" * 2}
    section = None if shared is None else facts | shared
    matching_lines = [
        text
        for text in status.gateway_details({"shared_state": section})
        if text.startswith("state")
    ]
    assert matching_lines == ([] if line is None else [line])
