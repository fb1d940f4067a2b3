"""Certificate and ACME settings (contract 9.4)."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from smartgw.base.settings.core import Settings
from smartgw.base.settings.values import (
    SECRET_FILE,
    AddressPort,
    Count,
    Email,
    FeatureSection,
    FilePath,
    FileRule,
    Section,
    Text,
    refuse,
    shown,
)


def _check_certificate(path: str, table: Mapping[str, Any]) -> None:
    # Imported lazily, because the libraries use 7 MiB and most gateways have no certificate files.
    from smartgw.features.certificates.data.files import read_files
    from smartgw_certs.checks import REJECTION_HINTS, CertificateRefused

    try:
        read_files(Path(path), Path(str(table.get("key"))), ignore_validity=True)
    except CertificateRefused as refused:
        refuse(f"{shown(path)}: {refused}", REJECTION_HINTS[refused.reason])
    except (OSError, ValueError):
        pass  # reported for the key's own setting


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
    key_file: Annotated[FilePath, SECRET_FILE] = Field(
        examples=["/etc/smartgw/acme.key"],
        description="File containing the base64url-encoded EAB HMAC key issued by the CA.",
    )


class DnsUpdates(Section):
    """An externally hosted zone that accepts dynamic updates (RFC 2136)."""

    zone: Text = Field(examples=["smart-app.example"], description="Name of the zone.")
    server: AddressPort = Field(
        examples=["192.0.2.53:53"], description="IP address and port of the zone's primary server."
    )
    key_name: Text = Field(
        examples=["smartgw"], description="Name of the TSIG key (HMAC-SHA256) for the updates."
    )
    key_file: Annotated[FilePath, SECRET_FILE] = Field(
        examples=["/etc/smartgw/tsig.key"],
        description="File containing the base64-encoded TSIG key.",
    )


class CertsConfig(FeatureSection):
    """Certificate files and HTTPS behavior for `listen.https`."""

    name = "certs"
    after = "state"

    files: tuple[CertificateFiles, ...] = Field(
        default=(),
        description=(
            "Manually managed certificates, one `[[certs.files]]` table each. The certificate is "
            "selected by the hostname that the client requests."
        ),
    )
    redirect: bool = Field(
        default=True,
        description="Whether plain HTTP is redirected to HTTPS for hostnames with a valid "
        "certificate. To exempt an app, run `smartgw apps set APP --plain-http yes`.",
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

    @classmethod
    def check(cls, name: str, valid: Mapping[str, Any]) -> None:
        """Require a source of certificates when HTTPS is enabled."""
        if name != cls.name or not valid.keys() >= {"listen", "acme", "state"}:
            return
        if valid["state"].sources and valid["state"].dir is not None:
            return  # a remote gateway receives certificates from its sources
        if valid["listen"].https and not (valid[name].files or valid["acme"].directories):
            refuse(
                "is missing, and without a certificate no client can connect to listen.https",
                "add [[certs.files]] with certificate and key, set directories = "
                '["letsencrypt"] under [acme], or remove listen.https',
                "files",
            )


class AcmeConfig(FeatureSection):
    """Automatic certificate issuance and renewal through ACME (RFC 8555)."""

    name = "acme"
    after = "listen"

    directories: tuple[Text, ...] = Field(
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
    ca_file: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/company-root.pem"],
        description=(
            "PEM file of CA certificates for verifying the ACME server. Defaults to the system "
            "trust store."
        ),
    )
    email: Email | None = Field(
        default=None,
        examples=["ops@example.com"],
        description="Email address for the ACME account, which some CAs require. Use the same "
        "address on all gateways. An existing account is updated at startup and on reload. If "
        "unset, an existing account keeps its address.",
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
        """Require a bucket and an encryption key for ACME."""
        acme = valid.get(cls.name)
        if acme is None or not acme.directories:
            return
        if name == "state" and valid[name].sources:
            refuse(
                "cannot be combined with acme.directories, because a remote gateway does not "
                "order certificates",
                "remove acme.directories; it receives its tenants' certificates from its sources",
                "sources",
            )
        if name == "encryption" and valid.keys() >= {"state", "identity"}:
            if not valid["state"].bucket:
                refuse(
                    "acme.directories requires both an encryption key and state.bucket",
                    'set bucket = "smartgw" under [state], or remove acme.directories',
                )
            if valid[name].key_file is None and valid["identity"].seed_file is None:
                refuse(
                    "is missing, and acme.directories requires it to encrypt private keys",
                    "run `smartgw keypairs create --encryption encryption.seed` and set this to "
                    "the file's path",
                    "key_file",
                )


def remote_key_file(settings: Settings) -> Path | None:
    """Return the file with the key that protects a remote gateway's certificates.

    Returns None unless this is a remote gateway with `state.dir`.
    """
    folder = settings.state.dir
    return folder / "certificates.seed" if settings.state.sources and folder is not None else None


SECTIONS = (AcmeConfig, CertsConfig)
