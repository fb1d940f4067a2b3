"""The API's models of secondaries and signed zones (contract 8.7 to 8.10)."""

from typing import Literal

from pydantic import Field

from smartgw.control.api.models import Model, Time
from smartgw_dns.dnssec.signing import AtParent, SigningState

_DIGEST = "b4c8c1fe2e7477127b27115656ad6256f424625bf5c1e2770ce6d6e37df61d17"
_KEY = "GojIhhXUN/u4v54ZQqGSnyhWJwaubCvTmeexv7bR6edbkrSqQpF64cYbcB7wNcP+e+MAnLr+Wi9xMWyQLc8NAA=="


class TransferBrief(Model):
    """A completed zone transfer."""

    kind: Literal["axfr", "ixfr"] = Field(examples=["ixfr"])
    serial: int = Field(examples=[1_800_000_000])
    address: str = Field(examples=["198.51.100.53"], description="Of the client.")
    age_seconds: float = Field(examples=[12.5])


class ZoneAtSecondary(Model):
    """What this gateway knows of a zone at a secondary."""

    name: str = Field(examples=["ns2"], description="The name of its key.")
    address: str = Field(examples=["198.51.100.53:53"])
    serial: int | None = Field(examples=[1_800_000_000], description="Its last answer.")
    behind_seconds: float | None = Field(
        examples=[None], description="For how long it lacks a change; null if it has all."
    )
    fault: str | None = Field(examples=[None], description="Why it is behind, if that is known.")
    last_transfer: TransferBrief | None = Field(
        examples=[None], description="The last one with this key, from this gateway."
    )


class SigningKey(Model):
    """A key of a zone, in the forms that registrars ask for."""

    key_tag: int = Field(examples=[55_648])
    algorithm: int = Field(examples=[13], description="13 is ECDSA P-256 with SHA-256.")
    digest_type: int = Field(examples=[2], description="2 is SHA-256.")
    digest: str = Field(examples=[_DIGEST])
    flags: int = Field(examples=[257])
    public_key: str = Field(examples=[_KEY])
    ds: str = Field(examples=[f"55648 13 2 {_DIGEST}"], description="The rdata of its DS.")
    wanted: bool = Field(examples=[True], description="The parent should have this DS now.")
    at_parent: AtParent = Field(
        examples=["all"], description="How many of the parent's servers show this DS."
    )


class SigningResource(Model):
    """Whether and how a zone is signed."""

    zone: str = Field(examples=["example.net."])
    state: SigningState = Field(examples=["anchored"])
    keys: list[SigningKey] = Field(description="One, or the old and the new one of a rollover.")
    own_parent: bool = Field(examples=[False], description="The gateways set the DS themselves.")
    renews_at: Time | None = Field(examples=[None], description="When signatures are renewed.")
    expires_at: Time | None = Field(examples=[None], description="When the present ones end.")
    next: str | None = Field(
        examples=["Nothing to do."], description="What happens next, or what you have to do."
    )


class ServerCheck(Model):
    """The answer of a name server of a zone."""

    server: str = Field(examples=["ns1.example.net"])
    serial: int | None = Field(examples=[1_800_000_000])
    fault: str | None = Field(examples=[None])


class ParentCheck(Model):
    """The answer of a name server of the parent zone."""

    server: str = Field(examples=["a.gtld-servers.net"])
    key_tags: list[int] = Field(examples=[[55_648]], description="Of its DS records.")
    fault: str | None = Field(examples=[None])


class ZoneCheck(Model):
    """What name servers say about a zone now."""

    serial: int = Field(examples=[1_800_000_000], description="At this gateway.")
    dnssec: SigningResource
    servers: list[ServerCheck]
    parent: list[ParentCheck] = Field(description="Empty if its servers cannot be found.")
    problems: list[str] = Field(examples=[[]], description="Empty if all is well.")
