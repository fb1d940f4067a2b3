"""The settings of tunnels, which hosts open (13)."""

from typing import Annotated

from pydantic import AfterValidator, Field

from smartgw.base.settings.values import (
    Count,
    FeatureSection,
    FilePath,
    Limit,
    ValidatorUrl,
    refuse,
    shown,
    unique,
)
from smartgw_hosts.protocol.addresses import AddressRefused, parse_address


def _name(value: str) -> str:
    """Return the host of a URL as openings are judged by it."""
    host = f"[{value}]" if value.count(":") > 1 else value
    try:
        if ":" not in host or host != value:
            return parse_address(f"https://{host}").host
    except AddressRefused:
        pass
    refuse(f"{shown(value)} is no name or IP address", 'write one like "gw.example"')


def _url(value: str) -> str:
    try:
        return str(parse_address(value))
    except AddressRefused as error:
        refuse(f"{shown(value)} {error}", 'write one like "https://gw-1.example:8443"')


Names = Annotated[tuple[Annotated[str, AfterValidator(_name)], ...], AfterValidator(unique)]


class TunnelsConfig(FeatureSection):
    """Hosts that dial the gateway because nobody can dial them."""

    name = "tunnels"
    after = "upstream"

    names: Names = Field(
        default=(),
        examples=[["hosts.smart-app.example"]],
        description="Names and IP addresses by which hosts dial the gateway, such as that of a load"
        " balancer. `hostnames` and the gateway's names in the directory need not be listed.",
    )
    url: Annotated[str, AfterValidator(_url)] | None = Field(
        default=None,
        examples=["https://gw-1.smart-app.example:8443"],
        description="URL at which hosts reach this gateway alone. Without it they dial the common "
        "address until they have met every gateway.",
    )
    streams: Count = Field(
        default=250,
        description="Maximum number of concurrent requests on one tunnel. WebSockets and other "
        "long-lived streams do not count. A host may allow fewer.",
    )
    openings: Limit = Field(
        default=60,
        description="Maximum number of attempts in 60 s from one address that name no enrolled "
        "host and have no valid token. 0 is no limit.",
    )
    failures: Limit = Field(
        default=10,
        description="Consecutive failures after which such attempts from an address are refused "
        "for 60 s. 0 is no limit.",
    )
    verifier: ValidatorUrl | None = Field(
        default=None,
        examples=["https://platform.example/smartgw/hosts"],
        description="URL that decides which hosts without an enrollment may join, and with which "
        "apps. It gets the host's id, key and token.",
    )
    verifier_token_file: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/verifier.token"],
        description="File with the gateway's token for `verifier`. It is read for each question.",
    )


SECTION = TunnelsConfig
