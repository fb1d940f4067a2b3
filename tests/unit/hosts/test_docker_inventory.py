"""Which Docker containers the agent serves, and at which address."""

import signal
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from smartgw_hosts.containers.docker import find_engine
from smartgw_hosts.containers.docker_inventory import (
    STOP_TIMEOUT,
    AgentLocation,
    Details,
    NetworkEndpoint,
    build_inventory,
    own_container_id,
)
from smartgw_hosts.containers.foreign_labels import read_traefik_settings
from smartgw_hosts.containers.model import Inventory

STARTED_AT = 1000.0
MACHINE = AgentLocation()
ROOTLESS = AgentLocation(isolated=True)
ON_FRONT = AgentLocation(networks={"site_front": NetworkEndpoint("10.2.0.9", "10.2.0.1")})
ELSEWHERE = AgentLocation(networks={"other": NetworkEndpoint("10.9.0.9", "10.9.0.1")})


def details(
    *,
    labels: Mapping[str, str] | None = None,
    config: Mapping[str, Any] | None = None,
    state: Mapping[str, Any] | None = None,
    mode: str = "site_back",
    published_on: str | None = None,
    image: Mapping[str, str] | None = None,
) -> Details:
    networks = {"site_front": {"IPAddress": "10.2.0.2"}, "site_back": {"IPAddress": "10.1.0.2"}}
    bindings = None if published_on is None else [{"HostIp": published_on, "HostPort": "32768"}]
    document = {
        "Name": "/shop-1",
        "Created": "1970-01-01T00:00:01.5Z",
        "Config": {
            "Labels": {"smartgw.app": "shop", **(image or {}), **(labels or {})},
            "ExposedPorts": {"80/tcp": {}, "53/udp": {}},
            "Env": ["PASSWORD=hunter2"],
            **(config or {}),
        },
        "State": {
            "Status": "running",
            "StartedAt": "1970-01-01T00:16:40.000000001Z",
            **(state or {}),
        },
        "HostConfig": {"NetworkMode": mode},
        "NetworkSettings": {
            "Networks": {mode: {"IPAddress": ""}} if mode in ("host", "none") else networks,
            "Ports": {"80/tcp": bindings} if mode not in ("host", "none") else {},
        },
    }
    return Details.parse(document, document, image or {})


def inventory(
    container: Details,
    location: AgentLocation = MACHINE,
    signals: Mapping[int, float] | None = None,
) -> Inventory:
    return build_inventory(
        {"id": container}, signals={"id": signals or {}}, location=location, now=STARTED_AT + 10
    )


@pytest.mark.parametrize(
    ("container", "location", "address"),
    [
        (details(), MACHINE, ("10.1.0.2", 80)),
        (details(published_on="0.0.0.0"), MACHINE, ("10.1.0.2", 80)),
        (details(labels={"smartgw.port": "81"}), MACHINE, ("10.1.0.2", 81)),
        (details(labels={"smartgw.network": "site_front"}), MACHINE, ("10.2.0.2", 80)),
        (details(labels={"smartgw.network": "front"}), MACHINE, ("10.2.0.2", 80)),
        (details(), ON_FRONT, ("10.2.0.2", 80)),
        (details(published_on="0.0.0.0"), ELSEWHERE, ("10.9.0.1", 32768)),
        (details(published_on="192.0.2.1"), ELSEWHERE, ("192.0.2.1", 32768)),
        (details(published_on=""), ROOTLESS, ("127.0.0.1", 32768)),
        (details(published_on="127.0.0.2"), ROOTLESS, ("127.0.0.2", 32768)),
        (details(mode="host"), MACHINE, ("127.0.0.1", 80)),
        (details(mode="host"), ON_FRONT, ("10.2.0.1", 80)),
    ],
)
def test_address(container: Details, location: AgentLocation, address: tuple[str, int]) -> None:
    assert [item.address for item in inventory(container, location).containers] == [address]


@pytest.mark.parametrize(
    ("container", "location", "message"),
    [
        (details(), ELSEWHERE, "attach the container to the network 'other'"),
        (details(published_on="127.0.0.1"), ELSEWHERE, "attach the container to"),
        (details(labels={"smartgw.network": "back"}), ON_FRONT, "connect the agent to"),
        (details(), ROOTLESS, "publish it"),
        (details(mode="none"), MACHINE, "connect it to a network"),
        (details(labels={"smartgw.network": "frnt"}), MACHINE, "site_back, site_front"),
        (details(labels={"smartgw.port": "http"}), MACHINE, "must be a number"),
        (details(mode="host", config={"ExposedPorts": None}), MACHINE, "exposes no TCP port"),
    ],
)
def test_problem(container: Details, location: AgentLocation, message: str) -> None:
    result = inventory(container, location)
    assert not result.containers
    [problem] = result.problems
    assert problem.source == "container shop-1"
    assert message in problem.message


@pytest.mark.parametrize(
    "container",
    [
        details(state={"Status": "paused"}),
        details(state={"Status": "restarting"}),
        details(state={"Health": {"Status": "starting"}}),
        details(state={"Health": {"Status": "unhealthy"}}),
        details(labels={"com.docker.compose.oneoff": "True"}),
    ],
)
def test_a_container_that_is_not_ready_is_left_out(container: Details) -> None:
    assert inventory(container) == Inventory()


@pytest.mark.parametrize(
    ("stop_signal", "sent", "served"),
    [
        (None, signal.SIGTERM, False),
        (None, signal.SIGKILL, False),
        (None, signal.SIGHUP, True),
        ("SIGQUIT", signal.SIGQUIT, False),
        ("winch", signal.SIGWINCH, False),
        (2, signal.SIGINT, False),
    ],
)
def test_only_a_stop_signal_removes_a_container(
    stop_signal: str | int | None, sent: int, served: bool
) -> None:
    container = details(config={"StopSignal": stop_signal})
    assert bool(inventory(container, signals={sent: STARTED_AT + 1}).containers) is served


def test_a_stop_signal_is_forgotten_after_a_restart_or_a_timeout() -> None:
    assert inventory(details(), signals={signal.SIGTERM: STARTED_AT - 1}).containers
    assert build_inventory(
        {"id": details()},
        signals={"id": {signal.SIGTERM: STARTED_AT + 1}},
        location=MACHINE,
        now=STARTED_AT + 2 + STOP_TIMEOUT,
    ).containers


def test_a_container_reports_when_it_was_created() -> None:
    assert inventory(details(labels={"smartgw.policy": "staff"})).containers[0].created == 1500


def test_the_environment_is_not_kept() -> None:
    assert "hunter2" not in repr(details())


def test_own_container_id() -> None:
    own = "a" * 64
    line = "1 2 8:1 /var/lib/{}/hostname {} rw - ext4 /dev/sda1 rw\n"
    assert own_container_id(line.format(f"docker/containers/{own}", "/etc/hostname")) == own
    assert own_container_id(line.format(f"containers/{own}/userdata", "/etc/hostname")) == own
    assert own_container_id(line.format(f"docker/containers/{own}", "/mnt/etc/hostname")) is None


def test_find_engine() -> None:
    assert find_engine({"DOCKER_HOST": "unix:///run/my.sock"}) == "unix:///run/my.sock"
    assert find_engine({"DOCKER_HOST": "tcp://socket-proxy"}) == "http://socket-proxy:2375"
    for environment in (
        {"DOCKER_HOST": "ssh://root@server"},
        {"DOCKER_HOST": "tcp://user:secret@server:2375"},
        {"DOCKER_HOST": "tcp://server:2376", "DOCKER_TLS_VERIFY": "1"},
    ):
        with pytest.raises(ValueError, match="DOCKER_HOST must be"):
            find_engine(environment)


def test_another_proxys_guard_is_refused_without_its_value() -> None:
    container = details(labels={"traefik.http.middlewares.login.basicAuth.users": "anna:hunter2"})
    refused = inventory(container)
    assert not refused.containers
    assert "'login.basicauth' (use a policy with the basic_auth" in refused.problems[0].message
    assert "hunter2" not in repr((refused, container))


def test_a_harmless_difference_is_served_with_a_warning() -> None:
    served = inventory(details(labels={"traefik.http.middlewares.zip.compress": "true"}))
    assert served.containers
    warning = "served without 'zip.compress'; add { compress = {} } to a policy (apps: shop)"
    assert warning in [problem.message for problem in served.problems]


def test_a_starting_container_reserves_its_path() -> None:
    starting = details(labels={"smartgw.path": "/api"}, state={"Health": {"Status": "starting"}})
    assert [(each.path, each.starting) for each in inventory(starting).containers] == [
        ("/api", True)
    ]


@pytest.mark.parametrize(
    ("setting", "is_served"),
    [
        ("--entryPoints.websecure.http.middlewares=login@file", False),
        ("TRAEFIK_ENTRYPOINTS_WEBSECURE_HTTP_MIDDLEWARES=login@file", False),
        ("--entrypoints.websecure.address=10.0.0.1:443", False),
        ("--entrypoints.websecure.address=:443", True),
        ("--entrypoints.other.http.middlewares=login@file", True),
        ("--configFile=/traefik.yaml", True),
    ],
)
def test_entry_point_settings_are_not_lost_silently(setting: str, is_served: bool) -> None:
    def build(labels: Mapping[str, str]) -> Inventory:
        return build_inventory(
            {"id": details(labels=labels)},
            signals={},
            location=MACHINE,
            now=STARTED_AT,
            traefik=read_traefik_settings([setting], ()),
        )

    labels = {"smartgw.hostnames": "a.example", "traefik.http.routers.a.entrypoints": "websecure"}
    result = build(labels)
    assert bool(result.containers) == is_served
    assert ("traefik.yml" if is_served else "entrypoints.websecure") in str(result.problems)
    assert not build(labels | {"smartgw.ignore-other-proxies": "true"}).problems
    assert not build({}).problems


@pytest.mark.parametrize(
    "image",
    [
        {"smartgw.app": "bank"},
        {"smartgw.x.app": "bank", "smartgw.x.path": "/login"},
        {"smartgw.hostnames": "bank.example", "smartgw.weight": "1000"},
        {"smartgw.deployment": "gpu"},
    ],
)
def test_an_image_cannot_add_to_the_labels_of_its_container(image: dict[str, str]) -> None:
    served = inventory(details(image=image, labels={"smartgw.app": "shop"}))
    assert served == inventory(details())


@pytest.mark.parametrize(
    "image", [{"smartgw.app": "bank"}, {"smartgw.policy": "team"}, {"smartgw.path": "/api"}]
)
def test_a_container_that_depends_on_its_image_s_labels_is_not_served(
    image: dict[str, str],
) -> None:
    refused = inventory(details(image=image))
    assert not refused.containers
    assert "comes from the image" in refused.problems[0].message


def test_an_image_may_describe_its_server() -> None:
    (container,) = inventory(details(image={"smartgw.port": "8080"})).containers
    assert container.address[1] == 8080


def test_only_a_container_that_asks_itself_sleeps_and_only_if_that_is_allowed() -> None:
    asks = {"smartgw.sleep-after": "15m"}
    stopped = {"Running": False, "Status": "exited"}

    def listed(container: Details, *, allows_sleep: bool = True) -> list[tuple[str, bool]]:
        built = build_inventory(
            {"id": container}, signals={}, location=MACHINE, now=0, allows_sleep=allows_sleep
        )
        return [(each.engine_id, each.asleep) for each in built.containers]

    assert listed(details(labels=asks)) == [("id", False)]
    assert listed(details(labels=asks, state=stopped)) == [("id", True)]
    assert listed(details(labels=asks), allows_sleep=False) == [("", False)]
    assert listed(details(labels=asks, state=stopped), allows_sleep=False) == []
    assert listed(details(image=asks)) == [("", False)]
    assert listed(details(image=asks, state=stopped)) == []
    assert listed(replace(details(labels=asks), auto_remove=True)) == [("", False)]
