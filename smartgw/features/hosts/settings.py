"""Reverse tunnel settings (13)."""

from typing import Annotated

from pydantic import AfterValidator, Field

from smartgw.settings.values import (
    Count,
    FeatureSection,
    Limit,
    PerMachine,
    SecretReference,
    ValidatorUrl,
    refuse,
    shown,
    unique,
)
from smartgw_hosts.protocol.addresses import AddressRefused, parse_address


def _name(value: str) -> str:
    """Normalize a hostname or IP address for comparison with tunnel handshakes."""
    host = f"[{value}]" if value.count(":") > 1 else value
    try:
        if ":" not in host or host != value:
            return parse_address(f"https://{host}").host
    except AddressRefused:
        pass
    refuse(f"{shown(value)} is not a hostname or IP address", 'use a value like "gw.example"')


def _url(value: str) -> str:
    try:
        return str(parse_address(value))
    except AddressRefused as error:
        refuse(f"{shown(value)} {error}", 'use a value like "https://gw-1.example"')


Names = Annotated[tuple[Annotated[str, AfterValidator(_name)], ...], AfterValidator(unique)]


class TunnelsConfig(FeatureSection):
    """Reverse tunnels for hosts that cannot accept inbound connections."""

    name = "tunnels"
    after = "upstream"

    server_names: PerMachine[Names] = Field(
        default=(),
        examples=[["hosts.smart-app.example"]],
        description=(
            "Hostnames and IP addresses that hosts use to reach the gateway, such as a load "
            "balancer's. `hostnames` and the gateway's names in the cluster directory are "
            "included automatically."
        ),
    )
    url: PerMachine[Annotated[str, AfterValidator(_url)] | None] = Field(
        default=None,
        examples=["https://gw-1.smart-app.example"],
        description=(
            "URL that reaches this specific gateway. If unset, hosts keep dialing the shared "
            "address until they are connected to every gateway."
        ),
    )
    max_streams: Count = Field(
        default=500,
        description="Maximum number of concurrent requests on one tunnel, for a host or for each "
        "container of an agent. Additional requests are queued fairly across apps. WebSockets and "
        "other long-lived streams do not count. A host may allow fewer.",
    )
    max_handshakes: Limit = Field(
        default=60,
        description=(
            "Maximum number of handshakes per minute from one address that have neither an "
            "enrolled host ID nor a valid token. 0 means no limit."
        ),
    )
    max_handshake_failures: Limit = Field(
        default=10,
        description=(
            "Number of consecutive failures after which unauthenticated handshakes from an "
            "address are rejected for 60 seconds. 0 means no limit."
        ),
    )
    verifier_url: ValidatorUrl | None = Field(
        default=None,
        examples=["https://platform.example/smartgw/hosts"],
        description=(
            "URL of a service that decides whether an unenrolled host may join and which apps it "
            "may serve. It receives the host's ID, key and token."
        ),
    )
    verifier_token: SecretReference | None = Field(
        default=None,
        examples=["secret:verifier"],
        description="The secret with the token that the gateway sends to `verifier_url`.",
    )


SECTIONS = (TunnelsConfig,)
