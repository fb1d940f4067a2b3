"""The Docker source follows real Docker and Podman engines."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator

import pytest

from smartgw_hosts.containers.docker import RESYNC_INTERVAL, DockerSource
from smartgw_hosts.containers.model import Container, Inventory
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.gateways.gateway import wait_until
from tests.support.services.docker_engine import Engine, run_engine

pytestmark = pytest.mark.external

SHOP = {"app": "shop"}


class Observer:
    """Records what a source publishes."""

    def __init__(self) -> None:
        self.history: list[Inventory] = []

    @property
    def containers(self) -> dict[str, Container]:
        return {container.name: container for container in self.history[-1].containers}

    async def wait_until(self, condition: Callable[[], object]) -> None:
        await asyncio.to_thread(
            wait_until,
            lambda: self.history and condition(),
            timeout=RESYNC_INTERVAL / 2,  # so that the test fails if only listing works
            description=lambda: self.history[-1:],
        )

    async def wait_for(self, *names: str) -> None:
        await self.wait_until(lambda: set(self.containers) == set(names))


@pytest.fixture(scope="module", params=["docker", "podman"])
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    with run_engine(request.param, live_restore=True) as engine:
        yield engine


@pytest.fixture
async def observer(engine: Engine) -> AsyncIterator[Observer]:
    observer = Observer()
    task = asyncio.create_task(DockerSource(f"unix://{engine.socket}").run(observer.history.append))
    await observer.wait_for()
    yield observer
    assert not task.done()
    await cancel_and_wait(task)
    engine.remove_containers()


def response_of(engine: Engine, container: Container) -> str:
    host, port = container.address
    return engine.run(f"curl -sf --retry 20 --retry-all-errors --retry-delay 1 {host}:{port}")


async def test_start_rename_restart_and_stop(engine: Engine, observer: Observer) -> None:
    engine.start_container("unlabeled", {})
    engine.start_container("one", {**SHOP, "version": "2", "weight": "5"})
    await observer.wait_for("one")
    container = observer.containers["one"]
    assert (container.app, container.version, container.weight) == ("shop", "2", 5)
    assert response_of(engine, container) == "one"

    engine.run("docker rename one two")
    await observer.wait_for("two")
    engine.run("docker stop two")
    await observer.wait_for()
    engine.run("docker start two")
    await observer.wait_for("two")
    engine.run("docker restart two")
    engine.start_container("marker", SHOP)
    await observer.wait_for("two", "marker")
    assert response_of(engine, observer.containers["two"]) == "one"


async def test_network_modes(engine: Engine, observer: Observer) -> None:
    engine.run("docker network create project_back")
    engine.start_container("owner", {})
    engine.start_container("guest", {**SHOP, "port": "81"}, "-e PORT=81 --network container:owner")
    engine.start_container("machine", {**SHOP, "port": "82"}, "-e PORT=82 --network host")
    engine.start_container("named", {**SHOP, "network": "back"})
    await observer.wait_for("guest", "machine")
    await observer.wait_until(lambda: observer.history[-1].problems)
    engine.run("docker network connect project_back named")
    await observer.wait_for("guest", "machine", "named")
    assert response_of(engine, observer.containers["guest"])
    for name in ("machine", "named"):
        assert response_of(engine, observer.containers[name]) == name


async def test_a_wrong_label_affects_only_its_container(engine: Engine, observer: Observer) -> None:
    engine.start_container("typo", {"ap": "shop"})
    engine.start_container("ports", SHOP, "--expose 81")
    engine.start_container("good", SHOP)
    await observer.wait_for("good")
    await observer.wait_until(lambda: len(observer.history[-1].problems) == 2)
    typo, ports = map(str, observer.history[-1].problems)
    assert typo.startswith("container typo: ")
    assert "did you mean smartgw.app?" in typo
    assert "several ports (80, 81)" in ports


async def test_only_healthy_containers_are_listed(engine: Engine, observer: Observer) -> None:
    def change(command: str) -> None:
        engine.run(f"docker exec checked {command} /www/ready")
        if engine.kind == "podman":  # it relies on systemd to schedule the checks
            engine.run("podman healthcheck run checked; true")

    check = "--health-cmd 'test -e /www/ready' --health-interval 1s --health-retries 1"
    engine.start_container("checked", SHOP, check)
    engine.start_container("marker", SHOP)
    await observer.wait_for("marker")
    change("touch")
    await observer.wait_for("marker", "checked")
    change("rm")
    await observer.wait_for("marker")


async def test_the_stop_signal_removes_a_container_but_a_reload_does_not(
    engine: Engine, observer: Observer
) -> None:
    if engine.kind == "podman":
        pytest.skip("Podman's events do not name the signal")
    engine.start_container("reloaded", SHOP)
    # As process 1, the app ignores a signal for which it has no handler, and so keeps running.
    engine.start_container("stopping", SHOP, "--stop-signal SIGUSR1")
    await observer.wait_for("reloaded", "stopping")
    engine.run("docker kill -s HUP reloaded && docker kill -s USR1 stopping")
    await observer.wait_for("reloaded")
    assert engine.run("docker inspect -f '{{.State.Status}}' stopping") == "running"


async def test_listing_finds_a_change_that_has_no_event(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DockerSource, "_handle_event", lambda *_: None)
    observer = Observer()
    source = DockerSource(f"unix://{engine.socket}", resync_interval=0.2)
    task = asyncio.create_task(source.run(observer.history.append))
    await observer.wait_for()
    engine.start_container("one", SHOP)
    await observer.wait_for("one")
    engine.remove_containers()
    await observer.wait_for()
    await cancel_and_wait(task)


async def test_changes_during_an_outage_are_found(
    engine: Engine, observer: Observer, caplog: pytest.LogCaptureFixture
) -> None:
    engine.start_container("stays", SHOP)
    engine.start_container("goes", SHOP)
    await observer.wait_for("stays", "goes")
    pid = engine.run("docker inspect -f '{{.State.Pid}}' goes")
    published = len(observer.history)

    engine.stop_daemon()
    await observer.wait_until(lambda: "known containers are still served" in caplog.text)
    engine.run(f"kill -9 {pid}")
    assert len(observer.history) == published
    engine.start_daemon()
    await observer.wait_for("stays")
    assert all(inventory.containers for inventory in observer.history[published:])


async def test_a_stopped_traefik_still_shows_its_middlewares(engine: Engine) -> None:
    title = "--label org.opencontainers.image.title=Traefik"
    engine.start_container("proxy", {}, f"{title} -e TRAEFIK_ENTRYPOINTS_WEB_HTTP_MIDDLEWARES=a")
    engine.run("docker stop proxy")
    engine.start_container("one", {**SHOP, "hostnames": "a.example"}, "--label traefik.enable=true")
    observer = Observer()
    task = asyncio.create_task(DockerSource(f"unix://{engine.socket}").run(observer.history.append))
    try:
        await observer.wait_for()
        assert "'entrypoints.web'" in observer.history[0].problems[0].message
    finally:
        await cancel_and_wait(task)
        engine.remove_containers()
