"""`smartgw host docker --allow-sleep` with a real engine and two gateways.

Run with `-s` to see the measurements.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.hosts.container_agent import agent_options
from tests.support.hosts.waking import CROWD, send_crowd, two_gateways, wait_for_state
from tests.support.services.docker_engine import Engine, run_engine

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]

SCRIPT = "/cgi-bin/write"


class Site:
    def __init__(self, engine: Engine, gateways: list[Gateway], folder: Path) -> None:
        self.engine = engine
        self.gateways = gateways
        self.log = folder / "agent.log"
        self._options = agent_options(gateways[0], folder, "*")
        self.start_agent()

    def start_agent(self) -> None:
        with self.log.open("a") as log:
            self.agent = subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "smartgw",
                    "host",
                    "docker",
                    "--allow-sleep",
                    *self._options,
                ],
                env=os.environ | {"DOCKER_HOST": f"unix://{self.engine.socket}"},
                stderr=log,
            )

    def run(self, name: str, app: str, options: str = "", **labels: str) -> None:
        self.engine.start_container(name, {"app": app, "sleep-after": "3s", **labels}, options)

    def wait_until_running(self, *names: str) -> None:
        def running() -> set[str]:
            return set(self.engine.run("docker ps --format '{{.Names}}'").split())

        wait_until(lambda: running() == set(names), timeout=60, description=self.log.read_text)

    def starts(self, name: str) -> int:
        events = f"docker events --since 1 --until {time.time()} -f event=start -f container={name}"
        return len(self.engine.run(events).splitlines())

    def visit(self, app: str, path: str = SCRIPT) -> str:
        response = self.gateways[1].request(f"{app}.{BASE_DOMAIN}", path, "POST", body=b"x")
        assert response.status == 200, (response.body, self.log.read_text())
        return response.body.decode().strip()


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("sleep")
    # Everything that this thread starts is on the network from which containers can be reached.
    with run_engine() as engine, engine.machine.network.inside(), two_gateways(folder) as gateways:
        site = Site(engine, gateways, folder)
        try:
            yield site
        finally:
            site.agent.terminate()
            site.agent.wait()


@pytest.fixture
def site(shared_site: Site) -> Iterator[Site]:
    yield shared_site
    shared_site.engine.remove_containers()


def test_a_crowd_at_two_gateways_starts_a_container_once(site: Site) -> None:
    """The container's server has a listen queue of only 9."""
    site.run("shop-1", "shop")
    for round_number in (1, 2, 3):
        site.wait_until_running()
        wait_for_state(site.gateways, "shop", "sleeping")
        assert all("workload_rejected" not in each.problems() for each in site.gateways)
        sent_at = time.monotonic()
        statuses, first = send_crowd(site.gateways, "shop", path=SCRIPT)
        last = time.monotonic() - sent_at
        assert statuses == {200: CROWD}
        assert site.starts("shop-1") == 1 + round_number
        print(f"\nThe first response came after {first:.2f} s, and the last after {last:.2f} s")
    site.wait_until_running()
    started_at = time.monotonic()
    site.engine.run("docker start shop-1")
    print(f"`docker start` alone took {time.monotonic() - started_at:.2f} s")


def test_a_write_that_arrives_during_the_stop_waits_for_the_next_start(site: Site) -> None:
    site.run("blog-1", "blog")
    wait_until(lambda: "stopping container blog-1" in site.log.read_text(), timeout=60)
    assert site.visit("blog") == "blog-1"
    assert site.starts("blog-1") == 2


def test_replicas_and_shared_containers_wake_after_the_agent_restarts(site: Site) -> None:
    site.engine.start_container("bystander", {"app": "other"})
    site.engine.run("docker stop bystander")
    site.run("wiki-old", "wiki")
    site.run("wiki-1", "wiki", **{"admin.app": "console"})
    site.run("wiki-2", "wiki")
    site.engine.run("docker stop wiki-old")
    site.wait_until_running()
    site.agent.kill()
    site.agent.wait()
    site.start_agent()
    assert site.visit("console") == "wiki-1"
    site.wait_until_running("wiki-1", "wiki-2")
    assert site.starts("wiki-old") == site.starts("bystander") == 1


def test_a_path_waits_for_its_own_container(site: Site) -> None:
    site.run("web", "mail")
    check = "--health-cmd 'test -e /www' --health-interval 2s"
    site.run("api", "mail", check, path="/cgi-bin")
    wait_until(lambda: "stopping container api" in site.log.read_text(), timeout=60)
    site.wait_until_running()
    assert site.visit("mail") == "api"


def test_a_container_that_stopping_would_delete_keeps_running(site: Site) -> None:
    site.run("once", "once", "--rm")
    site.run("marker", "marker")
    site.wait_until_running("once")
    assert "container once: never sleeps" in site.log.read_text()
