"""What `status` and webhooks say while the demo's cluster `west` is lost."""

import json
import re
import shlex
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.demo.demo_faults import RunningDemo
from tests.support.demo.running_demo import Demo, demo_request
from tests.support.gateways.gateway import wait_until
from tests.support.processes.programs import run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

OUTAGE_SECONDS = 300
CHECKOUT_PROBLEMS = ("not_compiled",)
OTHER_APPS = ("files", "forum")


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[RunningDemo]:
    with Demo(tmp_path, "--port", "0") as process:
        yield RunningDemo(tmp_path, process.ready().manifest())


def cli(demo: RunningDemo, cluster: str, *args: str) -> tuple[int, str]:
    code, output, errors = run(*args, "--dir", str(demo.folder / cluster))
    return code, output + errors


def entries(demo: RunningDemo, cluster: str = "east") -> list[str]:
    """Return the warnings and critical problems that `status` prints, each on one line."""
    output = cli(demo, cluster, "status")[1]
    found = re.findall(r"^(?:critical|warning) +.*(?:\n +.*)*", output, re.MULTILINE)
    return [" ".join(entry.split()) for entry in found if not entry.endswith(CHECKOUT_PROBLEMS)]


def test_both_survivors_give_one_instruction_that_works(demo: RunningDemo) -> None:
    with demo.kill_temporarily(demo.owner["pids"]["machine"]):
        commands = set()
        for cluster in ("east", "north"):
            wait_until(
                lambda: re.search("still work.*down or read", "".join(entries(demo, cluster))),  # noqa: B023
                timeout=90,
                description=lambda: entries(demo, cluster),  # noqa: B023
            )
            (entry,) = entries(demo, cluster)
            assert "Read-only apps: chat, shop (served from east, north)." in entry
            assert "Changes still work." in entry
            assert set(re.findall(r"(?:--to|databases? in) (\w+)", entry)) == {"east"}
            assert re.search(r"shop +read-only from", cli(demo, cluster, "apps")[1])
            commands.update(re.findall(r"smartgw (apps move .*? --force)", entry))
        (command,) = commands
        for each in (command, command.replace("chat", "shop")):
            code, output = cli(demo, "north", *shlex.split(each))
            assert code == 0, output
        wait_until(lambda: demo_request(dict(demo.info), "/counter", "POST")[0] == 200)
        wait_until(lambda: "read-only" not in cli(demo, "east", "apps")[1])


def test_each_problem_of_a_long_outage_opens_and_resolves_once(demo: RunningDemo) -> None:
    events = defaultdict[str, list[str]](list)
    failing: set[str] = set()

    def receive(connection: Connection, request: Request) -> None:
        event = json.loads(connection.read_body(request).body)
        data = event["data"]
        if data["id"] not in CHECKOUT_PROBLEMS:
            events[f"{data['id']} {data['subject']['name']}"].append(event["type"])
        connection.reply()

    def serve(connection: Connection, request: Request) -> None:
        app_id = request.raw_target.decode().split("/")[1]
        connection.reply(status="500 Internal Server Error" if app_id in failing else "200 OK")

    def visit_until(condition: Callable[[], Any], timeout: float = 120) -> None:
        def visit() -> Any:
            for app_id in OTHER_APPS:
                for page in ("a", "b"):
                    demo_request(dict(demo.info), f"/{app_id}/{page}", app=app_id)
            time.sleep(0.5)
            return condition()

        wait_until(visit, timeout=timeout, description=lambda: dict(events))

    def is_open(problem: str) -> bool:
        return events.get(problem, [])[-1:] == ["problem.opened"]

    with ExitStack() as cleanup:
        receiver, server = Upstream(per_request(receive)), Upstream(per_request(serve))
        cleanup.callback(receiver.close)
        cleanup.callback(server.close)
        for app_id in OTHER_APPS:
            demo.call("PUT", f"/api/v3/apps/{app_id}", {"owner": "east", "plain_http": True})
            upstreams = {"server": {"urls": [server.address]}}
            rules = {"upstreams": upstreams, "routes": [{"name": "all", "to": "server"}]}
            demo.call("PUT", f"/api/v3/apps/{app_id}/rules", rules)
        demo.call("POST", "/api/v3/webhooks", {"url": receiver.address, "events": ["problem"]})
        with demo.kill_temporarily(demo.owner["pids"]["machine"]):
            end = time.monotonic() + OUTAGE_SECONDS
            visit_until(lambda: is_open("app_down shop") and is_open("machine_down west-gateway"))
            for app_id in OTHER_APPS:
                problem = f"app_down {app_id}"
                failing.add(app_id)
                visit_until(lambda: is_open(problem))  # noqa: B023
                listed = sorted(entries(demo), key=lambda entry: app_id in entry)
                assert len(listed) == 2, "\n".join(listed)
                outage, other = listed
                assert "Cluster west is unreachable" in outage
                assert app_id in other
                failing.clear()
                visit_until(lambda: not is_open(problem))  # noqa: B023
            visit_until(lambda: time.monotonic() > end, OUTAGE_SECONDS)
            assert is_open("app_down shop")
            assert is_open("cluster_unreachable west")
        visit_until(lambda: not any(map(is_open, list(events))))
    assert events == {problem: ["problem.opened", "problem.resolved"] for problem in events}
