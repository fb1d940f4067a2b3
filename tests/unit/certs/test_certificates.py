"""Tests certificate validation and selection (contract 9.7, 9.8)."""

import base64
import json
import ssl
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from smartgw_certs.checks import CertificateFault, CertificateRefused, read
from smartgw_certs.choice import Certificate, CertificateIndex, choose
from smartgw_certs.local import new_authority, pem_of, read_authority
from tests.support.paths import DATA_DIR

CASES = DATA_DIR / "certificates"
NOW = 1_800_000_000
AUTHORITY = new_authority("Ours", "example.com", NOW)


def cases(name: str) -> list[Any]:
    return [json.loads(line) for line in (CASES / name).read_text().splitlines()]


def judged(case: dict[str, Any], **options: bool) -> str:
    """Return "good", or the reason the certificate is rejected."""
    chain, key = case["chain"].encode(), base64.b64decode(case["key_b64"])
    try:
        read(chain, key, NOW, case["names"], **options)
    except CertificateRefused as refused:
        return refused.fault.value
    return "good"


@pytest.mark.parametrize("case", cases("checks.jsonl"), ids=lambda case: case["why"])
def test_a_certificate_is_checked_before_it_is_in_force(case: dict[str, Any]) -> None:
    """9.7: an invalid certificate is rejected with a specific reason."""
    assert judged(case) == case["want"]


def test_one_that_has_ended_serves_where_there_is_no_better() -> None:
    """9.8: a browser warning is better than plain HTTP."""
    (case,) = (case for case in cases("checks.jsonl") if case["want"] == CertificateFault.EXPIRED)
    assert judged(case, out_of_date=True) == "good"


def test_a_chain_is_put_in_order_and_sent_without_its_root() -> None:
    """9.7: certificates in a chain file may appear in any order."""
    case = next(case for case in cases("checks.jsonl") if case["why"] == "with its root")
    end = "-----END CERTIFICATE-----\n"
    parts = [part + end for part in case["chain"].split(end) if part.strip()]
    key = base64.b64decode(case["key_b64"])
    turned = read("".join(reversed(parts)).encode(), key, NOW)
    assert turned.chain == "".join(parts[:2]).encode()
    assert "PRIVATE" not in repr(turned)


@pytest.mark.parametrize("case", cases("sni.jsonl"), ids=lambda case: case["why"])
def test_the_certificate_for_a_name(case: dict[str, Any]) -> None:
    """9.8: prefer valid, then operator-provided, exact match and latest expiry."""
    store = json.loads((CASES / "store.json").read_text())
    ids: dict[Certificate, str] = {}
    for one in store["certificates"]:
        names, span = frozenset(one["names"]), (one["not_before"], one["not_after"])
        ids[Certificate(names, *span, by_operator=one["by"] == "operator")] = one["id"]
    served = {*store["served"], "smart-app.example", "api.gateways.example"}

    def is_served(name: str) -> bool:
        above = name.partition(".")[2]
        return name in served or f"*.{above}" in served or above == "smart-app.example"

    chosen = choose(CertificateIndex(ids), case["sni"], "smart-app.example", is_served, NOW)
    assert (ids[chosen] if chosen else "unrecognized_name") == case["want"]


def test_one_certificate_comes_and_goes() -> None:
    """9.8: shared names fall back to the remaining certificates."""
    older, newer = (Certificate(frozenset(("a.test", "b.test")), 0, end) for end in (10, 20))
    index = CertificateIndex([older])
    index.add(newer)
    assert index.best("a.test", 5) is newer
    index.remove(newer)
    assert index.best("a.test", 5) is older
    index.remove(older)
    assert index.best("a.test", 5) is None


@pytest.mark.parametrize(
    ("part", "other"),
    [(b"\xa0\x03\2\1\2", b"\xa0\x03\2\1\5"), (b"\x55\x1d\x25", b"\x55\x1d\x11")],
    ids=["a version that there is not", "an extension twice"],
)
def test_a_spoilt_certificate_is_refused(part: bytes, other: bytes) -> None:
    """9.7: files and shared state may contain arbitrary data."""
    chain, key = AUTHORITY.sign(["a.example.com"], NOW)
    der = ssl.PEM_cert_to_DER_cert(chain.decode())
    assert part in der
    with pytest.raises(CertificateRefused) as refused:
        read(ssl.DER_cert_to_PEM_cert(der.replace(part, other)).encode(), key, NOW)
    assert refused.value.fault is CertificateFault.UNREADABLE


@pytest.mark.parametrize("number", ["d", "dmp1", "dmq1", "iqmp"])
def test_a_damaged_rsa_key_is_refused(number: str) -> None:
    """9.7: the check skips primality tests, which would block the gateway for a second."""
    own = rsa.generate_private_key(65_537, 1_024).private_numbers()
    numbers = {name: getattr(own, name) for name in ("p", "q", "d", "dmp1", "dmq1", "iqmp")}
    numbers[number] ^= 1 << 40
    damaged = rsa.RSAPrivateNumbers(**numbers, public_numbers=own.public_numbers).private_key(
        unsafe_skip_rsa_key_validation=True
    )
    chain, _ = AUTHORITY.sign(["a.example.com"], NOW)
    with pytest.raises(CertificateRefused, match="RSA private key is corrupt"):
        read(chain, pem_of(damaged), NOW)


def test_the_root_of_an_authority_is_the_one_that_its_key_made() -> None:
    """9.1, 9.4: write access to the state is not enough to replace the root."""
    other = new_authority("Other", "com", NOW)
    assert read_authority(AUTHORITY.root + other.root, AUTHORITY.key) == AUTHORITY
    der = ssl.PEM_cert_to_DER_cert(AUTHORITY.root.decode()).replace(b"example.com", b"example.net")
    for root in (other.root, ssl.DER_cert_to_PEM_cert(der).encode(), b"none"):
        with pytest.raises(ValueError, match=r"\w"):
            read_authority(root, AUTHORITY.key)
