"""BIND's validators as judges of signed zones: `dnssec-verify`, `delv` and `named`.

An anchor is the rdata of a DS record as text.
"""

import subprocess
import tempfile
from collections.abc import Mapping

import dns.flags
import dns.message
import dns.query

from tests.dns_servers import system
from tests.servers import PATIENCE, Server


def zone_faults(zone: str, text: str) -> str:
    """What `dnssec-verify` finds in a signed master file; empty if it is valid and complete."""
    return _run(text, "dnssec-verify", "-q", "-z", "-o", zone)


def delv(port: int, zone: str, anchor: str, name: str, rdtype: str) -> bool:
    """Whether `delv` validates the answer of a server."""
    argv = ("delv", "@127.0.0.1", "-p", str(port), f"+root={zone}", "-q", name, "-t", rdtype, "-a")
    said = _run(_anchors({zone: anchor}), *argv, always=True)
    failed = [line for line in said.splitlines() if "failed" in line and "ncache" not in line]
    return "fully validated" in said and not failed and "unsigned" not in said


def _run(text: str, *argv: str, always: bool = False) -> str:
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(text)
        file.flush()
        done = subprocess.run([*argv, file.name], capture_output=True, text=True)
    return (
        f"exit {done.returncode}: {done.stdout}{done.stderr}" if done.returncode or always else ""
    )


def _anchors(anchors: Mapping[str, str]) -> str:
    lines = ('"{}" static-ds {} {} {} "{}";'.format(z, *ds.split()) for z, ds in anchors.items())
    return f"trust-anchors {{ {' '.join(lines)} }};\n"


class Validator(Server):
    """A validating `named` that asks only the server at `upstream` on loopback."""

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
        return [system("named"), "-4", "-g", "-n", "1", "-c", str(self.folder / "named.conf")]

    def ready(self) -> bool:
        return " running\n" in self.log()

    def validates(self, name: str, rdtype: str) -> bool:
        """Whether it has an authenticated answer."""
        question = dns.message.make_query(name, rdtype, want_dnssec=True)
        answer, _ = dns.query.udp_with_fallback(question, "127.0.0.1", PATIENCE, self.port)
        return bool(answer.flags & dns.flags.AD)
