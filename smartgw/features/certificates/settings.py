"""The settings of certificates (contract 9.4)."""

from typing import Annotated

from pydantic import Field

from smartgw.base.settings.values import Count, Email, FilePath, Section, Text
from smartgw.features.dns.settings import AddressPort


class CertificateFiles(Section):
    """One of your own certificates."""

    certificate: FilePath = Field(
        examples=["/etc/smartgw/tls/shop.pem"],
        description="PEM file with the certificate and its chain, in any order. A change applies "
        "within three seconds. If the new certificate is invalid, the old one stays.",
    )
    key: FilePath = Field(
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
    key_file: FilePath = Field(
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
    key_file: FilePath = Field(
        examples=["/etc/smartgw/tsig.key"], description="File with the TSIG key in base64."
    )


class CertsConfig(Section):
    """Certificates for `listen.https`."""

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
