"""The ports, files and commands of one demo cluster."""

import json
import os
import re
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from smartgw.base.build.extras import install_command
from smartgw.base.os.network import has_ipv6
from smartgw.base.os.programs import find_nats_server
from smartgw.base.os.scratch import write_private
from smartgw.commands.demo.model import MIRROR, MODEL
from smartgw.control.workers import embedded_valkey
from smartgw.proxy.auth.jwt import AUDIENCE, ISSUER, Role, key_set, mint
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.enrollment import enrollment_entry, parse
from smartgw_hosts.protocol.identity import PublicKey

BASE_DOMAIN = "smart-app.localhost"
APPS = ("shop", "blog")
LAPTOP, LAPTOP_APP = "laptop", "wiki"
"""The tunnel host and its app, which the first cluster owns."""
CHAT = "chat"
"""The app with the demo's model. The tour calls it directly, so it is explicitly public."""
CHAT_RECORD: Mapping[str, object] = {"protocol": "llm", "callers": ["keys"], "exposure": "public"}
CATALOG: Final = "models"
"""The public catalog app that lists the demo's models by name."""
CATALOG_RECORD: Mapping[str, object] = {
    "catalog": {"models": {name: [{"id": name, "app": CHAT}] for name in (MODEL, MIRROR)}}
}
BLOG_RULES: Mapping[str, object] = {
    "routes": [
        {"name": "shop", "match": [{"prefix": "/shop"}], "to": "shop", "strip_path": True},
        {"name": "blog"},
    ],
    "upstreams": {"shop": {"app": "shop"}},
}
"""The rules of the `blog` app, which route `/shop` on its hostname to the `shop` app."""
ORIGINS = ("http://localhost:3000", "http://localhost:5173")
"""The CORS origins allowed for the demo's apps: common local development servers."""
_SITE_FILE_EXTENSIONS = {"certificate": "pem", "key": "key"}
CLUSTER_IDS = ("east", "north", "west", "south", "c5", "c6", "c7")
HTTP_PORT = 8080
HTTPS_PORT = 8443
INTERNAL_PORT = 9080
NATS_PORT = 4222
DNS_PORT = 5300
VALKEY_PORT = 6379
TOKEN_TTL = 30 * 86_400.0
"""The token lifetime in seconds, long enough for a demo that is left running."""
HEARTBEAT = 1.0
"""The heartbeat interval in seconds. It is short because it also determines startup time."""


class PortAllocator:
    """Allocates free ports, never returning the same port twice."""

    def __init__(self) -> None:
        self._chosen: set[int] = set()

    def choose(self, preferred: int = 0, *, datagrams: bool = False) -> int:
        """Return `preferred` if it is free, or else any free port.

        With `datagrams`, the port must also be free for UDP.
        """
        port = preferred
        while (
            not 0 < port < 65536
            or port in self._chosen
            or not _is_free(port)
            or (datagrams and not _is_udp_free(port))
        ):
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", 0))
                port = probe.getsockname()[1]
        self._chosen.add(port)
        return port


def _is_free(port: int) -> bool:
    """Return whether a port is free on all addresses, including IPv6, which browsers try first."""
    families = [(socket.AF_INET, "0.0.0.0")]
    if has_ipv6():
        families.append((socket.AF_INET6, "::"))
    for family, address in families:
        with socket.socket(family) as probe:
            # Ignore an earlier demo's connections in TIME_WAIT. Only listeners count.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((address, port))
                probe.listen(1)
            except OSError:
                return False
    return True


def _is_udp_free(port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind(("0.0.0.0", port))
        except OSError:
            return False
    return True


@dataclass(frozen=True, slots=True)
class MovedPort:
    """A port that was in use, and its replacement."""

    wanted: int
    used: int


@dataclass(frozen=True, slots=True)
class ClusterLayout:
    """The layout of one cluster. `folder` is the demo directory; `http` to `dns` are addresses."""

    cluster_id: str
    folder: Path
    http: str
    https: str
    internal: str
    nats: str
    valkey: str
    dns: str
    route_port: int
    host_ids: tuple[str, ...]
    taken: tuple[MovedPort, ...] = ()

    @property
    def api_hostname(self) -> str:
        return f"api-{self.cluster_id}.{BASE_DOMAIN}"

    def file(self, name: str) -> Path:
        return self.folder / f"{self.cluster_id}-{name}"

    @property
    def directory(self) -> Path:
        """The cluster list file, which all clusters share."""
        return self.folder / "clusters.json"

    @property
    def plugins(self) -> Path:
        """The folder for the user's plugins, which all clusters share."""
        return self.folder / "plugins"

    @property
    def encryption_key_file(self) -> Path:
        """The encryption key file, which all clusters share."""
        return self.folder / "vault.seed"

    def seed(self, host_id: str) -> Path:
        return self.folder / f"{host_id}.seed"

    def nats_command(self) -> list[str]:
        return [nats_binary(), "-c", str(self.file("nats.conf"))]

    def valkey_command(self) -> list[str]:
        binary = embedded_valkey.find_valkey()
        if binary is None:
            raise FileNotFoundError(
                f"valkey-server is not installed; run: {install_command('embedded')}"
            )
        host, _, port = self.valkey.partition(":")
        return [
            binary,
            "--bind",
            host,
            "--port",
            port,
            "--dir",
            str(self.folder),
            "--save",
            "",
            "--appendonly",
            "no",
            # Fail writes instead of evicting rate limit counters.
            "--maxmemory",
            "256mb",
            "--maxmemory-policy",
            "noeviction",
        ]

    def gateway_command(self) -> list[str]:
        config = str(self.file("gateway.toml"))
        return [sys.executable, "-Pm", "smartgw", "serve", "--config", config]

    def host_command(self, host_id: str, clusters: Sequence["ClusterLayout"]) -> list[str]:
        return [
            sys.executable,
            "-Pm",
            "smartgw.commands.demo.app",
            "--cluster",
            self.cluster_id,
            "--host-id",
            host_id,
            "--key",
            str(self.seed(host_id)),
            "--state",
            str(self.folder),
            "--heartbeat",
            str(HEARTBEAT),
            # Alternate hosts between versions 1.0 and 2.0.
            "--version",
            f"{1 + self.host_ids.index(host_id) % 2}.0",
            *(word for url in self._nats_urls(clusters) for word in ("--nats", url)),
            "--gateway",
            f"http://{self.internal}",
            *(word for app_id in (*APPS, CHAT) for word in ("--app", app_id)),
        ]

    def laptop_command(self) -> list[str]:
        return [
            sys.executable,
            "-Pm",
            "smartgw.commands.demo.app",
            "--cluster",
            self.cluster_id,
            "--host-id",
            LAPTOP,
            "--app",
            LAPTOP_APP,
            "--key",
            str(self.seed(LAPTOP)),
            "--state",
            str(self.folder),
            "--tunnel",
            f"http://{self.http}",
        ]

    def write_files(self, clusters: Sequence["ClusterLayout"]) -> None:
        """Write new host keys, enrollments, and the NATS and gateway configs, with mode 0600.

        Hosts enrolled by the user stay enrolled. An invalid enrollment file is renamed to
        *.refused.
        """
        enrollment: list[str] = []
        # Keep the cached shared state, and the cluster key that signed it, so that the previous
        # demo's configuration applies before NATS has elected its leaders. Delete the rest, because
        # the previous demo's hosts no longer exist.
        for path in (self.file("cluster.seed"), self.encryption_key_file):
            if not path.exists():
                regenerate_key(path)
        for cached_file in self._state_dir(clusters).glob("*"):
            if not cached_file.name.startswith("desired"):
                cached_file.unlink()
        self.plugins.mkdir(exist_ok=True)
        for host_id in self.host_ids:
            key = regenerate_key(self.seed(host_id))
            enrollment.append(enrollment_entry(host_id, key, self.cluster_id, (*APPS, CHAT)))
        enrollment += self._user_enrollments()
        write_private(self.file("enrollment.toml"), "\n".join(enrollment))
        write_private(self.file("nats.conf"), self._nats_conf(clusters))
        write_private(self.file("gateway.toml"), self._gateway_toml(clusters))

    def _user_enrollments(self) -> list[str]:
        """Return the enrollments that the user has added."""
        path = self.file("enrollment.toml")
        try:
            entries = parse(path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return []
        except ValueError:
            os.replace(path, path.with_name(path.name + ".refused"))
            return []
        demo_host_pattern = re.compile(re.escape(self.cluster_id) + "-[0-9]+")
        user_entries = []
        for entry in entries:
            if not demo_host_pattern.fullmatch(entry.host_id):
                text = enrollment_entry(entry.host_id, entry.key, entry.cluster, entry.apps)
                if entry.expires is not None:
                    text += f"expires = {datetime.fromtimestamp(entry.expires, UTC).isoformat()}\n"
                user_entries.append(text)
        return user_entries

    def _nats_urls(self, clusters: Sequence["ClusterLayout"]) -> list[str]:
        """Return all NATS URLs, starting with this cluster's because clients prefer the first."""
        return [f"nats://{cluster.nats}" for cluster in self._self_first(clusters)]

    def _state_dir(self, clusters: Sequence["ClusterLayout"]) -> Path:
        """Return the state cache directory. There is one per cluster count; see `_nats_conf`."""
        return self.file(f"state-{len(clusters)}")

    def _self_first(self, clusters: Sequence["ClusterLayout"]) -> list["ClusterLayout"]:
        """Return all clusters, starting with this cluster."""
        return [self, *(cluster for cluster in clusters if cluster is not self)]

    def _nats_conf(self, clusters: Sequence["ClusterLayout"]) -> str:
        lines = [f"server_name: {self.cluster_id}", f'listen: "{self.nats}"']
        if len(clusters) > 1:
            routes = ", ".join(
                f'"nats-route://127.0.0.1:{cluster.route_port}"'
                for cluster in clusters
                if cluster is not self
            )
            listen = f'listen: "127.0.0.1:{self.route_port}"'
            # Don't advertise routes: clients already know every server and prefer their own.
            options = f"routes: [{routes}], pool_size: 1, no_advertise: true"
            lines.append(f"cluster {{ name: smartgw-demo, {listen}, {options} }}")
        # Use a separate directory per server count, because a single server cannot resume from the
        # data of a three-server cluster.
        store_dir = self.file(f"jetstream-{len(clusters)}")
        limits = "max_memory_store: 64MB, max_file_store: 1GB"
        lines.append(f"jetstream {{ store_dir: {json.dumps(str(store_dir))}, {limits} }}")
        return "\n".join(lines) + "\n"

    def _gateway_toml(self, clusters: Sequence["ClusterLayout"]) -> str:
        top = {
            "cluster": self.cluster_id,
            "gateway": f"{self.cluster_id}-gateway",
            "base_domains": [BASE_DOMAIN],
            # Include the other clusters' API hostnames, because apps are shared and must not use
            # any of these labels.
            "hostnames": [cluster.api_hostname for cluster in self._self_first(clusters)],
            "host_networks": ["127.0.0.0/8"],
        }
        sections: dict[str, dict[str, object]] = {
            "listen": {"http": [self.http], "https": [self.https], "internal": self.internal},
            # Node cannot resolve subdomains of .localhost, and its clients cannot set the Host
            # header.
            "proxy": {"default_catalog": CATALOG},
            # Let users try both HTTP and HTTPS.
            "certs": {"redirect": False},
            "nats": {"servers": self._nats_urls(clusters)},
            # A short heartbeat fills the host table quickly. The lease keeps its default length,
            # because hosts added by the user send a heartbeat only every 5 s.
            "discovery": {
                "heartbeat_interval": HEARTBEAT,
                "max_missed_heartbeats": round(15.0 / HEARTBEAT),
            },
            "enrollment": {"mode": "required", "file": str(self.file("enrollment.toml"))},
            # All processes share one machine, so Valkey may have to wait for a CPU.
            "redis": {"servers": [f"valkey://{self.valkey}"], "timeout": 1.0},
            "identity": {"seed_file": str(self.file("cluster.seed"))},
            "encryption": {"key_file": str(self.encryption_key_file)},
            "peers": {"file": str(self.directory)},
            "state": {
                "dir": str(self._state_dir(clusters)),
                "bucket": "smartgw",
                # With two replicas, a quorum needs both servers, so no failure could be tolerated.
                "replicas": 3 if len(clusters) > 2 else 1,
            },
            "dns": {"listen": [self.dns]},
            "plugins": {"dir": str(self.plugins)},
            "log": {
                "access": str(self.file("access.log")),
                "audit": str(self.file("audit.log")),
            },
            # There is no load balancer to notify, and Ctrl-C should exit promptly.
            "processes": {"shutdown_delay": 0, "drain_timeout": 1.0, "stream_drain_timeout": 0},
        }
        issuer = {
            "issuer": ISSUER,
            "audience": AUDIENCE,
            "jwks_file": str(issuer_keys(self.folder)),
            "roles": ["service", "session"],
        }
        site = {
            kind: str(self.folder / f"site.{extension}")
            for kind, extension in _SITE_FILE_EXTENSIONS.items()
        }
        tables = [f"\n[{name}]\n{toml(values)}" for name, values in sections.items()]
        tables.append(f"\n[[auth.issuer]]\n{toml(issuer)}")
        tables.append(f"\n[[certs.files]]\n{toml(site)}")
        return toml(top) + "".join(tables)


def nats_binary() -> str:
    """Return the path of the bundled or system nats-server. Raises FileNotFoundError."""
    binary = find_nats_server()
    if binary is None:
        raise FileNotFoundError(f"nats-server is not installed; run: {install_command('embedded')}")
    return binary


def plan(count: int, hosts: int, port: int, folder: Path) -> list[ClusterLayout]:
    """Lay out the demo's clusters, using ports that are currently free."""
    ports = PortAllocator()
    clusters = []
    base_ports = {
        "http": port,
        "internal": INTERNAL_PORT,
        "nats": NATS_PORT,
        "valkey": VALKEY_PORT,
        "https": port + HTTPS_PORT - HTTP_PORT,
        "dns": DNS_PORT,
    }
    for index, cluster_id in enumerate(CLUSTER_IDS[:count]):
        wanted = {name: number + index if number else 0 for name, number in base_ports.items()}
        if not port:
            # Otherwise a second demo could take the default port of a briefly stopped component.
            wanted = dict.fromkeys(wanted, 0)
        used = {name: ports.choose(wanted[name], datagrams=name == "dns") for name in wanted}
        moved = (MovedPort(wanted[name], used[name]) for name in wanted)
        clusters.append(
            ClusterLayout(
                cluster_id=cluster_id,
                folder=folder,
                **{name: f"127.0.0.1:{number}" for name, number in used.items()},
                route_port=ports.choose(),
                host_ids=tuple(f"{cluster_id}-{number}" for number in range(1, hosts + 1)),
                taken=tuple(pair for pair in moved if pair.wanted not in (0, pair.used)),
            )
        )
    return clusters


def issuer_keys(folder: Path) -> Path:
    """Return the file with the public keys of the demo's token issuer."""
    return folder / "issuer.jwks.json"


def write_directory(clusters: Sequence[ClusterLayout]) -> None:
    """Write the cluster list that all gateways read.

    The gateways connect without TLS, because all traffic stays on loopback.
    """
    entries = [
        {
            "id": cluster.cluster_id,
            "gateways": [f"http://{cluster.http}"],
            "keys": [keyfile.load(cluster.file("cluster.seed")).public_key.text],
            "state": "active",
        }
        for cluster in clusters
    ]
    document = {"affinity": True, "failover": True, "clusters": entries}
    write_private(clusters[0].directory, json.dumps(document, indent=2) + "\n")


def regenerate_key(path: Path) -> PublicKey:
    """Generate a key file, replacing any existing file, and return the public key."""
    path.unlink(missing_ok=True)
    return keyfile.generate(path).public_key


def toml(values: Mapping[str, object]) -> str:
    """Format settings as TOML lines."""
    # A JSON string or list of strings is valid TOML as long as it has no surrogate escapes.
    return "".join(
        f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in values.items()
    )


def write_issuer(folder: Path) -> dict[str, str]:
    """Generate the issuer key and its JWKS file, and return the tokens for demo.json."""
    seed = folder / "issuer.seed"
    regenerate_key(seed)
    identity = keyfile.load(seed)
    write_private(issuer_keys(folder), key_set([identity.public_key]))
    now = time.time()
    return {
        role.value: mint(identity, role, f"demo-{role.value}", now=now, ttl=TOKEN_TTL)
        for role in Role
    }
