"""DNS servers for a gateway on an isolated network.

Knot serves a signed root and the customer zones, and BIND acts as a validating resolver.
"""

import contextlib
from collections.abc import Mapping, Sequence

import dns.exception
import dns.message
import dns.query
import dns.rcode
import dns.update

from tests.support.dns.servers import Knot, find_daemon
from tests.support.domains.mistakes import Records
from tests.support.networks import Network
from tests.support.servers import Server

CUSTOMERS = "10.18.0.53"
ZONE, OTHER_ZONE = "example.com", "example.net"
TTL = 1
"""TTL of customer records, in seconds."""
_HEAD = "$TTL 60\n@ SOA ns0.customers. root.customers. 1 3600 600 86400 86400\n"
"""Negative answers are cached for a day, which penalizes querying too early."""
_KEY_SIGNING = 257


class CustomersDns(Knot):
    """A name server for customer zones, which accepts updates like a DNS provider.

    The first of `servers` also serves the root zone. `delegated` contains the name server addresses
    of other zones.
    """

    preamble = f"acl:\n  - id: api\n    address: {Network.addresses}\n    action: update\n"
    zone_options = "    acl: api\n    dnssec-signing: on\n"

    def __init__(
        self, address: str, delegated: Mapping[str, Sequence[str]], servers: Sequence[str] = ()
    ) -> None:
        servers = servers or (address,)
        names = [f"ns{number}.customers." for number in range(len(servers))]
        ns_records = "".join(f"@ NS {name}\n" for name in names)
        zones = (ZONE, OTHER_ZONE)
        root = f"@ NS {names[0]}\n"
        root += "".join(f"{zone}. NS {name}\n" for zone in zones for name in names)
        root += "".join(f"{n} A {a}\n" for n, a in zip(names, servers, strict=True))
        for zone, addresses in delegated.items():
            root += f"{zone}. NS ns.{zone}.\n"
            root += "".join(f"ns.{zone}. A {ns_address}\n" for ns_address in addresses)
        super().__init__({".": _HEAD + root} | dict.fromkeys(zones, _HEAD + ns_records))
        self.address = address
        self.port = 53

    def change(self, old: Records, new: Records, zone: str = ZONE) -> None:
        """Remove records, then set others."""
        removal, addition = (dns.update.UpdateMessage(zone) for _ in range(2))
        for name, kind in old:
            removal.delete(f"{name}.", kind)
        for (name, kind), value in new.items():
            addition.replace(f"{name}.", TTL, kind, value)
        # Knot drops a CNAME record that replaces another record within the same update.
        for update in (removal, addition):
            answer = dns.query.tcp(update, self.address, timeout=10)
            assert answer.rcode() == dns.rcode.NOERROR, answer


class RecursiveDns(Server):
    """A validating resolver, which trusts the root's key."""

    def command(self) -> list[str]:
        hints, conf = self.folder / "root.hints", self.folder / "named.conf"
        hints.write_text(f". 3600 NS ns0.customers.\nns0.customers. 3600 A {CUSTOMERS}\n")
        found = dns.query.tcp(dns.message.make_query(".", "DNSKEY"), CUSTOMERS, timeout=10)
        (key,) = (key for key in found.answer[0] if key.flags == _KEY_SIGNING)
        flags, protocol, algorithm, *text = key.to_text().split()
        conf.write_text(
            f"""options {{ directory "{self.folder}"; pid-file none; session-keyfile none;
listen-on port {self.port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; recursion yes;
empty-zones-enable no; dnssec-validation yes; max-ncache-ttl 86400; servfail-ttl 0;
lame-ttl 0; }};
trust-anchors {{ . static-key {flags} {protocol} {algorithm} "{"".join(text)}"; }};
controls {{ }};
zone "." {{ type hint; file "{hints}"; }};"""
        )
        return [find_daemon("named"), "-g", "-4", "-n", "1", "-c", str(conf)]

    def ready(self) -> bool:
        query = dns.message.make_query(ZONE, "NS")
        with contextlib.suppress(dns.exception.DNSException, OSError):
            return bool(dns.query.udp(query, "127.0.0.1", 0.5, self.port).answer)
        return False
