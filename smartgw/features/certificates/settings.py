"""The settings of certificates (contract 9.4)."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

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
    # Imported late: it takes 7 MiB, and most gateways have no certificate files.
    from smartgw.features.certificates.data.files import read_files
    from smartgw_certs.checks import REMEDIES, CertificateRefused

    try:
        read_files(Path(path), Path(str(table.get("key"))), out_of_date=True)
    except CertificateRefused as refused:
        refuse(f"{shown(path)}: {refused}", REMEDIES[refused.fault])
    except (OSError, ValueError):
        pass  # reported for the key's own setting


class CertificateFiles(Section):
    """One of your own certificates."""

    # With many certificates, an invalid one must not keep the others from being served.
    certificate: Annotated[FilePath, FileRule(check=_check_certificate, check_limit=100)] = Field(
        examples=["/etc/smartgw/tls/shop.pem"],
        description="PEM file with the certificate and its chain, in any order. A change applies "
        "within three seconds. If the new certificate is invalid, the old one stays.",
    )
    # Many systems have a group of programs that may read TLS keys.
    key: Annotated[FilePath, FileRule(mode=0o640)] = Field(
        examples=["/etc/smartgw/tls/shop.key"],
        description="PEM file with the private key, not readable by everyone. It is ECDSA on P-256"
        " or P-384, Ed25519, or RSA with at least 2,048 bits. A handshake with ECDSA costs half as"
        " much as with RSA.",
    )


class ExternalAccounts(Section):
    """An account at an authority's website, which the ACME account is bound to."""

    authority: Text = Field(
        examples=["https://acme.example/directory"],
        description="The authority, as in `certs.authorities`.",
    )
    key_id: Text = Field(
        examples=["kid-1"], description="The key identifier from the authority's website."
    )
    key_file: Annotated[FilePath, SECRET_FILE] = Field(
        examples=["/etc/smartgw/acme.key"],
        description="File with the HMAC key from the authority's website, in base64url.",
    )


class DnsUpdates(Section):
    """A zone on another server, which the gateways may change (RFC 2136)."""

    zone: Text = Field(examples=["smart-app.example"], description="Name of the zone.")
    server: AddressPort = Field(
        examples=["192.0.2.53:53"], description="IP address and port of its primary server."
    )
    key_name: Text = Field(
        examples=["smartgw"], description="Name of the TSIG key (HMAC-SHA256) for the updates."
    )
    key_file: Annotated[FilePath, SECRET_FILE] = Field(
        examples=["/etc/smartgw/tsig.key"], description="File with the TSIG key in base64."
    )


class CertsConfig(FeatureSection):
    """Certificates for `listen.https`."""

    name = "certs"
    after = "listen"

    files: tuple[CertificateFiles, ...] = Field(
        default=(),
        description="Your own certificates, each as a table `[[certs.files]]`. A client gets the "
        "one for the hostname that it requests.",
    )
    authorities: tuple[Text, ...] = Field(
        default=(),
        examples=[["letsencrypt"]],
        description="Authorities that sign certificates which the gateways order themselves: "
        "`letsencrypt`, URLs of ACME directories, or `local` for a private authority. The gateways"
        " order certificates for each base domain with its wildcard, for their own hostnames, and "
        "for the apps' domains. After three failures they use the next authority. By naming an "
        "authority you accept its terms. None by default.",
    )
    authority_ca: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/company-root.pem"],
        description="PEM file with the root certificate for connections to such an ACME directory."
        " By default the system's authorities.",
    )
    contact: Email | None = Field(
        default=None,
        examples=["ops@example.com"],
        description="Email address for the ACME account, which some CAs require. Use the same "
        "address on all gateways. An existing account is updated at startup and on reload. If "
        "unset, an existing account keeps its address.",
    )
    external_accounts: tuple[ExternalAccounts, ...] = Field(
        default=(),
        description="Accounts for authorities that sign only for customers, each as a table "
        "`[[certs.external_accounts]]` (external account binding, RFC 8555).",
    )
    dns_updates: tuple[DnsUpdates, ...] = Field(
        default=(),
        description="Zones on other DNS servers in which the gateways may set the records for a "
        "proof, each as a table `[[certs.dns_updates]]`.",
    )
    profile: Text | None = Field(
        default=None,
        examples=["shortlived"],
        description="Name of the certificate profile at the authority. An authority without this "
        "profile uses its default.",
    )
    http_port: Annotated[Count, Field(ge=1, le=65_535)] = Field(
        default=80,
        description="Port at which authorities check a proof by HTTP. This is 80 (RFC 8555), "
        "except for some private authorities. The gateways check it themselves before each order.",
    )
    domains: bool = Field(
        default=True,
        description="Whether apps' custom domains also get certificates from these authorities.",
    )
    redirect: bool = Field(
        default=True,
        description="Whether plain HTTP is redirected to HTTPS for hostnames with a valid "
        "certificate. To exempt an app, run `smartgw apps set APP --plain-http yes`.",
    )
    redirect_port: Annotated[Count, Field(le=65_535)] | None = Field(
        default=None,
        examples=[443],
        description="Port in such a redirect. By default that of the first `listen.https`. Set it "
        "if clients use another port.",
    )
    hsts: Count | None = Field(
        default=None,
        examples=[31_536_000],
        description="Seconds for which browsers use only HTTPS for a hostname after a visit by "
        "HTTPS (Strict-Transport-Security, RFC 6797). Off by default, because browsers remember it"
        " even if you turn it off. An app's own field has priority.",
    )

    @classmethod
    def check(cls, name: str, valid: Mapping[str, Any]) -> None:
        """Require a certificate for HTTPS, and a bucket and an encryption key for ACME."""
        certs = valid.get(cls.name)
        if certs is None:
            return
        listen = valid.get("listen")
        if name == cls.name and listen and listen.https and not (certs.files or certs.authorities):
            refuse(
                "is missing, and without a certificate nobody can connect to listen.https",
                "write [[certs.files]] with certificate and key, or authorities = "
                '["letsencrypt"] under [certs], or remove listen.https',
                "files",
            )
        if name == "state" and certs.authorities and valid[name].sources:
            refuse(
                "stands beside certs.authorities, and a gateway apart orders nothing",
                "give it certificates as [[certs.files]]",
                "from",
            )
        if name == "vault" and certs.authorities and valid.keys() >= {"state", "identity"}:
            if not valid["state"].bucket:
                refuse(
                    "has no use without state.bucket, where certs.authorities needs both",
                    'write bucket = "smartgw" under [state], or remove certs.authorities',
                )
            if valid[name].key_file is None and valid["identity"].seed_file is None:
                refuse(
                    "is missing, and certs.authorities needs it to keep private keys",
                    "run `smartgw keypairs create --encryption vault.seed` and name the file here",
                    "key_file",
                )


SECTION = CertsConfig
