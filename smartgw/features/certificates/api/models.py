"""The requests and responses of the certificates API."""

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from smartgw.base.hostnames import MAX_HOSTNAME, canonical_pattern
from smartgw.base.pasted import MAX_PASTED
from smartgw.control.api.models import Flag, Id, Model, PageSize, StoredPage, Time, rfc3339
from smartgw.features.apps.records import Labels
from smartgw.features.certificates.advice import describe_failure
from smartgw.features.certificates.supplied.records import (
    MAX_CHAIN_LENGTH,
    MAX_HOSTNAMES,
    MAX_KEY_LENGTH,
)

MAX_CHAIN_CHARS, MAX_KEY_CHARS = 24_000, 4_096
"""Limits for an upload that shares its record with an order. They fit a 4,096-bit RSA key."""


class CertificateOptions(Model):
    """Where a certificate is served, and who renews it."""

    renew: bool = Field(
        default=True,
        description=(
            "Whether the gateways order a replacement before it expires. Must be false to set "
            "`hostnames`, `listener`, `labels` or `tenant`."
        ),
    )
    listener: Id | None = Field(
        default=None,
        description="The named listener that uses the certificate, or null for `listen.https`.",
    )
    labels: Labels = Field(
        default={},
        description="Key-value metadata. Keys that start with `k8s/` are reserved for Kubernetes.",
    )
    tenant: Id | None = Field(
        default=None, description="The tenant whose `supplied_certificates` quota it counts toward."
    )


class CertificateResource(CertificateOptions):
    """A TLS certificate, without its private key.

    If the gateways order a certificate for the name but serve another one, `source`, `renew`,
    `state`, `warning` and `not_after` describe the one that is served.
    """

    name: str = Field(examples=["smart-app.example"])
    source: Literal["ordered", "uploaded", "file"] = Field(examples=["ordered"])
    hostnames: list[str] = Field(examples=[["smart-app.example", "*.smart-app.example"]])
    app_id: str | None = Field(
        description="The app that owns the domain, or null if the certificate is not for one app."
    )
    state: str = Field(
        examples=["valid"],
        description=(
            "`valid`, `failing` (still valid, but the last renewal attempt failed), `ordering`, "
            "`missing` (not issued yet, or expired), `untrusted` (browsers reject it) or `unused` "
            "(no app has its hostnames, or other certificates are served for them)."
        ),
    )
    expiring: bool = Field(
        examples=[False],
        description="Its renewal is overdue, or nothing renews it and less than a week is left.",
    )
    warning: str | None = Field(description="Why some or all browsers reject the certificate.")
    served_by: str | None = Field(
        description="The name of another certificate that is served instead. Null for tenants."
    )
    actions: list[Literal["renew", "delete"]] = Field(
        examples=[["renew"]], description="The operations that apply to the certificate."
    )
    not_after: Time | None = Field(description="When the certificate expires.")
    next_order_at: Time | None = Field(description="When the next certificate will be ordered.")
    gateway: str | None = Field(
        description="The gateway that is currently running the order, if any."
    )
    failures: int = Field(examples=[0], description="The number of consecutive failed orders.")
    reason: str | None = Field(description="Why the certificate could not be issued or renewed.")
    message: str | None = Field(description="`reason` as a sentence.")
    since: Time | None = Field(description="When the failures began.")
    hint: str | None = Field(description="How to fix the problem.")
    fingerprint: str | None = Field(
        description="For an upload without renewal, the SHA-256 of `certificate` as it was sent."
    )
    etag: str | None = Field(description="The version of an upload without renewal.")
    updated_at: Time | None = Field(description="When that version was stored.")


class CertificateWrite(CertificateOptions):
    """A certificate and private key to upload. The key is encrypted before it is stored."""

    certificate: str = Field(
        max_length=MAX_CHAIN_LENGTH,
        description="The certificate and its intermediates in PEM format, in any order.",
    )
    key: str = Field(
        max_length=MAX_KEY_LENGTH,
        repr=False,
        description="The private key in PEM format, without a passphrase.",
    )
    hostnames: list[
        Annotated[str, Field(max_length=MAX_HOSTNAME), AfterValidator(canonical_pattern)]
    ] = Field(
        default=[],
        max_length=MAX_HOSTNAMES,
        description=(
            "The hostnames or wildcards to serve it for, or `*` for the default certificate of a "
            "named listener. Defaults to the hostname in the path."
        ),
    )


class DnsProviderWrite(Model):
    """An account with a DNS provider. The credentials are encrypted before they are stored."""

    provider: str = Field(
        pattern="^[a-z0-9]{1,32}$",
        examples=["cloudflare"],
        description="The provider's name in dns-lexicon.",
    )
    credentials: dict[
        Annotated[str, Field(max_length=64)], Annotated[str, Field(max_length=MAX_KEY_CHARS)]
    ] = Field(
        max_length=8,
        repr=False,
        examples=[{"auth_token": "secret"}],
        description="The provider's options in dns-lexicon.",
    )


class RenewalQuery(Model):
    """Chooses between a renewal and a retry."""

    retry_only: bool = Field(
        default=False,
        description="Only repeat a failed attempt, and do not override a failed check.",
    )


class UploadQuery(Model):
    """Confirms an upload."""

    force: Flag = Field(
        default=False,
        description="Replace a working certificate, although its visitors may reject the new one.",
    )


class CertificatesQuery(Model):
    """Selects certificates, and the private root certificate to return."""

    app: str | None = Field(
        default=None, max_length=256, description="Return only this app's certificates."
    )
    renew: bool | None = Field(
        default=None,
        description="Return only the names that the gateways order for, or only the others.",
    )
    match: str = Field(
        default="",
        max_length=MAX_PASTED,
        description="Text that a name, app or tenant must contain, or a URL with such a hostname.",
    )
    state: Literal["valid", "failing", "ordering", "missing", "untrusted", "unused"] | None = Field(
        default=None, description="Return only the certificates in this state."
    )
    sort: Literal["", "not_after", "-not_after"] = Field(
        default="", description="The field to sort by instead of the name. `-` reverses the order."
    )
    limit: PageSize | None = Field(
        default=None, description="The page size. By default, all certificates are returned."
    )
    cursor: str = Field(
        default="",
        pattern="^([0-9a-f]{2}){0,300}$",
        description="The `next_cursor` from the previous page.",
    )
    root_of: str | None = Field(
        None,
        max_length=253,
        description="If set, `roots` contains only the root certificate for this hostname.",
        examples=["shop.localhost"],
    )


class CertificateList(StoredPage):
    """A page of certificates."""

    certificates: list[CertificateResource]
    found: int = Field(examples=[1], description="The number of matches on all pages.")
    complete: bool = Field(
        examples=[True],
        description="False while this gateway is still reading the certificates, as after a start. "
        "Some may then be missing from the list.",
    )
    automatic: bool = Field(description="Whether a CA is configured.")
    accounts: dict[str, str] = Field(
        description=(
            "The ACME account URL for each CA that this gateway has contacted since it started, "
            "for use in CAA records."
        )
    )
    roots: dict[str, str] = Field(
        description="The root certificates of the private CA in PEM format, keyed by domain."
    )
    roots_pending: bool = Field(
        examples=[False],
        description="Whether the private CA is about to create one of the requested roots.",
    )


def certificate_resource(**fields: Any) -> dict[str, Any]:
    """Return a `CertificateResource`, given the fields that apply, with times in Unix seconds."""
    resource: dict[str, Any] = dict.fromkeys(CertificateResource.model_fields) | {
        "labels": {},
        "failures": 0,
        "actions": [],
        "expiring": False,
        "message": f"{describe_failure(fields['reason'])}." if fields.get("reason") else None,
    }
    times = ("not_after", "next_order_at", "since")
    return resource | fields | {name: rfc3339(fields[name]) for name in times if fields.get(name)}
