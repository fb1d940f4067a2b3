"""The requests and responses of the domains API."""

from typing import Annotated

from pydantic import AfterValidator, Field

from smartgw.base.hostnames import WILDCARD
from smartgw.base.reserved_names import Reserved
from smartgw.control.api.models import (
    MAX_WAIT_SECONDS,
    Flag,
    LabeledPage,
    Model,
    SearchedPage,
    Time,
)
from smartgw.control.live_status import LiveState, StatusView
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.names import NameRefused, canonical_domain
from smartgw.features.domains.proofs import DomainProof, ProofFailure, ProofVerdict
from smartgw.features.domains.records import DomainLabels

_MAX_CURSOR_LENGTH = 2_000


class DomainListQuery(LabeledPage, SearchedPage):
    """Selects a page of domains."""

    cursor: Annotated[
        str,
        Field(
            pattern=f"^[a-z0-9.]{{0,{_MAX_CURSOR_LENGTH}}}$",
            description="The `next_cursor` from the previous page.",
            examples=[""],
        ),
    ] = ""
    app: str | None = Field(default=None, description="Return only this app's domains.")
    app_id: str | None = Field(default=None, description="Another name for `app`.")
    state: ClaimState | None = Field(
        default=None, description="Return only domains in this ownership state."
    )
    status: LiveState | None = Field(
        default=None,
        description="Return only domains with this `status.state`. Removed ones need `state` too.",
    )
    ready_to_switch: Flag | None = Field(
        default=None, description="Return only domains that are, or are not, ready to switch."
    )


class DomainQuery(Model):
    """Selects how long to wait for a domain."""

    wait: int = Field(
        default=0,
        strict=False,
        ge=0,
        le=MAX_WAIT_SECONDS,
        description=(
            "Seconds to wait until the domain is live. The response is 200 even if the time runs "
            "out, so read `status.live`."
        ),
    )


class DomainWriteQuery(Model):
    """Confirms a change to a domain's labels."""

    force: Flag = Field(default=False, description="Replace a claim's labels without `If-Match`.")


def _redirect_target(text: str) -> str:
    try:
        name = canonical_domain(text, Reserved(), lambda _: False)
    except NameRefused as rejection:
        raise ValueError(str(rejection)) from None
    if name.startswith(WILDCARD):
        raise ValueError("must not be a wildcard")
    return name


class DomainWrite(Model):
    """The settings of an app's custom domain."""

    mapped: bool | None = Field(
        default=None,
        description=(
            "Whether to serve the domain once ownership is proven. False pauses the domain, which "
            "keeps its verification and certificate, or only reserves the records of a new one. "
            "If omitted, a paused domain stays paused, and any other is served."
        ),
    )
    redirect_to: Annotated[str, Field(max_length=300), AfterValidator(_redirect_target)] | None = (
        Field(
            default=None,
            examples=[None],
            description=(
                "Another domain of the app. Once that one is served, visitors are redirected there "
                "with 308. Null removes the redirect, and PUT keeps it if the field is omitted."
            ),
        )
    )
    labels: DomainLabels | None = Field(
        default=None,
        examples=[{"customer": "42"}],
        description="Your own metadata, which replaces all labels. If null, the labels are kept.",
    )
    source: str | None = Field(
        default=None,
        alias="from",
        examples=["old-shop"],
        description=(
            "The app that currently has the domain, which must belong to the same tenant. The "
            "domain moves immediately and its DNS records stay valid."
        ),
    )


class DomainRecord(Model):
    """A record to create at the domain's DNS provider."""

    required: bool = Field(
        description=(
            "The required records together make the domain live. Any other record is an "
            "alternative to the required records that have the same purpose."
        )
    )
    verified: bool = Field(
        description=(
            "Whether this record proved ownership in the latest check. Always false for a record "
            "that only routes traffic, because the gateways check where a name leads, and not how."
        )
    )
    proof: DomainProof | None = Field(
        description="The method by which the record proves ownership, or null if it does not."
    )
    routes: bool = Field(description="Whether the record sends visitors to the gateways.")
    for_certificate: bool = Field(
        description="Whether the domain's certificate needs the record, whatever proves ownership."
    )
    type: str = Field(
        description="The record type, or `file` for a file on the domain's web server.",
        examples=["CNAME"],
    )
    host: str = Field(
        description="The name relative to the zone. `@` is the zone apex.", examples=["shop"]
    )
    name: str = Field(description="The fully qualified name.", examples=["shop.example.com"])
    value: str = Field(examples=["k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4.verify.smart-app.example"])
    text: str = Field(description="An explanation of the record's purpose.")


class DomainCheck(Model):
    """One cluster's check result, recorded when it last changed."""

    at: Time
    proof: DomainProof
    verdict: ProofVerdict
    reason: ProofFailure | None
    observed: str = Field(
        description=(
            "The unexpected value, name, server or address that the check found, or the target of "
            "the CNAME record that proves ownership."
        )
    )


class Domain(Model):
    """An app's claim to a domain and whether the domain is live."""

    domain: str = Field(examples=["shop.example.com"])
    unicode_name: str | None = Field(
        examples=[None], description="An internationalized domain as people write it."
    )
    app_id: str = Field(examples=["shop"])
    tenant: str | None = Field(examples=["acme"], description="The app's. Null for sessions.")
    status: StatusView
    advice: str | None = Field(
        examples=[None],
        description="The next step for you. `status.next_step` is written for the domain's owner.",
    )
    ready_to_switch: bool = Field(
        description=(
            "Whether its DNS can point to the gateways without a failed request: every gateway has "
            "the domain and a valid certificate for it, and the app is serving. It stays true "
            "after the switch."
        )
    )
    labels: dict[str, str] = Field(examples=[{"customer": "42"}])
    state: ClaimState = Field(description="The state of ownership verification.")
    mapped: bool = Field(
        description="Whether to serve the domain once ownership is proven. False while paused."
    )
    redirect_to: str | None = Field(
        examples=[None], description="The domain to which visitors are redirected."
    )
    redirect_active: bool = Field(
        examples=[False], description="Whether the app serves both this domain and `redirect_to`."
    )
    zone: str = Field(
        description="The DNS zone in which to create the records.", examples=["example.com"]
    )
    records: list[DomainRecord] = Field(description="The DNS records, required ones first.")
    target: str = Field(
        description="The hostname that resolves to the gateways' addresses for this domain.",
        examples=["k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4.verify.smart-app.example"],
    )
    movable_from: str | None = Field(
        description=(
            "Another of your apps that serves the domain. To move the domain without a DNS change, "
            "claim it with `from`."
        )
    )
    checks: dict[str, DomainCheck] = Field(description="The check results, keyed by cluster.")
    next_check_at: Time | None = Field(description="When the domain will be checked next.")
    etag: str
    updated_at: Time
