"""The `[proxy]` section of the settings."""

import re
from typing import Annotated

from pydantic import (
    AfterValidator,
    Field,
    field_validator,
)

from smartgw.settings.trusted_headers import FROM_PROXIES
from smartgw.settings.values import (
    Cdn,
    FieldName,
    Networks,
    PerMachine,
    Section,
    refuse,
    shown,
    unique,
)
from smartgw_hosts.protocol.ids import check_app_id


class ProxyConfig(Section):
    """Trusted proxies, protocol upgrades and header handling."""

    trusted_proxies: PerMachine[Networks] = Field(
        default=(),
        examples=[["10.0.0.0/8"]],
        description=(
            "Networks of load balancers whose `X-Forwarded-*` and `Forwarded` headers are "
            "trusted. Any client in these networks can spoof its address."
        ),
    )
    cdns: Annotated[tuple[Cdn, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["cloudflare", "198.51.100.0/24"]],
        description=(
            "CDNs in front of the gateways, as networks or `cloudflare`. Unlike a trusted proxy, "
            "a CDN is trusted only for the public address that it appends to `X-Forwarded-For`, "
            "because it passes on the other headers that a visitor sends."
        ),
    )
    upgrades: Annotated[tuple[str, ...], AfterValidator(unique)] = Field(
        default=("websocket",),
        description=(
            "Protocols that a connection may be upgraded to. The gateway relays upgraded traffic "
            "without inspecting it. h2c and TLS are never allowed. An upgrade request may use "
            "any method (GET for WebSocket). If it has a body, it is forwarded without the "
            "`Upgrade` header."
        ),
    )
    removed_headers: Annotated[tuple[FieldName, ...], AfterValidator(unique)] = Field(
        default=FROM_PROXIES,
        description=(
            "Request headers that apps commonly trust from a proxy. They are removed unless the "
            "request comes from `proxy.trusted_proxies`. A trailing `*` matches any suffix. "
            "Remove an entry only if an app uses that header for another purpose."
        ),
    )

    default_catalog: Annotated[str, AfterValidator(check_app_id)] | None = Field(
        default=None,
        examples=["models"],
        description="The catalog that serves model calls addressed to an IP address or "
        "`localhost`, for clients that cannot resolve its hostname.",
    )
    cache_salt_header: FieldName = Field(
        default="x-smartgw-cache-salt",
        examples=["X-Cache-Salt"],
        description=(
            "Request header that passes the prompt cache salt to model hosts. Clients cannot set "
            "it."
        ),
    )
    media_salt_header: FieldName = Field(
        default="x-smartgw-media-salt",
        examples=["X-Media-Salt"],
        description=(
            "Request header that passes the cache salt for images, audio and video to model "
            "hosts. Clients cannot set it."
        ),
    )

    @field_validator("upgrades")
    @classmethod
    def _check_upgrade_protocols(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for name in value:
            if not re.fullmatch(r"[A-Za-z0-9._+-]{1,64}(/[A-Za-z0-9._+-]{1,64})?", name):
                refuse(
                    f"{shown(name)} is not a protocol", 'use a value like "websocket" or "SPDY/3.1"'
                )
            protocol = name.lower().partition("/")[0]
            if protocol in ("h2c", "h2", "http") or protocol.startswith("tls"):
                refuse(f"{shown(name)} would let requests bypass the gateway", "remove it")
        return value
