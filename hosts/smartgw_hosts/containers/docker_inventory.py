"""Decides which Docker containers are ready, and at which address the agent reaches each one."""

import re
from collections import defaultdict
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from datetime import datetime
from ipaddress import ip_address
from itertools import chain
from typing import Any, Final, Self

from smartgw_hosts.containers.foreign_labels import Difference
from smartgw_hosts.containers.labels import (
    APP_LABEL,
    NETWORK_LABEL,
    PREFIX,
    SLEEP_LABEL,
    LabelError,
    lost_settings,
    parse_labels,
)
from smartgw_hosts.containers.model import Container, Inventory, LabelProblem, Labels
from smartgw_hosts.protocol.ids import safe_repr

STOP_TIMEOUT: Final = 600.0
"""Seconds after which a container that has survived its stop signal is served again."""
_LOOPBACK: Final = "127.0.0.1"
# The stop signals that images use, with the numbers of the engine's Linux, not of this machine.
_SIGNALS: Final = {
    "HUP": 1,
    "INT": 2,
    "QUIT": 3,
    "KILL": 9,
    "USR1": 10,
    "USR2": 12,
    "TERM": 15,
    "WINCH": 28,
    "PWR": 30,
    "RTMIN+3": 37,
}
_HOSTNAME_MOUNT: Final = re.compile(r"/([0-9a-f]{64})/(?:userdata/)?hostname /etc/hostname ")
_IMAGE_LABELS: Final = frozenset(
    PREFIX + name for name in ("port", "https", "http2", "health-path", "host-header", "version")
)
"""The labels that an image may set, because they only describe its server."""
_WARNING_SOURCE: Final = "containers with another proxy's labels"
"""Warnings share one source, so that they cannot crowd refused containers out of the status."""


@dataclass(frozen=True, slots=True)
class NetworkEndpoint:
    """A container's place in one network.

    Attributes:
        gateway: the machine's address in the network, or empty.
    """

    address: str
    gateway: str


@dataclass(frozen=True, slots=True)
class Details:
    """What the agent keeps of a container. It omits the environment, which has secrets.

    Attributes:
        labels: all labels, or none if the container has no `smartgw.*` label.
        inherited: the `smartgw.*` labels that come from the image, and that an image may not set.
        ready: whether the container is not paused and passes its health check, if it has one.
        starting: whether its health check has no result yet.
        stop_signals: the signals that begin a shutdown. Others, such as SIGHUP, usually reload.
        exposed: the TCP ports that the image or the container declares.
        published: by container port, the machine's addresses and ports that lead to it.
        running: false only for a container that asks to sleep.
        auto_remove: whether the engine deletes the container when it stops.
    """

    name: str
    labels: Mapping[str, str] = field(repr=False)
    inherited: frozenset[str]
    ready: bool
    starting: bool
    created_at: float
    started_at: float
    stop_signals: frozenset[int]
    host_network: bool
    networks: Mapping[str, NetworkEndpoint]
    exposed: tuple[int, ...]
    published: Mapping[int, list[tuple[str, int]]]
    running: bool
    auto_remove: bool

    @classmethod
    def parse(
        cls,
        document: Mapping[str, Any],
        network_owner: Mapping[str, Any],
        image_labels: Mapping[str, str],
    ) -> Self:
        """Read the response to `GET /containers/ID/json`.

        Args:
            network_owner: the document of the container whose network namespace this one uses,
                which is usually `document` itself.
            image_labels: the labels of the container's image, which the engine has merged into the
                container's own.
        """
        config = document["Config"]
        state = document["State"]
        labels = config.get("Labels") or {}
        settings = network_owner["NetworkSettings"]
        ports = _tcp_ports(settings.get("Ports"))
        health = (state.get("Health") or state.get("Healthcheck") or {}).get("Status")
        # `docker compose run` copies the service's labels to a container that runs something else.
        one_off = labels.get("com.docker.compose.oneoff") == "True"
        if one_off or not has_labels(labels):
            labels = {}
        return cls(
            name=document["Name"].removeprefix("/"),
            labels=labels,
            inherited=frozenset(
                label
                for label, value in labels.items()
                if label.lower().startswith(PREFIX)
                and label not in _IMAGE_LABELS
                and image_labels.get(label) == value
            ),
            ready=state["Status"] == "running" and health not in ("starting", "unhealthy"),
            starting=health == "starting",
            created_at=datetime.fromisoformat(document["Created"]).timestamp(),
            started_at=datetime.fromisoformat(state["StartedAt"]).timestamp(),
            stop_signals=frozenset({_SIGNALS["KILL"], _signal_number(config.get("StopSignal"))}),
            host_network=network_owner["HostConfig"]["NetworkMode"] == "host",
            networks={
                name: NetworkEndpoint(address=address, gateway=network.get("Gateway") or "")
                for name, network in sorted((settings.get("Networks") or {}).items())
                if (address := network.get("IPAddress") or network.get("GlobalIPv6Address"))
            },
            exposed=tuple(sorted(_tcp_ports(config.get("ExposedPorts")) or ports)),
            published={
                port: [(item["HostIp"] or "0.0.0.0", int(item["HostPort"])) for item in bindings]
                for port, bindings in ports.items()
                if bindings
            },
            running=bool(state.get("Running", True)),
            auto_remove=bool(document["HostConfig"].get("AutoRemove")),
        )

    @property
    def asks_to_sleep(self) -> bool:
        return SLEEP_LABEL in self.labels and SLEEP_LABEL not in self.inherited


@dataclass(frozen=True, slots=True)
class AgentLocation:
    """Where the agent runs, which determines the addresses that it can reach.

    Attributes:
        networks: the networks of the agent's container, or None if it uses the machine's network.
        isolated: whether the machine has no route to containers, as with a rootless engine.
    """

    networks: Mapping[str, NetworkEndpoint] | None = None
    isolated: bool = False


def has_labels(labels: Mapping[str, str]) -> bool:
    """Return whether any label is meant for the agent."""
    return any(label.lower().startswith(PREFIX) for label in labels)


def own_container_id(mountinfo: str) -> str | None:
    """Return the id of the container that has these mounts, from the source of /etc/hostname."""
    match = _HOSTNAME_MOUNT.search(mountinfo)
    return match[1] if match else None


def build_inventory(
    running: Mapping[str, Details],
    *,
    signals: Mapping[str, Mapping[int, float]],
    location: AgentLocation,
    now: float,
    traefik: Set[str] = frozenset(),
    allows_sleep: bool = False,
) -> Inventory:
    """Return the containers to serve and the problems with them and the others.

    Args:
        running: the running and the sleeping containers by id.
        signals: by container id, when each signal was last sent, in seconds since the epoch.
        traefik: the result of `read_traefik_settings`.
        allows_sleep: whether the agent may stop and start the containers that ask for it.
    """
    containers: dict[str, list[Container]] = {}
    problems = []
    warnings = defaultdict[Difference, set[str]](set)
    # A replacement can have its predecessor's name before that is known to be gone, and it wins.
    for container_id, details in sorted(running.items(), key=lambda item: item[1].started_at):
        asleep = not details.running or _is_stopping(details, signals.get(container_id, {}), now)
        may_sleep = allows_sleep and details.asks_to_sleep and not details.auto_remove
        if asleep and not may_sleep:
            continue
        source = f"container {details.name}"
        if allows_sleep and details.asks_to_sleep and details.auto_remove:
            message = "never sleeps, because stopping would delete it; run it without --rm"
            problems.append(LabelProblem(source=source, message=message))
        try:
            trusted = _trusted_labels(details)
            parsed = parse_labels(trusted, traefik=traefik)
            for difference in lost_settings(trusted, parsed, traefik):
                warnings[difference].update(labels.app for labels in parsed)
            if not (details.ready or may_sleep):
                # A path needs its route early, or else the frontend would get its requests.
                parsed = [labels for labels in parsed if labels.path and details.starting]
            if parsed:
                containers[details.name] = [
                    labels.container(
                        name=details.name + labels.suffix,
                        address=("", 0) if asleep else _address(details, labels, location),
                        source=source,
                        starting=not (details.ready or asleep),
                        created=int(details.created_at * 1000),
                        engine_id=container_id if may_sleep else "",
                        asleep=asleep,
                    )
                    for labels in parsed
                ]
        except LabelError as error:
            problems.append(LabelProblem(source=source, message=str(error)))
    for (name, fix, _), apps in sorted(warnings.items()):
        message = f"served without {safe_repr(name)}; {fix} (apps: {', '.join(sorted(apps))})"
        problems.append(LabelProblem(source=_WARNING_SOURCE, message=message))
    return Inventory(containers=tuple(chain(*containers.values())), problems=tuple(problems))


def _trusted_labels(details: Details) -> Mapping[str, str]:
    """Return the labels without those by which an image would choose its own requests.

    Raises:
        LabelError: Without these labels, the container would have no app, or would be exposed more.
    """
    groups = {label.rpartition(".")[0] for label in details.inherited if label.endswith(".app")}
    for label in sorted(details.inherited):
        group, _, name = label.rpartition(".")
        # A group with an app of its own restricts nothing in the container's app.
        if label == APP_LABEL or (name in ("path", "policy") and group not in groups):
            raise LabelError(
                f"label {safe_repr(label)} comes from the image, which must not choose the "
                "requests that it gets; remove it from the image, and set it on the container"
            )
    return {label: text for label, text in details.labels.items() if label not in details.inherited}


def _is_stopping(details: Details, signals: Mapping[int, float], now: float) -> bool:
    since = max(details.started_at, now - STOP_TIMEOUT)
    return any(signals.get(number, 0.0) > since for number in details.stop_signals)


def _address(details: Details, labels: Labels, location: AgentLocation) -> tuple[str, int]:
    """Choose how to reach a container. Raises LabelError.

    The container's own address comes first. The engine's proxy for a published port accepts
    connections even when the app is down, so a failed write could not be sent elsewhere.
    """
    port = _port(details, labels)
    networks = details.networks
    if labels.network is not None:
        networks = _named_network(networks, labels.network)
    machine: str | None = _LOOPBACK
    if location.networks is not None:
        machine = next((own.gateway for own in location.networks.values() if own.gateway), None)
    if details.host_network and machine:
        return machine, port
    for name, endpoint in networks.items():
        if not location.isolated and (location.networks is None or name in location.networks):
            return endpoint.address, port
    for host, host_port in details.published.get(port, ()):
        address = ip_address(host)
        if address.is_unspecified:
            if machine:
                return machine, host_port
        elif location.networks is None or not address.is_loopback:
            return host, host_port
    if location.networks is not None and networks:
        fix = f"connect the agent to {safe_repr(next(iter(networks)))}"
        # Attaching the container would not help if its label selects another network.
        if location.networks and labels.network is None:
            fix = f"attach the container to the network {safe_repr(min(location.networks))}"
        raise LabelError(
            f"the agent is not on this container's network; {fix}, "
            "or run the agent with --network host"
        )
    raise LabelError(
        f"the agent cannot reach port {port}; publish it, such as with -p 127.0.0.1::{port}"
        if location.isolated
        else "the container has no address that the agent can reach; connect it to a network"
    )


def _port(details: Details, labels: Labels) -> int:
    if isinstance(labels.port, int):
        return labels.port
    if labels.port is not None:
        raise LabelError(f"label smartgw.port is {safe_repr(labels.port)}, but must be a number")
    if len(details.exposed) == 1:
        return details.exposed[0]
    ports = ", ".join(map(str, details.exposed[:8]))
    exposed = f"several ports ({ports})" if ports else "no TCP port"
    raise LabelError(f"the container exposes {exposed}; set the label smartgw.port")


def _named_network(
    networks: Mapping[str, NetworkEndpoint], wanted: str
) -> Mapping[str, NetworkEndpoint]:
    # Compose prefixes the name in its file with the project's name.
    names = [wanted] if wanted in networks else [n for n in networks if n.endswith(f"_{wanted}")]
    if len(names) != 1:
        raise LabelError(
            f"label {NETWORK_LABEL} is {safe_repr(wanted)}, but must be one of the container's "
            f"networks: {', '.join(list(networks)[:8]) or 'it has none'}"
        )
    return {names[0]: networks[names[0]]}


def _tcp_ports(ports: Mapping[str, Any] | None) -> dict[int, Any]:
    """Convert keys such as "80/tcp" to numbers, and drop the other protocols."""
    numbers = ((key.removesuffix("/tcp"), value) for key, value in (ports or {}).items())
    return {int(number): value for number, value in numbers if number.isdecimal()}


def _signal_number(value: str | int | None) -> int:
    name = str(value or "TERM").upper().removeprefix("SIG")
    return int(name) if name.isdecimal() else _SIGNALS.get(name, _SIGNALS["TERM"])
