"""Request and response bodies of the domain API."""

from typing import Annotated

from pydantic import Field

from smartgw.control.api.models import Model, NextCursor, Page, Time
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.proofs import DomainProof, ProofFault, ProofVerdict

_DOMAIN_CURSOR = 2_000


class DomainsPage(Page):
    """Selects a page of domains."""

    cursor: Annotated[
        str,
        Field(
            pattern=f"^[a-z0-9.]{{0,{_DOMAIN_CURSOR}}}$",
            description="The `next_cursor` of the page before.",
            examples=[""],
        ),
    ] = ""
    app_id: str | None = Field(default=None, description="Only those of this app.")
    state: ClaimState | None = Field(default=None, description="Only those in this state.")


class DomainWrite(Model):
    """The settings of an app's custom domain."""

    mapped: bool = Field(
        default=True,
        description="Serve it once it is proven. false only reserves its records.",
    )
    source: str | None = Field(
        default=None,
        alias="from",
        examples=["old-shop"],
        description="An app of the same tenant that has the domain: it moves at once, and its "
        "records stay as they are.",
    )


class ExpectedRecord(Model):
    """A DNS record, in the form that DNS providers ask for. Any one of them proves the domain."""

    proof: DomainProof
    type: str = Field(description="`file` for one on the domain's web server.", examples=["CNAME"])
    host: str = Field(description="The name within its zone; `@` is the zone.", examples=["shop"])
    name: str = Field(description="The whole name.", examples=["shop.example.com"])
    value: str = Field(examples=["k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4.verify.smart-app.example"])
    text: str = Field(description="What it does.")


class SeenProof(Model):
    """The last new result of one cluster's checks."""

    at: Time
    proof: DomainProof
    verdict: ProofVerdict
    reason: ProofFault | None
    seen: str = Field(description="The wrong value, name, server or address.")


class Domain(Model):
    """An app's claim to a domain, and what it still lacks."""

    domain: str = Field(examples=["shop.example.com"])
    app_id: str = Field(examples=["shop"])
    state: ClaimState
    served: bool
    mapped: bool
    taken: bool = Field(description="Another app has proven the domain since, and has it now.")
    since: Time
    zone: str = Field(description="Where the records are to be set.", examples=["example.com"])
    expected: list[ExpectedRecord]
    target: str = Field(
        description="The name that has the gateways' addresses for this domain.",
        examples=["k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4.verify.smart-app.example"],
    )
    seen: dict[str, SeenProof] = Field(description="By cluster.")
    reason: ProofFault | None = Field(description="Why it is not proven.")
    hint: str = Field(description="What to do about it; empty where nothing is missing.")
    next_check_at: Time | None
    etag: str
    updated_at: Time


class DomainList(Model):
    """A page of domains."""

    domains: list[Domain]
    next_cursor: NextCursor
    age_seconds: float
