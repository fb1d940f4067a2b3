"""The four reference DNS servers: BIND, NSD, Knot and PowerDNS.

Each serves a directory of zones on loopback, with rate limits, caches and strict zone checks
disabled so that they cannot mask a response. They come from the system packages bind9, nsd, knot,
pdns-server and pdns-backend-bind.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.query
import dns.rdatatype

from tests.support.processes.servers import Server, find_binary


class Authoritative(Server):
    """A reference server. Subclasses write its configuration.

    Args:
        zones: Zone files, keyed by origin.
    """

    address = "127.0.0.1"

    def __init__(self, zones: Mapping[str, str]) -> None:
        super().__init__()
        self.zones = {origin: self.folder / f"zone{n}" for n, origin in enumerate(zones)}
        for origin, path in self.zones.items():
            path.write_text(zones[origin])

    def ready(self) -> bool:
        """Return whether the server answers for its last zone."""
        query = dns.message.make_query(list(self.zones)[-1], "SOA", flags=0)
        with contextlib.suppress(dns.exception.DNSException, OSError):
            response = dns.query.udp(query, self.address, 0.5, self.port)
            return bool(response.flags & dns.flags.AA)
        return False

    def write(self, name: str, text: str) -> str:
        """Write a configuration file and return its path."""
        path = self.folder / name
        path.write_text(text)
        return str(path)


def find_daemon(name: str) -> str:
    """Return the path of a daemon, which may be outside a normal user's PATH."""
    return find_binary(name, f"SMARTGW_TEST_{name.upper()}")


class Bind(Authoritative):
    """BIND 9."""

    def command(self) -> list[str]:
        zones = "".join(
            f'zone "{origin}" {{ type primary; file "{path}"; }};\n'
            for origin, path in self.zones.items()
        )
        ignored = ("names primary", "mx", "mx-cname", "srv-cname", "dup-records")
        checks = "".join(f"check-{check} ignore; " for check in ignored)
        conf = self.write(
            "named.conf",
            f"""options {{ directory "{self.folder}"; pid-file none; session-keyfile none;
listen-on port {self.port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; recursion no; notify no;
empty-zones-enable no; dnssec-validation no; {checks} check-integrity no; check-sibling no;
check-wildcard no; allow-transfer {{ none; }}; }};
controls {{ }};
{zones}""",
        )
        return [find_daemon("named"), "-g", "-n", "1", "-c", conf]


class Unbound(Server):
    """Unbound as a caching resolver for one zone, with its default timeouts and cache settings.

    Args:
        servers: The zone's name servers, as `ADDRESS` or `ADDRESS@PORT`.
        source: The address from which it sends queries.
    """

    def __init__(self, zone: str, servers: Sequence[str], source: str = "127.0.0.1") -> None:
        super().__init__()
        stubs = "".join(f"  stub-addr: {server}\n" for server in servers)
        (self.folder / "unbound.conf").write_text(
            f"""server:
  interface: 127.0.0.1@{self.port}
  outgoing-interface: {source}
  do-ip6: no
  do-not-query-localhost: no
  username: ""
  chroot: ""
  pidfile: ""
  directory: "{self.folder}"
  use-syslog: no
  module-config: "iterator"
  local-zone: "." refuse
  local-zone: "{zone}" transparent
stub-zone:
  name: "{zone}"
{stubs}"""
        )

    def command(self) -> list[str]:
        return [find_daemon("unbound"), "-d", "-c", str(self.folder / "unbound.conf")]

    def ready(self) -> bool:
        return "start of service" in self.log()


class Nsd(Authoritative):
    """NSD."""

    def command(self) -> list[str]:
        zones = "".join(
            f'zone:\n  name: "{origin}"\n  zonefile: "{path}"\n'
            for origin, path in self.zones.items()
        )
        conf = self.write(
            "nsd.conf",
            f"""server:
  ip-address: 127.0.0.1@{self.port}
  username: ""
  zonesdir: "{self.folder}"
  database: ""
  pidfile: "{self.folder}/nsd.pid"
  xfrdfile: "{self.folder}/xfrd.state"
  xfrdir: "{self.folder}"
  zonelistfile: "{self.folder}/zone.list"
  cookie-secret-file: "{self.folder}/cookies"
  server-count: 1
  rrl-ratelimit: 0
remote-control:
  control-enable: no
{zones}""",
        )
        return [find_daemon("nsd"), "-d", "-c", conf]


class Knot(Authoritative):
    """Knot DNS. `zone_options` apply to each zone, and `preamble` defines what they refer to."""

    preamble = zone_options = ""

    def command(self) -> list[str]:
        zones = "".join(
            f'  - domain: "{origin}"\n    file: "{path}"\n' for origin, path in self.zones.items()
        )
        conf = self.write(
            "knot.conf",
            f"""server:
  rundir: "{self.folder}"
  listen: {self.address}@{self.port}
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
control:
  listen: "{self.folder}/knot.sock"
database:
  storage: "{self.folder}"
{self.preamble}template:
  - id: default
    zonefile-sync: -1
    journal-content: none
    semantic-checks: off
{self.zone_options}zone:
{zones}""",
        )
        return [find_daemon("knotd"), "-c", conf]


KEY_NAME, SECRET = "smartgw", "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0"


class DynamicKnot(Knot):
    """Knot DNS that accepts dynamic updates signed with this key (RFC 2136)."""

    zone_options = "    acl: updates\n"

    def command(self) -> list[str]:
        argv = super().command()
        key = f"key:\n  - id: {KEY_NAME}\n    algorithm: hmac-sha256\n    secret: {SECRET}\n"
        rule = f"acl:\n  - id: updates\n    key: {KEY_NAME}\n    action: update\n"
        path = Path(argv[-1])
        path.write_text(key + rule + path.read_text())
        return argv


class Pdns(Authoritative):
    """PowerDNS with the BIND backend. `caches` holds its cache settings, disabled by default."""

    caches = "cache-ttl=0\nquery-cache-ttl=0\nnegquery-cache-ttl=0\n"

    def command(self) -> list[str]:
        zones = "".join(
            f'zone "{origin}" {{ type master; file "{path}"; }};\n'
            for origin, path in self.zones.items()
        )
        named = self.write("zones.conf", zones)
        self.write(
            "pdns.conf",
            f"""launch=bind
bind-config={named}
local-address=127.0.0.1
local-port={self.port}
socket-dir={self.folder}
daemon=no
guardian=no
dname-processing=yes
{self.caches}receiver-threads=1
distributor-threads=1
security-poll-suffix=
""",
        )
        return [find_daemon("pdns_server"), f"--config-dir={self.folder}"]


REFERENCE_SERVERS: Mapping[str, Callable[[Mapping[str, str]], Authoritative]] = {
    "bind": Bind,
    "nsd": Nsd,
    "knot": Knot,
    "pdns": Pdns,
}


@contextlib.contextmanager
def run_reference_servers(zones: Mapping[str, str]) -> Iterator[dict[str, Authoritative]]:
    """Run all four servers with the same zones. Raises FileNotFoundError if one is missing."""
    with contextlib.ExitStack() as stack:
        yield {name: stack.enter_context(kind(zones)) for name, kind in REFERENCE_SERVERS.items()}
