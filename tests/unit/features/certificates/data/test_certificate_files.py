"""Tests lazy loading of operator-provided certificate files."""

import contextlib
import shutil
import ssl
from pathlib import Path

from smartgw.features.certificates.data.files import WatchedCertificates
from smartgw.transport.downstream.certificates import ServerCertificates
from tests.support.clients.tls import client_context, write_certificate

NAME = "shop.smart-app.test"


def presented_names(certificates: ServerCertificates, name: str) -> frozenset[str]:
    """Return the names in the served certificate, for a whole or fragmented ClientHello."""
    found = {
        _shown(certificates, name, single_record=single_record) for single_record in (False, True)
    }
    assert len(found) == 1
    return found.pop()


def _shown(certificates: ServerCertificates, name: str, *, single_record: bool) -> frozenset[str]:
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context().wrap_bio(to_client, to_server, server_hostname=name)
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    hello = to_server.read()
    to_server.write(hello)
    server = certificates.accept(hello if single_record else b"", to_server, to_client)
    assert (server.certificate is not None) == single_record
    with contextlib.suppress(ssl.SSLWantReadError):
        server.do_handshake()
    assert server.certificate is not None
    return server.certificate.names


def test_invalid_certificate_is_reported_and_skipped(tmp_path: Path) -> None:
    """Only names are read at startup, so errors appear on first use."""
    wildcard, exact = write_certificate(tmp_path), write_certificate(tmp_path, "own", [NAME])
    shutil.copy(wildcard["key"], exact["key"])
    paths = [(Path(pair["certificate"]), Path(pair["key"])) for pair in (wildcard, exact)]
    watched = WatchedCertificates(paths)
    assert [pair.key for pair in watched.current] == [b"", b""]
    certificates = ServerCertificates("smart-app.test", lambda _: True, ["http/1.1"])
    certificates.replace((), watched.current)
    assert certificates.has_valid(NAME)
    assert presented_names(certificates, NAME) == {"smart-app.test", "*.smart-app.test"}
    assert [finding.facts["why"] for finding in watched.faults()] == [
        "The name has no certificate; own.pem was rejected, so no certificate is served."
    ]


def test_certificates_are_validated_while_idle(tmp_path: Path) -> None:
    """Errors are reported before they affect a client."""
    files = write_certificate(tmp_path)
    Path(files["key"]).write_text("none")
    watched = WatchedCertificates([(Path(files["certificate"]), Path(files["key"]))])
    assert [*watched.faults()] == []
    assert watched.poll()
    assert (len(watched.current), len([*watched.faults()])) == (0, 1)
