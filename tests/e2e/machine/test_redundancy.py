"""Machines fail and NATS changes shape while a host announces itself on it."""

import json
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from smartgw.machine.supervisor.systemd import LEFT_EXIT_CODE
from tests.e2e.machine.test_membership import Load, apps, machines, post
from tests.support.cli.host import host
from tests.support.gateway import wait_until
from tests.support.installation import InstalledMachine
from tests.support.servers import free_port
from tests.support.upstreams import Upstream, serve

__all__ = ["machines"]

pytestmark = pytest.mark.slow


@contextmanager
def announcing(machine: InstalledMachine) -> Iterator[None]:
    """Serve `shop` from a host whose lease depends on NATS."""
    machine.api.put("/api/v3/apps/shop", {"plain_http": True})
    token = json.loads(machine.run("invite", "host", "--app", "shop", "--json")[1])["join"]
    options = ("--join", token, "--listen", f"127.0.0.1:{free_port()}")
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


def recent_problems(machine: InstalledMachine) -> set[str]:
    return {problem["id"] for problem in machine.api.get("/api/v3/problems")["problems"]}


def wait_for_change(load: Load) -> None:
    count = len(load.stored)
    wait_until(lambda: len(load.stored) > count)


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
        assert "quorum_lost" not in recent_problems(third)
        assert third.run("gateways", "remove", "gw-1", "--force")[0] == 0
        wait_for_status(third, "2 of 2 up")

        load.send_to(third)
        second.stop(signal.SIGKILL)
        wait_for_status(third, "no response from gw-2", "Changes are rejected")
        assert third.run("gateways", "remove", "gw-2", "--force")[0] == 0
        wait_for_status(third, "1 of 1 up")
        wait_for_change(load)
        assert "state_moving" in recent_problems(third)

        second.start()
        assert second.process is not None
        assert second.process.wait() == LEFT_EXIT_CODE
        wait_for_change(load)
    assert {result for _, result in load.results} == {200}, load.results
    assert load.stored <= apps(third).keys()
    for machine in machines:
        assert "smartgw backup restore" not in machine.directory.log("gateway").read_text()
