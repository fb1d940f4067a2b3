"""Tests lazy loading of operator-provided certificate files (contract 9.7)."""

import contextlib
import shutil
import ssl
from pathlib import Path

from smartgw.features.certificates.data.files import FollowedCertificates
from smartgw.transport.downstream.certificates import ServerCertificates
from tests.support.tls import trusting, write_certificate

NAME = "shop.smart-app.test"


def shown(certificates: ServerCertificates, name: str) -> frozenset[str]:
    """Return the names in the served certificate, for a whole or fragmented ClientHello."""
    found = {_shown(certificates, name, whole=whole) for whole in (False, True)}
    assert len(found) == 1
    return found.pop()


def _shown(certificates: ServerCertificates, name: str, *, whole: bool) -> frozenset[str]:
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trusting().wrap_bio(to_client, to_server, server_hostname=name)
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    hello = to_server.read()
    to_server.write(hello)
    server = certificates.accept(hello if whole else b"", to_server, to_client)
    assert (server.certificate is not None) == whole
    with contextlib.suppress(ssl.SSLWantReadError):
        server.do_handshake()
    assert server.certificate is not None
    return server.certificate.names


def test_a_faulty_one_of_many_is_told_and_another_serves(tmp_path: Path) -> None:
    """9.7, 9.8: only names are read at startup, so errors appear on first use."""
    wildcard, own = write_certificate(tmp_path), write_certificate(tmp_path, "own", [NAME])
    shutil.copy(wildcard["key"], own["key"])
    paths = [(Path(one["certificate"]), Path(one["key"])) for one in (wildcard, own)]
    followed = FollowedCertificates(paths)
    assert [one.key for one in followed.current] == [b"", b""]
    certificates = ServerCertificates("smart-app.test", lambda _: True, ["http/1.1"])
    certificates.replace((), followed.current)
    assert certificates.has_valid(NAME)
    assert shown(certificates, NAME) == {"smart-app.test", "*.smart-app.test"}
    assert [fault.facts["why"] for fault in followed.faults()] == [
        "; own.pem was rejected, so no certificate is served"
    ]


def test_all_are_read_while_nobody_asks(tmp_path: Path) -> None:
    """9.7: errors are reported before they affect a client."""
    files = write_certificate(tmp_path)
    Path(files["key"]).write_text("none")
    followed = FollowedCertificates([(Path(files["certificate"]), Path(files["key"]))])
    assert [*followed.faults()] == []
    assert followed.poll()
    assert (len(followed.current), len([*followed.faults()])) == (0, 1)
