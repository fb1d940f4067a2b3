"""Where the gateway finds the roots that uploads are verified against."""

import os
from pathlib import Path

import pytest

from smartgw.features.certificates.data.trust import load_roots, trust_of
from smartgw_certs.trust import Audience
from tests.support.certs.chains import authority, leaf


def test_roots_are_found_on_a_system_that_has_only_a_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    root = authority("Public Root")
    issuer = authority("R1", root)
    chain = (leaf("shop.example.com", issuer).pem + issuer.pem).encode()
    (tmp_path / "00000000.0").write_text("damaged")
    (tmp_path / "not-installed.pem").write_text(root.pem)
    os.utime(tmp_path, (0, 0))
    assert trust_of(chain).audience is Audience.PRIVATE

    (tmp_path / "1a2b3c4d.0").symlink_to("not-installed.pem")
    assert trust_of(chain).audience is Audience.EVERYONE


async def test_roots_that_were_loaded_ahead_are_not_loaded_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = authority("Public Root")
    (tmp_path / "roots.pem").write_text(root.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "roots.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    await load_roots()

    monkeypatch.delattr("smartgw.features.certificates.data.trust._load_roots")
    issuer = authority("R1", root)
    chain = (leaf("shop.example.com", issuer).pem + issuer.pem).encode()
    assert trust_of(chain).audience is Audience.EVERYONE
