"""Tests certificates that stay on disk until a client needs them."""

import ssl
import time
import weakref
from pathlib import Path

import pytest

from smartgw.base.encryption import Encryptor
from smartgw.features.certificates.bucket_file import RecordCache
from smartgw.features.certificates.data import cache
from smartgw.features.certificates.data.cache import CertificateCache
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.features.certificates.data.store import Https
from smartgw.proxy.worker.data_plane import LocalDataPlane, ProcessConfig
from smartgw.proxy.worker.topics import Handlers
from smartgw.settings.model import settings_model
from smartgw.state.config_state import KeyValueEntry
from smartgw.transport.downstream.certificates import ServerCertificates
from tests.support.clients.tls import shared_ca
from tests.support.gateways.gateway import identity_of, seed_file


class CountingEncryptor(Encryptor):
    """Counts how many keys it has decrypted."""

    opened = 0

    def open(self, record: str, sealed: str) -> bytes:
        self.opened += 1
        return super().open(record, sealed)


class StoredCertificates:
    """Certificates stored on disk, as they are at gateway startup."""

    def __init__(self, path: Path) -> None:
        self.vault = CountingEncryptor([identity_of("vault")])
        self._records = RecordCache(path)
        self._revision = 0

    def put(self, name: str) -> bytes:
        """Write a new certificate for a hostname, and return its chain."""
        chain, secret = shared_ca().sign([name], time.time())
        key = certificate_key(name)
        record = CertificateRecord((name,), chain.decode(), self.vault.seal(key, secret))
        self._revision += 1
        self._records.put(KeyValueEntry(key, record.encode(), self._revision, 0.0))
        return chain

    def close(self) -> None:
        self._records.close()


def _serve_records(tmp_path: Path) -> tuple[Https, ServerCertificates]:
    settings = settings_model().model_validate(
        {
            "cluster": "east",
            "base_domains": ["apps.test"],
            "host_networks": ["127.0.0.0/8"],
            "listen": {"https": ["127.0.0.1:443"]},
            "encryption": {"key_file": str(seed_file(tmp_path / "encryption.seed", "vault"))},
            "log": {"access": "off"},
        }
    )
    plane = LocalDataPlane(settings, (), ProcessConfig(), Handlers())
    https = Https(plane)
    https.serve_records(tmp_path / "records.db")
    certificates = plane.listeners.certificates
    assert certificates is not None
    return https, certificates


def test_only_requested_certificates_are_decrypted(tmp_path: Path) -> None:
    """Certificates are decrypted on demand to keep startup fast (caddyserver/caddy 3678)."""
    stored = StoredCertificates(tmp_path / "records.db")
    for number in range(50):
        stored.put(f"n{number}.test")
    certificates = CertificateCache(tmp_path / "records.db", stored.vault)
    for name in ("n7.test", "n7.test", "n8.test", "none.test"):
        assert len(certificates.find(name)) == (name != "none.test")
    assert stored.vault.opened == 2
    certificates.close()
    stored.close()


def test_first_client_gets_the_latest_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first client of an idle name gets the latest renewal (caddyserver/caddy 7589)."""
    monkeypatch.setattr(cache, "LOOKUP_TTL_SECONDS", 0.0)
    stored = StoredCertificates(tmp_path / "records.db")
    certificates = CertificateCache(tmp_path / "records.db", stored.vault)
    for renewals in (1, 3):
        chains = [stored.put("shop.test") for _ in range(renewals)]
        assert [certificate.chain for certificate in certificates.find("shop.test")] == chains[-1:]
    certificates.close()
    stored.close()


async def test_a_certificate_is_served_once_its_order_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An earlier lookup, by a client or by the gateway's own probe, must not hide it."""
    monkeypatch.setattr(cache, "LOOKUP_TTL_SECONDS", 3600.0)
    stored = StoredCertificates(tmp_path / "records.db")
    https, certificates = _serve_records(tmp_path)
    assert not certificates.has_valid("shop.test")
    stored.put("shop.test")
    https.update_orders({certificate_key("shop.test"): None})
    assert certificates.has_valid("shop.test")
    await https.stop()
    stored.close()


async def test_a_replaced_certificate_is_freed_with_its_last_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "LOOKUP_TTL_SECONDS", 0.0)
    stored = StoredCertificates(tmp_path / "records.db")
    https, certificates = _serve_records(tmp_path)
    monkeypatch.setattr(certificates, "_is_served", lambda _: True)
    sent = ssl.MemoryBIO()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pytest.raises(ssl.SSLWantReadError):
        client.wrap_bio(ssl.MemoryBIO(), sent, server_hostname="shop.test").do_handshake()
    hello = sent.read()
    contexts = []
    for _ in range(3):
        chain = stored.put("shop.test")
        connection = certificates.accept(hello, ssl.MemoryBIO(), ssl.MemoryBIO())
        assert connection.certificate is not None
        assert connection.certificate.chain == chain
        contexts.append(weakref.ref(connection.context))
    assert [context() for context in contexts] == [None, None, connection.context]
    await https.stop()
    stored.close()
