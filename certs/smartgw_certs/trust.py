"""Finds out whether browsers accept a certificate chain, apart from its names and its own dates.

A gateway cannot know which private roots the visitors trust. A chain that ends at an unknown root
therefore counts as rejected only if it would also fail for a visitor who trusts that root.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum, auto
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import (
    Criticality,
    ExtensionPolicy,
    Policy,
    PolicyBuilder,
    Store,
    VerificationError,
)

from smartgw_certs.checks import PARSE_ERRORS, links_to_issuer, quoted

_ORIGIN_CA: Final = "cloudflare origin"
_SERVER_USES: Final = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE)


class Audience(Enum):
    """The clients that accept a chain."""

    EVERYONE = auto()
    """It leads to a root in the system's trust store."""
    PRIVATE = auto()
    """Those who have installed its root."""
    CDN = auto()
    """Only the CDN whose origin CA issued it."""
    NOBODY = auto()


class Issuer(NamedTuple):
    """A CA as a certificate names it. `key_id` is empty if the certificate does not give it."""

    name: str
    key_id: bytes

    def matches(self, other: Issuer) -> bool:
        have_other_keys = self.key_id and other.key_id and self.key_id != other.key_id
        return self.name == other.name and not have_other_keys


@dataclass(frozen=True, slots=True)
class Trust:
    """Who accepts a chain.

    Attributes:
        problem: A lowercase clause that says why not everyone does, or "".
        fix: A lowercase clause that says what to do about it, or "".
        issuers: The issuer of each certificate, starting with the leaf's.
    """

    audience: Audience
    problem: str = ""
    fix: str = ""
    issuers: tuple[Issuer, ...] = ()

    @property
    def warning(self) -> str:
        """The problem and its fix, or "" if everyone accepts the chain."""
        return f"{self.problem}; {self.fix}" if self.problem else ""

    @property
    def is_rejected(self) -> bool:
        """Whether no browser accepts the chain, and no CDN that verifies it."""
        return self.audience is Audience.NOBODY

    @property
    def is_public(self) -> bool:
        """Whether the chain leads to a root in the trust store."""
        return self.audience is Audience.EVERYONE

    @property
    def needs_cdn(self) -> bool:
        """Whether the chain works only for visitors who come through a CDN."""
        return self.audience is Audience.CDN

    def continues(self, previous: Trust) -> bool:
        """Return whether the clients that accept a previous chain also accept this one."""
        if self.audience in (Audience.EVERYONE, Audience.NOBODY):
            return self.audience is Audience.EVERYONE
        if previous.audience is Audience.EVERYONE or not previous.issuers:
            return False
        # A CDN has separate roots for RSA and ECDSA.
        is_same_cdn = self.audience is previous.audience is Audience.CDN
        return is_same_cdn or any(issuer.matches(previous.issuers[-1]) for issuer in self.issuers)


def assess(pem: bytes, roots: Store | None, now: float) -> Trust:
    """Assess a chain as `load_certificate` returns it. `now` is in Unix seconds."""
    try:
        chain = x509.load_pem_x509_certificates(pem)
        audience, problem, fix = _assess(chain, roots, now)
        issued = [chain[0], *(each for each in chain[1:] if each.issuer != each.subject)]
        return Trust(audience, problem, fix, tuple(map(_issuer_of, issued)))
    except PARSE_ERRORS:
        return Trust(Audience.NOBODY, "the certificate chain is malformed", "download it again")


def _assess(
    chain: Sequence[x509.Certificate], roots: Store | None, now: float
) -> tuple[Audience, str, str]:
    leaf, top = chain[0], chain[-1]
    if problem := _leaf_problem(leaf):
        return Audience.NOBODY, problem, "upload an ECDSA or RSA server certificate"
    # The leaf's own dates are checked elsewhere, so verify at a time when it is valid.
    at = datetime.fromtimestamp(now, UTC)
    at = min(max(at, leaf.not_valid_before_utc), leaf.not_valid_after_utc)
    if roots is not None and not _verify(chain, roots, at):
        return Audience.EVERYONE, "", ""
    issuer = quoted(top.issuer)
    if leaf.issuer == leaf.subject:
        return Audience.NOBODY, "the certificate is self-signed", "upload one from a CA"
    if len(chain) > 1 and (error := _verify(chain, Store([top]), at)):
        problem = f"the certificate chain is invalid ({error})"
        return Audience.NOBODY, problem, "upload it with your CA's current intermediates"
    if _ORIGIN_CA in top.issuer.rfc4514_string().lower():
        problem = "the certificate is from Cloudflare's origin CA, which browsers do not trust"
        return Audience.CDN, problem, "keep the name proxied through Cloudflare"
    if len(chain) == 1 and links_to_issuer(leaf):
        problem = f"the chain lacks the intermediate certificate {issuer}"
        return Audience.NOBODY, problem, "upload the full chain, such as fullchain.pem"
    fix = "visitors must trust that root, or come through a CDN that does"
    if len(chain) == 1:
        fix = f"if it is an intermediate, append its certificate, and otherwise {fix}"
    return Audience.PRIVATE, f"the certificate relies on {issuer}, which is not a public root", fix


def _leaf_problem(leaf: x509.Certificate) -> str:
    if isinstance(leaf.public_key(), Ed25519PublicKey):
        return "the certificate has an Ed25519 key, which browsers do not support"
    with suppress(x509.ExtensionNotFound):
        # All of the gateway's ciphers sign the key exchange.
        if not leaf.extensions.get_extension_for_class(x509.KeyUsage).value.digital_signature:
            return "the certificate's keyUsage lacks digitalSignature"
    return ""


def _verify(chain: Sequence[x509.Certificate], roots: Store, at: datetime) -> str:
    """Return why a chain does not lead to one of the roots, or ""."""
    # The default policies also enforce rules for public CAs that browsers do not apply.
    any_criticality = Criticality.AGNOSTIC
    ca_policy = (
        ExtensionPolicy.permit_all()
        .require_present(x509.BasicConstraints, any_criticality, None)
        .may_be_present(x509.KeyUsage, any_criticality, _check_ca_key_usage)
        .may_be_present(x509.ExtendedKeyUsage, any_criticality, _check_ca_purposes)
    )
    leaf_policy = ExtensionPolicy.permit_all()
    understood: tuple[type[x509.ExtensionType], ...] = (
        x509.BasicConstraints,
        x509.KeyUsage,
        x509.ExtendedKeyUsage,
        x509.SubjectAlternativeName,
    )
    for extension in understood:
        leaf_policy = leaf_policy.may_be_present(extension, any_criticality, None)
    builder = PolicyBuilder().store(roots).time(at)
    builder = builder.extension_policies(ca_policy=ca_policy, ee_policy=leaf_policy)
    try:
        # With these policies, the client verifier differs only in not expecting a hostname.
        builder.build_client_verifier().verify(chain[0], list(chain[1:]))
    except VerificationError as error:
        reason = str(error).partition(" (encountered")[0].rpartition("exhausted: ")[2]
        return ascii(reason.removeprefix("validation failed: ")[:200])[1:-1]
    return ""


def _check_ca_key_usage(_: Policy, __: x509.Certificate, usage: x509.KeyUsage | None) -> None:
    if usage is not None and not usage.key_cert_sign:
        raise ValueError("an issuer may not sign certificates")


def _check_ca_purposes(_: Policy, __: x509.Certificate, uses: x509.ExtendedKeyUsage | None) -> None:
    if uses is not None and not any(use in uses for use in _SERVER_USES):
        raise ValueError("an issuer may not sign server certificates")


def _issuer_of(certificate: x509.Certificate) -> Issuer:
    key_id = None
    with suppress(x509.ExtensionNotFound):
        authority = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
        key_id = authority.value.key_identifier
    return Issuer(certificate.issuer.rfc4514_string()[:300], (key_id or b"")[:64])
