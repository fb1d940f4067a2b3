"""Decides which NATS servers and bucket replicas are unhealthy."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, Self

from smartgw.base.wording import summarize_names
from smartgw.state.problems import NATS_DEGRADED
from smartgw.telemetry.problem import Finding, Subject, SubjectKind

REPLICA_SILENCE: Final = 4.0
"""Seconds without contact after which a replica is offline. Raft sends a heartbeat every second."""


class ServerState(StrEnum):
    """The state of a NATS server, as one gateway sees it."""

    UP = "up"
    UNREACHABLE = "unreachable"
    PARTITIONED = "partitioned"


class ReplicaState(StrEnum):
    """The state of one copy of a bucket, as the bucket's leader sees it."""

    LEADER = "leader"
    CURRENT = "current"
    BEHIND = "behind"
    OFFLINE = "offline"


@dataclass(frozen=True, slots=True)
class Observation:
    """The monitor's observation of one server address.

    Attributes:
        name: The server's name, or its address if it has none or was never reached.
        error: Why there is no connection, or "" while connected.
        missing: The other reachable servers whose test messages do not reach this server.
    """

    name: str
    address: str
    error: str = ""
    missing: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class ServerStatus:
    """One NATS server. `detail` says why it is not up."""

    name: str
    address: str
    state: ServerState
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Replica:
    """One copy of a bucket. `lag` is the number of operations by which it is behind."""

    server: str
    state: ReplicaState
    lag: int = 0


@dataclass(frozen=True, slots=True)
class BucketStatus:
    """The replicas of a bucket. `error` says why they are unknown."""

    name: str
    configured: int
    replicas: tuple[Replica, ...] = ()
    error: str = ""

    @classmethod
    def parse(cls, name: str, info: Mapping[str, Any], server: str) -> Self:
        """Parse a JetStream stream info response, which `server` delivered.

        Raises:
            KeyError, TypeError, ValueError, AttributeError: the response is malformed.
        """
        configured = int(info["config"]["num_replicas"])
        cluster = info.get("cluster") or {"leader": server}
        if not cluster.get("leader"):
            return cls(name, configured, error="no leader")
        replicas = [Replica(str(cluster["leader"]), ReplicaState.LEADER)]
        for peer in cluster.get("replicas") or ():
            silence = peer.get("active", 0) / 1e9
            # A new leader reports 0 for a replica that it has never heard from.
            never_seen = not silence and not peer.get("current")
            if peer.get("offline") or never_seen or silence > REPLICA_SILENCE:
                state = ReplicaState.OFFLINE
            else:
                state = ReplicaState.CURRENT if peer.get("current") else ReplicaState.BEHIND
            replicas.append(Replica(str(peer["name"]), state, int(peer.get("lag", 0))))
        return cls(name, configured, tuple(sorted(replicas, key=lambda item: item.server)))

    @property
    def degraded(self) -> bool:
        """Whether any replica is offline, meaning that the servers have lost contact."""
        if self.error:
            return self.configured > 1
        return any(replica.state is ReplicaState.OFFLINE for replica in self.replicas)


def evaluate_servers(observations: Iterable[Observation]) -> list[ServerStatus]:
    """Return the state of each server, which may have been observed at several addresses.

    Both sides of a partition miss each other's messages. The smaller side misses more servers, so
    it is the one reported.
    """
    by_name: dict[str, Observation] = {}
    for item in sorted(observations, key=lambda item: bool(item.error)):
        by_name.setdefault(item.name, item)
    reachable = {name for name, item in by_name.items() if not item.error}
    missing = {name: by_name[name].missing & reachable for name in reachable}
    worst = max(map(len, missing.values()), default=0)
    servers = []
    for name, item in sorted(by_name.items()):
        if item.error:
            servers.append(ServerStatus(name, item.address, ServerState.UNREACHABLE, item.error))
        elif worst and len(missing[name]) == worst:
            detail = f"cut off from {summarize_names(sorted(missing[name]))}"
            servers.append(ServerStatus(name, item.address, ServerState.PARTITIONED, detail))
        else:
            servers.append(ServerStatus(name, item.address, ServerState.UP))
    return servers


def isolated(servers: Sequence[ServerStatus]) -> set[str]:
    """Return the partitioned servers that clients should leave, provided most servers are up."""
    up = sum(server.state is ServerState.UP for server in servers)
    if 2 * up <= len(servers):
        return set()
    return {server.name for server in servers if server.state is ServerState.PARTITIONED}


def server_finding(server: ServerStatus) -> Finding:
    """Return the finding for a server that is not up."""
    label = server.name if server.name == server.address else f"{server.name} ({server.address})"
    if server.state is ServerState.PARTITIONED:
        detail_text = f"is {server.detail}"
        step = "Check the cluster routes of this server and the network to the other servers."
    else:
        detail_text = f"is unreachable: {server.detail}"
        step = "Check that the server is running, and the network path to it."
    facts = {"what": f"NATS server {label}", "why": detail_text, "next": step}
    return Finding(NATS_DEGRADED, facts, Subject(SubjectKind.NATS, server.name))


def replica_findings(buckets: Iterable[BucketStatus]) -> Iterator[tuple[str, Finding]]:
    """Yield each server that has an outdated replica, with its finding."""
    outdated: dict[str, list[str]] = {}
    for bucket in buckets:
        for replica in bucket.replicas:
            if replica.state in (ReplicaState.BEHIND, ReplicaState.OFFLINE):
                outdated.setdefault(replica.server, []).append(f"{bucket.name} ({replica.state})")
    for server, names in outdated.items():
        facts = {
            "what": f"NATS server {server}",
            "why": f"has no current replica of {', '.join(names)}",
            "next": (
                "Check that the server is running, has free disk space and can reach the other "
                "servers."
            ),
        }
        yield server, Finding(NATS_DEGRADED, facts, Subject(SubjectKind.NATS, server))
