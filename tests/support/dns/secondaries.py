"""Runs Knot, BIND, NSD and PowerDNS as secondaries of real gateways.

`documented_config` returns the part of each configuration that docs/features/dns.md shows. The rest
only confines the server to its directory and port.
"""

import abc
import base64
import contextlib
import hashlib
import json
import sqlite3
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import dns.exception
import dns.message
import dns.query

from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw_dns.authority import serial_in
from tests.support.dns.resolvers import Resolver
from tests.support.dns.servers import Authoritative, Bind, Knot, Nsd, Pdns
from tests.support.gateway import Cluster, Gateway, seed_file, wait_until
from tests.support.servers import WAIT_TIMEOUT, Nats, find_binary, free_port
from tests.support.shared_state import SecretReference
from tests.support.system_packages import find_file

CATALOG = "catalog.invalid"
Addresses = Sequence[tuple[str, int]]


def tsig_secret(name: str) -> str:
    """Return the base64 secret of a TSIG key."""
    return base64.b64encode(hashlib.sha256(name.encode()).digest()).decode()


def secondary_table(name: str, *addresses: str, **options: object) -> dict[str, object]:
    """Return a `[[dns.secondary]]` table with a TSIG key of this name."""
    key = SecretReference.to(name, tsig_secret(name))
    return {"addresses": [*addresses], "key_name": name, "key": key, **options}


def query_server(port: int, name: str, rdtype: str, *, dnssec: bool = False) -> dns.message.Message:
    """Query a server on loopback."""
    query = dns.message.make_query(name, rdtype, flags=0, want_dnssec=dnssec)
    for _ in range(10):
        # NSD drops queries while it reloads.
        with contextlib.suppress(dns.exception.Timeout):
            return dns.query.udp_with_fallback(query, "127.0.0.1", 1, port)[0]
    return dns.query.tcp(query, "127.0.0.1", WAIT_TIMEOUT, port)


def serial_at(port: int, zone: str) -> int | None:
    """Return a zone's serial on a server, or None."""
    return serial_in(query_server(port, zone, "SOA"))


def transfer_zone(port: int, zone: str, key: str, serial: int | None = None) -> list[str]:
    """Return the records of an AXFR, or an IXFR from `serial`, as verified by `dig`."""
    kind = "AXFR" if serial is None else f"IXFR={serial}"
    argv = [find_binary("dig"), "@127.0.0.1", "-p", str(port)]
    argv += ["-y", f"hmac-sha256:{key}:{tsig_secret(key)}"]
    argv += [zone, kind, "+noall", "+answer", "+time=50"]
    lines = subprocess.run(argv, capture_output=True, text=True, check=True).stdout.splitlines()
    assert not any(line.startswith(";") for line in lines), lines[-3:]
    return [" ".join(line.split()) for line in lines]


class SecondaryServer(Authoritative):
    """A secondary of the gateways at `ports`. Without a catalog zone, it serves `listed`."""

    name: str
    catalog = True
    primary = notified = "127.0.0.1"

    def __init__(self, ports: Sequence[int], listed: Sequence[str]) -> None:
        super().__init__({})
        primaries = [(self.primary.format(number), port) for number, port in enumerate(ports, 1)]
        self.text = self.documented_config(primaries, self.name, tsig_secret(self.name), listed)

    @staticmethod
    @abc.abstractmethod
    def documented_config(primaries: Addresses, key: str, secret: str, zones: Sequence[str]) -> str:
        """Return the configuration that makes this server a secondary."""

    def ready(self) -> bool:
        with contextlib.suppress(dns.exception.DNSException, OSError):
            dns.query.udp(dns.message.make_query("none.", "SOA"), self.address, 0.2, self.port)
            return True
        return False


class KnotSecondary(SecondaryServer, Knot):
    name = "knot"

    @staticmethod
    def documented_config(primaries: Addresses, key: str, secret: str, zones: Sequence[str]) -> str:
        return f"""\
key:
  - id: {key}
    algorithm: hmac-sha256
    secret: {secret}
remote:
  - id: gateways
    address: [{", ".join(f"{host}@{port}" for host, port in primaries)}]
    key: {key}
acl:
  - id: gateways
    key: {key}
    action: notify
template:
  - id: member
    master: gateways
    acl: gateways
zone:
  - domain: {CATALOG}
    template: member
    catalog-role: interpret
    catalog-template: member
"""

    def command(self) -> list[str]:
        argv = Knot.command(self)
        confined = Path(argv[-1]).read_text().partition("template:")[0]
        files = f'id: member\n    storage: "{self.folder}"\n'
        log = "log:\n  - target: stderr\n    any: info\n"
        self.write("knot.conf", confined + log + self.text.replace("id: member\n", files))
        return argv


class BindSecondary(SecondaryServer, Bind):
    name = "bind"

    @staticmethod
    def documented_config(primaries: Addresses, key: str, secret: str, zones: Sequence[str]) -> str:
        listed = " ".join(f"{host} port {port} key {key};" for host, port in primaries)
        return f"""\
key {key} {{ algorithm hmac-sha256; secret "{secret}"; }};
primaries gateways {{ {listed} }};
zone "{CATALOG}" {{ type secondary; primaries {{ gateways; }}; allow-query {{ key {key}; }}; }};
options {{
    allow-notify {{ key {key}; }};
    serial-query-rate 1000;
    catalog-zones {{
        zone "{CATALOG}" default-primaries {{ gateways; }} min-update-interval 1;
    }};
}};
"""

    def command(self) -> list[str]:
        argv = Bind.command(self)
        confined = Path(argv[-1]).read_text().removeprefix("options {")
        self.write("named.conf", self.text.removesuffix("};\n") + confined)
        return argv


class NsdSecondary(SecondaryServer, Nsd):
    name = "nsd"
    catalog = False

    @staticmethod
    def documented_config(primaries: Addresses, key: str, secret: str, zones: Sequence[str]) -> str:
        text = f'key:\n  name: {key}\n  algorithm: hmac-sha256\n  secret: "{secret}"\n'
        text += "pattern:\n  name: gateways\n"
        for host, port in primaries:
            text += f"  allow-notify: {host} {key}\n  request-xfr: {host}@{port} {key}\n"
        return text + "".join(f"zone:\n  name: {z}\n  include-pattern: gateways\n" for z in zones)

    def command(self) -> list[str]:
        argv = Nsd.command(self)
        self.write("nsd.conf", Path(argv[-1]).read_text() + self.text)
        return argv


class PdnsSecondary(SecondaryServer, Pdns):
    """PowerDNS with SQLite. Uses AXFR, because 4.7 denies that names added by IXFR exist."""

    name = "pdns"
    catalog = False
    # PowerDNS distinguishes primaries only by address.
    primary, notified = "127.0.1.{}", "127.0.1.250"
    settings = "secondary=yes\ndname-processing=yes\n"

    @staticmethod
    def documented_config(primaries: Addresses, key: str, secret: str, zones: Sequence[str]) -> str:
        listed = " ".join(f"{host}:{port}" for host, port in primaries)
        return f"pdnsutil import-tsig-key {key} hmac-sha256 {secret}\n" + "".join(
            f"pdnsutil create-secondary-zone {zone} {listed}\n"
            f"pdnsutil activate-tsig-key {zone} {key} secondary\n"
            for zone in zones
        )

    def command(self) -> list[str]:
        argv, database = Pdns.command(self), self.folder / "zones.db"
        confined = (self.folder / "pdns.conf").read_text().split("\n", 2)[2]
        confined = confined.replace(self.address, f"{self.address},{self.notified}")
        store = f"launch=gsqlite3\ngsqlite3-database={database}\ngsqlite3-dnssec=yes\n"
        caches = "zone-metadata-cache-ttl=0\ndnssec-key-cache-ttl=0\nloglevel=6\n"
        self.write("pdns.conf", store + confined + caches + self.settings)
        if not database.exists():
            schema = find_file("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")
            with contextlib.closing(sqlite3.connect(database)) as connection:
                connection.executescript(schema.read_text())
                lines = [*map(str.split, self.text.splitlines())]
                for program, *args in lines[:3]:
                    subprocess.run([program, argv[-1], *args], check=True, capture_output=True)
                # Copy the first zone's rows for the other zones, because each command is slow to
                # start.
                connection.executemany(
                    "insert into domains (name, master, type) "
                    "select ?, master, type from domains where id = 1",
                    [(args[2].rstrip("."),) for args in lines[3::2]],
                )
                connection.executescript(
                    "insert into domainmetadata (domain_id, kind, content) select d.id, kind, "
                    "content from domains d, domainmetadata where d.id > 1"
                )
        return argv


SECONDARY_SERVERS: tuple[type[SecondaryServer], ...] = (
    KnotSecondary,
    BindSecondary,
    NsdSecondary,
    PdnsSecondary,
)


@dataclass
class Primaries:
    """Gateways that serve DNS at `ports`, and their secondaries. The `dig` key allows all zones."""

    gateways: list[Gateway]
    ports: list[int]
    secondaries: list[SecondaryServer]

    def call(self, method: str, path: str, body: Any = None, at: int = 0) -> Any:
        """Call a path under /api/v3/dns/zones and return the response body.

        A string `body` is sent as a zone file.
        """
        gateway = self.gateways[at]
        endpoint = ApiEndpoint(
            f"127.0.0.1:{gateway.internal_port}", gateway.operator_token(), WAIT_TIMEOUT
        )
        headers = {"Content-Type": "text/dns"} if isinstance(body, str) else {}
        if "/file" in path and method == "GET":
            headers = {"Accept": "text/dns"}
        payload = body.encode() if isinstance(body, str) else body
        for _ in range(10):
            response = ApiClient(endpoint).request(
                method, f"/api/v3/dns/zones/{path}", payload, headers
            )
            if response.status != 503:
                break
            # A busy machine can stall NATS, in which case a client retries.
            print("repeated:", method, path, response.body)
            time.sleep(1)
        assert response.status < 300, json.dumps(response.body)
        return response.body

    def wait_in_sync(self, zone: str, at: int = 0, timeout: float = WAIT_TIMEOUT) -> None:
        """Wait until all running servers agree with one gateway on a zone's serial or absence."""
        ports = [
            port for port, server in zip(self.ports, self.gateways, strict=True) if server.running
        ]

        def lagging() -> list[str]:
            expected_serial = serial_at(self.ports[at], zone)
            return [
                f"port {port}" for port in ports if serial_at(port, zone) != expected_serial
            ] + [
                f"{server.name} lacks {zone} {expected_serial}: {server.log()[-1500:]}"
                for server in self.secondaries
                if (server.catalog or zone in server.text)
                and serial_at(server.port, zone) != expected_serial
            ]

        wait_until(lambda: not lagging(), timeout, description=lambda: "\n".join(lagging()))

    def metric(self, name: str) -> list[float]:
        """The value of a metric at each running gateway."""
        pages = (
            server.internal("/metrics")[1].decode() for server in self.gateways if server.running
        )
        return [float(page.partition(f"\n{name} ")[2].split()[0]) for page in pages]

    def transfers(self, outcome: str) -> int:
        """Count the transfers with this outcome across all gateways."""
        return int(sum(self.metric(f'smartgw_dns_transfers_total{{outcome="{outcome}"}}')))


@contextlib.contextmanager
def primaries(
    count: int,
    zones: Mapping[str, str],
    kinds: Sequence[type[SecondaryServer]] = SECONDARY_SERVERS,
    **settings: Any,
) -> Iterator[Primaries]:
    """Run gateways with these zone files, and wait until the secondaries have them."""
    ports = [free_port() for _ in range(count)]
    with Nats(jetstream=True) as nats, contextlib.ExitStack() as stack:
        secondaries = [kind(ports, [*zones]) for kind in kinds]
        tables = [secondary_table("dig")]
        for server in secondaries:
            stack.callback(server.stop)
            stack.callback(server.terminate)
            zone_selection = {"catalog": CATALOG} if server.catalog else {"zones": [*zones]}
            tables.append(
                secondary_table(server.name, f"{server.notified}:{server.port}", **zone_selection)
            )
        resolver = Resolver(dns.message.make_response)
        stack.callback(resolver.close)
        shared = {
            "state": {"bucket": "smartgw"},
            "encryption": {"key_file": str(seed_file(nats.folder / "vault.seed", "vault"))},
            "domains": {"resolvers": ["{}:{}".format(*resolver.address)]},
            **settings,
        }
        cluster = Cluster(nats=nats)
        stack.callback(cluster.stop)
        served = [
            {
                "listen": [f"127.0.0.1:{port}", f"127.0.1.{n}:{port}"],
                "response_rate_limit": 0,
                "secondary": tables,
            }
            for n, port in enumerate(ports, 1)
        ]
        gateways = cluster.start(
            *(Gateway(cluster, {**shared, "dns": server}) for server in served)
        )
        setup = Primaries(gateways, ports, secondaries)
        for zone, text in zones.items():
            setup.call("PUT", f"{zone}/file", text)
        for server in secondaries:
            server.start()
        for zone in zones:
            setup.wait_in_sync(zone, timeout=WAIT_TIMEOUT + len(zones))  # Zones load in any order.
        yield setup
