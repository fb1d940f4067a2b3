"""API endpoints for listing, renewing and uploading certificates (contract 9)."""

import base64
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from smartgw.base.hostnames import canonical_hostname
from smartgw.base.rights import Right
from smartgw.control.api.models import Error, Model, Time
from smartgw.control.api.operations import (
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import not_stored
from smartgw.control.api.responses import ApiError, parameter, rfc3339
from smartgw.control.context import Context
from smartgw.features.probes.findings import fingerprint
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.dns_provider import DnsProvider, ProviderFailed

if TYPE_CHECKING:
    from smartgw.features.certificates.data.records import CertificateRecord
    from smartgw.features.certificates.service import CertificateService


_MAX_CHAIN_CHARS, _MAX_KEY_CHARS = 24_000, 4_096
"""Size limits for the PEM chain and key. The key limit fits a 4,096-bit RSA key."""


class CertificateResource(Model):
    """A managed TLS certificate."""

    name: str = Field(
        examples=["smart-app.example"], description="The certificate's first hostname."
    )
    names: list[str] = Field(examples=[["smart-app.example", "*.smart-app.example"]])
    app_id: str | None = Field(
        description="The app that owns the domain, or null for the gateway's own hostnames."
    )
    state: str = Field(
        examples=["valid"],
        description=(
            "`valid`, `failing` (still valid, but the last renewal attempt failed), `ordering` "
            "or `missing`."
        ),
    )
    uploaded: bool = Field(
        examples=[False],
        description=(
            "Whether the certificate was uploaded manually instead of being ordered through ACME."
        ),
    )
    not_after: Time | None = Field(description="When the certificate expires.")
    next_order_at: Time | None = Field(description="When the next certificate will be ordered.")
    gateway: str | None = Field(
        description="The gateway that is currently running the order, if any."
    )
    failures: int = Field(examples=[0], description="The number of consecutive failed orders.")
    reason: str | None = Field(description="Why the certificate could not be issued or renewed.")
    since: Time | None = Field(description="When the failures began.")
    hint: str | None = Field(description="How to fix the problem.")


class CertificateWrite(Model):
    """A certificate and private key to upload. The key is encrypted before it is stored."""

    certificate: str = Field(
        max_length=_MAX_CHAIN_CHARS,
        description="The certificate and its intermediates in PEM format, in any order.",
    )
    key: str = Field(
        max_length=_MAX_KEY_CHARS,
        repr=False,
        description="The private key in PEM format, without a passphrase.",
    )


class DnsProviderWrite(Model):
    """An account with a DNS provider. The credentials are encrypted before they are stored."""

    provider: str = Field(
        pattern="^[a-z0-9]{1,32}$",
        examples=["cloudflare"],
        description="The provider's name in dns-lexicon.",
    )
    credentials: dict[
        Annotated[str, Field(max_length=64)], Annotated[str, Field(max_length=_MAX_KEY_CHARS)]
    ] = Field(
        max_length=8,
        repr=False,
        examples=[{"auth_token": "secret"}],
        description="The provider's options in dns-lexicon.",
    )


class RootQuery(Model):
    """Selects which private root certificate to return."""

    root_of: str | None = Field(
        None,
        max_length=253,
        description="If set, `roots` contains only the root certificate for this hostname.",
        examples=["shop.localhost"],
    )


class CertificateList(Model):
    """All certificates that the gateways manage."""

    certificates: list[CertificateResource]
    accounts: dict[str, str] = Field(
        description=(
            "The ACME account URL for each CA that this gateway has contacted since it started, "
            "for use in CAA records."
        )
    )
    roots: dict[str, str] = Field(
        description="The root certificates of the private CA in PEM format, keyed by domain."
    )
    second_key_secrets: int | None = Field(
        description=(
            "The number of secrets that still need `encryption.secondary_key_file`. You can "
            "remove that "
            "file at 0. Null if it is not set, or if the gateways use different values of "
            "`encryption.key_file`."
        )
    )


class CertificateControl(Endpoints, tag="certificates"):
    """Lists, renews and replaces certificates.

    `certificates` returns the certificate service, or None if no CA is configured.
    """

    def __init__(
        self, certificates: "Callable[[], CertificateService | None]", context: Context
    ) -> None:
        self._certificates = certificates
        self._context = context

    def _orders(self) -> "CertificateService":
        orders = self._certificates()
        if orders is None:
            message = "no CA is configured; set acme.directories in the configuration"
            raise ApiError(404, "acme_not_configured", message)
        return orders

    @endpoint(
        "GET",
        "/api/v3/certificates",
        ResponseSpec(200, "The certificates.", CertificateList),
        ResponseSpec(404, "No CA is configured.", Error),
    )
    async def list_certificates(self, call: Call, query: RootQuery) -> Reply:
        """List managed certificates.

        Certificates loaded from `certs.files` are not included.
        """
        orders = self._orders()
        hostname = query.root_of and parameter(canonical_hostname, query.root_of, "root_of")
        resources = [
            dict(certificate)
            | {
                name: certificate[name] and rfc3339(certificate[name])
                for name in ("not_after", "next_order_at", "since")
            }
            for certificate in await orders.view.list_all()
        ]
        return Reply(
            {
                "certificates": resources,
                "accounts": dict(orders.runner.authorities.urls()),
                "roots": orders.runner.authorities.roots(hostname or None),
                "second_key_secrets": orders.rotation.remaining,
            }
        )

    @endpoint(
        "POST",
        "/api/v3/certificates/{hostname}/renew",
        ResponseSpec(204, "The renewal was scheduled."),
        ResponseSpec(404, "No certificate has this name.", Error),
        ResponseSpec(409, "An order is already in progress.", Error),
        ResponseSpec(503, "The state store is unavailable.", Error),
        stateless=True,
    )
    async def renew_certificate(self, call: Call) -> Reply:
        """Renew a certificate now.

        The new certificate gets a new private key. The current certificate is served until the new
        one has been issued.
        """
        name = call.path["hostname"].lower()
        try:
            exists = await self._orders().runner.renew(name)
        except Conflict:
            message = f"a certificate for {name} is already being ordered; check again in a minute"
            raise ApiError(409, "order_in_progress", message) from None
        except StateUnavailable as error:
            raise not_stored(error) from None
        if not exists:
            raise ApiError(
                404, "unknown_certificate", f"there is no managed certificate for {name}"
            )
        await self._audit_change(call, "certificate.renew", name)
        return Reply(None, 204)

    @endpoint(
        "PUT",
        "/api/v3/certificates/{hostname}",
        ResponseSpec(204, "The certificate was stored."),
        ResponseSpec(400, "The certificate is invalid. `cause` gives the reason.", Error),
        ResponseSpec(409, "Another certificate was stored concurrently.", Error),
        ResponseSpec(503, "The state store is unavailable.", Error),
        stateless=True,
    )
    async def replace_certificate(self, call: Call, body: CertificateWrite) -> Reply:
        """Upload a certificate.

        All gateways serve it within seconds, and you can upload it before the hostname receives
        traffic. The gateways order a replacement when one sixth of its lifetime is left.
        """
        # Imported lazily, because the X.509 libraries use memory that most gateways do not need.
        from smartgw_certs.checks import REJECTION_HINTS, CertificateRefused

        name = parameter(canonical_hostname, call.path["hostname"], "hostname")
        try:
            before, after = await self._orders().runner.upload(
                name, body.certificate.encode(), body.key.encode()
            )
        except CertificateRefused as refused:
            message = f"{refused}; {REJECTION_HINTS[refused.reason]}"
            details = {"cause": refused.reason.value}
            raise ApiError(400, "bad_certificate", message, extra_fields=details) from None
        except Conflict:
            message = f"another certificate for {name} was stored concurrently; retry the request"
            raise ApiError(409, "conflict", message) from None
        except StateUnavailable as error:
            raise not_stored(error) from None
        await self._audit_change(
            call,
            action="certificate.replace",
            name=name,
            before=_audit_summary(before),
            after=_audit_summary(after),
        )
        return Reply(None, 204)

    @endpoint(
        "PUT",
        "/api/v3/certificates/{hostname}/dns-provider",
        ResponseSpec(204, "The provider was stored."),
        ResponseSpec(400, "The provider or its credentials are invalid.", Error),
        ResponseSpec(404, "The hostname is not a base domain.", Error),
        ResponseSpec(409, "Another provider was stored concurrently.", Error),
        ResponseSpec(503, "The state store is unavailable.", Error),
        stateless=True,
        right=Right.ADMIN,
    )
    async def set_dns_provider(self, call: Call, body: DnsProviderWrite) -> Reply:
        """Set the DNS provider of a base domain.

        The gateway logs in to the provider first. The gateways then use the provider's API to
        obtain the domain's wildcard certificate. The credentials cannot be read back.
        """
        return await self._store_provider(call, DnsProvider(body.provider, body.credentials))

    @endpoint(
        "DELETE",
        "/api/v3/certificates/{hostname}/dns-provider",
        ResponseSpec(204, "The domain has no provider."),
        ResponseSpec(404, "The hostname is not a base domain.", Error),
        ResponseSpec(409, "Another provider was stored concurrently.", Error),
        ResponseSpec(503, "The state store is unavailable.", Error),
        stateless=True,
        right=Right.ADMIN,
    )
    async def delete_dns_provider(self, call: Call) -> Reply:
        """Remove the DNS provider of a base domain.

        The current wildcard certificate is served until it expires.
        """
        return await self._store_provider(call, None)

    async def _store_provider(self, call: Call, provider: DnsProvider | None) -> Reply:
        domain = call.path["hostname"].lower()
        bases = self._context.settings.base_domains
        if domain not in bases:
            message = f"{domain} is not a base domain; choose from: {', '.join(bases)}"
            raise ApiError(404, "unknown_certificate", message)
        try:
            await self._orders().set_dns_provider(domain, provider)
        except ProviderFailed as error:
            raise ApiError(400, "bad_dns_provider", str(error)) from None
        except Conflict:
            message = f"another provider for {domain} was stored concurrently; retry the request"
            raise ApiError(409, "conflict", message) from None
        except StateUnavailable as error:
            raise not_stored(error) from None
        after = None if provider is None else {"provider": provider.name}
        await self._audit_change(call, "certificate.dns_provider", domain, after=after)
        return Reply(None, 204)

    async def _audit_change(
        self, call: Call, action: str, name: str, before: object = None, after: object = None
    ) -> None:
        subject = {"certificate": name}
        audit = self._context.audit
        await audit.record(call.service, call.request_id, action, subject, before, after)


def _audit_summary(record: "CertificateRecord | None") -> dict[str, object] | None:
    """Return what identifies a certificate in the audit log. The private key is left out."""
    if record is None or not record.chain:
        return None
    leaf = record.chain.partition("-----END")[0].partition("CERTIFICATE-----")[2]
    return {
        "names": list(record.names),
        "sha256": fingerprint(base64.b64decode(leaf)),
        "not_before": rfc3339(record.not_before),
        "not_after": rfc3339(record.not_after),
        "uploaded": record.by_operator,
    }
