"""Tests certificates that stay on disk until a client needs them (contract 9.8, 9.9)."""

import time
from pathlib import Path

import pytest

from smartgw.base.vault import Vault
from smartgw.features.certificates.bucket_file import KeptRecords
from smartgw.features.certificates.data import cache
from smartgw.features.certificates.data.cache import SleepingCertificates
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.state.desired import KeyValueEntry
from tests.support.gateway import identity_of
from tests.support.tls import authority


class CountingVault(Vault):
    """Counts how many keys it has decrypted."""

    opened = 0

    def open(self, record: str, sealed: str) -> bytes:
        self.opened += 1
        return super().open(record, sealed)


class Kept:
    """Certificates stored on disk, as they are at gateway startup."""

    def __init__(self, path: Path) -> None:
        self.vault = CountingVault([identity_of("vault")])
        self._records = KeptRecords(path)
        self._revision = 0

    def put(self, name: str) -> bytes:
        """Write a new certificate for a hostname, and return its chain."""
        chain, secret = authority().sign([name], time.time())
        key = certificate_key(name)
        record = CertificateRecord((name,), chain.decode(), self.vault.seal(key, secret))
        self._revision += 1
        self._records.put(KeyValueEntry(key, record.encode(), self._revision, 0.0))
        return chain


def test_only_what_clients_ask_for_is_opened(tmp_path: Path) -> None:
    """9.9: this keeps startup fast with many names (caddyserver/caddy 3678)."""
    kept = Kept(tmp_path / "records.db")
    for number in range(50):
        kept.put(f"n{number}.test")
    certificates = SleepingCertificates(tmp_path / "records.db", kept.vault)
    for name in ("n7.test", "n7.test", "n8.test", "none.test"):
        assert len(certificates.find(name)) == (name != "none.test")
    assert kept.vault.opened == 2
    certificates.close()


def test_the_first_client_after_renewals_gets_the_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """9.4: this holds however long the name was idle (caddyserver/caddy 7589)."""
    monkeypatch.setattr(cache, "_MEMORY", 0.0)
    kept = Kept(tmp_path / "records.db")
    certificates = SleepingCertificates(tmp_path / "records.db", kept.vault)
    for renewals in (1, 3):
        chains = [kept.put("shop.test") for _ in range(renewals)]
        assert [one.chain for one in certificates.find("shop.test")] == chains[-1:]
    certificates.close()
