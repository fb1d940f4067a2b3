"""Tests certificate validation and selection."""

import base64
import json
import ssl
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from smartgw_certs.checks import CertificateRefused, RejectionReason, load_certificate
from smartgw_certs.local import key_to_pem, load_local_ca, new_local_ca
from smartgw_certs.selection import Certificate, CertificateIndex, choose
from tests.support.paths import DATA_DIR

CASES = DATA_DIR / "certificates"
NOW = 1_800_000_000
TEST_CA = new_local_ca("Ours", "example.com", NOW)


def cases(name: str) -> list[Any]:
    return [json.loads(line) for line in (CASES / name).read_text().splitlines()]


def validation_result(case: dict[str, Any], **options: bool) -> str:
    """Return "good", or the reason the certificate is rejected."""
    chain, key = case["chain"].encode(), base64.b64decode(case["key_b64"])
    try:
        load_certificate(chain, key, NOW, case["names"], **options)
    except CertificateRefused as refused:
        return refused.reason.value
    return "good"


@pytest.mark.parametrize("case", cases("checks.jsonl"), ids=lambda case: case["why"])
def test_certificate_is_validated_before_use(case: dict[str, Any]) -> None:
    """An invalid certificate is rejected with a specific reason."""
    assert validation_result(case) == case.get("want_unless_uploaded", case["want"])


def test_expired_certificate_is_a_last_resort() -> None:
    """A browser warning is better than plain HTTP."""
    (case,) = (case for case in cases("checks.jsonl") if case["want"] == RejectionReason.EXPIRED)
    assert validation_result(case, ignore_validity=True) == "good"


def test_a_chain_is_put_in_order_and_sent_without_its_root() -> None:
    """Certificates in a chain file may appear in any order."""
    case = next(case for case in cases("checks.jsonl") if case["why"] == "with its root")
    end = "-----END CERTIFICATE-----\n"
    parts = [part + end for part in case["chain"].split(end) if part.strip()]
    key = base64.b64decode(case["key_b64"])
    reordered = load_certificate("".join(reversed(parts)).encode(), key, NOW)
    assert reordered.chain == "".join(parts[:2]).encode()
    assert "PRIVATE" not in repr(reordered)


@pytest.mark.parametrize("line_break", ["\n    ", " "], ids=["indented", "on one line"])
def test_a_key_is_kept_in_the_form_that_openssl_reads(line_break):
    case = next(case for case in cases("checks.jsonl") if case["why"] == "with its root")
    pem = base64.b64decode(case["key_b64"]).decode()
    clean, pasted = (
        load_certificate(case["chain"].encode(), key.encode(), 0, ignore_validity=True)
        for key in (pem, pem.replace("\n", line_break))
    )
    assert pasted.key == clean.key
    assert b"\n " not in pasted.key


@pytest.mark.parametrize("case", cases("sni.jsonl"), ids=lambda case: case["why"])
def test_certificate_selection(case: dict[str, Any]) -> None:
    """Prefer valid, then operator-provided, exact match and latest expiry."""
    store = json.loads((CASES / "store.json").read_text())
    ids: dict[Certificate, str] = {}
    for entry in store["certificates"]:
        names, span = frozenset(entry["names"]), (entry["not_before"], entry["not_after"])
        ids[Certificate(names, *span, uploaded=entry["by"] == "operator")] = entry["id"]
    served = {*store["served"], "smart-app.example", "api.gateways.example"}

    def is_served(name: str) -> bool:
        parent = name.partition(".")[2]
        return name in served or f"*.{parent}" in served or parent == "smart-app.example"

    chosen = choose(CertificateIndex(ids), case["sni"], "smart-app.example", is_served, NOW)
    assert (ids[chosen] if chosen else "unrecognized_name") == case["want"]


def test_adding_and_removing_a_certificate() -> None:
    """Shared names fall back to the remaining certificates."""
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
def test_corrupt_certificate_is_rejected(part: bytes, other: bytes) -> None:
    """Files and shared state may contain arbitrary data."""
    chain, key = TEST_CA.sign(["a.example.com"], NOW)
    der = ssl.PEM_cert_to_DER_cert(chain.decode())
    assert part in der
    with pytest.raises(CertificateRefused) as refused:
        load_certificate(ssl.DER_cert_to_PEM_cert(der.replace(part, other)).encode(), key, NOW)
    assert refused.value.reason is RejectionReason.UNREADABLE


@pytest.mark.parametrize("number", ["d", "dmp1", "dmq1", "iqmp"])
def test_a_damaged_rsa_key_is_refused(number: str) -> None:
    """The check skips primality tests, which would block the gateway for a second."""
    private_numbers = rsa.generate_private_key(65_537, 1_024).private_numbers()
    numbers = {
        name: getattr(private_numbers, name) for name in ("p", "q", "d", "dmp1", "dmq1", "iqmp")
    }
    numbers[number] ^= 1 << 40
    damaged = rsa.RSAPrivateNumbers(
        **numbers, public_numbers=private_numbers.public_numbers
    ).private_key(unsafe_skip_rsa_key_validation=True)
    chain, _ = TEST_CA.sign(["a.example.com"], NOW)
    with pytest.raises(CertificateRefused, match="RSA private key is corrupt"):
        load_certificate(chain, key_to_pem(damaged), NOW)


def test_ca_root_must_match_its_key() -> None:
    """Write access to the state is not enough to replace the root."""
    other = new_local_ca("Other", "com", NOW)
    assert load_local_ca(TEST_CA.root + other.root, TEST_CA.key) == TEST_CA
    der = ssl.PEM_cert_to_DER_cert(TEST_CA.root.decode()).replace(b"example.com", b"example.net")
    for root in (other.root, ssl.DER_cert_to_PEM_cert(der).encode(), b"none"):
        with pytest.raises(ValueError, match=r"\w"):
            load_local_ca(root, TEST_CA.key)
