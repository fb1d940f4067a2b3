"""A gateway with every kind of listener, and a host of each kind, all with memory probes."""

import contextlib
import http.client
import json
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.apps.upstreams import Connection, Upstream, accept_websocket
from tests.support.clients.raw_peer import entry, write_list
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar, wait_until
from tests.support.growth import probe
from tests.support.hosts.tunnel_hosts import TunnelHostProcess
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, Server, free_port

API = f"api.{BASE_DOMAIN}"
DIRECT = f"direct.{BASE_DOMAIN}"
RAW = f"raw.{BASE_DOMAIN}"
TUNNELED = f"tunneled.{BASE_DOMAIN}"
WITH_API_KEYS = f"keys.{BASE_DOMAIN}"
WITH_SIGN_IN = f"sign-in.{BASE_DOMAIN}"
ZONE = "zone.test"
# These hosts are enrolled, but have no process.
ANNOUNCING_HOST = "announcing"
DIALING_HOSTS = tuple(f"dialing-{number}" for number in range(50))
"""Each host may open only 120 tunnels a minute."""
_LISTEN_SETTINGS = ("https", "edge", "private", "pool")
_TCP_LISTEN, _UDP_UNCONNECTED = "0A", "07"


class _Probed(Server):
    """Runs the `smartgw` command of the next base class under the probe."""

    def command(self) -> list[str]:
        arguments = super().command()[3:]  # type: ignore[safe-super]
        return [sys.executable, "-m", probe.__name__, str(self.folder / "probe"), *arguments]

    def usage(self) -> probe.Usage:
        return probe.read_usage(self.folder / "probe")

    def listening_ports(self) -> set[tuple[str, int]]:
        """Return the protocol and port of each socket on which the process listens."""
        descriptors = set()
        for link in Path(f"/proc/{self.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                descriptors.add(os.readlink(link))
        ports = set()
        for protocol, listening in (("tcp", _TCP_LISTEN), ("udp", _UDP_UNCONNECTED)):
            for table in Path("/proc/net").glob(f"{protocol}*"):
                for line in table.read_text().splitlines()[1:]:
                    _, address, _, state, *_, inode = line.split()[:10]
                    if state == listening and f"socket:[{inode}]" in descriptors:
                        ports.add((protocol, int(address.partition(":")[2], 16)))
        return ports


class _Gateway(_Probed, Gateway):
    pass


class _DirectHost(_Probed, Sidecar):
    pass


class _TunneledHost(_Probed, TunnelHostProcess):
    pass


def _serve(connection: Connection) -> None:
    """Accept WebSockets, and respond to any other request with a page that is worth compressing."""
    while True:
        request = connection.request()
        connection.upstream.requests.clear()
        if request.header("upgrade"):
            accept_websocket(connection, request)
            connection.send(connection.read_exactly(2))
            return
        connection.reply(b"page " * 400, "200 OK", "Content-Type: text/html")


class Site:
    """The processes under test.

    Attributes:
        ports: The port of each listener, by the setting or option that opens it.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._monitor_port = free_port()
        nats = Nats(f"http: 127.0.0.1:{self._monitor_port}", jetstream=True)
        self.cluster = Cluster(nats=stack.enter_context(nats))
        stack.callback(self.cluster.stop)
        self.ports = {f"listen.{name}": free_port() for name in _LISTEN_SETTINGS}
        self.ports["dns.listen"] = free_port()
        self.gateway = _Gateway(self.cluster, self._settings(folder))
        self.cluster.start(self.gateway)

        app = stack.enter_context(closing(Upstream(_serve)))
        self._create_records(app)
        direct = _DirectHost(self.cluster, "direct", ["direct"], app.port, raw=False)
        raw = _DirectHost(self.cluster, "raw", ["raw"], app.port, raw=True)
        url = f"http://127.0.0.1:{self.gateway.port}"
        tunneled = _TunneledHost(self.cluster, "tunneled", "tunneled", app.port, url)
        hosts = {"direct host": direct, "raw host": raw, "tunneled host": tunneled}
        for host in hosts.values():
            stack.callback(host.stop)
            host.spawn()
        for host in hosts.values():
            host.wait_ready()
        self.processes: dict[str, _Probed] = {"gateway": self.gateway, **hosts}
        self.ports |= {
            "listen.http": self.gateway.port,
            "listen.peers": self.gateway.peer_port,
            "listen.internal": self.gateway.internal_port,
            "host --listen": direct.port,
            "host --listen --raw": raw.port,
        }
        # The NATS monitor subscribes shortly after the start.
        wait_until(lambda: any(".monitor." in subject for subject in self.subscriptions()))
        self.token = self.call("POST", "tokens", {"name": "growth"})["token"]

    def _settings(self, folder: Path) -> dict[str, Any]:
        address = {name: f"127.0.0.1:{port}" for name, port in self.ports.items()}
        nats_url = self.cluster.nats.url
        # The other cluster owns no apps, and has no process.
        clusters = (
            entry("c1", "http://127.0.0.1:1"),
            entry("c2", "http://127.0.0.1:2", state="draining"),
        )
        return {
            "hostnames": [API],
            # With two addresses, the gateway also subscribes to its NATS monitor's test messages.
            "nats": {"servers": [nats_url, nats_url.replace("127.0.0.1", "localhost")]},
            "listen": {
                "https": [address["listen.https"]],
                "edge": [address["listen.edge"]],
                "edge_networks": ["127.0.0.1/32"],
                "private": [address["listen.private"]],
                "pool": f"{address['listen.pool']}-{self.ports['listen.pool']}",
            },
            "certs": {"files": [write_certificate(folder)], "redirect": False},
            "peers": {"file": str(write_list(folder / "clusters.json", *clusters))},
            "dashboard": {"public": True},
            # These limits would turn most events away before they reach the code under test.
            "dns": {"listen": [address["dns.listen"]], "response_rate_limit": 0},
            "tunnels": {"max_handshakes": 0, "max_handshake_failures": 0},
        }

    def _create_records(self, app: Upstream) -> None:
        for host_id in ("direct", "raw", "tunneled", ANNOUNCING_HOST, *DIALING_HOSTS):
            self.cluster.enroll(host_id)
        users = {"anna": hash_password(b"correct horse", b"a" * 16)}
        self.call("PUT", "policies/staff", {"plugins": [{"sign_in": {"users": users}}]})
        self.call("PUT", f"listeners/c1/{self.ports['listen.pool']}", {"listener": "spare"})
        self.call("PUT", f"dns/zones/{ZONE}", {"nameservers": ["ns.example.test."]})
        wildcard = f"dns/zones/{ZONE}/rrsets/*.w.{ZONE}/A"
        self.call("PUT", wildcard, {"ttl": 60, "rdata": ["192.0.2.1"]})
        apps: dict[str, dict[str, object]] = {
            "direct": {},
            "raw": {},
            "tunneled": {},
            "keys": {"callers": ["keys"]},
            "sign-in": {"policy": "staff"},
            "pooled": {"listener": "spare", "hostnames": ["*"]},
        }
        for app_id, fields in apps.items():
            self.call("PUT", f"apps/{app_id}", fields)
        self.call("PUT", "apps/direct/rules", {"plugins": [{"compress": {}}]})
        rules = {
            "routes": [{"name": "all", "to": "app"}],
            "upstreams": {"app": {"urls": [app.address]}},
        }
        self.call("PUT", "apps/pooled/rules", rules)

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Call the API as the operator, and return the response once the change is applied."""
        query = "?wait=30" if method == "PUT" else ""
        status, response = self.gateway.internal(f"/api/v3/{path}{query}", method, body)
        assert status < 300, response
        return json.loads(response)

    def address(self, listener: str) -> tuple[str, int]:
        """Return the address of a listener."""
        return "127.0.0.1", self.ports[listener]

    def usage(self) -> dict[str, probe.Usage]:
        """Return the memory usage of each process."""
        worker = probe.read_usage(self.gateway.folder / f"probe{probe.WORKER_SUFFIX}")
        return {name: each.usage() for name, each in self.processes.items()} | {"worker": worker}

    def subscriptions(self) -> dict[str, int]:
        """Return each subject that a process subscribes to, with the messages delivered so far."""
        monitor = http.client.HTTPConnection("127.0.0.1", self._monitor_port, timeout=WAIT_TIMEOUT)
        with closing(monitor):
            monitor.request("GET", "/connz?subs=detail")
            connections = json.load(monitor.getresponse())["connections"]
        return {
            subscription["subject"]: subscription["msgs"]
            for connection in connections
            for subscription in connection.get("subscriptions_list_detail", ())
        }


@contextmanager
def running_site(folder: Path) -> Iterator[Site]:
    """Run a site for the duration of a block."""
    with ExitStack() as stack:
        yield Site(folder, stack)
