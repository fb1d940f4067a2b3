"""Machines fail and NATS changes shape while a host announces itself on it."""

import json
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from smartgw.machine.supervisor.systemd import LEFT_EXIT_CODE
from tests.e2e.machine.test_membership import Load, apps, machines, post
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine
from tests.support.processes.servers import free_port

__all__ = ["machines"]

pytestmark = pytest.mark.slow


@contextmanager
def announcing(machine: InstalledMachine) -> Iterator[None]:
    """Serve `shop` from a host whose lease depends on NATS."""
    machine.api.put("/api/v3/apps/shop", {"plain_http": True})
    token = json.loads(machine.run("invite", "host", "--app", "shop", "--json")[1])["join"]
    options = ("--force", "--join", token, "--listen", f"127.0.0.1:{free_port()}")
    state = str(machine.directory.root.parent / "host")
    with (
        closing(Upstream(serve)) as upstream,
        host(upstream.address, *options, XDG_STATE_HOME=state),
    ):
        wait_until(lambda: post(machine) == 200)
        yield


def wait_for_status(machine: InstalledMachine, *texts: str) -> None:
    def status() -> str:
        return " ".join(machine.run("status")[1].split())

    wait_until(lambda: all(map(status().__contains__, texts)), 90, status)


def recent_problems(machine: InstalledMachine) -> str:
    problems = machine.api.get("/api/v3/problems")["problems"]
    return " ".join(problem["message"] for problem in problems)


def wait_for_change(load: Load) -> None:
    count = len(load.stored)
    wait_until(lambda: len(load.stored) > count)


def force_move(machine: InstalledMachine, cluster: str, running: list[InstalledMachine]) -> None:
    """Move `shop` as soon as NATS has elected its leaders, and wait until it accepts writes."""
    command = ("apps", "move", "shop", "--to", cluster, "--force")
    wait_until(lambda: machine.run(*command)[0] == 0, 90, lambda: machine.run(*command)[2])
    wait_until(lambda: all(apps(each) == {"shop": cluster} for each in running), 90)
    wait_until(lambda: post(machine) == 200, 90)


@pytest.mark.timeout(600)
def test_machines_lose_power_one_after_another(machines: list[InstalledMachine]) -> None:
    first, second, third = machines
    token = first.invite("--uses", "2")
    with announcing(first), Load(first) as load:
        wait_for_status(first, "1 of 1 up", "Neither traffic nor changes survive")
        second.set_up("join", token)
        wait_for_status(first, "2 of 2 up", "If a machine fails, traffic continues")
        third.set_up("join", token)
        wait_for_status(third, "3 of 3 up", "Traffic and changes survive the loss of one machine")
        wait_until(lambda: post(second) == post(third) == 200)

        # The host is connected to the first machine, which also signed its credentials.
        load.send_to(third, second)
        first.stop(signal.SIGKILL)
        wait_for_status(third, "Machine gw-1 is down", "2 of 3 up", "If another machine fails")
        wait_for_change(load)
        assert "too few machines" not in recent_problems(third)
        assert third.run("gateways", "remove", "gw-1", "--force")[0] == 0
        wait_for_status(third, "2 of 2 up")

        load.send_to(third)
        second.stop(signal.SIGKILL)
        wait_for_status(third, "no response from gw-2", "Changes are rejected")
        takeover = "run on gw-3: smartgw gateways remove gw-2"
        wait_for_status(third, takeover)
        assert takeover in " ".join(third.run("apps", "create", "blog")[2].split())
        assert third.run("gateways", "remove", "gw-2", "--force")[0] == 0
        wait_for_status(third, "1 of 1 up")
        wait_for_change(load)
        assert "is being moved" in recent_problems(third)

        second.start()
        assert second.process is not None
        assert second.process.wait() == LEFT_EXIT_CODE
        wait_for_change(load)
    assert {result for _, result in load.results} == {200}, load.results
    assert load.stored <= apps(third).keys()
    for machine in machines:
        assert "smartgw backup restore" not in machine.directory.log("gateway").read_text()


@pytest.mark.timeout(1200)
def test_an_app_can_be_moved_out_of_any_lost_cluster(tmp_path: Path) -> None:
    with ExitStack() as stack:
        everyone = [
            stack.enter_context(InstalledMachine(tmp_path, f"gw-{n}", address=f"127.0.0.{n}"))
            for n in range(1, 10)
        ]
        clusters = {"east": everyone[:3], "west": everyone[3:6], "north": everyone[6:]}
        first = everyone[0]
        first.init("--cluster", "east")
        for cluster, group in clusters.items():
            for machine in group:
                if machine is not first:
                    machine.set_up("join", first.invite(), "--cluster", cluster)
        first.api.put("/api/v3/apps/shop", {"owner": "east", "plain_http": True})
        upstream = stack.enter_context(closing(Upstream(serve)))
        for cluster, group in clusters.items():
            invite = ("invite", "host", "--app", "shop", "--cluster", cluster, "--json")
            token = json.loads(group[0].run(*invite)[1])["join"]
            state = str(tmp_path / f"host-{cluster}")
            stack.enter_context(
                host(upstream.address, "--force", "--join", token, XDG_STATE_HOME=state)
            )

        for lost, target in (("east", "west"), ("west", "north"), ("north", "east")):
            survivor = clusters[target][-1]
            wait_for_status(survivor, "9 of 9 up", "survive the loss of any one cluster")
            # A machine is up as soon as its NATS server runs, which is before its gateway does.
            wait_until(lambda: all(post(each) == 200 for each in everyone), 90)
            assert apps(survivor) == {"shop": lost}
            for machine in clusters[lost]:
                machine.stop(signal.SIGKILL)
            wait_for_status(survivor, "6 of 9 up")
            force_move(survivor, target, [each for each in everyone if each.process is not None])
            for machine in clusters[lost]:
                machine.start()
