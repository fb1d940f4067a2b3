"""Which clients accept a certificate chain."""

import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import Store

from smartgw_certs.checks import load_certificate
from smartgw_certs.local import new_local_ca
from smartgw_certs.trust import Audience, Trust, assess
from tests.support.certs.chains import ISSUER_LINK, Issued, authority, leaf

NAME = "shop.example.com"
PUBLIC, PRIVATE = authority("Public Root"), authority("Private Root")
PUBLIC_ISSUER, PRIVATE_ISSUER = authority("R1", PUBLIC), authority("Team CA", PRIVATE)
ORIGIN = authority("CloudFlare Origin SSL Certificate Authority")
ENCRYPTS_ONLY = x509.KeyUsage(False, False, True, False, False, False, False, False, False)


def trust(certificate: Issued, *chain: Issued) -> Trust:
    pem, key = (text.encode() for text in certificate.body(*chain).values())
    loaded = load_certificate(pem, key, 0, ignore_validity=True)
    return assess(loaded.chain, Store([PUBLIC.certificate]), time.time())


@pytest.mark.parametrize(
    ("chain", "audience", "text"),
    [
        ((leaf(NAME, PUBLIC_ISSUER, ISSUER_LINK), PUBLIC_ISSUER), Audience.EVERYONE, ""),
        ((leaf(NAME, PUBLIC_ISSUER, days=(-9, -1)), PUBLIC_ISSUER), Audience.EVERYONE, ""),
        ((leaf(NAME, PUBLIC_ISSUER, ISSUER_LINK),), Audience.NOBODY, "certificate 'CN=R1'"),
        ((leaf(NAME, PRIVATE_ISSUER, ISSUER_LINK), PRIVATE_ISSUER), Audience.PRIVATE, "Root"),
        ((leaf(NAME, PRIVATE),), Audience.PRIVATE, "if it is an intermediate"),
        ((leaf(NAME, PRIVATE, ISSUER_LINK), PRIVATE), Audience.PRIVATE, "Private Root"),
        ((leaf(NAME, ORIGIN),), Audience.CDN, "proxied"),
        ((leaf(NAME, None),), Audience.NOBODY, "self-signed"),
        ((leaf(NAME, PUBLIC, key=Ed25519PrivateKey.generate()),), Audience.NOBODY, "Ed25519"),
        ((leaf(NAME, PUBLIC, ENCRYPTS_ONLY),), Audience.NOBODY, "digitalSignature"),
    ],
)
def test_the_audience_of_a_chain(chain: tuple[Issued, ...], audience: Audience, text: str) -> None:
    result = trust(*chain)
    assert result.audience is audience
    assert text in result.warning


@pytest.mark.parametrize("root", [PUBLIC, PRIVATE])
def test_a_bad_intermediate_fails_under_any_root(root: Issued) -> None:
    for issuer in (
        authority("Expired", root, days=(-900, -2)),
        authority("No CA", root, is_ca=False),
        authority("Cannot sign", root, ENCRYPTS_ONLY),
        authority("For mail", root, x509.ExtendedKeyUsage([ExtendedKeyUsageOID.EMAIL_PROTECTION])),
        authority("Elsewhere", root, x509.NameConstraints([x509.DNSName("example.org")], None)),
    ):
        result = trust(leaf(NAME, issuer), issuer)
        assert result.is_rejected, issuer.certificate.subject


def test_a_root_in_the_trust_store_counts_as_public() -> None:
    ca = new_local_ca("company", "example.com", time.time())
    roots = Store([x509.load_pem_x509_certificate(ca.root)])
    for name in (NAME, "*.example.com"):
        chain, _ = ca.sign([name], time.time())
        assert assess(chain, roots, time.time()).audience is Audience.EVERYONE


def test_a_private_chain_continues_only_one_with_the_same_root() -> None:
    current = trust(leaf(NAME, PRIVATE_ISSUER), PRIVATE_ISSUER)
    next_issuer = authority("Team CA 2", PRIVATE)
    assert trust(leaf(NAME, next_issuer), next_issuer).continues(current)
    assert not trust(leaf(NAME, authority("Private Root"))).continues(current)
    incomplete = trust(leaf(NAME, PRIVATE_ISSUER))
    assert not incomplete.continues(current)
    assert current.continues(incomplete)
