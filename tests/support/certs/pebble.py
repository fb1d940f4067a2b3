"""Runs Pebble, the ACME test server from Let's Encrypt."""

import json
import re
import ssl
import time
import urllib.request
from pathlib import Path

from cryptography import x509

from smartgw_certs.local import new_local_ca
from tests.support.processes.servers import Server, find_binary, free_port


class Pebble(Server):
    """A Pebble server.

    Args:
        dns_port: The port of the DNS server that it queries, or 0 for the system resolver.
        hostname: Its name. Any other than localhost makes it listen on all interfaces.
    """

    def __init__(self, *, dns_port: int = 0, hostname: str = "localhost", **variables: str) -> None:
        super().__init__()
        self._hostname = hostname
        self._management = free_port()
        self._dns_port = dns_port
        self._variables = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "15", **variables}
        ca = new_local_ca("pebble's listener", hostname, time.time())
        chain, key = ca.sign([hostname], time.time())
        for name, content in (("ca.pem", ca.root), ("site.pem", chain), ("site.key", key)):
            (self.folder / name).write_bytes(content)
        interface = "127.0.0.1" if hostname == "localhost" else "0.0.0.0"
        self._settings: dict[str, str | int] = {
            "listenAddress": f"{interface}:{self.port}",
            "managementListenAddress": f"127.0.0.1:{self._management}",
            "certificate": str(self.folder / "site.pem"),
            "privateKey": str(self.folder / "site.key"),
            "httpPort": 80,
            "tlsPort": 443,
        }

    def set_http01_port(self, http_port: int) -> None:
        """Set the port for http-01 validation. Call this before starting the server."""
        self._settings["httpPort"] = http_port

    def set_certificate_lifetime(self, seconds: int) -> None:
        """Set how long certificates are valid. Call this before starting the server."""
        self._settings["certificateValidityPeriod"] = seconds

    @property
    def directory(self) -> str:
        """The ACME directory URL."""
        return f"https://{self._hostname}:{self.port}/dir"

    @property
    def ca_file(self) -> Path:
        """The CA file that verifies Pebble's HTTPS listener."""
        return self.folder / "ca.pem"

    def root(self) -> bytes:
        """Return the PEM root certificate that verifies issued certificates."""
        return self._get(f"https://localhost:{self._management}/roots/0")

    def orders(self) -> int:
        """Return the number of orders received."""
        return self.log().count('Added order "')

    def issued(self) -> list[str]:
        """Return the serial numbers of the issued certificates."""
        return re.findall(r"Issued certificate serial (\w+)", self.log())

    def hostname_for_serial(self, serial: str) -> str:
        """Return the hostname of an issued certificate, ignoring its wildcard name."""
        status = self._get(f"https://localhost:{self._management}/cert-status-by-serial/{serial}")
        certificate = x509.load_pem_x509_certificate(json.loads(status)["Certificate"].encode())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return names.get_values_for_type(x509.DNSName)[-1].removeprefix("*.")

    def command(self) -> list[str]:
        assignments = [f"{name}={value}" for name, value in self._variables.items()]
        dns = ["-dnsserver", f"127.0.0.1:{self._dns_port}"] if self._dns_port else []
        binary = find_binary("pebble", "SMARTGW_PEBBLE")
        (self.folder / "pebble.json").write_text(json.dumps({"pebble": self._settings}))
        return ["env", *assignments, binary, "-config", str(self.folder / "pebble.json"), *dns]

    def ready(self) -> bool:
        try:
            return bool(self._get(f"https://localhost:{self.port}/dir"))
        except OSError:
            return False

    def _get(self, url: str) -> bytes:
        context = ssl.create_default_context(cafile=self.ca_file)
        context.check_hostname = False
        with urllib.request.urlopen(url, context=context, timeout=5) as response:
            certificate: bytes = response.read()
        return certificate
