"""A multi-cluster deployment for black-box tests, with real gateways, hosts and a directory.

All clusters share one NATS server, one bucket and one directory file. Each starts with one gateway,
and tests add hosts and further gateways.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from smartgw_hosts.ownership.clusters import parse
from smartgw_hosts.protocol.identity import Identity
from tests.support.apps.upstreams import Script, serve
from tests.support.clients.raw_peer import cluster_key, entry, list_text, write_list
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Config, Gateway, Host, wait_until
from tests.support.processes.servers import Nats, free_port


class Federation:
    """A set of clusters with one gateway each.

    Args:
        tls: The clusters that accept peer connections only over TLS.
        settings: Overrides for all gateways, by section. A section named after a cluster ID holds
            overrides for that cluster, which take precedence.
        nats: A running server to use instead of a new one. It is stopped with the clusters.
    """

    def __init__(
        self,
        folder: Path,
        ids: Sequence[str] = ("c1", "c2", "c3"),
        *,
        tls: Collection[str] = (),
        settings: Config | None = None,
        nats: Nats | None = None,
    ) -> None:
        self.folder = folder
        self.tls = frozenset(tls)
        self.nats = nats or Nats(jetstream=True).start()
        self.file = folder / "clusters.json"
        self.clusters = {member_id: Cluster(member_id, self.nats) for member_id in ids}
        self.urls: dict[str, list[str]] = {member_id: [] for member_id in ids}
        self.peer_ports: dict[str, int] = {}
        self._settings: Mapping[str, Any] = settings or {}
        self._apps = 0
        for member_id in ids:
            port = free_port()
            self.urls[member_id].append(self._url(member_id, port))
            self.peer_ports[member_id] = port
        self.write()
        self.gateways = {
            member_id: self._gateway(member_id, self.peer_ports[member_id], {}) for member_id in ids
        }
        for gateway in self.gateways.values():
            gateway.spawn()
        for member_id, gateway in self.gateways.items():
            self.clusters[member_id].gateways.append(gateway)
            gateway.wait_ready()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop all clusters and NATS."""
        for cluster in self.clusters.values():
            cluster.stop()
        self.nats.stop()

    # ---- the directory ----

    def entry(self, cluster_id: str, **changes: Any) -> dict[str, Any]:
        """Return a cluster's directory entry."""
        return {**entry(cluster_id, *self.urls[cluster_id]), **changes}

    def write(self, *without: str, changed: Mapping[str, Mapping[str, Any]] | None = None) -> None:
        """Write the directory, omitting the clusters in `without` and applying `changed`."""
        write_list(self.file, *self._entries(without, changed or {}))

    def update_directory(
        self, *without: str, changed: Mapping[str, Mapping[str, Any]] | None = None
    ) -> None:
        """Write the directory and wait until every gateway has applied it."""
        self.write(*without, changed=changed)
        expected = parse(list_text(*self._entries(without, changed or {}))).as_json()
        for gateway in self.gateways.values():
            wait_until(
                lambda gateway=gateway: self.active_cluster_list(gateway) == expected,  # type: ignore[misc]
                description="the directory to be applied",
            )

    @staticmethod
    def active_cluster_list(gateway: Gateway) -> Any:
        """Return a gateway's active cluster list."""
        status, body = gateway.internal("/api/v3/discovery/clusters")
        return json.loads(body) if status == 200 else None

    def _entries(
        self, without: Collection[str], changed: Mapping[str, Mapping[str, Any]]
    ) -> list[dict[str, Any]]:
        included = [member_id for member_id in self.urls if member_id not in without]
        return [self.entry(member_id, **changed.get(member_id, {})) for member_id in included]

    def _url(self, cluster_id: str, port: int) -> str:
        return f"{'https' if cluster_id in self.tls else 'http'}://127.0.0.1:{port}"

    # ---- gateways and hosts ----

    def start(self, cluster_id: str, port: int | None = None, **changes: Any) -> Gateway:
        """Start another gateway in a cluster, accepting peer connections on `port`."""
        gateway = self._gateway(cluster_id, port or free_port(), changes)
        return self.clusters[cluster_id].start(gateway)[0]

    def _gateway(self, cluster_id: str, port: int, changes: Mapping[str, Any]) -> Gateway:
        cluster = self.clusters[cluster_id]
        settings: dict[str, Any] = {"peers": {"file": str(self.file)}}
        for overrides in (self._settings, changes):
            for name, value in overrides.items():
                if name not in self.clusters:
                    if isinstance(value, Mapping):
                        value = {**settings.get(name, {}), **value}
                    settings[name] = value
        for name, value in self._settings.get(cluster_id, {}).items():
            settings[name] = {**settings.get(name, {}), **value}
        if cluster_id in self.tls:
            settings["listen"] = {"peers": f"127.0.0.1:{port}", **settings.get("listen", {})}
            return Gateway(cluster, settings)
        http = free_port()
        listen = {"http": [f"127.0.0.1:{http}", f"127.0.0.1:{port}"]}
        settings["listen"] = {**listen, **settings.get("listen", {})}
        gateway = Gateway(cluster, settings)
        gateway.port = http
        return gateway

    def app(self, owner: str, /, **fields: object) -> str:
        """Register a new app that this cluster owns under the full cluster list."""
        clusters = parse(list_text(*(self.entry(member_id) for member_id in self.urls)))
        while True:
            self._apps += 1
            if clusters.owner(f"app-{self._apps}") == owner:
                self.clusters[owner].register(f"app-{self._apps}", **fields)
                return f"app-{self._apps}"

    def host(self, cluster_id: str, app: str, script: Script = serve, **options: Any) -> Host:
        """Start a host for this app, and wait until it is healthy on the cluster's gateways."""
        return self.clusters[cluster_id].host(script, app, **options)

    def remove_host(self, host: Host) -> None:
        """Stop a host and wait until no gateway in its cluster routes to it."""
        host.stop()
        for gateway in host.cluster.gateways:
            wait_until(lambda gateway=gateway: gateway.state(host.host_id) == "unhealthy")  # type: ignore[misc]
            gateway.wait_for_routing_table()

    @staticmethod
    def hostname(app: str) -> str:
        """The public hostname of an app."""
        return f"{app}.{BASE_DOMAIN}"

    def metric(self, cluster_id: str, name: str) -> float:
        """Return a metric from a cluster's first gateway. `name` includes any labels."""
        for line in self.gateways[cluster_id].internal("/metrics")[1].decode().splitlines():
            if line.startswith(f"{name} "):
                return float(line.rpartition(" ")[2])
        raise AssertionError(f"no metric {name}")

    def key(self, cluster_id: str) -> Identity:
        """The identity of a cluster."""
        return cluster_key(cluster_id)
