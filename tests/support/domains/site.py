"""A gateway that hosts the zone `example.com`, and orders certificates from Pebble."""

import json
import shlex
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from tests.support.certs.pebble import Pebble
from tests.support.clients.tls import TlsDownstream
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.programs import run
from tests.support.processes.servers import free_port

ZONE = "dns/zones/example.com"


@dataclass(frozen=True)
class Site:
    """An installation that orders certificates."""

    platform: Platform
    pebble: Pebble
    https_port: int

    def set_record(self, kind: str, name: str, value: str) -> None:
        """Create a record as a DNS provider's form would, with a name relative to the zone."""
        rdata = json.dumps(value) if kind == "TXT" else value
        owner = "example.com" if name == "@" else f"{name}.example.com"
        path = f"{ZONE}/rrsets/{owner}./{kind}"
        self.platform.call_ok("PUT", path, {"ttl": 60, "rdata": [rdata]})

    def is_trusted(self, hostname: str, root: bytes) -> bool:
        """Return whether a client that trusts only this root accepts the served certificate."""
        context = ssl.create_default_context(cadata=root.decode())
        try:
            with TlsDownstream(("127.0.0.1", self.https_port), hostname, context=context):
                return True
        except ssl.SSLError, ConnectionError:
            return False

    def run_command(self, line: str) -> None:
        """Run a command that the dashboard shows, which must succeed."""
        program, *arguments = shlex.split(line)
        endpoint = f"127.0.0.1:{self.platform.gateway.internal_port}"
        result = run(*arguments, "--endpoint", endpoint)
        assert (program, result[0]) == ("smartgw", 0), result


@contextmanager
def run_site(**settings: Any) -> Iterator[Site]:
    """Run a site. `settings` replace whole sections of its configuration."""
    dns_port, http_port, https_port = free_port(), free_port(), free_port()
    pebble = Pebble(dns_port=dns_port)
    pebble.set_http01_port(http_port)
    defaults = {
        "listen": {"http": [f"127.0.0.1:{http_port}"], "https": [f"127.0.0.1:{https_port}"]},
        "acme": {
            "directories": [pebble.directory],
            "tls_ca": pebble.ca_file.read_text(),
            "http_port": http_port,
        },
        "domains": {"private_networks": ["127.0.0.0/8"], "resolvers": [f"127.0.0.1:{dns_port}"]},
        "dns": {"listen": [f"127.0.0.1:{dns_port}"], "response_rate_limit": 0},
    }
    with pebble, run_platform(**defaults | settings) as platform:
        platform.call_ok("PUT", ZONE, {"nameservers": ["ns.example.com."]})
        platform.call_ok("PUT", "dns/app-wildcards", {"addresses": ["127.0.0.1"]})
        yield Site(platform, pebble, https_port)
