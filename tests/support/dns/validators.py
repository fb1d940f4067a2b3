"""Validates signed zones with BIND's `dnssec-verify`, `delv` and `named`.

A trust anchor is the rdata of a DS record as text.
"""

import socket
import struct
import subprocess
import tempfile
from collections.abc import Mapping

import dns.flags
import dns.message
import dns.query
import dns.rdatatype

from tests.support.dns.servers import find_daemon
from tests.support.dns.zones import wire
from tests.support.servers import WAIT_TIMEOUT, Server, find_binary


def dnssec_verify_errors(zone: str, text: str) -> str:
    """Return the errors that `dnssec-verify` finds in a zone file, or "" if it is valid."""
    return _run(text, "dnssec-verify", "-q", "-z", "-o", zone)


def delv(port: int, zone: str, anchor: str, name: str, rdtype: str) -> bool:
    """Return whether `delv` validates a server's response."""
    argv = ("delv", "@127.0.0.1", "-p", str(port), f"+root={zone}", "-q", name, "-t", rdtype, "-a")
    output = _run(_anchors({zone: anchor}), *argv, always=True)
    failed = [line for line in output.splitlines() if "failed" in line and "ncache" not in line]
    return "fully validated" in output and not failed and "unsigned" not in output


def query_raw(port: int, name: str, rdtype: str, payload: int) -> bytes:
    """Return the raw response to a UDP query with RD and DO. dnspython is too slow for this."""
    head = struct.pack("!6H", 1, dns.flags.RD, 1, 0, 0, 1)
    kind = dns.rdatatype.from_text(rdtype)
    tail = struct.pack("!HHxHHIH", kind, 1, dns.rdatatype.OPT, payload, dns.flags.DO, 0)
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(WAIT_TIMEOUT)
        sock.sendto(head + wire(name) + tail, ("127.0.0.1", port))
        return sock.recv(65_535)


def _run(text: str, program: str, *arguments: str, always: bool = False) -> str:
    argv = [find_binary(program), *arguments]
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(text)
        file.flush()
        process = subprocess.run([*argv, file.name], capture_output=True, text=True)
    return (
        f"exit {process.returncode}: {process.stdout}{process.stderr}"
        if process.returncode or always
        else ""
    )


def _anchors(anchors: Mapping[str, str]) -> str:
    lines = ('"{}" static-ds {} {} {} "{}";'.format(z, *ds.split()) for z, ds in anchors.items())
    return f"trust-anchors {{ {' '.join(lines)} }};\n"


class Validator(Server):
    """A validating `named` that queries only the loopback server at `upstream`."""

    def __init__(self, upstream: int, anchors: Mapping[str, str]) -> None:
        super().__init__()
        stub = 'zone "{}" {{ type static-stub; server-addresses {{ 127.0.0.1; }}; }};\n'
        (self.folder / "named.conf").write_text(
            f"""options {{ directory "{self.folder}"; pid-file none; session-keyfile none;
port {upstream}; listen-on port {self.port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }};
blackhole {{ !127.0.0.1; any; }}; dnssec-validation yes; synth-from-dnssec no;
qname-minimization off; empty-zones-enable no; trust-anchor-telemetry no; }};
controls {{ }};
{_anchors(anchors)}{"".join(map(stub.format, anchors))}"""
        )

    def command(self) -> list[str]:
        return [find_daemon("named"), "-4", "-g", "-n", "1", "-c", str(self.folder / "named.conf")]

    def ready(self) -> bool:
        return " running\n" in self.log()

    def validates(self, name: str, rdtype: str) -> bool:
        """Return whether the resolver gives an authenticated response."""
        flags = int.from_bytes(query_raw(self.port, name, rdtype, 1_232)[2:4])
        if flags & dns.flags.TC:
            query = dns.message.make_query(name, rdtype, want_dnssec=True)
            flags = dns.query.tcp(query, "127.0.0.1", WAIT_TIMEOUT, self.port).flags
        return bool(flags & dns.flags.AD)
