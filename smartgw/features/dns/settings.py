"""DNS server settings."""

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from smartgw.settings.values import (
    AddressPort,
    DnsServer,
    FeatureSection,
    NeedsRestart,
    PerMachine,
    refuse,
    shown,
    unique,
)


def _rate(value: object) -> object:
    if isinstance(value, bool) or not isinstance(value, int):
        refuse(f"{shown(value)} is not a whole number", "write 200, or 0 for no limit")
    return value


def _public_address(value: str) -> str:
    try:
        address = ip_address(value)
    except ValueError:
        refuse(f"{shown(value)} is not an IP address", 'write "192.0.2.10", without a port')
    if address.is_unspecified or address.is_multicast or "%" in value:
        refuse(f"{shown(value)} cannot be published in DNS", "write the address that clients use")
    return str(address)


class DnsConfig(FeatureSection):
    """The DNS server for the zones in `state.bucket`."""

    name = "dns"
    after = "redis"

    listen: PerMachine[NeedsRestart[Annotated[tuple[AddressPort, ...], AfterValidator(unique)]]] = (
        Field(
            default=(),
            max_length=16,
            examples=[["192.0.2.53:53", "[2001:db8::53]:53"]],
            description="IP addresses and ports of the DNS server, over UDP and TCP. If unset, "
            "queries are answered only through the API. Binding a port below 1024 "
            "requires privileges. Use the addresses that clients query instead of 0.0.0.0. "
            "Except in a manual setup, `--port dns=53` sets this for you.",
        )
    )
    public_addresses: PerMachine[
        NeedsRestart[
            Annotated[
                tuple[Annotated[str, AfterValidator(_public_address)], ...], AfterValidator(unique)
            ]
        ]
    ] = Field(
        default=(),
        max_length=8,
        examples=[["192.0.2.10", "2001:db8::10"]],
        description=(
            "IP addresses at which clients reach this gateway. Names with a `GATEWAYS` record "
            "resolve to these addresses while the gateway is ready. List only this gateway's "
            "addresses, or those of its load balancer. `dns.listen` is not required."
        ),
    )
    response_rate_limit: Annotated[int, BeforeValidator(_rate), Field(ge=0, le=1_000_000)] = Field(
        default=200,
        description=(
            "Maximum number of similar UDP responses per second to one network (IPv4 /24 or IPv6 "
            "/56), or 0 for no limit. This mitigates reflection attacks: half of the excess "
            "responses are dropped and the rest are truncated, so that legitimate resolvers "
            "retry over TCP. A low value may affect large resolvers that do not use DNS cookies."
        ),
    )
    resolvers: Annotated[tuple[DnsServer, ...], AfterValidator(unique)] = Field(
        default=(),
        max_length=8,
        examples=[["10.0.0.53:53"]],
        description="Resolvers that answer services' API queries for names outside the gateway's "
        "zones. If unset, such queries are refused. Sessions and the DNS server never "
        "use them.",
    )

    @model_validator(mode="before")
    @classmethod
    def _reject_secondaries(cls, values: Any) -> Any:
        if isinstance(values, Mapping) and "secondary" in values:
            refuse(
                "is not supported, because the gateways do not transfer zones",
                "remove it, and enable the DNS server on several gateways for redundancy",
                "secondary",
            )
        return values

    @classmethod
    def check(cls, name: str, valid: Mapping[str, Any]) -> None:
        """Reject a DNS listener or public addresses on a gateway that has no zones."""
        state = valid.get("state")
        if name != cls.name or not state:
            return
        key = next((key for key in ("listen", "public_addresses") if getattr(valid[name], key)), "")
        if key and state.sources:
            refuse("is not supported on a remote gateway, which has no zones", "remove it", key)


SECTIONS = (DnsConfig,)
