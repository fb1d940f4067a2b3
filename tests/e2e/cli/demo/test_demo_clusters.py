"""The three-cluster demo: its tutorial, app ownership and failover.

The tests share one demo, because its machines take half a minute to join.
"""

import asyncio
import http.client
import json
import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw_hosts.ownership.clusters import owner, parse
from tests.support.apps.plain_app import EXPECTED_APP_RESULTS, PlainApp, exercise_app
from tests.support.demo.demo_tutorial import follow_demo_tutorial
from tests.support.demo.running_demo import (
    demo_request,
    demo_request_with_headers,
    leaked_resources,
    pids,
)
from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import Guide
from tests.support.guides.walkthroughs import Demo
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT, alive, free_port

pytestmark = pytest.mark.timeout(300)

IDS = ["east", "north", "west"]
FAILOVER = "x-failover-cluster"
ARCHITECTURE_PAGE = "internals/architecture.md"


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    running = Demo(tmp_path_factory.mktemp("demo"))
    try:
        yield running
        facts = running.manifest()
        processes = pids(facts)
    finally:
        running.stop()
    # SIGTERM also stops the processes that the tests have restarted.
    assert running.process.returncode == 0
    assert leaked_resources(facts, processes) == []


def internal(cluster: dict[str, Any], path: str) -> tuple[int, Any]:
    connection = http.client.HTTPConnection(cluster["internal"], timeout=WAIT_TIMEOUT)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def test_three_clusters_by_default(demo: Demo) -> None:
    """Each cluster gets a real nats-server, a gateway and hosts running demo apps."""
    facts = demo.manifest()
    assert [cluster["id"] for cluster in facts["clusters"]] == IDS
    for cluster in facts["clusters"]:
        assert list(cluster["pids"]["hosts"])[:2] == [f"{cluster['id']}-1", f"{cluster['id']}-2"]
    for index in range(3):
        for app in ("shop", "blog", "wiki"):
            assert demo_request(facts, "/echo", "POST", app=app, cluster_index=index)[0] == 200

    def status() -> str:
        return demo.type("smartgw status")[1]

    # An app is live only once the other clusters have reported their hosts.
    wait_until(lambda: "Nothing is wrong." in status(), description=status)


def test_every_gateway_reports_the_same_clusters(demo: Demo) -> None:
    """`/api/v3/discovery/clusters` is public and agrees across all gateways."""
    facts = demo.manifest()
    lists = []
    for index, cluster in enumerate(facts["clusters"]):
        status, public = demo_request(
            facts, "/api/v3/discovery/clusters", app="api", cluster_index=index
        )
        assert status == 200
        assert json.loads(public) == internal(cluster, "/api/v3/discovery/clusters")[1]
        lists.append(parse(public))
        status, ready = internal(cluster, "/readyz")
        assert (status, ready["degraded"]) == (200, [])
    assert lists[0].voters == tuple(IDS)
    assert lists[0] == lists[1] == lists[2]
    for app in facts["apps"]:
        assert app["owner"] == lists[0].owner(app["app_id"]) == owner(app["app_id"], IDS)


def test_demo_explains_how_to_try_affinity_and_failover(demo: Demo) -> None:
    """The output explains how to observe affinity and how to trigger a failover."""
    facts = demo.manifest()
    text = demo.output
    west = facts["clusters"][2]["pids"]
    assert "west owns shop" in text
    port = facts["clusters"][0]["http"].rpartition(":")[2]
    assert f"  curl -X POST http://shop.smart-app.localhost:{port}/counter " in text
    for pid in (west["machine"], west["hosts"]["west-1"]):
        assert f"  kill -9 {pid} " in text
    assert f"kill -USR1 {demo.process.pid} " in text


def test_the_command_line_finds_the_clusters(demo: Demo) -> None:
    """`smartgw apps owner` and `smartgw status` query the demo's gateways."""

    def run_command(*words: str) -> str:
        code, output, errors = run(*words, "--dir", str(demo.folder / ".demo"))
        assert code == 0, errors
        return output

    owners = json.loads(run_command("apps", "owner", "shop", "blog", "--json"))
    assert owners["owners"] == [
        {"app_id": app["app_id"], "owner": app["owner"]} for app in demo.manifest()["apps"]
    ]
    assert owners["mode"] == "fresh"

    def forecast() -> dict[str, Any]:
        result: dict[str, Any] = json.loads(
            run_command("apps", "owner", "--forecast", "--add", "c4", "--json")
        )
        return result

    assert forecast()["known"] == 5  # four apps and the model catalog
    assert forecast()["share"] == 0.75
    assert all(cluster in run_command("status") for cluster in IDS)


@pytest.mark.parametrize(
    ("cluster", "warning"),
    [
        ("west", ""),
        ("east", "west owns shop, so a host in east is only a fallback for reads"),
        ("esat", "the directory has no cluster esat; did you mean east?"),
    ],
)
def test_enroll_warns_about_a_suspicious_cluster(
    demo: Demo, cluster: str, warning: str, tmp_path: Path
) -> None:
    """A host outside the owner cluster serves GETs but never receives a POST."""
    key = str(tmp_path / "host.seed")
    assert run("debug", "keypairs", "create", key)[0] == 0
    words = (
        "hosts",
        "enroll",
        "shop-9",
        "--app=shop",
        "--app=shop-*",
        "--key",
        key,
        "--cluster",
        cluster,
    )
    code, _, errors = run(*words, "--dir", str(demo.folder / ".demo"))
    assert (code, len(errors.splitlines())) == (0, bool(warning))
    assert warning in errors


@pytest.mark.parametrize(
    "command",
    [
        "status",
        "status --gateways --hosts --apps",
        "hosts",
        "hosts list --state healthy",
        "apps",
        "apps show shop",
        "apps owner shop blog",
        "apps owner --forecast --add eu-9",
        "explain shop.smart-app.localhost",
        "explain https://shop.smart-app.localhost/a?b=1 --method POST",
        "explain nobody.smart-app.localhost",
        "zones",
        "zones show smart-app.localhost",
        "hosts enrollments",
        "gateways",
        "debug dig shop.smart-app.localhost",
    ],
)
def test_output_fits_in_80_columns(
    demo: Demo, command: str, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a terminal, only a name such as the path of a socket may be longer."""
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((80, 24)))
    code = main([*command.split(), "--dir", str(demo.folder / ".demo")])
    output, errors = capfd.readouterr()
    assert (code, errors) == (0, "")
    assert [line for line in output.splitlines() if len(line) > 80 and ".sock" not in line] == []
    assert "\x1b" not in output


def wait_for_output(demo: Demo, line: str, pattern: str) -> None:
    wait_until(lambda: re.search(pattern, demo.type(line)[1]), description=lambda: demo.type(line))


@pytest.mark.needs("curl")
def test_the_commands_on_the_architecture_page(demo: Demo) -> None:
    """The last two commands stop hosts, so the test of failover runs them."""
    patterns = (
        r"west-1 +healthy .*127\.0\.0\.1.*\nwest-2 +healthy .*tunnel",
        r"(?s)verified_at +\d.*key +ed25519:",
        '"app_id": "shop"',
        r"(?i)x-ratelimit-remaining: \d",
        '"app_id": "shop"',
        "shop +west",
        "NOERROR, flags: aa",
        r"(?s)REFUSED.* queries left in the daily quota",
    )
    for command, pattern in zip(Guide(ARCHITECTURE_PAGE).remaining[:-2], patterns, strict=True):
        wait_for_output(demo, command.line, pattern)


def test_choosing_a_cluster_pins_a_new_app(demo: Demo) -> None:
    """A host waits for its app, which then takes writes through every cluster."""
    assert owner("mine-2", IDS) != "north"
    token = demo.invite("--app mine-2 --cluster north")
    port = free_port()
    demo.type(f"smartgw host http://127.0.0.1:{port} --join {token} --listen 127.0.0.1:9000 &")
    log = demo.folder / "background.log"
    wait_until(lambda: "refuses connections: waiting for it" in log.read_text())
    hostname = "mine-2.smart-app.localhost"
    with PlainApp("mine", port):
        wait_until(lambda: f"http://{hostname}:" in log.read_text(), description=log.read_text)
        wait_until(lambda: demo_request(demo.manifest(), "/", "POST", app="mine-2")[0] == 200)
        for cluster in demo.manifest()["clusters"]:
            results = asyncio.run(exercise_app(f"http://{cluster['http']}", hostname, "mine"))
            assert results == EXPECTED_APP_RESULTS
    _, output = demo.type("smartgw invite host --app mine-2 --cluster west")
    assert "north owns mine-2, so a host in west is only a fallback" in output


@pytest.mark.needs("curl")
def test_the_demo_tutorial(demo: Demo) -> None:
    """An app joins with a token, and reads fail over while the owner's machine is down."""
    follow_demo_tutorial(demo)


@pytest.mark.needs("curl")
def test_the_printed_curl_commands_work(demo: Demo) -> None:
    commands = [line for line in demo.output.splitlines() if line.startswith("  curl ")]
    assert len(commands) == 4
    for command in commands:
        code, output = demo.type(command.replace("curl", "curl --fail"))
        assert code == 0, (command, output)


def test_all_gateways_reach_the_owners_counter(demo: Demo) -> None:
    """Every gateway forwards to the owner cluster, so all see the same counter."""
    facts = demo.manifest()
    # The tutorial has restarted the owner, which each gateway notices by itself.
    wait_until(lambda: demo_request(facts, "/echo", "POST", cluster_index=1)[0] == 200)
    counts = [
        json.loads(demo_request(facts, "/counter", "POST", cluster_index=n % 3)[1])["count"]
        for n in range(9)
    ]
    assert counts == list(range(counts[0], counts[0] + 9))
    for index in range(3):
        status, body, headers = demo_request_with_headers(facts, "/echo", cluster_index=index)
        assert (status, json.loads(body)["cluster"]) == (200, "west")
        assert "x-failover-cluster" not in headers


def _cluster_of(demo: Demo) -> tuple[str, str | None]:
    """Request shop through east, and return the serving cluster and the failover header."""
    time.sleep(0.1)  # keeps callers that poll within the rate limit
    try:
        status, body, headers = demo_request_with_headers(demo.manifest(), "/echo")
    except OSError:
        return "", None
    return json.loads(body)["cluster"] if status == 200 else str(status), headers[FAILOVER]


@pytest.mark.needs("curl")
def test_reads_fail_over_while_the_owners_hosts_are_down(demo: Demo) -> None:
    """Writes never fail over, and SIGUSR1 restarts only the stopped processes."""
    facts = demo.manifest()
    hosts = facts["clusters"][2]["pids"]["hosts"].values()
    kill, read = Guide(ARCHITECTURE_PAGE).remaining[-2:]
    demo.type(kill.line.replace("HOST_PIDS", " ".join(map(str, hosts))))
    wait_until(lambda: not any(map(alive, hosts)))
    wait_until(lambda: _cluster_of(demo) != ("west", None))
    assert f"{FAILOVER}: east" in demo.type(read.line)[1].lower()
    before = demo_request(facts, "/counter")[1]
    for _ in range(5):
        assert _cluster_of(demo) == ("east", "east")
        assert demo_request(facts, "/counter", "POST")[0] in (502, 503)
    assert demo_request(facts, "/counter")[1] == before
    demo.process.send_signal(signal.SIGUSR1)
    wait_until(lambda: _cluster_of(demo) == ("west", None))
    *others, west = demo.manifest()["clusters"]
    assert others == facts["clusters"][:2]
    assert all(map(alive, west["pids"]["hosts"].values()))


def test_commands_use_another_machine_while_the_first_is_down(demo: Demo) -> None:
    os.kill(demo.manifest()["clusters"][0]["pids"]["machine"], signal.SIGKILL)
    wait_until(lambda: demo.manifest()["machine"] == "north")
    code, output = demo.type("smartgw apps")
    assert code == 0, output
    assert "shop" in output
