"""Takes a domain from `smartgw init` through issuance and renewal.

The check always runs against Pebble. To also run it against Let's Encrypt's staging service, which
accepts their terms of service, point `*.DOMAIN` to this machine and run as root:

    STAGING_DOMAIN=DOMAIN ./run test tests/e2e/release/test_public_ca.py -k staging

Ports 80 and 443 must be free and reachable from the internet. `STAGING_OPTIONS` adds options to
`init`, such as `--public-address IP`. The installation is temporary, and no service is installed.
"""

import contextlib
import os
import shlex
import ssl
import urllib.request
from collections.abc import Sequence
from pathlib import Path

import pytest

from smartgw.features.gateways.records import Ports
from tests.support.certs.pebble import Pebble
from tests.support.clients.tls import TlsDownstream
from tests.support.dns.resolvers import Resolver, respond_with_loopback
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine, static_site

STAGING_DIRECTORY = "https://acme-staging-v02.api.letsencrypt.org/directory"
STAGING_ROOTS = (
    "https://letsencrypt.org/certs/staging/letsencrypt-stg-root-x1.pem",
    "https://letsencrypt.org/certs/staging/letsencrypt-stg-root-x2.pem",
)
ORDER_SECONDS = 240

pytestmark = pytest.mark.timeout(3 * ORDER_SECONDS)


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory whose path is short enough for the Unix sockets of a machine."""
    return tmp_path_factory.mktemp("m")


def check_certificates(
    machine: InstalledMachine, domain: str, roots: str, options: Sequence[str]
) -> None:
    """Serve an app with a certificate that chains to one of the PEM `roots`, and renew it."""
    name = f"check.{domain}"
    context = ssl.create_default_context(cadata=roots)
    last_error: OSError | None = None

    def wait_for_certificate(previous: bytes | None = None) -> bytes | None:
        certificate = previous

        def is_replaced() -> bool:
            nonlocal certificate, last_error
            assert process.poll() is None, process.errors
            try:
                with TlsDownstream(
                    ("127.0.0.1", machine.ports.https), name, context=context
                ) as tls:
                    tls.send(b"GET / HTTP/1.1\r\nHost: %b\r\n\r\n" % name.encode())
                    if tls.read_response().body == b"hello":
                        certificate = tls.socket.getpeercert(binary_form=True)
            except OSError as error:
                last_error = error
            return certificate != previous

        def explain() -> str:
            return f"{last_error}\n{process.errors}\n{machine.run('certs', 'show', name)[1]}"

        wait_until(is_replaced, ORDER_SECONDS, explain)
        return certificate

    with static_site(machine.directory.root.parent) as url:
        process = machine.spawn(
            "init", f"--domain={domain}", f"--app=check={url}", "--workers=1", *options
        )
        first = wait_for_certificate()
        code, _, errors = machine.run("certs", "renew", name)
        assert code == 0, errors
        wait_for_certificate(previous=first)


@pytest.mark.needs("pebble")
def test_pebble(tmp_path: Path) -> None:
    with (
        contextlib.closing(Resolver(respond_with_loopback)) as resolver,
        InstalledMachine(tmp_path) as machine,
    ):
        pebble = Pebble(dns_port=resolver.address[1])
        pebble.set_http01_port(machine.ports.http)
        with pebble:
            options = [
                *machine.options,
                f"--acme-directory={pebble.directory}",
                f"--acme-ca={pebble.ca_file}",
                f"--set=acme.http_port={machine.ports.http}",
                f"--set=domains.resolvers=127.0.0.1:{resolver.address[1]}",
            ]
            check_certificates(machine, "apps.example.com", pebble.root().decode(), options)


@pytest.mark.skipif(not os.environ.get("STAGING_DOMAIN"), reason="STAGING_DOMAIN is not set")
def test_staging(tmp_path: Path) -> None:
    roots = ""
    for url in STAGING_ROOTS:
        with urllib.request.urlopen(url, timeout=30) as response:
            roots += response.read().decode() + "\n"
    with InstalledMachine(tmp_path) as machine:
        machine.ports = Ports()
        options = [
            "--foreground",
            f"--dir={machine.directory.root}",
            f"--acme-directory={STAGING_DIRECTORY}",
            *shlex.split(os.environ.get("STAGING_OPTIONS", "")),
        ]
        check_certificates(machine, os.environ["STAGING_DOMAIN"], roots, options)
