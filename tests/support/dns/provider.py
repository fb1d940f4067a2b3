"""A DNS provider: PowerDNS with its HTTP API, which dns-lexicon supports."""

import contextlib
import sqlite3

import dns.message
import dns.query

from tests.support.dns.servers import Authoritative, find_daemon
from tests.support.processes.servers import free_port
from tests.support.processes.system_packages import find_file

API_KEY = "provider-secret-4f1c9a"
_SCHEMA = "/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql"


class PdnsProvider(Authoritative):
    """Hosts `zone`, in which all subdomains except `base_domain` itself resolve to 127.0.0.1.

    With `standard_port`, the zone's name server also listens on port 53 of its own loopback
    address, where gateways check that a record is visible.
    """

    def __init__(self, zone: str, base_domain: str, *, standard_port: bool) -> None:
        super().__init__({zone: ""})
        self._api_port = free_port()
        name_server = f"127.53.{self.port >> 8}.{self.port & 255}"
        self._addresses = f"127.0.0.1:{self.port}" + (f",{name_server}:53" if standard_port else "")
        records = [
            (zone, "SOA", f"ns.{zone} ops.{zone} 1 60 60 600 1"),
            (zone, "NS", f"ns.{zone}"),
            (f"ns.{zone}", "A", name_server),
            (f"*.{zone}", "A", "127.0.0.1"),
            (base_domain, None, None),
            (f"*.{base_domain}", "A", "127.0.0.1"),
        ]
        with contextlib.closing(sqlite3.connect(self.folder / "zones.db")) as database, database:
            database.executescript(find_file(_SCHEMA).read_text())
            database.execute("INSERT INTO domains (id, name, type) VALUES (1, ?, 'NATIVE')", [zone])
            database.executemany(
                "INSERT INTO records (domain_id, ttl, name, type, content) VALUES (1, 1, ?, ?, ?)",
                records,
            )

    @property
    def api_url(self) -> str:
        return f"http://127.0.0.1:{self._api_port}"

    def texts(self, name: str) -> list[str]:
        """Return the TXT values of a name."""
        response = dns.query.udp(dns.message.make_query(name, "TXT"), self.address, 5, self.port)
        return [rdata.to_text() for rrset in response.answer for rdata in rrset]

    def command(self) -> list[str]:
        self.write(
            "pdns.conf",
            f"""launch=gsqlite3
gsqlite3-database={self.folder / "zones.db"}
local-address={self._addresses}
socket-dir={self.folder}
api=yes
api-key={API_KEY}
webserver-port={self._api_port}
cache-ttl=0
query-cache-ttl=0
negquery-cache-ttl=0
security-poll-suffix=
""",
        )
        return [find_daemon("pdns_server"), f"--config-dir={self.folder}"]
