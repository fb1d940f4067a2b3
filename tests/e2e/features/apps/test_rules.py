"""`smartgw apps rules test APP FILE --log LOG` on the access log of a real gateway."""

import json
from collections import Counter
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli import main
from tests.support.gateways.gateway import Host, wait_until
from tests.support.gateways.plugin_gateway import PluginGateway
from tests.support.processes.process_logs import read_json_log

pytestmark = pytest.mark.smoke

BEFORE: dict[str, Any] = {
    "routes": [
        {"name": "all"},
        {"name": "api", "match": [{"prefix": "/api"}]},
        {"name": "item", "match": [{"path": "/api/{id}", "methods": ["GET"]}]},
        {"name": "curl", "match": [{"prefix": "/", "headers": {"User-Agent": "curl/*"}}]},
    ]
}
AFTER: dict[str, Any] = {
    "routes": [
        {"name": "api", "match": [{"prefix": "/api"}]},
        {"name": "item", "match": [{"path": "/api/{id}", "methods": ["GET", "POST"]}]},
        {"name": "admin", "match": [{"path": "/api/admin", "methods": ["PUT"]}], "priority": 1},
        {"name": "curl", "match": [{"headers": {"User-Agent": "curl/8*"}}]},
        {
            "name": "docs",
            "match": [{"prefix": "/docs", "methods": ["GET"]}],
            "plugins": [{"respond": {}}],
        },
    ]
}
PATHS = ("/", "/api", "/api/", "/api/7", "/api/admin", "/api/7/x", "/%61pi/7", "/docs/a", "/a/../b")
REQUESTS = [*product(("GET", "POST", "PUT"), PATHS, ("curl/7.88.1", "curl/8.1", "Mozilla/5.0"))]


def run(plugged: PluginGateway, host: Host, name: str) -> list[dict[str, Any]]:
    """Send all requests and return their access log entries."""
    for number, (method, path, agent) in enumerate(REQUESTS):
        headers = f"User-Agent: {agent}", f"X-Request-Id: {name}-{number}"
        plugged.gateway.request(host.hostname, path, method, *headers)

    def lines() -> list[dict[str, Any]]:
        entries = read_json_log(plugged.log)
        return [entry for entry in entries if entry["request_id"].startswith(f"{name}-")]

    wait_until(lambda: len(lines()) == len(REQUESTS))
    return lines()


def test_rules_test_lists_rerouted_requests(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The report lists exactly the requests that the new rules route differently."""
    with PluginGateway(tmp_path) as plugged:
        host = plugged.app(BEFORE)
        first = run(plugged, host, "first")
        (tmp_path / "after.json").write_text(json.dumps(AFTER))
        files = (str(tmp_path / "after.json"), "--log", str(plugged.log))
        assert main.main(["apps", "rules", "test", host.app, *files, "--json"]) == 0
        report = json.loads(capsys.readouterr().out)
        plugged.put(host.app, "/rules", AFTER)
        second = run(plugged, host, "second")
    moved = Counter(
        (f"{old['method']} {old['hostname']}{old['uri']}", *outcome)
        for old, new in zip(first, second, strict=True)
        if len(set(outcome := [line["route"] or line["reason"] for line in (old, new)])) > 1
    )
    assert len(moved) > 10
    reported = {
        (entry["request"], entry["before"], entry["after"]): entry["count"]
        for entry in report["elsewhere"]
    }
    assert (reported, report["unsure"], report["requests"]) == (moved, 0, len(REQUESTS))


def test_rules_test_ignores_only_an_unfinished_last_entry(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The log of a running gateway may end in the middle of an entry."""
    with PluginGateway(tmp_path) as plugged:
        host = plugged.app(BEFORE)
        entry = json.dumps(run(plugged, host, "first")[0])
    rules, log = tmp_path / "after.json", tmp_path / "copy.log"
    rules.write_text(json.dumps(AFTER))
    command = ["apps", "rules", "test", host.app, str(rules), "--log", str(log)]

    for last_line, requests in ((entry[:1], 1), (entry[:-1], 1), (entry, 2)):
        log.write_text(f"{entry}\n{last_line}")
        assert main.main([*command, "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["requests"] == requests

    for last_line in (f"{entry[:-1]}\n", "plain text", "[]\n"):
        log.write_text(f"{entry}\n{last_line}")
        assert main.main(command) == 1
        assert "line 2 is not an access log entry" in capsys.readouterr().err


def test_evaluation_order_lists_plugins(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A path blocked by a plugin is not shown as being served by the hosts."""
    (tmp_path / "after.json").write_text(json.dumps(AFTER))
    assert main.main(["apps", "rules", "test", "shop", str(tmp_path / "after.json")]) == 0
    (line,) = [line for line in capsys.readouterr().out.splitlines() if " docs " in line]
    assert line.split()[-2:] == ["respond", "hosts"]
