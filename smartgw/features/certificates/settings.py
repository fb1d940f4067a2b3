"""Certificate and ACME settings."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import AfterValidator, Field

from smartgw.settings.values import (
    Count,
    DnsServer,
    Email,
    FeatureSection,
    FilePath,
    FileRule,
    PemCertificates,
    PerMachine,
    SecretReference,
    Section,
    Text,
    refuse,
    shown,
)
from smartgw_hosts.text import NOT_UTF8, read_text
lazy from smartgw_certs.checks import REJECTION_HINTS, CertificateRefused, load_certificate


def _check_certificate(path: str, table: Mapping[str, Any]) -> None:
    chain = read_text(Path(path)).encode()
    try:
        key = read_text(Path(str(table.get("key")))).encode()
        load_certificate(chain, key, now=0, ignore_validity=True)
    except CertificateRefused as refused:
        refuse(f"{shown(path)}: {refused}", REJECTION_HINTS[refused.reason])
    except (OSError, ValueError) as error:
        # The key's own setting reports a missing file.
        if getattr(error, "strerror", None) == NOT_UTF8:
            refuse("its key is not UTF-8 text", "save the key in PEM format, as UTF-8")


def _check_ca(value: str) -> str:
    if value not in ("letsencrypt", "local") and not value.startswith(("https://", "http://")):
        refuse(f"{shown(value)} is not a known CA", "use letsencrypt, local or a directory URL")
    # Settings are shown and audited.
    if "@" in value.partition("://")[2].partition("/")[0]:
        refuse("the URL must not contain a username or password", "remove them")
    return value


class CertificateFiles(Section):
    """A manually managed certificate."""

    # With many certificates, an invalid one must not keep the others from being served.
    certificate: Annotated[FilePath, FileRule(check=_check_certificate, check_limit=100)] = Field(
        examples=["/etc/smartgw/tls/shop.pem"],
        description=(
            "PEM file with the certificate and its chain, in any order. Changes take effect "
            "within three seconds. If the new certificate is invalid, the previous one remains "
            "in use."
        ),
    )
    # Allow group access, because many systems grant access to TLS keys through a group.
    key: Annotated[FilePath, FileRule(mode=0o640)] = Field(
        examples=["/etc/smartgw/tls/shop.key"],
        description=(
            "PEM file containing the private key; must not be world-readable. Supported types "
            "are ECDSA P-256 and P-384, Ed25519, and RSA with at least 2,048 bits. An ECDSA "
            "handshake costs half as much as an RSA handshake."
        ),
    )


class ExternalAccounts(Section):
    """External account binding (EAB) credentials for a CA."""

    directory: Text = Field(
        examples=["https://acme.example/directory"],
        description="The CA, as listed in `acme.directories`.",
    )
    key_id: Text = Field(examples=["kid-1"], description="The EAB key ID issued by the CA.")
    key: SecretReference = Field(
        examples=["secret:acme-eab"],
        description="The secret with the base64url-encoded EAB HMAC key issued by the CA.",
    )


class DnsUpdates(Section):
    """An externally hosted zone that accepts dynamic updates (RFC 2136)."""

    zone: Text = Field(examples=["smart-app.example"], description="Name of the zone.")
    server: DnsServer = Field(
        examples=["192.0.2.53:53"], description="IP address and port of the zone's primary server."
    )
    key_name: Text = Field(
        examples=["smartgw"], description="Name of the TSIG key (HMAC-SHA256) for the updates."
    )
    key: SecretReference = Field(
        examples=["secret:tsig"],
        description="The secret with the base64-encoded TSIG key.",
    )


class CertsConfig(FeatureSection):
    """Certificate files and HTTPS behavior for `listen.https`."""

    name = "certs"
    after = "state"

    files: PerMachine[tuple[CertificateFiles, ...]] = Field(
        default=(),
        description=(
            "Manually managed certificates, one `[[certs.files]]` table each. The certificate is "
            "selected by the hostname that the client requests."
        ),
    )
    redirect: bool = Field(
        default=True,
        description="Whether plain HTTP is redirected to HTTPS for hostnames with a valid "
        "or planned certificate, and for apps behind a password. To exempt an app, run "
        "`smartgw apps set APP --plain-http yes`.",
    )
    redirect_port: Annotated[Count, Field(le=65_535)] | None = Field(
        default=None,
        examples=[443],
        description=(
            "Port used in HTTPS redirects. Defaults to the port of the first `listen.https` "
            "address. Set it if clients connect to a different port."
        ),
    )
    hsts_max_age: Count | None = Field(
        default=None,
        examples=[31_536_000],
        description=(
            "The `max-age` in seconds of the Strict-Transport-Security header (RFC 6797). "
            "Disabled by default, because browsers remember the policy even after you turn it "
            "off. A header set by the app takes precedence."
        ),
    )


class AcmeConfig(FeatureSection):
    """Automatic certificate issuance and renewal through ACME (RFC 8555)."""

    name = "acme"
    after = "encryption"

    directories: tuple[Annotated[Text, AfterValidator(_check_ca)], ...] = Field(
        default=(),
        examples=[["letsencrypt"]],
        description=(
            "CAs to order certificates from: `letsencrypt`, an ACME directory URL, or `local` "
            "for a private CA. Certificates are ordered for each base domain and its wildcard, "
            "the gateway's hostnames, and apps' custom domains. If the wildcard cannot be "
            "validated through DNS, each app gets its own certificate. After three failures, the "
            "next CA is used. By listing a CA, you accept its terms of service."
        ),
    )
    tls_ca: PemCertificates | None = Field(
        default=None,
        examples=["@ca.pem"],
        description=(
            "PEM text of the CA certificates for verifying the ACME server. Defaults to the "
            "system trust store."
        ),
    )
    email: Email | None = Field(
        default=None,
        examples=["ops@example.com"],
        description="Email address for the ACME account, which some CAs require. An existing "
        "account is updated. If unset, an existing account keeps its address.",
    )
    external_accounts: tuple[ExternalAccounts, ...] = Field(
        default=(),
        description=(
            "Credentials for CAs that require external account binding (RFC 8555), one "
            "`[[acme.external_accounts]]` table each."
        ),
    )
    dns_updates: tuple[DnsUpdates, ...] = Field(
        default=(),
        description=(
            "Externally hosted zones in which the gateways may create DNS-01 challenge records, "
            "one `[[acme.dns_updates]]` table each."
        ),
    )
    profile: Text | None = Field(
        default=None,
        examples=["shortlived"],
        description=(
            "Certificate profile to request. A CA that does not offer this profile uses its "
            "default."
        ),
    )
    http_port: Annotated[Count, Field(ge=1, le=65_535)] = Field(
        default=80,
        description=(
            "Port on which the CA validates HTTP-01 challenges. Only some private CAs use a port "
            "other than 80. The gateways run a self-check on this port before each order."
        ),
    )
    custom_domains: bool = Field(
        default=True,
        description="Also order certificates for apps' custom domains.",
    )

    @classmethod
    def check(cls, name: str, valid: Mapping[str, Any]) -> None:
        """Require an encryption key on the gateways that order certificates."""
        if name != cls.name or not valid.keys() >= {"listen", "identity", "encryption"}:
            return
        has_key = valid["encryption"].key_file or valid["identity"].seed_file
        if valid[name].directories and valid["listen"].https and not has_key:
            refuse(
                "needs encryption.key_file to encrypt private keys",
                "run `smartgw debug keypairs create --encryption encryption.seed`, and name that "
                "file in the configuration file of every gateway",
                "directories",
            )


SECTIONS = (AcmeConfig, CertsConfig)
